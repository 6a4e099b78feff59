#include "algorithms/train/run_outputs.h"

#include <cmath>
#include <nlohmann/json.hpp>

#include "algorithms/core/options.h"
#include "algorithms/train/plan.h"
#include "datasets/image/pixels.h"
#include "datasets/sites.h"
#include "engine/distributed/replicas.h"
#include "engine/diverged.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

bool are_finite(const std::vector<float>& values) {
  return std::ranges::all_of(values, [](float value) { return std::isfinite(value); });
}

/// Returns the first two coordinates of points with `dimensions`.
std::vector<float> first_two(const std::vector<float>& points, int64_t dimensions) {
  std::vector<float> plane;
  for (size_t i = 0; i < points.size(); i += dimensions) plane.insert(plane.end(), {points[i], points[i + 1]});
  return plane;
}

}  // namespace

RunOutputs::RunOutputs(TrainContext& context, Program& program, const DataSource& data, const Observers& observers)
    : context_(context), program_(program), observers_(observers), pretrained_(context) {
  if (context.networks().generator()) generator_.emplace(context, program, data, observers);
}

void RunOutputs::set_extractor_output(const std::string& folder, const ExtractorCallback& callback) {
  if (!generator_) return;
  generator_->evaluator.set_extractor_folder(folder);
  generator_->evaluator.set_extractor_callback(callback);
}

void RunOutputs::check_inputs(bool resumes) {
  dry_run(context_.settings(), context_.data_shape());  // Finds a mistake in results() now, and not after the training.
  if (generator_ && context_.config().run.evaluate_every > 0) generator_->evaluator.open_input_files();
  if (!resumes) pretrained_.load();
}

void RunOutputs::initialize() {
  pretrained_.apply();
  if (generator_) generator_->output.set_inherited_warnings(pretrained_.data_warnings());
  const bool asks_for_scores =
      context_.settings().is_set("run.evaluate_every") && context_.config().run.evaluate_every > 0;
  if (!generator_ && asks_for_scores && context_.world().is_server())
    log_warning("warning: run.evaluate_every has no effect, because the program has no generator_models()");
}

void RunOutputs::begin() {
  if (generator_) generator_->evaluator.attach_to_program();
}

void RunOutputs::evaluate(double seconds_training) {
  if (can_fetch_generator()) generator_->evaluator.evaluate(seconds_training);
}

void RunOutputs::write_samples() {
  if (const std::optional<Program::HostSamples> own = program_.fetch_samples())
    write_own_samples(*own);
  else if (can_fetch_generator())
    generator_->samples.write();
}

void RunOutputs::write_own_samples(const Program::HostSamples& samples) const {
  const auto& [shape, values] = samples;
  if (values.empty()) return;
  const int64_t iteration = context_.world().iteration();
  const int64_t count = std::ssize(values) / shape.size();
  if (!are_finite(values))
    throw Diverged(
        "samples() returned NaN or infinite values at iteration {}; if the training has diverged, try a lower "
        "learning rate",
        iteration);
  if (shape.flat()) {
    for (const auto& observer : observers_) observer->on_sample_points(iteration, first_two(values, shape.channels));
    return;
  }
  std::vector<uint8_t> pixels(values.size());
  to_pixels(values, pixels.data());
  // This many columns make the grid about square.
  const double columns = std::ceil(std::sqrt(static_cast<double>(count * shape.height) / shape.width));
  for (const auto& observer : observers_)
    observer->on_sample_images(iteration, pixels, shape, std::min(count, static_cast<int64_t>(columns)));
}

RunResult RunOutputs::gather() {
  const auto check_finite = [&](bool is_finite, const std::string& weight) {
    if (!is_finite)
      throw Diverged("training diverged: {} is NaN or infinite at iteration {}; try a lower learning rate", weight,
                     context_.world().iteration());
  };
  RunResult result{.results = program_.fetch_results()};
  GeneratorWeights all;
  if (can_fetch_generator()) {
    all = program_.generator_weights(0);
    check_finite(are_finite(all.weights), "a generator weight");
    result.generator = generator_->output.gather_with_first(all);
  }
  for (const auto& [name, network, weights, is_own] : result.results) {
    check_finite(weights.is_finite(), "a weight of the " + name);
    append_weights(all, weights);
  }
  result.summary = detail::summarize(context_, all);
  if (generator_) generator_->evaluator.add_to(result.summary);
  return result;
}

void RunOutputs::broadcast(RunResult& result) {
  if (generator_) generator_->output.broadcast(result.generator);
  for (auto& [name, network, weights, is_own] : result.results) {
    if (is_own) continue;
    broadcast_weights(context_.world(), *network, weights);
    if (!weights.is_finite())
      throw InvalidState(fmt::format("expected finite weights of the {} from the server", name));
  }
}

void RunOutputs::diagnose(RunResult& result) {
  if (!can_fetch_generator()) return;
  const Diagnosis found = generator_->evaluator.diagnose_collapse(result.generator);
  result.summary.collapse = found.text;
  result.summary.has_degraded = found.kind == Diagnosis::kCollapsed || found.kind == Diagnosis::kDiverged;
}

TrainedModels RunOutputs::models(RunResult& result) {
  TrainedModels models{.results = std::move(result.results),
                       .pixels = context_.schema().pixels,
                       .mask_values = context_.schema().annotations.mask_values};
  if (generator_ && !result.generator.empty()) {
    Generator& generator = generator_->output.load(std::move(result.generator));
    record_progress(generator, result.summary.iterations);
    models.generator = &generator;
  }
  return models;
}

Generator RunOutputs::generator() {
  if (!generator_)
    fail(ErrorCode::kUsage, "the program has no generator_models(); load the files of its results() instead");
  if (is_generator_kept_at_sites(context_))
    fail(ErrorCode::kUsage, "the generator stays at the sites; each has its own in generator.safetensors");
  OutputGenerator& output = generator_->output;
  Generator generator(context_.device(), output.spec());
  std::vector<MixtureComponent> mixture = output.gather();
  if (context_.world().is_server()) {
    generator.set(std::move(mixture));
    for (const auto& add_on : context_.networks().add_ons) add_on->attach_to(generator);
  }
  output.describe_data(generator);
  record_progress(generator, context_.world().iteration());
  return generator;
}

void RunOutputs::save_state(nlohmann::json& state) const {
  state["seconds_evaluating"] = 0;
  if (!generator_) return;
  const auto& [output, evaluator, samples] = *generator_;
  evaluator.save_state(state);
  state["provenance"] = output.provenance();
  if (!output.inherited_warnings().empty()) state["inherited_warnings"] = warning_names(output.inherited_warnings());
}

void RunOutputs::load_state(const UntrustedJson& state) {
  if (!generator_) return;
  generator_->evaluator.load_state(state);
  if (state.contains("inherited_warnings"))
    generator_->output.set_inherited_warnings(parse_warning_kinds(state.at("inherited_warnings")));
}

void RunOutputs::record_progress(Generator& generator, int64_t iteration) const {
  generator.set_progress(iteration, context_.schedule().last());
  generator.set_deadline_cut(iterations_of(context_.settings()), context_.schedule().last());
}

}  // namespace agon
