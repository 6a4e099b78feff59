// How well the preset `auto` uses a GPU: launches, uploads, synchronizations, grid sizes and memory. The GPU is
// "cuda-emulated" with computation turned off, so that the shapes can be those of real runs.
#include <dlfcn.h>

#include <regex>
#include <set>

#include "algorithms/core/gan_config.h"
#include "algorithms/core/registry.h"
#include "algorithms/metrics/extractor.h"
#include "algorithms/settings/auto/auto_config.h"
#include "algorithms/settings/presets.h"
#include "engine/comm/threads.h"
#include "engine/nn/graph/model_hub.h"
#include "kernels/runtime/counting_device.h"
#include "kernels/runtime/forwarding_device.h"
#include "tests/kernels/cuda_emulation/control.h"
#include "tests/support/training.h"

namespace agon {
namespace utilization_test {

using cuda_emulation::Control;

struct Gpu {
  const char* name;
  int multiprocessors, compute_capability;
  double tflop;  // a guess of what a few minutes buy
};
constexpr Gpu kT4{"T4", 40, 75, 300}, k4090{"4090", 128, 89, 1500}, kH100{"H100", 132, 90, 3000};

struct Workload {
  std::string name;
  Shape shape;
  int64_t count;
  std::vector<std::string> overrides = {};
  bool has_masks = false;
  int64_t graphs = 2;  // the most launches in an iteration, beside one for each step of a turn
  int64_t copies = 2;  // between host and device
};
void PrintTo(const Workload& workload, std::ostream* out) { *out << workload.name; }

const std::string kNoHeads = "discriminator.backbone=none";
const Workload kWorkloads[] = {
    {"gray_28", {28, 28, 1}, 60'000},  // The two copies are the scheduled learning rates.
    {"color_64", {64, 64, 3}, 4'000},
    {"color_256", {256, 256, 3}, 500},
    {"masks", {64, 64, 3}, 3'000, {}, true},
    {"cyclic", {64, 64, 3}, 3'000, {"algorithm.name=cyclic"}, true, 2, 4},  // It also sets the counter of its steps.
};

/// Returns black images in ten classes.
DataSource data_of(const Workload& workload) {
  const auto [height, width, channels] = workload.shape;
  const auto pixels = std::make_shared<std::vector<uint8_t>>(workload.count * workload.shape.size());
  DatasetContents contents{.name = "black",
                           .count = workload.count,
                           .channels = channels,
                           .height = height,
                           .width = width,
                           .images = pixels->data(),
                           .storage = pixels};
  for (int32_t i = 0; i < workload.count; ++i) contents.labels.push_back(i % 10);
  if (workload.has_masks) {
    contents.annotations.mask_values = {0, 1};
    contents.annotations.masks = std::make_shared<SampleBuffer>(workload.count * height * width);
  }
  return {Dataset(std::move(contents))};
}

class EmulatedGpu : public testing::Test {
 protected:
  void SetUp() override {
    open_device("cuda-emulated");
    void* library = dlopen("libagon_cuda_emulated.so", RTLD_NOW | RTLD_NOLOAD);
    control_ = reinterpret_cast<cuda_emulation::ControlEntry*>(dlsym(library, "cuda_emulation_control"))();
    setenv("AGON_CACHE", cache_.path().c_str(), 1);
    unsetenv("AGON_CUDA_ALGO");
    unsetenv("AGON_CUDA_GRAPHS");
    setenv("AGON_SELF_CHECK", "0", 1);  // This GPU computes nothing.
    play(kH100);
  }
  void TearDown() override { unsetenv("AGON_SELF_CHECK"); }
  Control& control() { return *control_; }
  void play(const Gpu& gpu) {
    control() = {.multiprocessors = gpu.multiprocessors,
                 .compute_capability = gpu.compute_capability,
                 .memory = size_t{80} << 30,
                 .computes = false};
  }
  static Settings open_settings(std::vector<std::string> overrides) {
    overrides.push_back("run.device=cuda-emulated");
    return training::settings_of(preset("auto").toml, overrides);
  }

 private:
  Control* control_ = nullptr;
  const ScratchFolder cache_;
};

class Utilization : public EmulatedGpu, public testing::WithParamInterface<Workload> {
 protected:
  void SetUp() override {
    EmulatedGpu::SetUp();
    if (const std::string reason = GetParam().shape.height >= 32 ? model_problem(kDefaultBackbone) : "";
        !reason.empty())
      GTEST_SKIP() << "needs the model hub: " << reason;
  }
  Settings settings_for(const Gpu& gpu, std::vector<std::string> overrides = {}) {
    play(gpu);
    overrides.push_back(fmt::format("run.tflop={}", gpu.tflop));
    std::ranges::copy(GetParam().overrides, std::back_inserter(overrides));
    return complete_settings(open_settings(overrides), shape_of(data_), *local_communicator());
  }
  static void iterate(TrainContext& context, Program& algorithm, int count) {
    for (int i = 0; i < count; ++i) {
      context.world().next_iteration();
      algorithm.run_iteration();
      context.device()->flush();
    }
  }
  /// Goes on from the first iteration that has heads, if there are any.
  static void start_heads(TrainContext& context) { context.rng().set_iteration(context.gan().backbone_start - 1); }

  const DataSource data_ = data_of(GetParam());
};

TEST_P(Utilization, ASteadyIterationIsAFewGraphs) {
  setenv("AGON_CUDA_ALGO", "cublas", 1);                                // Timing would take longer than the test.
  TrainContext context(settings_for(kT4, {"teacher.steps=0"}), data_);  // Its rounds are not steady iterations.
  const std::unique_ptr<Program> algorithm = make_algorithm(context);
  const bool takes_turns = algorithm_of(context.settings()).takes_turns;
  // The EMA's decay is constant from iteration 128 to 255.
  context.rng().set_iteration(std::max<int64_t>(128, context.gan().backbone_start));
  const int iterations = takes_turns ? 2 : 40;
  iterate(context, *algorithm, takes_turns ? 3 : 10);
  int64_t steady = 0;
  for (int i = 0; i < iterations; ++i) {
    const Control before = control();
    iterate(context, *algorithm, 1);
    if (control().nodes > before.nodes) continue;
    ++steady;
    const int64_t graphs = control().graph_launches - before.graph_launches;
    EXPECT_LE(graphs, GetParam().graphs + takes_turns * (context.gan().local_steps + 1));
    EXPECT_LE(control().host_copies - before.host_copies, GetParam().copies);
    EXPECT_EQ(control().waits, before.waits);
    EXPECT_EQ(control().allocations, before.allocations);
    if (steady == 1)
      fmt::print("{} graphs, {} copies, {} waits\n", graphs, control().host_copies - before.host_copies,
                 control().waits - before.waits);
  }
  EXPECT_GE(steady, iterations * 9 / 10);
}

TEST_P(Utilization, NoGraphIsLarge) {
  setenv("AGON_CUDA_ALGO", "cublas", 1);
  for (const Gpu& gpu : {kT4, kH100}) {
    TrainContext context(settings_for(gpu), data_);
    const std::unique_ptr<Program> algorithm = make_algorithm(context);
    start_heads(context);
    iterate(context, *algorithm, algorithm_of(context.settings()).takes_turns ? 2 : 12);
    fmt::print("{}: {} nodes\n", gpu.name, control().largest_graph);
    EXPECT_GT(control().largest_graph, 10u);
    EXPECT_LE(control().largest_graph, 5'000u);
  }
}

/// Launches each operation alone, and notes those that leave more than half of the multiprocessors idle although each
/// of their blocks has about 20 microseconds of work.
struct GridChecker final : ForwardingDevice<GridChecker> {
  explicit GridChecker(Control& control) : ForwardingDevice(open_device("cuda-emulated")), control(control) {}

  template <class Op>
  void intercept(const char* name, const Op& op) {
    check(name, cost(op), [&] { inner().run(op); });
  }

  void check(const char* name, const Cost& work, const std::function<void()>& run) {
    constexpr double kBytesPerBlock = 512e3, kFlopsPerBlock = 4e6;
    flush();
    control.fewest_blocks = INT64_MAX;
    control.most_blocks = 0;
    run();
    flush();
    // Each kernel of an operation is charged with all of its work, except those for a table of weights, biases or
    // gates.
    const bool has_helper = std::set<std::string>{"Resize", "DenseStep", "SqueezeExcitation"}.contains(name);
    const auto blocks = static_cast<double>(has_helper ? control.most_blocks : control.fewest_blocks);
    ++operations;
    if (2 * blocks < control.multiprocessors &&
        (work.bytes > kBytesPerBlock * blocks || work.flops > kFlopsPerBlock * blocks))
      idle.insert(fmt::format("{}: {} blocks for {:.1f} MB and {:.0f} MFLOP", name, blocks, work.bytes / 1e6,
                              work.flops / 1e6));
  }

  Control& control;
  int64_t operations = 0;
  std::set<std::string> idle;
};

TEST_P(Utilization, EveryKernelFillsTheGpu) {
  setenv("AGON_CUDA_GRAPHS", "0", 1);
  for (const Gpu& gpu : {kT4, k4090, kH100}) {
    unsetenv("AGON_CUDA_ALGO");
    const Settings settings = settings_for(gpu);
    setenv("AGON_CUDA_ALGO", "tiles", 1);  // The libraries choose their own grids.
    const auto checker = std::make_shared<GridChecker>(control());
    TrainContext context(settings, data_, local_communicator(), checker);
    const std::unique_ptr<Program> algorithm = make_algorithm(context);
    start_heads(context);
    iterate(context, *algorithm, algorithm_of(settings).takes_turns ? 1 : 4);
    EXPECT_GT(checker->operations, 40);
    for (const std::string& kernel : checker->idle) ADD_FAILURE() << gpu.name << ", " << kernel;
  }
}

TEST_P(Utilization, ThePlanKnowsTheMemory) {
  const Settings settings = settings_for(kT4, {"run.iterations=4"});
  const nlohmann::json memory = plan_memory(settings, shape_of(data_), open_device("cuda-emulated")->properties());
  const double planned = memory["total"].get<double>() - memory.value("cudnn", 0.0);  // which is only a limit
  control().peak_memory = 0;
  Trainer trainer(settings, data_);
  trainer.add_observer(std::make_shared<Observer>());  // so that samples are drawn
  trainer.fit();
  const auto requested = static_cast<double>(control().peak_memory);
  fmt::print("planned {:.0f} MiB, requested {:.0f}\n", planned / (1 << 20), requested / (1 << 20));
  EXPECT_NEAR(planned / requested, 1, 0.2);
}

INSTANTIATE_TEST_SUITE_P(Auto, Utilization, testing::ValuesIn(kWorkloads), testing::PrintToStringParamName());

TEST(ColorDefault, KeepsItsNumberOfOperations) {
  if (const std::string reason = model_problem(kDefaultBackbone); !reason.empty())
    GTEST_SKIP() << "needs the model hub: " << reason;
  const DataShape data{{{64, 64, 3}, 10}, 8'000};
  const auto device = std::make_shared<CountingDevice>();
  Settings settings = auto_config(training::settings_of(preset("auto").toml, {}), data);
  TrainContext context(settings, data_of({"", data.sample, data.count}), local_communicator(), device);
  const std::unique_ptr<Program> algorithm = make_algorithm(context);
  context.rng().set_iteration(context.gan().backbone_start);
  std::vector<int64_t> counts;
  for (int i = 0; i < 9; ++i) {
    const int64_t before = device->total().launches;
    context.world().next_iteration();
    algorithm->run_iteration();
    counts.push_back(device->total().launches - before);
  }
  std::ranges::sort(counts);
  fmt::print("{} operations, and {} with the penalty\n", counts.front(), counts.end()[-2]);
  EXPECT_LE(counts.front(), 416);  // with feature discriminators; the auxiliary classifier has added 92
}

TEST_F(EmulatedGpu, TheDefaultBudgetIsInMinutesUnlessResultsMustBeDeterministic) {
  const DataShape data{{{28, 28, 1}, 10}, 60'000};
  const auto resolve = [&] { return complete_settings(open_settings({}), data, *local_communicator()); };
  const Settings settings = resolve();
  EXPECT_EQ(settings.number("run.minutes"), 3);
  EXPECT_GT(settings.number("run.tflop"), 10) << "a GPU that computes nothing is fast";
  EXPECT_LE(planned_epochs(settings, data), kManyEpochs);
  EXPECT_LE(settings.number("run.tflop"), measured_tflop(data));
  EXPECT_EQ(settings.text("run.precision"), "tf32");
  setenv("AGON_CUDA_ALGO", "tiles", 1);
  EXPECT_EQ(resolve().to_toml(), auto_config(open_settings({}), data).to_toml());
}

TEST_F(EmulatedGpu, ABudgetInMinutesCountsTheGpusOnce) {
  const auto iterations = [](int gpus, int workers, bool data_parallel) {
    const Settings open =
        training::settings_of(training::kRing, {"run.device=cuda-emulated", "run.minutes=1", "algorithm.kappa=1",
                                                "algorithm.swap_epochs=0", fmt::format("world.workers={}", workers),
                                                fmt::format("algorithm.data_parallel={}", data_parallel)});
    const DataShape data = shape_of(training::data_of(open));
    int64_t count = 0;
    run_as_processes(gpus, [&](std::shared_ptr<Communicator> processes) {
      const Settings settings = complete_settings(open, data, *processes);
      if (processes->rank() == 0) count = settings.integer("run.iterations");
    });
    return static_cast<double>(count);
  };
  // An iteration on eight GPUs takes as long as one GPU's share with data parallelism, and else as all the workers.
  for (const bool data_parallel : {true, false}) {
    double ratio = 0;
    const auto is_near_one = [&] { return ratio > 0.5 && ratio < 1.5; };
    for (int attempt = 0; attempt < 4 && !is_near_one(); ++attempt)  // Other processes disturb the timing.
      ratio = iterations(8, 8, data_parallel) / iterations(1, data_parallel ? 1 : 8, data_parallel);
    EXPECT_TRUE(is_near_one()) << ratio << " times the iterations with data_parallel=" << data_parallel;
  }
}

TEST_F(EmulatedGpu, R3ganFitsBesideItsDataThroughTheBurnIn) {
  play(kT4);
  control().memory = size_t{15} << 30;
  setenv("AGON_CUDA_ALGO", "cudnn", 1);
  const DataSource data = data_of({"", {256, 256, 3}, 2'000});
  const DataShape shape{{{256, 256, 3}, 10}, 20'000};
  const Settings settings =
      complete_settings(open_settings({"run.tflop=1e7", "run.recipe=r3gan", "gan.burn_in=512", "teacher.steps=0"}),
                        shape, *local_communicator());
  ASSERT_EQ(settings.text("gan.loss"), "relativistic");
  control().used_by_others = 18'000 * shape.sample.size();
  TrainContext context(settings, data);
  const std::unique_ptr<Program> algorithm = make_algorithm(context);
  while (context.world().next_iteration(200)) {
    algorithm->run_iteration();
    context.device()->flush();
  }
  EXPECT_GT(control().captures, 90);
  EXPECT_GE(control().graph_launches, control().captures) << "none lacked memory";
}

TEST_F(EmulatedGpu, TheDataStayOnTheGpuIfThePlanHasRoom) {
  constexpr int64_t kMiB = 1 << 20;
  const DataSource data = data_of({"", {64, 64, 3}, 25'000});  // 293 MiB
  const Settings settings =
      auto_config(open_settings({kNoHeads, "run.iterations=2", "teacher.steps=0"}), shape_of(data));
  setenv("AGON_CUDA_ALGO", "cudnn", 1);
  control().max_pinned = 17 * kMiB;
  for (const int64_t memory : {1100 * kMiB, 600 * kMiB}) {
    const bool streams = memory == 600 * kMiB;
    control().memory = memory;
    control().cudnn_workspace = memory / 12;
    const auto gpu = open_device("cuda-emulated");
    const nlohmann::json plan = plan_memory(settings, shape_of(data), gpu->properties());
    EXPECT_EQ(plan.contains("streamed"), streams) << plan;
    EXPECT_GT(plan["cudnn"], memory / 12) << "with the transposed weights";
    EXPECT_LE(plan["cudnn"], memory / 8);
    TrainContext context(settings, data, local_communicator(), gpu);
    const std::unique_ptr<Program> algorithm = make_algorithm(context);
    while (context.world().next_iteration(2)) algorithm->run_iteration();
    gpu->synchronize();
    EXPECT_LE(gpu->memory_bytes(), plan["total"]) << plan;
    EXPECT_EQ(gpu->memory_bytes() < 293 * kMiB, streams) << gpu->memory_bytes();
  }
}

TEST_F(EmulatedGpu, ThePlanNamesWhatToChangeIfTheMemoryDoesNotSuffice) {
  const DeviceProperties t4{40, 75, int64_t{15} << 30};
  const auto warning = [&](int64_t count, const std::vector<std::string>& overrides) {
    const DataShape data{{{256, 256, 3}, 0}, count};
    const Settings settings = auto_config(open_settings(overrides), data);
    return memory_warning(settings, data, t4);
  };
  EXPECT_EQ(warning(2'000, {kNoHeads}), "");
  EXPECT_EQ(warning(100'000, {kNoHeads}), "") << "the data are streamed";
  std::smatch flags;
  const std::string too_many = warning(2'000, {kNoHeads, "world.workers=500"});
  ASSERT_TRUE(
      std::regex_search(too_many, flags, std::regex(R"(--set (algorithm.discriminators=\d+)( --set (\S+=\w+))?)")))
      << too_many;
  EXPECT_EQ(warning(2'000, {kNoHeads, "world.workers=500", flags[1], flags[flags[3].matched ? 3 : 1]}), "");

  std::smatch advised;
  const std::string too_large = warning(20'000, {kNoHeads, "world.workers=2", "algorithm.batch_size=2048"});
  ASSERT_TRUE(std::regex_search(too_large, advised, std::regex(R"(algorithm.batch_size=(\d+))"))) << too_large;
  const auto with_batch = [&](int64_t batch) {
    return warning(20'000, {kNoHeads, "world.workers=2", fmt::format("algorithm.batch_size={}", batch)});
  };
  EXPECT_EQ(with_batch(std::stoll(advised[1])), "");
  EXPECT_NE(with_batch(2 * std::stoll(advised[1])), "");
}

}  // namespace utilization_test
}  // namespace agon
