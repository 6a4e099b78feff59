#include "algorithms/train/run_evaluator.h"

#include <algorithm>
#include <nlohmann/json.hpp>

#include "algorithms/train/trainer.h"
#include "datasets/image/image.h"

namespace agon {

RunEvaluator::RunEvaluator(const Settings& settings, const DataSource& data, TrainContext& context,
                           const Algorithm& algorithm)
    : settings_(settings), data_(data), context_(context), algorithm_(algorithm) {
  if (context.world().is_server()) exhibit_.emplace(context.device(), context.gan().generator);
}

GeneratorWeights RunEvaluator::measured(GeneratorWeights weights) {
  return exhibit_ ? exhibit_->with_own_statistics(std::move(weights)) : weights;
}

std::vector<GeneratorShare> RunEvaluator::made() {
  const std::vector<GeneratorMixture> mixtures = algorithm_.mixtures();
  if (mixtures.empty()) return {{measured(algorithm_.generator(0))}};
  const auto best = std::find_if(mixtures.begin(), mixtures.end(),
                                 [&](const GeneratorMixture& mixture) { return mixture.holder == ranked_first; });
  const GeneratorMixture& mixture = best == mixtures.end() ? mixtures.front() : *best;
  std::vector<GeneratorShare> shares(mixture.members.size());
  for (int64_t i = 0; i < algorithm_.num_generators(); ++i) {
    const GeneratorWeights weights = algorithm_.generator(i);
    for (size_t j = 0; j < shares.size(); ++j)
      if (mixture.members[j] == i) shares[j] = {measured(weights), mixture.weights[j]};
  }
  return shares;
}

const Generator& RunEvaluator::show(std::vector<GeneratorShare> made) {
  exhibit_->set(std::move(made));
  return *exhibit_;
}

Evaluator& RunEvaluator::evaluator() {
  if (!evaluator_)
    evaluator_ = std::make_unique<Evaluator>(context_.device(), settings_, data_, extractor_watch, extractor_folder);
  return *evaluator_;
}

std::optional<Scores> RunEvaluator::evaluate(const std::vector<std::shared_ptr<Observer>>& observers) {
  const bool is_server = context_.world().is_server();
  const std::vector<GeneratorMixture> mixtures = algorithm_.mixtures();
  const uint64_t seed = context_.gan().seed, iteration = static_cast<uint64_t>(context_.world().iteration());
  Scores scores;
  std::optional<std::pair<double, double>> selection_metric;  // of the best generator now
  std::vector<GeneratorShare> champion;                       // that one, or a mixture
  if (mixtures.empty()) {
    std::vector<Scores> each;
    for (int64_t i = 0; i < algorithm_.num_generators(); ++i) {
      GeneratorWeights weights = measured(algorithm_.generator(i));
      if (!is_server) continue;
      exhibit_->set(weights);
      each.push_back(evaluator().evaluate(*exhibit_, seed, iteration));
      if (each.back().selection_metric() > selection_metric)
        selection_metric = each.back().selection_metric(), champion = {{std::move(weights)}};
    }
    if (is_server) scores = mean_scores(each);
  } else {
    const auto weights = [&](int64_t i) { return measured(algorithm_.generator(i)); };
    if (is_server)
      scores = evaluator().evaluate(*exhibit_, algorithm_.num_generators(), weights, mixtures, seed, iteration);
    for (int64_t i = 0; !is_server && i < algorithm_.num_generators(); ++i) weights(i);
    if (!scores.ranking.empty())
      ranked_first = scores.ranking.front().holder, selection_metric = scores.ranking.front().selection_metric;
    champion = made();
  }
  if (!is_server) return std::nullopt;
  if (best && selection_metric) {  // what another feature extractor said of it, or of another number of samples, cannot
                                   // be compared
    const nlohmann::json now = scores.to_json(), &then = best->record->at("scores");
    for (const char* key : {"scorer_hash", "samples"})
      if (best && now.value(key, nlohmann::json()) != then.value(key, nlohmann::json())) best.reset();
  }
  if (selection_metric && (!best || *selection_metric > best->selection_metric)) {
    exhibit_->set(std::move(champion));
    const Scores fresh = evaluator().evaluate(*exhibit_, seed + 1, iteration);
    best = {*selection_metric, std::make_shared<const nlohmann::json>(
                                   nlohmann::json{{"iteration", iteration}, {"scores", fresh.to_json()}})};
    for (const auto& observer : observers) observer->improved(*exhibit_);
  }
  return scores;
}

void RunEvaluator::draw(const std::vector<std::shared_ptr<Observer>>& observers) {
  std::vector<GeneratorShare> shares = made();
  if (observers.empty() || !context_.world().is_server()) return;
  exhibit_->set(std::move(shares));
  constexpr int64_t kColumns = 10, kPoints = 2000;
  const GeneratorSpec& spec = context_.gan().generator;
  const int64_t iteration = context_.world().iteration();
  const uint64_t seed = context_.gan().seed;
  if (data_.train.is_points()) {
    std::vector<int32_t> labels(kPoints, 0);
    for (size_t i = 0; spec.classes > 0 && i < labels.size(); ++i)
      labels[i] = static_cast<int32_t>(i % static_cast<size_t>(spec.classes));
    const Tensor x = exhibit_->sample(labels, seed, RandomStream::kSampling, 0);
    const std::vector<float> points = to_host<float>(*context_.device(), x.data, x.size_per_replica());
    for (const auto& observer : observers) observer->sampled_points(iteration, points);
    return;
  }
  if (spec.sample.channels != 1 && spec.sample.channels != 3) return;  // no image shows them
  const auto that_fit = [](int64_t count, int64_t side) {
    return std::min(count, kMaxSheetSide / (side + 2 * GridOptions().border));
  };
  const int64_t columns = that_fit(kColumns, spec.sample.width);
  const int64_t rows = that_fit(spec.classes > 0 ? std::min<int64_t>(spec.classes, 20) : kColumns, spec.sample.height);
  if (rows * columns == 0) return;
  std::vector<int32_t> labels;
  for (int64_t i = 0; i < rows * columns; ++i)
    labels.push_back(spec.classes > 0 ? static_cast<int32_t>(i / columns) : 0);
  const std::vector<uint8_t> images = exhibit_->images(labels, seed, RandomStream::kSampling, 0);
  for (const auto& observer : observers) observer->sampled(iteration, images, spec.sample, columns);
}

}  // namespace agon
