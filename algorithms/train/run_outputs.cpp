#include "algorithms/train/run_outputs.h"

#include <cmath>
#include <nlohmann/json.hpp>

#include "algorithms/core/options.h"
#include "algorithms/gan/pretrained.h"
#include "algorithms/train/plan.h"
#include "algorithms/train/run_evaluator.h"
#include "algorithms/train/sample_writer.h"
#include "datasets/sites.h"
#include "engine/diverged.h"

namespace agon {
namespace {

bool are_finite(const std::vector<float>& values) {
  return std::ranges::all_of(values, [](float value) { return std::isfinite(value); });
}

class GanOutputs final : public RunOutputs {
 public:
  GanOutputs(TrainContext& context, Algorithm& algorithm, const DataSource& data, const Observers& observers)
      : context_(context),
        algorithm_(algorithm),
        output_(context, algorithm, data),
        evaluator_(context.settings(), data, context, algorithm, output_, observers),
        samples_(context, data, output_, observers),
        pretrained_(context) {}

  void set_extractor_output(const std::string& folder, const ExtractorCallback& callback) override {
    evaluator_.set_extractor_folder(folder);
    evaluator_.set_extractor_callback(callback);
  }
  void check_inputs(bool resumes) override {
    if (context_.config().run.evaluate_every > 0) evaluator_.open_input_files();
    if (!resumes) pretrained_.load();
  }
  void initialize() override {
    pretrained_.apply();
    output_.set_inherited_warnings(pretrained_.data_warnings());
  }
  void begin() override { evaluator_.attach_to_algorithm(); }
  void evaluate(double seconds_training) override { evaluator_.evaluate(seconds_training); }
  void write_samples() override { samples_.write(); }

  RunResult gather() override {
    const GeneratorWeights first = algorithm_.generator_weights(0);
    if (!are_finite(first.weights))
      throw Diverged(
          "training diverged: a generator weight is NaN or infinite at iteration {}; try a lower learning rate",
          context_.world().iteration());
    RunResult result;
    result.generator = output_.gather();
    result.summary = detail::summarize(context_, first);
    evaluator_.add_to(result.summary);
    return result;
  }
  void broadcast(RunResult& result) override { output_.broadcast(result.generator); }
  void diagnose(RunResult& result) override {
    const Diagnosis found = evaluator_.diagnose_collapse(result.generator);
    result.summary.collapse = found.text;
    result.summary.has_degraded = found.kind == Diagnosis::kCollapsed || found.kind == Diagnosis::kDiverged;
  }

  TrainedModels models(RunResult& result) override {
    Generator& generator = output_.load(std::move(result.generator));
    record_progress(generator, result.summary.iterations);
    return {&generator};
  }
  Generator generator() override {
    Generator generator(context_.device(), output_.spec());
    std::vector<MixtureComponent> mixture = output_.gather();
    if (context_.world().is_server()) {
      generator.set(std::move(mixture));
      generator.set_teacher(output_.teacher());
    }
    output_.describe_data(generator);
    record_progress(generator, context_.world().iteration());
    return generator;
  }

  void save_state(nlohmann::json& state) const override {
    evaluator_.save_state(state);
    state["provenance"] = output_.provenance();
    if (!output_.inherited_warnings().empty())
      state["inherited_warnings"] = warning_names(output_.inherited_warnings());
  }
  void load_state(const UntrustedJson& state) override {
    evaluator_.load_state(state);
    if (state.contains("inherited_warnings"))
      output_.set_inherited_warnings(parse_warning_kinds(state.at("inherited_warnings")));
  }

 private:
  void record_progress(Generator& generator, int64_t iteration) const {
    generator.set_progress(iteration, context_.schedule().last());
    generator.set_deadline_cut(iterations_of(context_.settings()), context_.schedule().last());
  }

  TrainContext& context_;
  Algorithm& algorithm_;
  OutputGenerator output_;
  RunEvaluator evaluator_;
  SampleWriter samples_;
  PretrainedWeights pretrained_;
};

class ProgramOutputs final : public RunOutputs {
 public:
  ProgramOutputs(TrainContext& context, Program& program, const DataSource& data, const Observers& observers)
      : context_(context), program_(program), data_(data), observers_(observers), pretrained_(context) {}

  /// Finds a mistake in samples() or results() now, and not after the training.
  void check_inputs(bool resumes) override {
    dry_run(context_.settings(), shape_of(data_));
    if (!resumes) pretrained_.load();
  }
  void initialize() override { pretrained_.apply(); }

  void write_samples() override {
    const auto [shape, values] = program_.fetch_samples();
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
    std::vector<uint8_t> pixels;
    for (const float value : values)
      pixels.push_back(static_cast<uint8_t>(std::lround((std::clamp(value, -1.f, 1.f) + 1) * 127.5f)));
    // This many columns make the grid about square.
    const double columns = std::ceil(std::sqrt(static_cast<double>(count * shape.height) / shape.width));
    for (const auto& observer : observers_)
      observer->on_sample_images(iteration, pixels, shape, std::min(count, static_cast<int64_t>(columns)));
  }

  RunResult gather() override {
    RunResult result{.of_program = program_.fetch_results()};
    GeneratorWeights concatenated;
    for (const auto& [name, network, weights, is_own] : result.of_program) {
      if (!weights.is_finite())
        throw Diverged(
            "training diverged: a weight of the {} is NaN or infinite at iteration {}; try a lower learning rate", name,
            context_.world().iteration());
      concatenated.weights.insert(concatenated.weights.end(), weights.weights.begin(), weights.weights.end());
      concatenated.state.insert(concatenated.state.end(), weights.state.begin(), weights.state.end());
    }
    result.summary = detail::summarize(context_, concatenated);
    return result;
  }

  void broadcast(RunResult& result) override {
    for (auto& [name, network, weights, is_own] : result.of_program) {
      if (is_own) continue;
      weights.weights.resize(network->parameters());
      weights.state.resize(network->state());
      for (std::vector<float>* values : {&weights.weights, &weights.state})
        context_.world().processes().broadcast(values->data(), values->size() * sizeof(float));
      if (!weights.is_finite())
        throw InvalidState(fmt::format("expected finite weights of the {} from the server", name));
    }
  }

  TrainedModels models(RunResult& result) override {
    return {.of_program = std::move(result.of_program),
            .pixels = released_pixel_info(data_),
            .mask_values = context_.gan().generator.annotations.mask_values};
  }
  Generator generator() override {
    fail(ErrorCode::kUsage, "a program has no built-in generator; load the files of its results()");
  }
  void save_state(nlohmann::json& state) const override { state["seconds_evaluating"] = 0; }

 private:
  /// Returns the first two coordinates of points with `dimensions`.
  static std::vector<float> first_two(const std::vector<float>& points, int64_t dimensions) {
    std::vector<float> plane;
    for (size_t i = 0; i < points.size(); i += dimensions) plane.insert(plane.end(), {points[i], points[i + 1]});
    return plane;
  }

  TrainContext& context_;
  Program& program_;
  const DataSource& data_;
  const Observers& observers_;
  PretrainedWeights pretrained_;
};

}  // namespace

std::unique_ptr<RunOutputs> make_outputs(TrainContext& context, Algorithm& algorithm, const DataSource& data,
                                         const Observers& observers) {
  if (auto* const program = dynamic_cast<Program*>(&algorithm))
    return std::make_unique<ProgramOutputs>(context, *program, data, observers);
  return std::make_unique<GanOutputs>(context, algorithm, data, observers);
}

}  // namespace agon
