#include "algorithms/audit/audit.h"

#include <algorithm>
#include <map>
#include <numeric>
#include <string_view>
#include <unordered_set>

#include "algorithms/audit/downscale.h"
#include "algorithms/metrics/classifier.h"
#include "algorithms/metrics/metrics.h"
#include "datasets/float_samples.h"
#include "datasets/formats/masks.h"
#include "datasets/formats/packed.h"
#include "datasets/held_out.h"
#include "datasets/partition/partitioner.h"
#include "engine/text.h"

namespace agon {
namespace {

constexpr int64_t kAuditSide = 64;  // larger images are downscaled, which bounds time and memory
constexpr int64_t kAuditSamples = 20'000, kCheckedSamples = 5'000;
constexpr double kSamplingFlops = 2e12;
constexpr int64_t kMinSamplesPerClass = 5;  // rare classes are the likeliest to be memorized
constexpr int64_t kFewTestImages = 100;
constexpr int64_t kFeatureSearchSide = 70;  // every training image passes the extractor, so 224 would take hours
constexpr int64_t kScoreSide = 98;          // 224 would take a third as long as the default training

std::function<void(double)> stage_progress(const AuditOptions& options, const std::string& stage) {
  if (!options.on_progress) return {};
  options.on_progress(stage, 0);
  return [&options, stage](double fraction) { options.on_progress(stage, fraction); };
}

/// Reports the passes of a feature extractor as one stage, which has `images` images in all.
ExtractorCallback extractor_progress(const AuditOptions& options, const std::string& stage, int64_t images) {
  if (!options.on_progress) return {};
  return [&options, stage, images, before = std::make_shared<int64_t>(0)](const ExtractorProgress& now) {
    options.on_progress(stage, std::min(1.0, static_cast<double>(*before + now.step) / static_cast<double>(images)));
    if (now.step == now.steps) *before += now.steps;
  };
}

/// Runs `audit` on float samples rounded to 8 bits, in the windows of `units`.
Audit audit_quantized(AuditData data, const SampleUnits& units, const std::function<Audit(const AuditData&)>& audit) {
  data.train = quantize(rescale(data.train, units));
  if (data.test) data.test = quantize(rescale(*data.test, units));
  Audit result = audit(data);
  result.notes.push_back("The float samples were audited as images, with each channel's window in 256 levels.");
  return result;
}

/// Maps each of `classes` sample classes to the real class of the same name, or to -1. Classes without a name are
/// called by their number. If no name matches and one side has only numbers, the classes are matched by position.
std::vector<int32_t> match_classes(const std::vector<std::string>& names, int64_t classes, const Dataset& real) {
  std::map<std::string, int32_t> real_labels;
  bool real_numbered = true, numbered = true;
  for (int32_t c = 0; c < real.classes(); ++c) {
    real_labels.emplace(utf8_text(real.class_name(c)), c);
    real_numbered &= real.class_name(c) == std::to_string(c);
  }
  std::vector<int32_t> matches;
  for (int32_t c = 0; c < classes; ++c) {
    const std::string name = c < std::ssize(names) ? utf8_text(names[c]) : std::to_string(c);
    numbered &= name == std::to_string(c);
    matches.push_back(real_labels.contains(name) ? real_labels[name] : -1);
  }
  if ((numbered || real_numbered) && std::ranges::count(matches, -1) == classes)
    for (int32_t c = 0; c < std::min(classes, real.classes()); ++c) matches[c] = c;
  return matches;
}

/// Generates one image per label and downscales it right away, so that large images are never all in memory.
Dataset generate_downscaled(Generator& generator, const std::vector<int32_t>& labels, const Downscaler& downscaler,
                            const AuditOptions& options) {
  constexpr int64_t kBatch = 256;
  const SamplingSpec& spec = generator.spec();
  const int64_t count = std::ssize(labels), size = spec.sample.size(), channels = spec.sample.channels;
  const auto report = stage_progress(options, "generating samples");
  const auto pixels = std::make_shared<std::vector<uint8_t>>(count * downscaler.size());
  std::vector<uint8_t> planes(size);
  SampleAnnotations all{{.mask_values = spec.annotations.mask_values}};
  if (!all.mask_values.empty()) all.masks = std::make_shared<SampleBuffer>();
  for (int64_t first = 0; first < count; first += kBatch) {
    const int64_t end = std::min(count, first + kBatch);
    SampleAnnotations annotations;
    const std::vector<uint8_t> images =  // [end - first, H, W, C]
        generator.images({labels.begin() + first, labels.begin() + end}, options.seed, RandomStream::kEvaluation, first,
                         &annotations);
    if (all.masks) all.masks->append(*downscaler.apply(annotations).masks);
    std::ranges::copy(annotations.labels, std::back_inserter(all.labels));
    std::ranges::copy(annotations.soft_labels, std::back_inserter(all.soft_labels));
    const uint8_t* from = images.data();
    for (int64_t i = first; i < end; ++i) {
      for (int64_t p = 0, area = size / channels; p < area; ++p)
        for (int64_t c = 0; c < channels; ++c) planes[c * area + p] = *from++;
      downscaler.apply(planes.data(), pixels->data() + i * downscaler.size());
    }
    if (report) report(static_cast<double>(end) / static_cast<double>(count));
  }
  return Dataset({.name = "the samples",
                  .count = count,
                  .channels = channels,
                  .height = downscaler.height(),
                  .width = downscaler.width(),
                  .images = pixels->data(),
                  .labels = all.labels,
                  .class_names = spec.class_names,
                  .storage = pixels,
                  .annotations = std::move(all)});
}

/// Returns the soft labels [count, real classes] of `samples`, whose real classes are `labels`, or none.
std::vector<float> real_soft_labels(const Dataset& samples, const std::vector<int32_t>& labels, const Dataset& real) {
  const std::vector<float>& soft = samples.annotations().soft_labels;
  const int64_t K = std::ssize(soft) / samples.count(), classes = real.classes();
  const auto matches =
      match_classes(K == samples.classes() ? samples.class_names() : std::vector<std::string>(), K, real);
  std::vector<float> all(K > 0 ? samples.count() * classes : 0);
  for (int64_t i = 0; K > 0 && i < samples.count(); ++i) {
    const std::span row = std::span(all).subspan(i * classes, classes);
    row[std::max(0, labels[i])] = 1e-12f;  // in case no real class has any probability
    for (int64_t k = 0; k < K; ++k)
      if (matches[k] >= 0) row[matches[k]] += soft[i * K + k];
    for (const float sum = std::accumulate(row.begin(), row.end(), 0.f); float& value : row) value /= sum;
  }
  return all;
}

/// Returns the samples that belong to a real class, with that class as their label. If there are none, returns all
/// samples without labels and sets audit.utility_note.
Dataset with_real_labels(Audit& audit) {
  const Dataset &samples = audit.samples, &train = audit.data.train;
  const std::vector<int32_t> matches = match_classes(samples.class_names(), samples.classes(), train);
  std::vector<int32_t> indices, labels;
  for (int32_t i = 0; i < std::ssize(samples.labels()); ++i) {
    labels.push_back(matches[samples.labels()[i]]);
    if (labels.back() >= 0) indices.push_back(i);
  }
  if (samples.classes() == 0)
    audit.utility_note =
        "The samples have no class labels, so no classifier can be trained on them. Train a conditional generator, or "
        "put the samples into one folder per class.";
  else if (indices.empty())
    audit.utility_note = fmt::format(
        "No class of the samples (such as \"{}\") is a class of the real data (such as \"{}\"). Give them the same "
        "names.",
        samples.class_name(0), train.class_name(0));
  else if (std::ssize(indices) < samples.count())
    audit.notes.push_back(fmt::format("{} samples of classes that the real data lack are left out of the utility.",
                                      samples.count() - std::ssize(indices)));
  if (indices.empty()) return copy_images(samples, index_range(0, samples.count()), {});
  DatasetContents contents = samples.contents();
  contents.annotations.soft_labels = real_soft_labels(samples, labels, train);
  return copy_images(Dataset(std::move(contents)), indices, labels);
}

/// Returns the teacher of the run's generator, for the classes of `real`, if there is one.
std::optional<Predictor> teacher_of(const AuditRun& run, const Dataset& real) {
  if (!run.generator || !run.generator->teacher()) return std::nullopt;
  const SamplingSpec& spec = run.generator->spec();
  return Predictor{match_classes(spec.class_names, spec.classes, real), spec.annotations.mask_values,
                   run.generator->teacher()};
}

/// Moves a tenth of the training images to a test split, as hold_out() does. Returns no test split if they are too few.
AuditData split_training_images(const AuditData& data) {
  const std::vector<int32_t>& labels = data.train.labels();
  const std::vector<bool> held = held_out_mask(unpacked(data.train));
  if (held.empty()) return {};
  std::vector<int32_t> train, test, position;  // position: the new index of each image, or -1
  for (int32_t i = 0; i < data.train.count(); ++i) {
    position.push_back(held[i] ? -1 : static_cast<int32_t>(train.size()));
    (held[i] ? test : train).push_back(i);
  }
  Partition workers = data.workers;
  for (std::vector<int32_t>& shard : workers.shards) {
    for (int32_t& index : shard) index = position[index];
    std::erase(shard, -1);
  }
  return {copy_images(data.train, train, labels), copy_images(data.train, test, labels), std::move(workers)};
}

void audit_utility(const std::shared_ptr<Device>& device, Audit& audit, const AuditOptions& options) {
  const Dataset& train = audit.data.train;
  if (GeneratorSpec{.class_names = train.class_names(), .annotations = {train.annotations().mask_values}}
          .has_foreground_classes()) {
    audit.utility_note = "The classes only say what the masks hold, so no classifier was trained.";
    return;
  }
  const std::vector<int64_t> counts = train.class_counts();
  if (train.classes() - std::ranges::count(counts, 0) < 2) {
    audit.utility_note = fmt::format(
        "The real images have {}, so there is no classification task. Use `agon eval` to score the image quality.",
        train.classes() == 0 ? "no labels" : "only one class");
    return;
  }
  if (std::min(train.height(), train.width()) < 4) {
    audit.utility_note = "The classifier needs images of at least 4 x 4 pixels.";
    return;
  }
  const bool has_test = audit.data.test && audit.data.test->classes() > 0;
  const AuditData data = has_test ? audit.data : split_training_images(audit.data);
  const char* const advice = "Add labeled images that were not trained on, with --unseen.";
  if (!data.test) {
    audit.utility_note = fmt::format("There are no held-out images to test a classifier on. {}", advice);
    return;
  }
  if (has_test && !audit.data.unknown.empty())
    audit.notes.push_back("The generator may have seen the classifiers' test images, which can flatter the samples.");
  if (!has_test)
    audit.notes.push_back(fmt::format(
        "There are no held-out images, so the classifiers are tested on a tenth of the training images. The generator "
        "may have seen these, which can flatter the samples. {}",
        advice));

  const Dataset samples = with_real_labels(audit);
  const Utility& utility =
      audit.utility.emplace(measure_utility(device, samples, data.train, *data.test, data.workers, options.utility,
                                            stage_progress(options, "training classifiers")));
  if (utility.synthetic && !options.extractor.empty()) {
    FeatureExtractor extractor = FeatureExtractor::pretrained(device, options.extractor, kScoreSide);
    const int64_t images = 2 * std::min({Probe::kMaxImages, samples.count(), data.train.count()}) +
                           std::min(Probe::kMaxImages, data.test->count());
    extractor.watch(extractor_progress(options, "fitting linear probes", images));
    audit.utility->probe = measure_probe(extractor, samples, data.train, *data.test);
  }
  audit.test_images = data.test->count();
  const size_t classes = utility.real.by_class.size();
  std::vector<int64_t> trained = data.train.class_counts(), tested = data.test->class_counts(),
                       sampled = utility.synthetic ? samples.class_counts() : utility.predicted;
  for (std::vector<int64_t>* list : {&trained, &tested, &sampled}) list->resize(classes);
  for (size_t c = 0; c < classes; ++c)
    audit.classes.push_back({train.class_name(static_cast<int64_t>(c)), trained[c], tested[c], sampled[c]});

  if (audit.test_images < kFewTestImages)
    audit.notes.push_back(fmt::format("With only {} test images, the accuracies are rough.", audit.test_images));
  if (const auto untested =
          std::ranges::count_if(audit.classes, [](const Audit::Class& c) { return c.train > 0 && c.test == 0; }))
    audit.notes.push_back(
        fmt::format("Classes without test images, whose utility is unknown: {} of {}.", untested, classes));
  if (utility.synthetic && total_variation(sampled, trained) > 0.1)
    audit.notes.push_back(
        "The samples have other class proportions than the real images, which affects the accuracy. `agon sample "
        "--labels DATA` follows the real proportions.");
}

void audit_segmentation(const std::shared_ptr<Device>& device, Audit& audit, const AuditOptions& options) {
  if (!audit.data.train.annotations().masks) return;
  const bool has_test = audit.data.test && audit.data.test->annotations().masks;
  const AuditData data = has_test ? audit.data : split_training_images(audit.data);
  if (audit.samples.annotations().masks && data.test)
    audit.segmentation = measure_segmentation(device, audit.samples, data.train, *data.test, data.workers,
                                              options.utility, stage_progress(options, "training U-Nets"));
  if (!audit.segmentation)
    audit.notes.push_back(
        audit.samples.annotations().masks
            ? "Segmentation was not measured: no held-out image has any foreground. Add some with --unseen."
            : "Segmentation was not measured: the samples have no masks.");
  else if (!has_test || !audit.data.unknown.empty())
    audit.notes.push_back(
        "The generator may have seen the U-Nets' test images, which can flatter the samples. Add "
        "patients that were not trained on, with --unseen.");
}

/// Tests the teacher itself, on the held-out images of `data` in their full size.
void audit_teacher(Audit& audit, const AuditData& data, const AuditRun& run) {
  const std::optional<Predictor> teacher = teacher_of(run, data.train);
  if (!teacher || !data.test) return;
  const Predictions found = teacher->predict(*data.test);
  if (audit.utility && audit.utility->benefit && !found.class_fit.empty())
    audit.utility->benefit->teacher = found.accuracy;
  if (audit.segmentation && !found.mask_fit.empty()) audit.segmentation->teacher = found.dice;
}

bool has_soft_labels_or_masks(const Dataset& samples) {
  return samples.annotations().masks || !samples.annotations().soft_labels.empty();
}

/// Attacks the networks that were trained on the samples' soft labels and masks alone, if all of these exist.
std::optional<MembershipAttack> attack_students(const Audit& audit, const MembershipCandidates& candidates) {
  const Annotations& given = audit.samples.annotations();
  std::vector<Predictor> students;
  if (given.masks && audit.segmentation) students.push_back(audit.segmentation->student);
  if (!given.soft_labels.empty() && audit.utility && audit.utility->benefit)
    students.push_back(audit.utility->benefit->student);
  if (std::ssize(students) < (given.masks != nullptr) + !given.soft_labels.empty()) return std::nullopt;
  return candidates.attack_networks(students);
}

/// Returns the members and the non-members of `data`. Training images that no worker had (data.fraction) are the better
/// non-members, because they have no distribution shift. An image that equals a member is no non-member.
std::pair<MembershipCandidates::Subset, MembershipCandidates::Subset> split_by_membership(const AuditData& data) {
  std::vector<bool> used(data.train.count(), data.workers.workers() == 0);
  for (const std::vector<int32_t>& shard : data.workers.shards)
    for (const int32_t i : shard) used[i] = true;
  MembershipCandidates::Subset members{data.train}, others{data.train};
  for (int32_t i = 0; i < data.train.count(); ++i) (used[i] ? members : others).indices.push_back(i);
  const bool has_test = data.test && (data.test->classes() > 0 || data.train.classes() == 0);
  if (has_test && std::ssize(others.indices) < std::min(data.test->count(), MembershipCandidates::kMaxImages))
    others = {*data.test, index_range(0, data.test->count())};

  const auto bytes = [](const Dataset& from, int64_t i) {
    return std::string_view(reinterpret_cast<const char*>(from.images()) + i * from.values_per_item(),
                            from.values_per_item());
  };
  std::unordered_set<std::string_view> known;
  for (const int32_t i : members.indices) known.insert(bytes(data.train, i));
  std::erase_if(others.indices, [&](int32_t i) { return known.contains(bytes(others.data, i)); });
  return {std::move(members), std::move(others)};
}

/// Returns the label that the run's discriminators expect for each class of `real`: none if they take no labels, and
/// nullopt if they lack a class.
std::optional<std::vector<int32_t>> discriminator_labels(const AuditRun& run, const Dataset& real) {
  if (!run.network->takes_labels()) return std::vector<int32_t>();
  const std::vector<int32_t> matches = match_classes(run.class_names, run.classes, real);
  std::vector<int32_t> labels;
  for (int32_t c = 0; c < real.classes(); ++c)
    labels.push_back(static_cast<int32_t>(std::ranges::find(matches, c) - matches.begin()));
  if (labels.empty() || std::ranges::count(labels, run.classes) > 0) return std::nullopt;
  return labels;
}

/// Runs the membership inference attacks. `data` has the images in their full size, as the discriminators saw them.
void audit_membership(const std::shared_ptr<Device>& device, Audit& audit, const AuditData& data,
                      const AuditOptions& options) {
  const AuditRun& run = options.run;
  const auto report = stage_progress(options, "inferring membership");
  audit.membership_note = data.unknown;
  if (!data.unknown.empty()) return;
  if (audit.memorization.held_out_are_copies) {  // Attacks would miss leaks, and find some where there are none.
    audit.membership_note =
        "The held-out images are near copies of training images. Add images that were not trained on, with --unseen.";
    return;
  }
  const auto [members, non_members] = split_by_membership(data);
  const auto all = MembershipCandidates::draw(device, members, non_members, kAuditSide, options.seed);
  if (!all) {
    audit.membership_note = fmt::format(
        "The attacks need at least {0} training images and {0} other images of the same classes. Add images that were "
        "not trained on, with --unseen.",
        MembershipCandidates::kMinImages);
    return;
  }
  audit.sample_attack = all->attack_samples(audit.samples);

  audit.membership_note = run.note;
  const auto add_note = [&](const std::string& note) {
    audit.membership_note += (audit.membership_note.empty() ? "" : " ") + note;
  };
  if (has_soft_labels_or_masks(audit.samples)) {
    audit.soft_label_attack = attack_students(audit, *all);
    if (!audit.soft_label_attack)
      add_note("The samples' soft labels or masks were not attacked: these images lack such labels or masks.");
  }
  if (const auto teacher = teacher_of(run, data.train)) {
    audit.teacher_attack = all->attack_networks({*teacher});
    if (!audit.teacher_attack)
      add_note("The teacher was not attacked: these images lack the labels or masks that it predicts.");
  }
  if (run.discriminators.empty()) return;
  const auto labels = discriminator_labels(run, data.train);
  if (!labels)
    return add_note("No discriminator was attacked: they take labels of other classes than these images have.");
  BatchedModel model(device, run.network, {.intra_op = true, .trains = false});
  const int64_t count = std::ssize(run.discriminators);
  for (int64_t i = 0; i < count; ++i) {
    if (report) report(static_cast<double>(i + 1) / static_cast<double>(count + 1));
    const AuditRun::Discriminator& one = run.discriminators[i];
    const bool own_shard = run.own_shards && one.worker >= 0;
    const auto candidates = own_shard
                                ? MembershipCandidates::draw(device, {members.data, data.workers.shards[one.worker]},
                                                             non_members, kAuditSide, options.seed)
                                : all;
    if (!candidates) {
      add_note(
          fmt::format("The discriminator of {} was not attacked: it has too few members or non-members.", one.name));
      continue;
    }
    model.set_replica(0, one.weights, one.state);
    audit.discriminator_attacks.push_back(
        {one.name, own_shard, candidates->attack_discriminator(model, *labels, run.batch, count)});
  }
  // A flagged attack comes first even if a smaller shard has a higher AUC within its error.
  std::ranges::stable_sort(audit.discriminator_attacks, std::greater<>(), [](const Audit::DiscriminatorAttack& one) {
    return std::pair(one.attack.flagged(), one.attack.roc.auc.value);
  });
}

/// Returns the images of `first` and then those of `second`, without labels.
Dataset joined_images(const Dataset& first, const Dataset& second) {
  const int64_t size = first.values_per_item(), count = first.count();
  return in_memory(RawSplit{.name = first.name(),
                            .count = count + second.count(),
                            .channels = first.channels(),
                            .height = first.height(),
                            .width = first.width(),
                            .image = [&](int64_t i, uint8_t* to) {
                              std::copy_n(i < count ? first.images() + i * size : second.images() + (i - count) * size,
                                          size, to);
                            }});
}

/// Searches the first `checked` samples for copies of audit.searched.
Memorization search_for_copies(const std::shared_ptr<Device>& device, const Audit& audit, int64_t checked,
                               const std::optional<Dataset>& held_out, const AuditOptions& options) {
  std::optional<FeatureExtractor> extractor;
  if (!options.extractor.empty()) {
    extractor = FeatureExtractor::pretrained(device, options.extractor, kFeatureSearchSide);
    const int64_t images = audit.searched.count() + checked + (held_out ? held_out->count() : 0);
    extractor->watch(extractor_progress(options, "searching for copies in features", images));
  }
  return measure_memorization(device, audit.samples, checked, audit.searched, held_out,
                              stage_progress(options, "searching for copies"), extractor ? &*extractor : nullptr);
}

/// Scores the samples as `agon eval --extractor-size 98` does, against the held-out images if there are enough.
Scores audit_scores(const std::shared_ptr<Device>& device, const Audit& audit, const AuditOptions& options) {
  Settings settings;
  settings.declare(evaluation_options());
  settings.set_text("eval.extractor", options.extractor);
  settings.set_integer("eval.size", kScoreSide);
  const bool has_test = audit.data.test && audit.data.test->count() >= kFewTestImages;
  const Dataset& real = has_test ? *audit.data.test : audit.data.train;
  const int64_t max = settings.get<EvaluationOptions>().samples,
                images = std::min(max, real.count()) + std::min(max, audit.samples.count());
  Evaluator evaluator(device, settings, {.train = real}, extractor_progress(options, "scoring the samples", images), "",
                      {.by_class = true});
  Scores scores = evaluator.evaluate(audit.samples);
  scores.split = has_test ? "test" : "train";
  return scores;
}

void judge_memorization(Audit& audit) {
  const Memorization& found = audit.memorization;
  const Verdict verdict = audit.memorization_verdict = found.verdict();
  const auto samples_are = [&](int64_t count) {
    return fmt::format("{} of {} samples {}", count, found.matches.size(), count == 1 ? "is" : "are");
  };
  if (found.exact_copies > 0)
    audit.add_reason(verdict, samples_are(found.exact_copies) + " identical to a training image.");
  if (const int64_t altered = found.near_duplicates - found.exact_copies; altered > 0)
    audit.add_reason(verdict, fmt::format("{} nearly identical to a training image{}.", samples_are(altered),
                                          verdict == Verdict::kPass ? ", as are some of the real images" : ""));
  if (verdict == Verdict::kFail && found.copies.low > found.expected.high)
    audit.add_reason(verdict, fmt::format("{:.1f}% of the samples are unusually close to a training image, against "
                                          "{:.1f}% of new real images.",
                                          100 * found.copies.value, 100 * found.expected.value));
  if (!found.is_measured())
    audit.add_reason(Verdict::kReview,
                     fmt::format("It was not measured whether the samples copy training images. {}", kNearCopiesNote));
  if (!audit.data.incomplete.empty()) audit.add_reason(Verdict::kReview, audit.data.incomplete);
}

void judge_membership(Audit& audit, const AuditRun& run) {
  const std::string question = "whether the samples reveal who was in the training data";
  if (!audit.sample_attack)
    return audit.add_reason(Verdict::kReview,
                            fmt::format("It was not measured {}. {}", question, audit.membership_note));
  const MembershipAttack& attack = *audit.sample_attack;
  if (const bool strong = attack.roc.auc.value >= kStrongAttackAuc; attack.flagged())
    audit.add_reason(strong ? Verdict::kFail : Verdict::kReview,
                     fmt::format("Somebody who has a real image and the samples can tell {}better than by guessing "
                                 "whether it was in the training data (AUC {:.2f}).",
                                 strong ? "" : "slightly ", attack.roc.auc.value));
  else if (attack.inconclusive())
    audit.add_reason(Verdict::kReview,
                     fmt::format("There are too few unseen real images, or they differ too much from the "
                                 "training images, to tell {}. Pass more from the same source as --unseen.",
                                 question));
  const auto judge = [&](const std::optional<MembershipAttack>& found, const char* what, const char* advice) {
    if (found && found->flagged())
      audit.add_reason(Verdict::kReview,
                       fmt::format("An attack on {} reveals who was in the training data (AUC {:.2f}). Release {}.",
                                   what, found->roc.auc.value, advice));
    else if (!found || found->inconclusive())
      audit.add_reason(Verdict::kReview,
                       fmt::format("It could not be told whether an attack on {} reveals who was in the training data. "
                                   "Add unseen images with labels or masks, or release {}.",
                                   what, advice));
  };
  if (has_soft_labels_or_masks(audit.samples))
    judge(audit.soft_label_attack, "the samples' soft labels or masks",
          "samples without them (agon sample --no-teacher)");
  if (run.generator && run.generator->teacher())
    judge(audit.teacher_attack, "the teacher", "samples, and not the teacher");
  if (std::ranges::any_of(audit.discriminator_attacks, &MembershipAttack::flagged, &Audit::DiscriminatorAttack::attack))
    audit.add_reason(Verdict::kPass, "The run's checkpoints reveal who was in the training data. Do not share them.");
}

/// Audits `samples`, which are already downscaled, and checks the first `checked` of them for memorization.
Audit run_audit(const std::shared_ptr<Device>& device, Dataset samples, int64_t checked, const AuditData& data,
                const AuditOptions& options) {
  const Downscaler downscaler(data.train, kAuditSide);
  Audit audit{.data = data, .samples = std::move(samples), .extractor = options.extractor};
  audit.data.train = downscaler.apply(data.train);
  if (data.test) {
    check_alike(data.train, data.train.name(), *data.test, data.test->name());
    audit.data.test = downscaler.apply(*data.test);
  }
  if (downscaler.size() < data.train.values_per_item())
    audit.notes.push_back(
        fmt::format("All images were downscaled from {} x {} to {} x {} pixels; finer detail is not audited.",
                    data.train.height(), data.train.width(), downscaler.height(), downscaler.width()));
  const bool searches_test = data.test && !data.unknown.empty();
  audit.searched = searches_test ? joined_images(audit.data.train, *audit.data.test) : audit.data.train;
  audit.memorization =
      search_for_copies(device, audit, checked, searches_test ? std::nullopt : audit.data.test, options);
  if (const Memorization& found = audit.memorization; found.held_out_is_contaminated())
    audit.notes.push_back(fmt::format(
        "{} of {} held-out images are nearly identical to training images. That inflates the accuracies; remove "
        "the duplicates from the held-out images.",
        found.held_out_duplicates, found.held_out));
  audit_utility(device, audit, options);
  audit_segmentation(device, audit, options);
  audit_teacher(audit, data, options.run);
  audit_membership(device, audit, data, options);
  if (!options.extractor.empty() && audit.samples.count() > 1) audit.scores = audit_scores(device, audit, options);
  judge_memorization(audit);
  judge_membership(audit, options.run);
  return audit;
}

}  // namespace

std::string AuditData::worker_name(int64_t worker) const {
  return worker_names.empty() ? fmt::format("worker {}", worker) : worker_names[worker];
}

void Audit::add_reason(Verdict level, std::string text) {
  reasons.insert(std::ranges::upper_bound(reasons, level, std::greater<>(), &Reason::verdict),
                 {level, std::move(text)});
  verdict = reasons.front().verdict;
}

void check_auditable(const Dataset& train, const Shape& sample, bool points) {
  if (train.is_points() || points)
    fail(ErrorCode::kUsage, "expected images to audit, but {} 2D points or vectors; score them with `agon eval`",
         points ? "the samples are" : train.name() + " holds");
  if (const Shape real{train.height(), train.width(), train.channels()}; sample != real)
    fail(ErrorCode::kUsage, "expected samples of {} like the images in {}, got {}; use the data that was trained on",
         real.text(), train.name(), sample.text());
}

std::vector<int32_t> audit_labels(const GeneratorSpec& spec, const Dataset& train, int64_t count, uint64_t seed) {
  if (spec.classes == 0) return std::vector<int32_t>(count);
  const std::vector<int64_t> real_counts = train.class_counts();
  std::vector<double> fractions;
  double total = 0;
  for (const int32_t match : match_classes(spec.class_names, spec.classes, train))
    total += fractions.emplace_back(match < 0 ? 0 : static_cast<double>(real_counts[match]));
  for (double& fraction : fractions) fraction = total > 0 ? fraction / total : 1 / static_cast<double>(spec.classes);

  std::vector<int32_t> labels, others;
  for (int64_t i = 0; i < kMinSamplesPerClass * spec.classes; ++i)
    if (fractions[i % spec.classes] > 0) labels.push_back(static_cast<int32_t>(i % spec.classes));
  const std::vector<int64_t> parts = apportioned(count, fractions);
  for (int32_t c = 0; c < spec.classes; ++c)
    others.insert(others.end(), std::max<int64_t>(0, parts[c] - kMinSamplesPerClass), c);
  HostRandom(seed, RandomStream::kLabels).shuffle(others);
  labels.insert(labels.end(), others.begin(), others.end());
  labels.resize(count);
  return labels;
}

Audit audit_samples(std::shared_ptr<Device> device, const Dataset& samples, const AuditData& data,
                    const AuditOptions& options) {
  check_auditable(data.train, {samples.height(), samples.width(), samples.channels()}, samples.is_points());
  if (data.train.is_float() || samples.is_float()) {
    const SampleUnits units = units_of(data.train);
    const Dataset images = quantize(rescale(samples, units));
    return audit_quantized(data, units,
                           [&](const AuditData& real) { return audit_samples(device, images, real, options); });
  }
  return run_audit(device, Downscaler(samples, kAuditSide).apply(samples), samples.count(), data, options);
}

Audit audit_generator(std::shared_ptr<Device> device, Generator& generator, const AuditData& data,
                      const AuditOptions& options) {
  const SamplingSpec& spec = generator.spec();
  check_auditable(data.train, spec.sample, spec.sample == Shape{1, 1, 2});
  if (data.train.is_float())
    return audit_quantized(data, spec.units,
                           [&](const AuditData& real) { return audit_generator(device, generator, real, options); });
  const auto affordable = static_cast<int64_t>(kSamplingFlops / std::max(1., count_flops(spec.network).forward));
  const int64_t count =
      options.samples > 0 ? options.samples : std::clamp(affordable / 1000 * 1000, kMinAuditSamples, kAuditSamples);
  const Dataset samples = generate_downscaled(generator, audit_labels(spec, data.train, count, options.seed),
                                              Downscaler(data.train, kAuditSide), options);
  AuditOptions known = options;
  known.run.generator = &generator;
  const int64_t checked = options.samples > 0 ? count : std::min(count, kCheckedSamples);
  Audit audit = run_audit(device, samples, checked, data, known);
  audit.add_reason(Verdict::kPass,
                   fmt::format("{} new samples of the generator were searched for copies. Others may be "
                               "copies, so audit the very file that you release.",
                               checked));
  if (options.samples == 0 && count < kAuditSamples)
    audit.notes.push_back(fmt::format(
        "This generator is costly, so only {} samples were drawn. More (--samples) may raise their accuracy.", count));
  return audit;
}

}  // namespace agon
