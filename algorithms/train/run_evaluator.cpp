#include "algorithms/train/run_evaluator.h"

#include <nlohmann/json.hpp>

#include "algorithms/metrics/diversity.h"
#include "algorithms/metrics/evaluation.h"
#include "datasets/float_samples.h"
#include "engine/text.h"

namespace agon {
namespace {

/// Returns whether two evaluations used the same feature extractor and the same number of samples.
bool are_comparable(const nlohmann::json& a, const nlohmann::json& b) {
  for (const char* key : {"extractor_hash", "samples"})
    if (a.value(key, nlohmann::json()) != b.value(key, nlohmann::json())) return false;
  return true;
}

}  // namespace

RunEvaluator::RunEvaluator(const Settings& settings, const DataSource& data, TrainContext& context,
                           Algorithm& algorithm, OutputGenerator& output, const Observers& observers)
    : settings_(settings),
      data_(data),
      context_(context),
      algorithm_(algorithm),
      output_(output),
      observers_(observers),
      scores_json_(std::make_shared<const nlohmann::json>(nlohmann::json::object())) {}

Evaluator& RunEvaluator::evaluator() {
  if (!evaluator_)
    evaluator_ =
        std::make_unique<Evaluator>(context_.device(), settings_, data_, extractor_callback_, extractor_folder_);
  return *evaluator_;
}

void RunEvaluator::open_input_files() {
  if (!context_.world().is_server()) return;
  check_scorable(settings_, data_);
  const std::string extractor = settings_.get<EvaluationOptions>().extractor;
  if (extractor != "auto" && extractor != "random" && extractor != "none") evaluator();
}

void RunEvaluator::attach_to_algorithm() {
  // The algorithm selects on the training data, which is not available if it stays at the sites.
  if (!algorithm_.needs_evaluator() || data_.sites) return;
  const Stopwatch::Scope timed(time_);
  algorithm_.set_evaluator(evaluator());
}

void RunEvaluator::evaluate(double seconds_training) {
  const Stopwatch::Scope timed(time_);
  const std::vector<GeneratorMixture> mixtures = algorithm_.mixtures();
  Evaluation evaluation = mixtures.empty() ? evaluate_generators() : evaluate_mixtures(mixtures);
  if (!context_.world().is_server()) return;
  update_best(evaluation);
  scores_ = std::move(evaluation.scores);
  scores_json_ = std::make_shared<const nlohmann::json>(scores_->complete_json());
  for (const auto& observer : observers_)
    observer->on_evaluate(context_.world().iteration(), seconds_training, *scores_);
}

RunEvaluator::Evaluation RunEvaluator::evaluate_generators() {
  const bool is_server = context_.world().is_server();
  const auto iteration = static_cast<uint64_t>(context_.world().iteration());
  Evaluation result;
  std::vector<Scores> each;
  for (int64_t i = 0; i < algorithm_.num_generators(); ++i) {
    GeneratorWeights weights = output_.fetch(i);
    if (!is_server) continue;
    output_.model().set(weights);
    each.push_back(evaluator().evaluate(output_.model(), context_.gan().seed, iteration));
    if (each.back().selection_metric() > result.metric) {
      result.metric = each.back().selection_metric();
      result.winner = {{std::move(weights)}};
    }
  }
  if (is_server) result.scores = mean_scores(each);
  return result;
}

RunEvaluator::Evaluation RunEvaluator::evaluate_mixtures(const std::vector<GeneratorMixture>& mixtures) {
  const int64_t count = algorithm_.num_generators();
  const auto fetch = [&](int64_t i) { return output_.fetch(i); };
  Evaluation result;
  if (context_.world().is_server()) {
    result.scores = evaluator().evaluate(output_.model(), count, fetch, mixtures, context_.gan().seed,
                                         static_cast<uint64_t>(context_.world().iteration()));
  } else {
    for (int64_t i = 0; i < count; ++i) fetch(i);  // Matches the fetches of rank 0.
  }
  if (!result.scores.ranking.empty()) {
    output_.set_top_mixture(result.scores.ranking.front().holder);
    result.metric = result.scores.ranking.front().selection_metric;
  }
  result.winner = output_.gather();
  return result;
}

void RunEvaluator::update_best(Evaluation& evaluation) {
  if (!evaluation.metric) return;
  if (best_ && !are_comparable(evaluation.scores.to_json(), best_->record->at("scores"))) best_.reset();
  if (best_ && !(*evaluation.metric > best_->metric)) return;
  // The samples that selected the winner would bias its scores, so it is evaluated again with another seed.
  const auto iteration = static_cast<uint64_t>(context_.world().iteration());
  Generator& generator = output_.load(std::move(evaluation.winner));
  const Scores fresh = evaluator().evaluate(generator, context_.gan().seed + 1, iteration);
  best_ = Best{*evaluation.metric, std::make_shared<const nlohmann::json>(
                                       nlohmann::json{{"iteration", iteration}, {"scores", fresh.to_json()}})};
  for (const auto& observer : observers_) observer->on_best_generator(generator);
}

std::string RunEvaluator::diagnose_collapse(Generator& generator) const {
  constexpr int64_t kMinIterations = 200;
  // These thresholds are estimates, meant to flag only gross failures.
  constexpr double kMinRelativeDiversity = 0.25, kMaxRegression = 3;
  constexpr double kTypicalDiversity = 20;  // a low value, for a server without data
  if (context_.world().iteration() < kMinIterations || data_.train.is_points()) return "";
  const double generated = pixel_diversity(generator);
  const std::optional<double> real = pixel_diversity(quantize(data_.train));
  if (!real && data_.train.is_float()) return "";  // there is no typical value for them
  if (generated < kMinRelativeDiversity * real.value_or(kTypicalDiversity))
    return fmt::format("the generator has collapsed: samples{} differ by {:.1f} of 255 gray levels{}",
                       generator.spec().classes > 0 ? " of one class" : "", generated,
                       real ? fmt::format(", real images by {:.1f}", *real) : "");
  const nlohmann::json last = scores_json_->value("fd_train", scores_json_->value("fd", nlohmann::json()));
  if (best_ && last.is_number() && last.get<double>() > kMaxRegression * -best_->metric.first)
    return fmt::format("training has diverged: the Frechet distance rose from {:.3g} at iteration {} to {:.3g}",
                       -best_->metric.first, json_text(best_->record->at("iteration")), last.get<double>());
  return "";
}

void RunEvaluator::add_to(Summary& summary) const {
  summary.seconds_evaluating = time_.seconds();
  summary.scores = scores_;
  summary.scores_json = scores_json_;
  summary.best = best_ ? best_->record : nullptr;
}

// The keys are part of the checkpoint format: "worth" is the selection metric.
void RunEvaluator::save_state(nlohmann::json& state) const {
  state["seconds_evaluating"] = time_.seconds();
  state["scores"] = *scores_json_;
  state["ranked_first"] = output_.top_mixture();
  if (best_) state["best"] = {{"worth", best_->metric}, {"record", *best_->record}};
}

void RunEvaluator::load_state(const UntrustedJson& state) {
  time_.set_seconds(state.at("seconds_evaluating").number(0, 1e12));
  output_.set_top_mixture(state.at("ranked_first").integer(-1, context_.gan().workers - 1));
  if (!context_.world().is_server()) return;
  scores_json_ = std::make_shared<const nlohmann::json>(state.at("scores").unchecked());
  best_.reset();
  if (!state.contains("best")) return;
  const std::vector<double> metric = state.at("best").at("worth").numbers(2);
  best_ =
      Best{{metric[0], metric[1]}, std::make_shared<const nlohmann::json>(state.at("best").at("record").unchecked())};
}

}  // namespace agon
