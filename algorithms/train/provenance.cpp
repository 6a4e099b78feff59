#include "algorithms/train/provenance.h"

#include <cmath>
#include <numeric>

#include "algorithms/core/context.h"
#include "algorithms/core/options.h"
#include "algorithms/presets/continuation.h"
#include "datasets/partition/shards.h"
#include "datasets/sites.h"
#include "engine/io/checksum.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Returns the guarantee for a record that both runs may have used, by basic composition (Dwork and Roth 2014, theorem
/// 3.16), or null if there is none.
nlohmann::json compose_guarantees(nlohmann::json earlier, const nlohmann::json& now) {
  if (earlier.is_null() || now.is_null() || earlier["unit"] != now.at("unit")) return nullptr;
  for (const char* key : {"epsilon", "epsilon_replace", "delta"})
    earlier[key] = earlier[key].get<double>() + now.at(key).get<double>();
  const bool is_bounded = earlier["delta"] < 1 && std::isfinite(earlier["epsilon"].get<double>());
  return is_bounded ? earlier : nlohmann::json();
}

}  // namespace

Provenance::Part Provenance::Part::of(const Dataset& data) {
  return {data.count(), checksum_text(data.checksum()), data.annotations().group_count()};
}

bool Provenance::Part::fits(const Part& other) const {
  if (images == 0 || other.images == 0) return groups == other.groups;
  return images == other.images && (checksum.empty() || other.checksum.empty() || checksum == other.checksum);
}

Provenance Provenance::of(const TrainContext& context, const DataSource& data) {
  Provenance result;
  result.workers = context.gan().workers;
  for (const char* network : {"generator", "discriminator"})
    result.pretrained |=
        !(context.config().model(network).init_from + context.config().model(network).frozen_weights).empty();
  if (data.sites) {
    const DatasetMetadata& all = data.sites->all();
    const std::vector<int64_t> sizes = sizes_of(all.workers);
    result.sites = std::ssize(data.sites->metadata());
    for (size_t n = 0; n < sizes.size(); ++n)
      result.data.push_back({sizes[n], all.checksums[n] == 0 ? "" : checksum_text(all.checksums[n])});
  } else {
    const std::vector<int64_t>& sizes = context.gan().shard_sizes;
    result.data = {Part::of(data.train)};
    result.test_split = data.test.has_value();
    result.all_used = std::accumulate(sizes.begin(), sizes.end(), int64_t{0}) >= data.train.count() &&
                      context.config().data.partition.kind != "diet";
  }
  if (const PrivacyEngine* privacy = context.privacy()) {
    result.spent = privacy->spent().to_json();
    const DataShape records = in_records(context.settings(), shape_of(data));
    for (size_t n = 0; Part & part : result.data) {  // A checksum would tell two neighboring datasets apart.
      const int64_t groups = data.sites ? records.worker_groups[n++] : records.groups;
      part = {groups > 0 ? 0 : part.images, "", groups};
    }
  }
  result.overall = result.pretrained
                       ? compose_guarantees(context.settings().get<ContinuationOptions>().guarantee(), result.spent)
                       : result.spent;
  return result;
}

nlohmann::json Provenance::to_json() const {
  nlohmann::json parts = nlohmann::json::array();
  for (const Part& part : data) {
    parts.push_back(part.images > 0 ? nlohmann::json{{"images", part.images}}
                                    : nlohmann::json{{"groups", part.groups}});
    if (!part.checksum.empty()) parts.back()["checksum"] = part.checksum;
  }
  nlohmann::json json = {{"privacy", pretrained ? overall : spent},
                         {"pretrained", pretrained},
                         {"data", parts},
                         {"test_split", test_split},
                         {"all_used", all_used},
                         {"workers", workers},
                         {"sites", sites}};
  if (pretrained) json["fine_tuning_privacy"] = spent;
  return json;
}

std::optional<Provenance> Provenance::parse(const std::string& text, const std::string& source) {
  if (text.empty()) return std::nullopt;
  constexpr int kMaxDepth = 8;  // Copying a deeply nested value would overflow the stack.
  try {
    const nlohmann::json json =
        nlohmann::json::parse(text, [](int depth, auto, const auto&) { return depth <= kMaxDepth; });
    Provenance result;
    json.at("pretrained").get_to(result.pretrained);
    result.spent = json.at(result.pretrained ? "fine_tuning_privacy" : "privacy");
    result.overall = json.value("privacy", nlohmann::json());
    json.at("test_split").get_to(result.test_split);
    json.at("all_used").get_to(result.all_used);
    json.at("workers").get_to(result.workers);
    json.at("sites").get_to(result.sites);
    bool valid = !json.at("data").empty();
    for (const nlohmann::json& part : json.at("data")) {
      const Part& one = result.data.emplace_back(
          Part{part.value("images", int64_t{0}), part.value("checksum", ""), part.value("groups", int64_t{0})});
      valid &= std::min(one.images, one.groups) >= 0 && std::max(one.images, one.groups) <= INT32_MAX;
    }
    for (const nlohmann::json& spent : {result.spent, result.overall})
      if (!spent.is_null())
        valid &= spent.at("epsilon").get<double>() >= 0 && spent.at("delta").get<double>() >= 0 &&
                 spent.at("delta").get<double>() < 1 && spent.at("unit").is_string();
    if (valid) return result;
  } catch (const nlohmann::json::exception&) {  // reported below
  }
  fail(ErrorCode::kData, "the metadata entry \"provenance\" of {} is damaged; restore the file, or generate it again",
       source);
}

}  // namespace agon
