#include "tools/audit/membership_inference.h"

#include <algorithm>
#include <cmath>
#include <limits>
#include <map>
#include <tuple>

#include "algorithms/metrics/classifier.h"
#include "datasets/float_samples.h"
#include "datasets/raw_split.h"
#include "engine/random.h"
#include "tools/audit/nearest_neighbors.h"

namespace agon {
namespace {

constexpr float kMinDistance = 1e-6f;  // keeps the ratios of exact copies finite

/// Returns the image at `index`, [C, H, W].
const uint8_t* image_at(const Dataset& data, int64_t index) { return data.images() + index * data.values_per_item(); }

/// Returns the distance from each of `images` to the 10th nearest other image in [first, first + count).
std::vector<float> distances_to_group(const std::shared_ptr<Device>& device, const Dataset& images, int64_t first,
                                      int64_t count) {
  const NearestNeighbors group(device, copy_images(images, index_range(first, count), {}));
  std::vector<float> distances;
  for (const std::vector<Neighbor>& part :
       {group.search(images, index_range(0, first)), group.search_leave_one_out(index_range(0, count)),
        group.search(images, index_range(first + count, images.count() - first - count))})
    for (const Neighbor& neighbor : part) distances.push_back(neighbor.scale + kMinDistance);
  return distances;
}

/// Widens an interval on both sides by `bias`, if that is positive.
Proportion widened(const Proportion& p, double bias) {
  return bias > 0 ? Proportion{p.value, std::max(0., p.low - bias), std::min(1., p.high + bias)} : p;
}

using Subset = MembershipCandidates::Subset;

/// Returns the number of images of each class in `group`, which must have labels.
std::map<int32_t, double> class_counts_of(const Subset& group) {
  std::map<int32_t, double> counts;
  for (const int32_t i : group.indices) ++counts[group.data.labels()[i]];
  return counts;
}

void limit_size(Subset& group) {
  group.indices.resize(std::min(MembershipCandidates::kMaxImages, std::ssize(group.indices)));
}

bool is_too_small(const Subset& group) { return std::ssize(group.indices) < MembershipCandidates::kMinImages; }

/// Reduces both groups to the classes that both have, and to kMaxImages. Returns false and changes nothing if one of
/// them has no labels, or would become too small.
bool keep_shared_classes(Subset& members, Subset& non_members) {
  if (members.data.classes() == 0 || non_members.data.classes() == 0) return false;
  const auto within_classes_of = [](const Subset& other, Subset group) {
    const auto counts = class_counts_of(other);
    std::erase_if(group.indices, [&](int32_t i) { return !counts.contains(group.data.labels()[i]); });
    limit_size(group);
    return group;
  };
  Subset kept_members = within_classes_of(non_members, members);
  const Subset kept_non_members = within_classes_of(kept_members, non_members);
  kept_members = within_classes_of(kept_non_members, kept_members);  // The limit may have removed a rare class.
  if (is_too_small(kept_members) || is_too_small(kept_non_members)) return false;
  members = kept_members;
  non_members = kept_non_members;
  return true;
}

/// Returns weights [non-members] that give the non-members the class proportions of the members.
std::vector<double> class_weights(const Subset& members, const Subset& non_members) {
  const auto members_by_class = class_counts_of(members), non_members_by_class = class_counts_of(non_members);
  std::vector<double> weights;
  for (const int32_t i : non_members.indices) {
    const int32_t label = non_members.data.labels()[i];
    weights.push_back(members_by_class.at(label) / non_members_by_class.at(label));
  }
  return weights;
}

/// Returns the patient of each image of `group`, or nothing if the data do not state them.
std::vector<int32_t> patients_of(const Subset& group) {
  const Annotations& annotations = group.data.annotations();
  if (annotations.groups.empty() || annotations.groups_are_guessed) return {};
  std::vector<int32_t> patients;
  for (const int32_t i : group.indices) patients.push_back(annotations.groups[i]);
  return patients;
}

}  // namespace

std::optional<MembershipCandidates> MembershipCandidates::draw(std::shared_ptr<Device> device, Subset members,
                                                               Subset non_members, int64_t max_side, uint64_t seed) {
  if (is_too_small(members) || is_too_small(non_members)) return std::nullopt;
  HostRandom random(seed, RandomStream::kSamples);
  random.shuffle(members.indices);
  random.shuffle(non_members.indices);
  const bool shares_classes = keep_shared_classes(members, non_members);
  limit_size(members);
  limit_size(non_members);
  const int64_t member_count = std::ssize(members.indices);
  const int64_t non_member_count = std::ssize(non_members.indices);

  const Dataset& like = members.data;
  RawSplit both{.name = like.name(),
                .count = member_count + non_member_count,
                .channels = like.channels(),
                .height = like.height(),
                .width = like.width(),
                .image = [&](int64_t i, uint8_t* to) {
                  std::copy_n(i < member_count ? image_at(members.data, members.indices[i])
                                               : image_at(non_members.data, non_members.indices[i - member_count]),
                              like.values_per_item(), to);
                }};
  if (members.data.classes() > 0 && non_members.data.classes() > 0)
    for (const Subset* group : {&members, &non_members})
      for (const int32_t i : group->indices) both.labels.push_back(group->data.labels()[i]);

  MembershipCandidates result;
  result.device_ = std::move(device);
  result.images_ = in_memory(both);
  result.downscaled_ = Downscaler(like, max_side).apply(result.images_);
  result.groups_ = {members, non_members};
  result.members_ = member_count;
  result.weights_ = shares_classes ? class_weights(members, non_members) : std::vector<double>(non_member_count, 1);
  result.patients_ = {patients_of(members), patients_of(non_members)};
  result.calibrate();
  return result;
}

void MembershipCandidates::calibrate() {
  const std::vector<float> to_members = distances_to_group(device_, downscaled_, 0, members_);
  const std::vector<float> to_non_members = distances_to_group(device_, downscaled_, members_, std::ssize(weights_));
  std::vector<float> blind_scores;
  for (int64_t i = 0; i < images_.count(); ++i) {
    // Take the geometric mean: if the two groups differ in distribution, either distance alone would bias the attack.
    reference_.push_back(std::sqrt(to_members[i] * to_non_members[i]));
    blind_scores.push_back(to_non_members[i] / to_members[i]);
  }
  blind_ = roc_of(blind_scores, 1);
}

Roc MembershipCandidates::roc_of(std::span<const float> scores, int64_t comparisons) const {
  return compute_roc(scores.first(members_), scores.subspan(members_), weights_, comparisons, patients_);
}

MembershipAttack MembershipCandidates::evaluate(std::span<const float> scores, int64_t comparisons) const {
  const Roc roc = roc_of(scores, comparisons);
  return {.roc = {widened(roc.auc, blind_.auc.value - 0.5), widened(roc.tpr, blind_.tpr.value - kLowFpr)},
          .blind = blind_,
          .members = members_,
          .non_members = std::ssize(weights_)};
}

MembershipAttack MembershipCandidates::attack_samples(const Dataset& samples) const {
  std::vector<float> scores;
  for (const Neighbor& nearest :
       NearestNeighbors(device_, samples).search(downscaled_, index_range(0, images_.count())))
    scores.push_back(reference_[scores.size()] / (nearest.distance + kMinDistance));
  return evaluate(scores, 1);
}

MembershipAttack MembershipCandidates::attack_discriminator(BatchedModel& discriminator,
                                                            const std::vector<int32_t>& labels, int64_t batch,
                                                            int64_t comparisons) const {
  const int64_t count = images_.count(), size = images_.values_per_item();
  // Some layers couple the images of a batch, so the batches must not depend on membership.
  std::vector<int32_t> order = index_range(0, count);
  std::vector<int32_t> y(batch);
  HostRandom(0, RandomStream::kSamples).shuffle(order);
  TensorBuffer input(device_, 1, batch, {images_.height(), images_.width(), images_.channels()});
  LabelBuffer input_labels(device_, 1, batch);
  std::vector<float> x(batch * size), scores(count);
  for (int64_t first = 0; first < count; first += batch) {
    for (int64_t i = 0; i < batch; ++i) {
      const int32_t image = order[(first + i) % count];  // The last batch wraps around, so that it is full.
      write_network_input(images_, image, &x[i * size]);
      if (!labels.empty()) y[i] = labels[images_.labels()[image]];
    }
    input.set(x);
    input_labels.set(y);
    const Tensor output =
        discriminator.forward(input, {.training = false, .labels = labels.empty() ? Labels() : input_labels.view()});
    const std::vector<float> rows = to_host<float>(*device_, output.data, output.size_per_replica());
    for (int64_t i = 0; i < std::min(batch, count - first); ++i) {
      const float logit = rows[i * output.shape.size()];
      scores[order[first + i]] = std::isnan(logit) ? std::numeric_limits<float>::lowest() : logit;
    }
  }
  return evaluate(scores, comparisons);
}

std::optional<MembershipAttack> MembershipCandidates::attack_networks(const std::vector<Predictor>& networks) const {
  std::vector<std::vector<float>> scores_by_attack;
  for (const Predictor& predictor : networks) {
    std::vector<float> by_class, by_mask;
    for (const auto& [data, indices] : groups_) {
      const Predictions found = predictor.predict(copy_images(data, indices, data.labels()));
      std::ranges::copy(found.class_fit, std::back_inserter(by_class));
      std::ranges::copy(found.mask_fit, std::back_inserter(by_mask));
    }
    if (predictor.network->task().classes > 0) scores_by_attack.push_back(by_class);
    if (predictor.network->task().mask_channels > 0) scores_by_attack.push_back(by_mask);
  }
  std::vector<MembershipAttack> attacks;
  for (const std::vector<float>& scores : scores_by_attack) {
    if (std::ssize(scores) != images_.count()) return std::nullopt;
    attacks.push_back(evaluate(scores, std::ssize(scores_by_attack)));
  }
  // A flagged attack outranks an inconclusive one, and the AUC breaks ties.
  return std::ranges::max(attacks, {}, [](const MembershipAttack& attack) {
    return std::tuple(attack.flagged(), attack.inconclusive(), attack.roc.auc.value);
  });
}

}  // namespace agon
