// Converts a budget in minutes to FLOPs by timing the device, fits the size of the images to it, and registers the
// rules.
#include <algorithm>
#include <cmath>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/options.h"
#include "algorithms/core/registry.h"
#include "algorithms/gan/make_gan_config.h"
#include "algorithms/gan/pretrained.h"
#include "algorithms/settings/auto/auto_rules.h"
#include "algorithms/train/stopwatch.h"
#include "engine/nn/graph/batched_model.h"
#include "engine/nn/graph/frozen_backbone.h"
#include "engine/text.h"

namespace agon {
namespace {

/// Returns `count` blank samples with the shape, the classes and the annotations of `data`.
Dataset blank_dataset(const DataShape& data, int64_t count) {
  const bool points = data.is_float;
  const auto zeros = std::make_shared<std::vector<float>>(count * data.sample.size());
  DatasetContents contents{.name = "blank data",
                           .count = count,
                           .channels = data.sample.channels,
                           .height = data.sample.height,
                           .width = data.sample.width,
                           .images = points ? nullptr : reinterpret_cast<const uint8_t*>(zeros->data()),
                           .floats = points ? zeros->data() : nullptr,
                           .storage = zeros};
  for (int64_t y = 0; y < data.classes; ++y) contents.class_names.push_back(std::to_string(y));
  for (int64_t i = 0; i < count && data.classes > 0; ++i)
    contents.labels.push_back(static_cast<int32_t>(i % data.classes));
  Annotations& annotations = contents.annotations;
  annotations.mask_values = data.annotations.mask_values;
  if (!annotations.mask_values.empty())
    annotations.masks = std::make_shared<SampleBuffer>(count * data.sample.height * data.sample.width);
  annotations.attribute_names = data.annotations.attribute_names();
  annotations.attributes.resize(count * annotations.attribute_names.size());
  return Dataset(std::move(contents));
}

/// Returns the mean seconds per call of `run`, timed for at least one second after `warmups` untimed calls. Calls are
/// timed in groups of `group`, so that each group can include an iteration with a lazy gradient penalty.
double mean_seconds(Device& device, int warmups, int group, const std::function<void()>& run) {
  constexpr double kSeconds = 1;
  for (int i = 0; i < warmups; ++i) run();
  device.synchronize();
  Stopwatch time;
  int calls = 0;
  for (; time.seconds() < kSeconds; calls += group) {
    const Stopwatch::Scope timed(time);
    for (int i = 0; i < group; ++i) run();
    device.synchronize();
  }
  return time.seconds() / calls;
}

/// Returns the seconds of one training step of the algorithm. Untimed iterations come first, in which the execution
/// plans are built, and a GPU also autotunes its kernels and captures graphs.
double step_seconds(TrainContext& context) {
  const std::unique_ptr<Program> algorithm = make_algorithm(context);
  const bool takes_turns = algorithm_of(context.settings()).takes_turns;
  const int group = takes_turns || algorithm_of(context.settings()).iterates_over_epochs ? 1 : 4;
  int warmups = 1;
  if (context.device()->properties().is_gpu()) warmups = (takes_turns ? 4 : 2) * group;
  const auto run_iteration = [&] {
    context.world().next_iteration();
    algorithm->run_iteration();
    context.device()->flush();
    context.trace().finish(context.membership().alive());
  };
  const double iteration_seconds = mean_seconds(*context.device(), warmups, group, run_iteration);
  return iteration_seconds / static_cast<double>(takes_turns ? context.gan().local_steps : 1);
}

/// Returns the seconds of one step of the workers' teachers.
double teacher_step_seconds(const TrainContext& context) {
  const TeacherConfig& teacher = *context.gan().teacher;
  ModelOptions options = supervised_options(context.gan().workers, 0);
  options.precision = context.gan().precision;
  BatchedModel model(context.device(), teacher.network, options);
  const Model student(model);
  const TensorBuffer images(context.device(), options.replicas, teacher.batch, teacher.task.image);
  const TensorBuffer masks(context.device(), options.replicas, teacher.batch, teacher.network->output());
  const LabelBuffer labels(context.device(), options.replicas, teacher.batch);
  return mean_seconds(*context.device(), /*warmups=*/2, /*group=*/1, [&] {
    supervised_step(student, teacher.task, {images, labels, {}, masks}, {.seed = 1}, 0, teacher.steps);
  });
}

/// Returns the seconds in which the frozen backbone computes the features of one real sample, for the cache.
double backbone_seconds(const TrainContext& context) {
  const GanConfig& gan = context.gan();
  BatchedModel model(context.device(), gan.split->backbone,
                     {.replicas = gan.batch, .precision = gan.precision, .trains = false});
  const TensorBuffer samples(context.device(), gan.batch, 1, gan.sample());
  return mean_seconds(*context.device(), /*warmups=*/2, /*group=*/4, [&] { model.forward(samples); }) /
         static_cast<double>(gan.batch);
}

/// Measures the FLOP/s with which this machine would train with the complete `settings`, on blank data. Four parts of
/// a run differ in speed and are timed separately: the teacher, filling the cache of backbone features, and the steps
/// before and after the feature discriminators start.
double training_flops(Settings settings, const DataShape& data, int64_t gpus) {
  const auto iterations = static_cast<double>(iterations_of(settings));
  const double flops = auto_rules::run_flops(settings, data).total(iterations_of(settings));
  // Only data parallelism counts as faster on several GPUs: small networks are bound by latency.
  double efficiency = 1;
  if (const char* key = "algorithm.data_parallel"; gpus > 1 && settings.has(key) && settings.raw(key) == true) {
    settings.set_integer("world.workers", (config_of(settings).world.workers + gpus - 1) / gpus);
    efficiency = 0.8;  // for communication
  }
  for (const char* assignment : {"data.partition=iid", "world.ranks=[]", "world.transport=host"})
    settings.set(assignment);
  const int64_t count = config_of(settings).world.workers * config_of(settings).algorithm.batch_size;
  const DataSource blank{.train = blank_dataset(data, count)};
  double steps = iterations;
  if (algorithm_of(settings).takes_turns) {
    steps *= static_cast<double>(config_of(settings).algorithm.local_steps);
    settings.set_integer("algorithm.local_steps", 4);
  }
  double seconds = 0;
  settings.set_integer("run.iterations", 1'000'000);
  {
    const TrainContext context(settings, blank, local_communicator());
    GanConfig gan = context.gan();
    if (gan.teacher) seconds += static_cast<double>(gan.teacher->steps) * teacher_step_seconds(context);
    gan.shard_sizes = {data.count};
    if (gan.cached_bytes_per_sample() > 0) seconds += static_cast<double>(data.count) * backbone_seconds(context);
  }
  settings.set_integer("teacher.steps", 0);
  // Time the steps before the feature discriminators start, and then, if the run has any, the steps with them.
  double remaining_share = 1;  // fraction of the steps that `seconds` does not include yet
  for (const bool is_late : {false, true}) {
    TrainContext context(settings, blank, local_communicator());
    const double phase_share =
        is_late || !context.gan().split ? remaining_share : config_of(settings).discriminator.backbone_start;
    if (phase_share > 0) seconds += phase_share * steps * step_seconds(context);
    remaining_share -= phase_share;
    if (remaining_share <= 0) break;
    settings.set("discriminator.backbone_start=0");
  }
  return efficiency * flops / seconds;
}

/// Works like convert_minutes() for `hardware`. Times all workers, or one GPU's share of them, in this process.
Settings minutes_to_tflop(Settings settings, const DataShape& data, const Hardware& hardware) {
  const double seconds = 60 * config_of(settings).run.minutes;
  if (seconds == 0 || config_of(settings).run.tflop > 0) return settings;
  // The networks depend on the budget, and the speed on the networks, so measure again if the first guess changes them.
  std::string timed_configuration;
  for (int round = 0; round < (hardware.gpus > 0 ? 4 : 2); ++round) {
    const Settings resolved = auto_config(settings, data, hardware);
    std::string configuration = resolved.raw("teacher.steps") == 0 ? "" : "teacher";
    for (const char* key : {"generator.layers", "algorithm.batch_size", "gan.terms"})
      configuration += json_text(resolved.raw(key));
    if (std::exchange(timed_configuration, configuration) == configuration) break;
    settings.set(fmt::format("run.tflop={:.3g}", training_flops(resolved, data, hardware.gpus) * seconds / 1e12));
  }
  return settings;
}

/// Returns `settings` with the default budget for GPUs: the FLOPs that they compute in the minutes that two CPU cores
/// need for their default budget. Changes nothing if there is a budget already, or unless an automatic generator
/// trains on images.
Settings with_gpu_budget(Settings settings, const DataShape& data, const Hardware& hardware) {
  constexpr double kMinutesPerTflop = 0.3;  // on two cores
  const RunConfig& config = config_of(settings);
  const bool has_budget = config.run.iterations.word.empty() || config.run.tflop > 0 || config.run.minutes > 0;
  if (has_budget || config.generator.net != "auto" || data.sample.flat()) return settings;
  const double cpu_tflop = config_of(auto_config(settings, data)).run.tflop;
  settings.set(fmt::format("run.minutes={}", std::ceil(kMinutesPerTflop * cpu_tflop)));
  settings = minutes_to_tflop(std::move(settings), data, hardware);
  // Stay within the tested budgets, and lower the budget until the run has at most kManyEpochs, but not below the
  // CPUs'.
  double tflop = std::min(config_of(settings).run.tflop, std::floor(measured_tflop(data)));
  while (true) {
    settings.set(fmt::format("run.tflop={}", tflop));
    const double excess = planned_epochs(auto_config(settings, data, hardware), data) / kManyEpochs;
    if (excess <= 1 || tflop <= cpu_tflop) return settings;
    tflop = std::max(cpu_tflop, std::floor(tflop / std::max(excess, 1.2)));
  }
}

/// Returns `data` with its images shrunk to about `side` x `side` pixels in area, keeping the aspect ratio. The shorter
/// side does not shrink below kMinLargeSide, where another recipe would apply, unless the longer one would then exceed
/// kMaxAutoSide.
DataShape shrunk(DataShape data, double side) {
  using namespace auto_rules;
  auto& [H, W, C] = data.sample;
  const double wanted = std::max(side / std::sqrt(1. * H * W), 1. * kMinLargeSide / std::min(H, W));
  const double factor = std::min({1., wanted, 1. * kMaxAutoSide / std::max(H, W)});
  for (int64_t* pixels : {&H, &W}) *pixels = std::max<int64_t>(1, std::llround(*pixels * factor));
  return data;
}

/// Implements size_for_budget(): halves the side of the images, from kMaxAutoSide on, until the budget is sufficient.
/// Returns nothing if the images can keep their size.
std::optional<SizeChoice> largest_size(const Settings& settings, const DataShape& data) {
  using namespace auto_rules;
  const RunConfig& config = config_of(settings);
  if (data.is_float) return {};
  // Do not shrink for R3GAN, whose sufficient budget was not measured, or below the size of an initial generator, which
  // would lose its finest levels.
  double smallest = select_recipe(settings, data) == "r3gan" ? kMaxAutoSide : kMinShrunkSide;
  if (const std::optional<GeneratorSpec> source = initial_generator(settings))
    smallest = std::max(smallest, std::sqrt(1. * source->sample.height * source->sample.width));
  else if (!(config.generator.init_from + config.discriminator.init_from).empty())
    return {};  // The image size of these initial weights is unknown.
  if (shrunk(data, smallest).sample == data.sample) return {};
  const Settings timed = minutes_to_tflop(settings, shrunk(data, std::max(smallest, 2. * kMinShrunkSide)), {});
  const double minutes = config.run.minutes;
  const double user_tflop = config_of(timed).run.tflop;  // 0: the user has set no budget
  const auto budget = [&](const DataShape& shape) { return user_tflop > 0 ? user_tflop : default_tflop(shape); };
  double side = kMaxAutoSide;
  while (side > smallest && budget(shrunk(data, side)) < sufficient_tflop(shrunk(data, side).sample)) side /= 2;
  const Shape chosen = shrunk(data, std::max(side, smallest)).sample;
  const Shape largest = shrunk(data, kMaxAutoSide).sample;
  if (chosen == data.sample) return {};
  const auto text = [](const Shape& shape) { return fmt::format("{} x {}", shape.height, shape.width); };
  const double needed = sufficient_tflop(largest);
  std::string advice = fmt::format("--set run.tflop={:.0f}", std::ceil(needed));
  if (minutes > 0)  // Larger images than the timed ones have fewer FLOP/s.
    advice +=
        fmt::format(" in place of --minutes, for {:.0f} minutes or more", std::ceil(minutes * needed / user_tflop));
  return SizeChoice{
      chosen.height == chosen.width ? std::to_string(chosen.height) : fmt::format("{}x{}", chosen.height, chosen.width),
      fmt::format("the images shrink from {} to {} pixels, {}; --size chooses another size", text(data.sample),
                  text(chosen),
                  chosen == largest ? "the most that automatic networks take"
                                    : fmt::format("to suit the budget; {} would take {}", text(largest), advice))};
}

/// Implements complete_settings(). Rank 0 inspects its device and fixes the budget, and all ranks then derive the same
/// settings from both. A GPU in deterministic mode gets the settings for CPUs. Collective.
Settings complete_for_device(Settings settings, const DataShape& data, Communicator& processes) {
  Hardware hardware;
  if (processes.rank() == 0) {
    const DeviceProperties gpu = open_device(config_of(settings).run.device, 1)->properties();
    if (gpu.is_gpu() && !gpu.deterministic) {
      hardware = {processes.size(), gpu};
      settings = with_gpu_budget(std::move(settings), data, hardware);
    }
    settings = minutes_to_tflop(std::move(settings), data, hardware);
  }
  for (int64_t* value :
       {&hardware.gpus, &hardware.gpu.multiprocessors, &hardware.gpu.compute_capability, &hardware.gpu.memory})
    *value = processes.broadcast(*value);
  for (const std::string key : {"run.minutes", "run.tflop"})
    settings.set(key + "=" + processes.broadcast(json_text(settings.raw(key))));
  return auto_config(std::move(settings), data, hardware);
}

const AutoRegistration auto_registration{
    {.complete_settings = complete_for_device,
     .auto_config =
         [](Settings settings, const DataShape& data, const DeviceProperties& device) {
           return auto_config(std::move(settings), data, {device.is_gpu() ? 1 : 0, device});
         },
     .convert_minutes = [](Settings settings,
                           const DataShape& data) { return minutes_to_tflop(std::move(settings), data, {}); },
     .size_for_budget = largest_size,
     .warnings = budget_warnings}};

}  // namespace

}  // namespace agon
