#include "algorithms/coevolution/mixtures.h"

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <numeric>

#include "algorithms/metrics/mixture_sampling.h"

namespace agon {

Mixtures::Mixtures(TrainContext& context, const LipizzanerOptions& options, const Model& generators)
    : world_(context.world()), gan_(context.gan()), options_(options), generators_(generators) {
  if (!world_.membership().local_workers().empty()) sampler_.emplace(context.device(), SamplingSpec{gan_.generator});
  context.state().add(
      "mixtures", [this] { return save(); }, [this](const UntrustedJson& saved) { restore(saved); });
}

// Each generator is sampled once, in its own process; mixtures draw from these samples in proportion to their weights.
void Mixtures::evolve(uint64_t tick, const std::function<HostRandom(int64_t r)>& draws) {
  std::erase_if(by_cell_, [&](const auto& cell) { return !world_.membership().is_alive(cell.first); });
  if (!distance_) return;
  const std::vector<int64_t>& local = world_.membership().local_workers();
  const TrainDistance::Features blank = distance_->empty_features();
  std::vector<float> samples;  // [cell][count][width]
  samples.reserve(local.size() * static_cast<size_t>(blank.count * blank.width));
  for (int64_t r = 0; r < std::ssize(local); ++r) {
    sampler_->set(sampler_->recalibrate(generators_.weights(r)));
    const TrainDistance::Features rows = distance_->features(*sampler_, gan_.seed, tick);
    samples.insert(samples.end(), rows.values.begin(), rows.values.end());
  }
  constexpr float kMaxFeature = 1e9f;
  samples = all_gather(world_, std::move(samples), blank.count * blank.width,
                       {"sample features", -kMaxFeature, kMaxFeature, 0.f});

  // Each cell evolves its own mixture, and all cells then share the new weights.
  constexpr int64_t kWidth = std::tuple_size_v<Weights>;
  std::vector<double> weights;  // [cell][kWidth]
  for (int64_t r = 0; r < std::ssize(local); ++r)
    std::ranges::copy(evolved(mixture_of(local[r]), samples, draws(r)), std::back_inserter(weights));
  weights = all_gather(world_, std::move(weights), kWidth, {"mixture weights", 0.0, 1.0, 0.0});
  for (int64_t cell : world_.membership().alive()) {
    by_cell_[cell] = mixture_of(cell);
    GeneratorMixture& mixture = by_cell_[cell];
    const auto sent = weights.begin() + kWidth * world_.membership().owner_index(cell);
    // Weights that were dropped as invalid arrive as zeros. The mixture then keeps its previous weights.
    const bool sums_to_one = std::abs(std::accumulate(sent, sent + std::ssize(mixture.weights), 0.0) - 1) < 1e-9;
    if (sums_to_one) std::copy_n(sent, mixture.weights.size(), mixture.weights.begin());
  }
}

/// Runs one (1+1) generation: returns the child's weights if its samples are strictly closer to the real data, else the
/// parent's.
Mixtures::Weights Mixtures::evolved(const GeneratorMixture& parent, const std::vector<float>& samples,
                                    HostRandom random) const {
  GeneratorMixture child = parent;
  child.weights = mutated_weights(parent.weights, options_.mixture_sigma, random);
  const auto distance = [&](const GeneratorMixture& mixture) {
    TrainDistance::Features rows = distance_->empty_features();
    const std::vector<size_t> member_of_sample = sampled_members(mixture, rows.count, random);
    for (int64_t i = 0; i < rows.count; ++i) {
      const int64_t source = world_.membership().owner_index(mixture.members[member_of_sample[i]]);
      const auto begin = samples.begin() + (source * rows.count + i) * rows.width;
      rows.values.insert(rows.values.end(), begin, begin + rows.width);
    }
    return distance_->train_distance(rows);
  };
  const GeneratorMixture& better = distance(child) < distance(parent) ? child : parent;
  Weights weights{};
  std::copy(better.weights.begin(), better.weights.end(), weights.begin());
  return weights;
}

/// Returns the mixture of `cell` with cell ids as members, updated for joins and failures since the last epoch.
GeneratorMixture Mixtures::mixture_of(int64_t cell) const {
  const std::vector<int64_t> members =
      options_.torus.neighborhood(cell, world_.membership().alive(), options_.reference_impl);
  const auto known = by_cell_.find(cell);
  return with_members(known == by_cell_.end() ? GeneratorMixture{{}, {}, cell} : known->second, members);
}

std::vector<GeneratorMixture> Mixtures::all() const {
  std::vector<GeneratorMixture> list;
  for (int64_t cell : world_.membership().alive()) {
    list.push_back(mixture_of(cell));
    for (int64_t& member : list.back().members) member = world_.membership().owner_index(member);
  }
  return list;
}

nlohmann::json Mixtures::save() const {
  nlohmann::json list = nlohmann::json::array();
  for (const auto& [cell, mixture] : by_cell_) list.push_back({cell, mixture.members, mixture.weights});
  return list;
}

void Mixtures::restore(const UntrustedJson& saved) {
  by_cell_.clear();
  for (const UntrustedJson& entry : saved.list(0, gan_.workers)) {
    const std::vector<UntrustedJson> fields = entry.list(3);
    GeneratorMixture mixture{.holder = fields[0].integer(0, gan_.workers - 1)};
    for (const UntrustedJson& member : fields[1].list(1, std::tuple_size_v<Weights>))
      mixture.members.push_back(member.integer(0, gan_.workers - 1));
    for (const UntrustedJson& weight : fields[2].list(std::ssize(mixture.members)))
      mixture.weights.push_back(weight.number(0, 1));
    by_cell_[mixture.holder] = mixture;
  }
}

}  // namespace agon
