#include "algorithms/train/run_evaluator.h"

#include <bit>
#include <nlohmann/json.hpp>

#include "algorithms/core/registry.h"
#include "algorithms/metrics/diagnosis.h"
#include "algorithms/metrics/evaluation.h"
#include "datasets/sites.h"
#include "engine/distributed/collectives.h"
#include "engine/text.h"

namespace agon {
namespace {

/// Returns whether two evaluations used the same feature extractor and the same number of samples.
bool are_comparable(const nlohmann::json& a, const nlohmann::json& b) {
  for (const char* key : {"extractor_hash", "samples"})
    if (a.value(key, nlohmann::json()) != b.value(key, nlohmann::json())) return false;
  return true;
}

/// Replaces the report of each of `sites` by the one from that site's process. The reports are all-gathered as rows of
/// int32, and each worker sends that of its site. `site_of` [workers] holds indices into `sites`. Collective.
void all_gather_site_reports(const TrainContext& context, const std::vector<size_t>& site_of,
                             std::vector<DiagnosedSite>& sites) {
  using Row = std::array<int32_t, sizeof(SiteReport) / sizeof(int32_t)>;
  std::vector<int32_t> values;  // [local workers, Row]
  for (int64_t worker = 0; worker < std::ssize(site_of); ++worker) {
    if (!context.membership().replica_of(worker)) continue;
    const auto row = std::bit_cast<Row>(sites[site_of[worker]].report);
    values.insert(values.end(), row.begin(), row.end());
  }
  // A report holds percentages and class numbers. The gather rejects values outside their range.
  constexpr int32_t kNotMeasured = -1;
  const auto max_value = static_cast<int32_t>(std::max<int64_t>(100, context.networks().generator()->classes));
  values = collectives::all_gather<int32_t>(context.world(), values, Row().size(),
                                            {"results of the final check", kNotMeasured, max_value, kNotMeasured});
  for (auto next = values.begin(); const int64_t worker : context.membership().owners()) {
    Row row;
    for (int32_t& value : row) value = *next++;
    sites[site_of[worker]].report = std::bit_cast<SiteReport>(row);
  }
}

/// Returns a report on the final generator from every site. Each process calls inspect(images, indices, share) for its
/// own sites, because the images do not leave them. Collective.
std::vector<DiagnosedSite> inspect_sites(const TrainContext& context, const Sites& data, const auto& inspect) {
  const Workload& workload = context.workload();
  const double total_images = workload.mean_shard_size() * static_cast<double>(workload.workers);
  const size_t classes = data.all().workers.front().size();
  std::vector<DiagnosedSite> sites;
  std::vector<size_t> site_of;  // [workers]; a site's workers have consecutive numbers
  for (const DatasetMetadata& metadata : data.metadata()) {
    DiagnosedSite site{.name = metadata.site, .share = 0, .class_counts = std::vector<int64_t>(classes)};
    std::vector<int32_t> indices;
    bool is_local = false;
    const int64_t first_worker = std::ssize(site_of);
    for (int64_t n = first_worker; n < first_worker + std::ssize(metadata.workers); ++n) {
      site_of.push_back(sites.size());
      site.share += workload.sample_counts({n}).front() / total_images;
      std::ranges::transform(site.class_counts, data.all().workers[n], site.class_counts.begin(), std::plus());
      std::ranges::copy(data.partition().shards[n], std::back_inserter(indices));
      if (context.membership().replica_of(n)) is_local = true;
    }
    if (is_local) site.report = inspect(data.local_dataset(), indices, site.share);
    sites.push_back(std::move(site));
  }
  all_gather_site_reports(context, site_of, sites);
  return sites;
}

/// Returns the number of training steps that one iteration of the run stands for.
int64_t steps_in_iteration(const TrainContext& context) {
  const AlgorithmKind& kind = algorithm_of(context.settings());
  const Workload& workload = context.workload();
  if (kind.takes_turns) return context.config().algorithm.local_steps;
  if (kind.iterates_over_epochs) return epoch_iterations(workload.mean_shard_size(), 1, workload.batch);
  return 1;
}

/// Appends `teacher_problem`, which may be empty, to the `diagnosis` of the generator.
Diagnosis with_teacher_problem(const Diagnosis& diagnosis, const std::string& teacher_problem) {
  if (teacher_problem.empty()) return diagnosis;
  if (diagnosis.kind == Diagnosis::kNone) return {Diagnosis::kPoorFit, teacher_problem};
  return {diagnosis.kind, diagnosis.text + ". Also, " + teacher_problem};
}

}  // namespace

RunEvaluator::RunEvaluator(const Settings& settings, const DataSource& data, TrainContext& context, Program& program,
                           OutputGenerator& output, const Observers& observers)
    : settings_(settings),
      data_(data),
      context_(context),
      program_(program),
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

void RunEvaluator::attach_to_program() {
  // The algorithm selects on the training data, which is not available if it stays at the sites.
  if (!program_.needs_train_distance() || data_.sites) return;
  const Stopwatch::Scope timed(time_);
  if (evaluator().has_train_distance()) program_.set_train_distance(evaluator());
}

void RunEvaluator::evaluate(double seconds_training) {
  const Stopwatch::Scope timed(time_);
  const std::vector<GeneratorMixture> mixtures = program_.mixtures();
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
  std::vector<Scores> per_generator;
  for (int64_t i = 0; i < program_.num_generators(); ++i) {
    GeneratorWeights weights = output_.fetch(i);
    if (!is_server) continue;
    output_.model().set(weights);
    per_generator.push_back(evaluator().evaluate(output_.model(), context_.workload().seed, iteration));
    if (per_generator.back().selection_metric() > result.metric) {
      result.metric = per_generator.back().selection_metric();
      result.winner = {{std::move(weights)}};
    }
  }
  if (is_server) result.scores = mean_scores(per_generator);
  return result;
}

RunEvaluator::Evaluation RunEvaluator::evaluate_mixtures(const std::vector<GeneratorMixture>& mixtures) {
  const int64_t count = program_.num_generators();
  const auto fetch = [&](int64_t i) { return output_.fetch(i); };
  Evaluation result;
  if (context_.world().is_server()) {
    result.scores = evaluator().evaluate(output_.model(), count, fetch, mixtures, context_.workload().seed,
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
  const Scores fresh = evaluator().evaluate(generator, context_.workload().seed + 1, iteration);
  best_ = Best{*evaluation.metric, std::make_shared<const nlohmann::json>(
                                       nlohmann::json{{"iteration", iteration}, {"scores", fresh.to_json()}})};
  for (const auto& observer : observers_) observer->on_best_generator(generator);
}

Diagnosis RunEvaluator::diagnose_collapse(const std::vector<MixtureComponent>& components) const {
  constexpr int64_t kMinSteps = 200;           // Shorter runs are not diagnosed.
  constexpr int64_t kMinStepsForLooks = 1000;  // for comparing the samples' appearance with that of real images
  constexpr int64_t kMinHeldOut = 50;          // images, for testing the teacher
  const World& world = context_.world();
  const GeneratorSpec& spec = *context_.networks().generator();
  const int64_t steps = world.iteration() * steps_in_iteration(context_);
  const bool generates_images = !spec.sample.flat();
  if (steps < kMinSteps || !generates_images) return {};
  if (!data_.sites && !world.is_server()) return {};  // Without sites, rank 0 has all images and checks alone.
  Generator generator(context_.device(), output_.spec());
  generator.set(components);
  const DiagnosticSamples samples = diagnostic_samples(generator);
  for (const auto& add_on : context_.networks().add_ons)
    if (add_on->is_worth_checking()) add_on->attach_to(generator);
  const auto& teacher = generator.teacher();
  // Samples that contain real conditions are only as varied as those.
  const bool compares_looks = steps >= kMinStepsForLooks && spec.condition_channels == 0;
  const auto inspect = [&](const Dataset& real, const std::vector<int32_t>& indices, double share) {
    return inspect_site(samples, teacher.get(), real, indices, share, compares_looks);
  };
  std::vector<DiagnosedSite> sites;
  if (data_.sites)
    sites = inspect_sites(context_, *data_.sites, inspect);
  else
    sites.push_back({.share = 1, .class_counts = data_.train.class_counts(), .report = inspect(data_.train, {}, 1)});
  Diagnosis diagnosis = diagnose_generator(sites, spec);
  if (diagnosis.kind != Diagnosis::kCollapsed) diagnosis = diagnose_divergence().value_or(diagnosis);
  // Judge the teacher on held-out images if there are enough, because it can memorize even meaningless training labels.
  if (teacher && !data_.sites && data_.test && data_.test->classes() > 0 && data_.test->count() >= kMinHeldOut) {
    sites[0].class_counts = data_.test->class_counts();
    sites[0].report.class_recall =
        inspect_site(samples, teacher.get(), *data_.test, {}, 1, /*compares_looks=*/false).class_recall;
  }
  return with_teacher_problem(diagnosis, diagnose_teacher(sites));
}

std::optional<Diagnosis> RunEvaluator::diagnose_divergence() const {
  constexpr double kMaxRegression = 3;  // factor by which the last Frechet distance may exceed the best
  const nlohmann::json last = scores_json_->value("fd_train", scores_json_->value("fd", nlohmann::json()));
  if (!best_ || !last.is_number()) return std::nullopt;
  const double last_distance = last.get<double>();
  const double best_distance = -best_->metric.first;  // The metric is negated, so that higher is better.
  const bool has_diverged = last_distance > kMaxRegression * best_distance;
  if (!has_diverged) return std::nullopt;
  return Diagnosis{
      Diagnosis::kDiverged,
      fmt::format("training has diverged: the Frechet distance rose from {:.3g} at iteration {} to {:.3g} ({}); try "
                  "another --seed or lower learning rates",
                  best_distance, json_text(best_->record->at("iteration")), last_distance,
                  scores_json_->value("features", "unknown features"))};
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
  if (!state.contains("scores")) return;  // The program named no generator when it wrote the checkpoint.
  output_.set_top_mixture(state.at("ranked_first").integer(-1, context_.workload().workers - 1));
  if (!context_.world().is_server()) return;
  scores_json_ = std::make_shared<const nlohmann::json>(state.at("scores").unchecked());
  best_.reset();
  if (!state.contains("best")) return;
  const std::vector<double> metric = state.at("best").at("worth").numbers(2);
  best_ =
      Best{{metric[0], metric[1]}, std::make_shared<const nlohmann::json>(state.at("best").at("record").unchecked())};
}

}  // namespace agon
