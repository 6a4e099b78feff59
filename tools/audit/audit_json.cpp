// The object that `agon audit --json` prints.
#include <nlohmann/json.hpp>

#include "tools/audit/audit.h"

namespace agon {
namespace {

nlohmann::json interval_json(const Proportion& proportion) { return {proportion.low, proportion.high}; }

/// Sets `key` to the value and `key`_interval to [low, high], or both to null.
void put_proportion(nlohmann::json& json, const std::string& key, const std::optional<Proportion>& proportion) {
  json[key] = proportion ? nlohmann::json(proportion->value) : nlohmann::json();
  json[key + "_interval"] = proportion ? interval_json(*proportion) : nlohmann::json();
}

/// Returns the "utility" object: the accuracies after training on real images and on samples, overall, for each class,
/// and for each worker that trains alone.
nlohmann::json utility_json(const Audit& audit) {
  nlohmann::json json = {{"synthetic", nullptr}, {"real", nullptr}};
  if (!audit.utility_note.empty()) json["note"] = audit.utility_note;
  if (!audit.utility) return json;
  const Utility& utility = *audit.utility;
  json["test_images"] = audit.test_images;
  json["majority"] = utility.majority;
  const auto put_accuracy = [](nlohmann::json& to, const std::string& key, const Accuracy& accuracy) {
    put_proportion(to, key, accuracy.overall);
    put_proportion(to, key + "_balanced", accuracy.balanced);
  };
  put_accuracy(json, "real", utility.real);
  if (utility.synthetic) put_accuracy(json, "synthetic", *utility.synthetic);
  if (utility.probe) {
    put_accuracy(json["probe"], "real", utility.probe->real);
    put_accuracy(json["probe"], "synthetic", utility.probe->synthetic);
  }
  for (size_t c = 0; c < audit.classes.size(); ++c) {
    const Audit::Class& counts = audit.classes[c];
    nlohmann::json row = {{"name", counts.name},
                          {"train_images", counts.train},
                          {"test_images", counts.test},
                          {"samples", counts.samples}};
    put_proportion(row, "real", utility.real.by_class[c]);
    put_proportion(row, "synthetic", utility.synthetic ? utility.synthetic->by_class[c] : std::nullopt);
    json["classes"].push_back(std::move(row));
  }
  json["workers"] = nlohmann::json::array();
  for (const Utility::Worker& worker : utility.alone) {
    nlohmann::json row = {{"worker", worker.worker},
                          {"name", audit.data.worker_name(worker.worker)},
                          {"train_images", worker.images},
                          {"classes", worker.classes}};
    put_accuracy(row, "alone", worker.accuracy);
    json["workers"].push_back(std::move(row));
  }
  return json;
}

/// Returns what each site gains from the samples in one task (classification or segmentation); null if not measured.
nlohmann::json benefit_json(const Audit& audit, const std::optional<Benefit>& benefit) {
  if (!benefit) return nullptr;
  nlohmann::json json = {{"test_patients", benefit->samples.sums.size()},
                         {"teacher_is_better", benefit->teacher_is_better()},
                         {"worth", {{"relation", benefit->worth().relation}, {"images", benefit->worth().images}}}};
  put_proportion(json, "samples", benefit->samples.mean());
  const std::optional<PatientScores>& teacher = benefit->teacher;
  put_proportion(json, "teacher", teacher ? std::optional(teacher->mean()) : std::nullopt);
  put_proportion(json, "teacher_gain", teacher ? std::optional(teacher->gain_over(benefit->samples)) : std::nullopt);
  for (const auto& [images, score] : benefit->learning_curve)
    put_proportion(json["learning_curve"].emplace_back(nlohmann::json{{"images", images}}), "score", score);
  for (const Benefit::Site& site : benefit->sites) {
    nlohmann::json row = {{"name", site.worker < 0 ? "all" : audit.data.worker_name(site.worker)},
                          {"train_images", site.images},
                          {"pays", site.pays()}};
    put_proportion(row, "own", site.own);
    put_proportion(row, "both", site.both);
    put_proportion(row, "gain", site.gain);
    json["sites"].push_back(std::move(row));
  }
  return json;
}

/// Returns the "memorization" object: the verdict and the counts of the search for copies.
nlohmann::json memorization_json(const Audit& audit) {
  const Memorization& memorization = audit.memorization;
  nlohmann::json json = {{"verdict", name(audit.memorization_verdict)},
                         {"samples", memorization.matches.size()},
                         {"searched_images", audit.searched.count()},
                         {"exact_copies", memorization.exact_copies},
                         {"near_duplicates", memorization.near_duplicates},
                         {"real_duplicates", memorization.real_duplicates},
                         {"extractor", audit.extractor.empty() ? nlohmann::json() : nlohmann::json(audit.extractor)},
                         {"threshold", memorization.threshold},
                         {"held_out", memorization.held_out},
                         {"held_out_duplicates", memorization.held_out_duplicates},
                         {"leave_one_out", memorization.leave_one_out},
                         {"train_duplicates", memorization.train_duplicates}};
  put_proportion(json, "copies", memorization.copies);
  put_proportion(json, "expected", memorization.expected);
  return json;
}

nlohmann::json attack_json(const MembershipAttack& attack) {
  nlohmann::json json = {{"flagged", attack.flagged()},
                         {"inconclusive", attack.inconclusive()},
                         {"lower_bound", attack.is_lower_bound},
                         {"members", attack.members},
                         {"non_members", attack.non_members}};
  put_proportion(json, "auc", attack.roc.auc);
  put_proportion(json, "tpr_at_1pct_fpr", attack.roc.tpr);
  put_proportion(json, "blind_auc", attack.blind.auc);
  return json;
}

/// Returns the "membership" object, with a key for each attack that ran. "discriminator" holds the strongest attack on
/// a discriminator, and lists all of them under "workers".
nlohmann::json membership_json(const Audit& audit) {
  nlohmann::json json = nlohmann::json::object();
  nlohmann::json discriminators;
  if (audit.sample_attack) json["nearest_neighbor"] = attack_json(*audit.sample_attack);
  if (audit.soft_label_attack) json["soft_labels"] = attack_json(*audit.soft_label_attack);
  if (audit.teacher_attack) json["teacher"] = attack_json(*audit.teacher_attack);
  for (const Audit::DiscriminatorAttack& result : audit.discriminator_attacks) {
    discriminators.push_back(attack_json(result.attack));
    discriminators.back().update({{"name", result.name}, {"own_shard", result.own_shard}});
  }
  if (discriminators.empty()) return json;
  json["discriminator"] = discriminators.front();
  json["discriminator"]["workers"] = discriminators;
  return json;
}

}  // namespace

nlohmann::json Audit::to_json() const {
  nlohmann::json reason_list = nlohmann::json::array();
  for (const Reason& reason : reasons)
    reason_list.push_back({{"verdict", name(reason.verdict)}, {"text", reason.text}});
  nlohmann::json not_measured = nlohmann::json::array();
  if (!utility || !utility->synthetic) not_measured.push_back("utility");
  if (!memorization.is_measured()) not_measured.push_back("memorization");
  if (!sample_attack) not_measured.push_back("membership");
  return {{"verdict", name(verdict)},
          {"reasons", reason_list},
          {"not_measured", not_measured},
          {"samples", samples.count()},
          {"train_images", data.train.count()},
          {"workers", data.workers.workers()},
          {"utility", utility_json(*this)},
          {"joining",
           {{"classification", benefit_json(*this, utility ? utility->benefit : std::nullopt)},
            {"segmentation", benefit_json(*this, segmentation)}}},
          {"scores", scores ? scores->to_json() : nlohmann::json()},
          {"memorization", memorization_json(*this)},
          {"membership", membership_json(*this)},
          {"membership_note", membership_note},
          {"notes", notes}};
}

}  // namespace agon
