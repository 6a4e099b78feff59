// Tests the CUDA runtime on the emulated device: plugins, graphs, memory, autotuning and device failures.
#include <dlfcn.h>
#include <gtest/gtest.h>

#include <cmath>
#include <cstdlib>
#include <filesystem>
#include <fstream>

#include "algorithms/core/registry.h"
#include "algorithms/settings/complete_settings.h"
#include "algorithms/settings/presets.h"
#include "datasets/data_loader.h"
#include "engine/distributed/batch.h"
#include "kernels/cuda/mixing_plan.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"
#include "kernels/runtime/missing_driver.h"
#include "kernels/runtime/plugin.h"
#include "tests/kernels/cuda_emulation/control.h"
#include "tests/kernels/guarded.h"
#include "tests/support/folders.h"
#include "tests/support/training.h"

namespace agon {
namespace {

using namespace training;
using cuda_emulation::Control;

constexpr const char* kEmulated = "cuda-emulated";

/// Gives access to the emulated device's settings and counters, and resets them after each test.
class CudaTest : public testing::Test {
 protected:
  Control& control() { return *control_; }
  void SetUp() override {
    setenv("AGON_CUDA_ALGO", "tiles", 1);  // nothing depends on timing
    open_device(kEmulated);
    void* library = dlopen("libagon_cuda_emulated.so", RTLD_NOW | RTLD_NOLOAD);
    ASSERT_NE(library, nullptr) << dlerror();
    auto* entry = reinterpret_cast<cuda_emulation::ControlEntry*>(dlsym(library, "cuda_emulation_control"));
    ASSERT_NE(entry, nullptr);
    control_ = entry();
    *control_ = {};
  }
  void TearDown() override {
    if (control_) *control_ = {};
    unsetenv("AGON_CUDA_GRAPHS");
    unsetenv("AGON_CUDA_ALGO");
    unsetenv("AGON_SELF_CHECK");
    unsetenv("AGON_CACHE");
  }

 private:
  Control* control_ = nullptr;
};

void expect_error(const std::function<void()>& use, ErrorCode code, const std::vector<std::string>& parts) {
  try {
    use();
    ADD_FAILURE() << "no error; expected a message with \"" << parts.front() << '"';
  } catch (const Error& error) {
    EXPECT_EQ(error.code(), code) << error.what();
    for (const std::string& part : parts)
      EXPECT_NE(std::string(error.what()).find(part), std::string::npos) << error.what();
  }
}

Settings emulated(const std::string& base, std::vector<std::string> overrides) {
  overrides.push_back(std::string("run.device=") + kEmulated);
  return settings_of(base, std::move(overrides));
}

using PluginTest = CudaTest;

TEST_F(PluginTest, RejectsAnotherVersion) {
  expect_error([] { open_device("cuda-stale"); }, ErrorCode::kUsage,
               {"was built for agon 0.0.1 (outdated)", "the device \"cpu\""});
}

TEST_F(PluginTest, ReportsAMissingPlugin) {
  expect_error([] { open_device("cuda-of-tomorrow"); }, ErrorCode::kUsage,
               {"no cuda-of-tomorrow plugin", "libagon_cuda_of_tomorrow.so", "the device \"cpu\""});
}

TEST_F(PluginTest, ReportsMissingDevices) {
  expect_error([] { open_device("cuda-emulated:1"); }, ErrorCode::kUsage, {"only one, cuda-emulated:0"});
  expect_error([] { open_device("cuda-emulated:x"); }, ErrorCode::kUsage, {"does not end in a number"});
  expect_error([] { open_device("cuda-emulated:-1"); }, ErrorCode::kUsage, {"does not end in a number"});
  expect_error([] { open_device("tpu"); }, ErrorCode::kUsage, {"unknown device \"tpu\""});
  expect_error([] { open_device("cudax"); }, ErrorCode::kUsage, {"unknown device \"cudax\""});
  expect_error([] { open_device("cuda-/../x"); }, ErrorCode::kUsage, {"unknown device \"cuda-/../x\""});
  control().devices = 3;
  expect_error([] { open_device("cuda-emulated:3"); }, ErrorCode::kUsage,
               {"only 3, cuda-emulated:0 to cuda-emulated:2"});
  EXPECT_EQ(open_device("cuda-emulated:2")->name(), "cuda-emulated:2");
  control().devices = 0;
  expect_error([] { open_device(kEmulated); }, ErrorCode::kUsage, {"no NVIDIA GPU in this machine"});
  control().driver = 0;
  expect_error([] { open_device(kEmulated); }, ErrorCode::kUsage, {"this machine has no NVIDIA driver"});
}

TEST_F(PluginTest, ReportsAnOldDriverOrMissingKernels) {
  control().driver = 12040;
  expect_error(
      [] { open_device(kEmulated); }, ErrorCode::kUsage,
      {"the NVIDIA driver is for CUDA 12.4, expected one for 13.0 or newer", "AGON_CONDA=1", "the device \"cpu\""});
  control() = {};
  control().has_kernel_image = false;
  expect_error([] { open_device(kEmulated); }, ErrorCode::kUsage,
               {"needs code for sm_90", "compiled for sm_70", "-DAGON_CUDA_ARCHITECTURES=90", "the device \"cpu\""});
}

TEST_F(PluginTest, ReportsWhyTheBuildSkippedIt) {
  const ScratchFolder folder;
  folder.put("libagon_cuda_skipped.skipped", "nvcc was not found; install it\n");
  setenv("AGON_PLUGIN_PATH", folder.path().c_str(), 1);
  expect_error([] { open_device("cuda-skipped"); }, ErrorCode::kUsage, {"plugin (nvcc was not found; install it)"});
  unsetenv("AGON_PLUGIN_PATH");
}

TEST_F(PluginTest, DiagnosesAMissingDriver) {
  const ScratchFolder root;
  const auto add_pci_device = [&](const std::string& address, const char* vendor, const char* kind) {
    root.put("sys/bus/pci/devices/" + address + "/vendor", vendor);
    root.put("sys/bus/pci/devices/" + address + "/class", kind);
  };
  EXPECT_FALSE(missing_driver(root.path()));
  add_pci_device("0000:00:02.0", "0x8086\n", "0x030000\n");  // another vendor's GPU
  add_pci_device("0000:00:03.0", "0x10de\n", "0x040300\n");  // NVIDIA's audio device
  EXPECT_FALSE(missing_driver(root.path()));
  add_pci_device("0000:00:04.0", "0x10de\n", "0x030200\n");
  EXPECT_NE(missing_driver(root.path()).value().find("0000:00:04.0, but no driver"), std::string::npos);
  root.put("dev/nvidiactl", "");
  EXPECT_NE(missing_driver(root.path()).value().find("LD_LIBRARY_PATH"), std::string::npos);
}

TEST_F(PluginTest, RejectsAnUnknownAlgo) {
  for (const char* algo : {"unfolded", "tile!", "!"}) {
    setenv("AGON_CUDA_ALGO", algo, 1);
    expect_error([] { open_device(kEmulated); }, ErrorCode::kUsage,
                 {fmt::format("AGON_CUDA_ALGO is \"{}\", expected one of tiles, cublas", algo)});
  }
}

TEST_F(PluginTest, RejectsAFullGpu) {
  for (const size_t left : {size_t{0}, size_t{100} << 20}) {
    control().used_by_others = control().memory - left;
    expect_error([] { open_device(kEmulated); }, ErrorCode::kUsage,
                 {fmt::format("cuda-emulated:0 is full: {} MiB", left >> 20), "nvidia-smi", "the device \"cpu\""});
  }
  control().used_by_others = control().memory / 2;
  EXPECT_EQ(open_device(kEmulated)->name(), "cuda-emulated:0");
}

TEST_F(PluginTest, AutoFallsBackToTheCpu) {
  const std::vector<DeviceInfo> devices = list_devices();
  ASSERT_GE(devices.size(), 2u);
  EXPECT_EQ(devices[0].name, "cpu");
  EXPECT_EQ(open_device("auto")->name(), devices[1].usable ? "cuda:0" : "cpu");
  if (!devices[1].usable) {
    EXPECT_FALSE(devices[1].description.empty()) << "a reason";
  }
}

TEST_F(PluginTest, AutoOpensNoPluginWithoutADriver) {
  if (dlopen("libcuda.so.1", RTLD_LAZY)) GTEST_SKIP() << "needs another device: this machine has an NVIDIA driver";
  GTEST_FLAG_SET(death_test_style, "threadsafe");  // in a new process
  const auto opened = [] {
    std::ifstream maps("/proc/self/maps");
    const std::string all(std::istreambuf_iterator<char>(maps), {});
    return all.find("/libagon_cuda.so") != std::string::npos;
  };
  EXPECT_EXIT((open_device("auto"), std::_Exit(opened())), testing::ExitedWithCode(0), "");
  EXPECT_EXIT((list_devices(), std::_Exit(opened())), testing::ExitedWithCode(0), "");
}

/// Opens "auto" with a stand-in driver and a copy of `plugin` whose first call returns `error`. Exits with 0 if it fell
/// back to the CPU.
void open_auto_with(const std::string& plugin, int error) {
  const ScratchFolder folder;
  const std::string path = folder.path() + "/libagon_cuda.so";
  std::filesystem::copy(build_folder() + "/lib/" + plugin, path);
  setenv("AGON_PLUGIN_PATH", folder.path().c_str(), 1);
  // Once the stand-in is loaded, dlopen("libcuda.so.1") resolves to it.
  if (!dlopen((build_folder() + "/lib/stand-in/libcuda.so.1").c_str(), RTLD_NOW)) std::_Exit(3);
  void* library = dlopen(path.c_str(), RTLD_NOW);
  if (auto* entry = reinterpret_cast<cuda_emulation::ControlEntry*>(dlsym(library, "cuda_emulation_control")))
    entry()->next_error = error;
  std::_Exit(open_device("auto")->name() == "cpu" ? 0 : 1);
}

/// Prints why the plugin "needy" cannot be used with CUDA_HOME set to `toolkit`, and exits.
void print_plugin_error(const std::string& toolkit) {
  setenv("CUDA_HOME", toolkit.c_str(), 1);
  std::string reason;
  open_plugin("needy", kDevicePluginEntry, reason);
  fmt::print(stderr, "{}", reason);
  std::_Exit(0);
}

TEST_F(PluginTest, FindsVendorLibrariesInTheToolkit) {
  GTEST_FLAG_SET(death_test_style, "threadsafe");
  const ScratchFolder toolkit;
  const auto ends = testing::ExitedWithCode(0);
  EXPECT_EXIT(print_plugin_error(toolkit.path()), ends,
              "it needs libagon_vendor.so.9, which was not found .*packages.$");
  toolkit.put("lib64/libagon_vendor.so.8", "");
  EXPECT_EXIT(print_plugin_error(toolkit.path()), ends, "; there is libagon_vendor.so.8 in .*lib64$");
  std::filesystem::copy(build_folder() + "/lib/stand-in/libagon_vendor.so.9", toolkit / "lib64");
  EXPECT_EXIT(print_plugin_error(toolkit.path()), ends, "was built for agon 0.0.1") << "it was opened";
}

TEST_F(PluginTest, AutoWarnsWhenTheGpuIsUnusable) {
  if (dlopen("libcuda.so.1", RTLD_LAZY)) GTEST_SKIP() << "needs another device: this machine has an NVIDIA driver";
  GTEST_FLAG_SET(death_test_style, "threadsafe");  // in a new process
  log_to_stderr("agon");
  EXPECT_EXIT(open_auto_with("libagon_cuda_stale.so", 0), testing::ExitedWithCode(0),
              "falling back to the CPU: .*was built for agon 0.0.1");
  EXPECT_EXIT(open_auto_with("libagon_cuda_emulated.so", 46), testing::ExitedWithCode(0),
              "falling back to the CPU: cuda-emulated:0 cannot be opened: cudaErrorDevicesUnavailable");
}

using MemoryTest = CudaTest;

TEST_F(MemoryTest, OutOfMemoryReportsSizes) {
  const auto device = open_device(kEmulated);
  control().memory = size_t{80} << 20;
  expect_error([&] { device->allocate(size_t{100} << 20); }, ErrorCode::kRun,
               {"out of memory on cuda-emulated:0", "tried to allocate 100.0 MiB", "fewer workers or a smaller batch"});
  Buffer<float> small(device, 1000);
  EXPECT_EQ(small.host(), std::vector<float>(1000, 0.f)) << "the device remains usable";
}

TEST_F(MemoryTest, CachesBlocksAndFreesThemUnderPressure) {
  const auto device = open_device(kEmulated);
  device->synchronize();
  control().memory = size_t{80} << 20;
  const int64_t before = control().allocations;
  void* first = nullptr;
  for (int i = 0; i < 5; ++i) {
    void* memory = device->allocate(size_t{30} << 20);
    EXPECT_TRUE(i == 0 || memory == first) << "the same block again";
    first = memory;
    device->release(memory);
  }
  EXPECT_EQ(control().allocations, before + 1);
  Buffer<float> larger(device, (int64_t{40} << 20) / 4);  // fits only without the idle block
  EXPECT_EQ(larger.host().back(), 0.f);
}

using GraphTest = CudaTest;

/// Runs an algorithm's iterations without a Trainer.
class Iterations {
 public:
  explicit Iterations(const Settings& settings) : Iterations(settings, data_of(settings)) {}
  Iterations(const Settings& settings, const DataSource& data)
      : context_(settings, data), algorithm_(make_algorithm(context_)) {}
  void run(int count) {
    for (int i = 0; i < count; ++i) {
      context_.world().next_iteration();
      algorithm_->run_iteration();
      context_.device()->flush();
    }
  }
  std::vector<float> state() { return everything(context_); }

 private:
  TrainContext context_;
  std::unique_ptr<Program> algorithm_;
};

TEST_F(GraphTest, AnIterationIsOneLaunchWithoutWaitsOrAllocations) {
  struct Row {
    const std::string& base;
    std::string name;
    std::vector<std::string> settings;  // postpone swaps and averaging, where they are periodic
  };
  const std::string never = "algorithm.swap_epochs=0", late = "algorithm.round_iterations=100";
  const Row rows[] = {
      {kRing, "all-reduce", {}}, {kRing, "fedgan", {late}},     {kRing, "fl-gan", {late}},  {kRing, "gossip", {}},
      {kRing, "gossip-ind", {}}, {kRing, "local", {}},          {kRing, "md-gan", {never}}, {kRing, "ren-parallel", {}},
      {kRing, "ren-serial", {}}, {kStrokes, "md-gan", {never}},
  };
  for (const auto& [base, name, settings] : rows) {
    SCOPED_TRACE(name);
    std::vector<std::string> all = settings;
    all.push_back("algorithm.name=" + name), all.push_back("algorithm.batch_size=4");
    Iterations gan(emulated(base, all));
    gan.run(4);
    const Control before = control();
    gan.run(5);
    const Control after = control();
    EXPECT_EQ(after.graph_launches - before.graph_launches, 5);
    EXPECT_EQ(after.launches, before.launches);
    EXPECT_EQ(after.captures, before.captures);
    EXPECT_EQ(after.waits, before.waits);
    EXPECT_EQ(after.allocations, before.allocations);
    EXPECT_EQ(after.host_copies, before.host_copies);
  }
}

/// Returns random images in 3 classes.
DataSource random_images(const Shape& shape, int64_t count = 60) {
  const auto pixels = std::make_shared<std::vector<uint8_t>>(count * shape.size());
  std::ranges::generate(*pixels, std::mt19937(1));
  std::vector<int32_t> labels;
  for (int32_t i = 0; i < count; ++i) labels.push_back(i % 3);
  return {Dataset({.name = "random",
                   .count = count,
                   .channels = shape.channels,
                   .height = shape.height,
                   .width = shape.width,
                   .images = pixels->data(),
                   .labels = labels,
                   .storage = pixels})};
}

TEST_F(MemoryTest, AGpuHoldsOnlyItsShardsAndStreamsThemWithoutRoom) {
  constexpr int32_t kCount = 1000, kSide = 256, kMiB = 1 << 20;  // 62.5 MiB
  const Dataset data = random_images({kSide, kSide, 1}, kCount).train;
  control().max_pinned = 17 * kMiB;
  struct Row {
    int32_t own, free, expected;  // samples, MiB, samples on the GPU
  };
  for (const auto& [own, free, expected] : {Row{100, 130, 100}, {900, 130, 900}, {900, 60, 0}}) {
    Partition partition;
    partition.shards.resize(2);
    for (int32_t i = 0; i < kCount; ++i) partition.shards[i >= own].push_back(i * 7 % kCount);
    const auto counts = partition.class_counts(data.labels(), data.classes());
    partition.shards[1].clear();
    size_t held = 0;
    const auto batch_on = [&](const std::shared_ptr<Device>& device) {
      const size_t before = device->memory_bytes();
      const Shards shards(device, data, partition, counts);
      // Temporary memory before the first batch, as of the self-check, does not cost the data their place.
      device->release(device->allocate((free - 10) * kMiB));
      const TensorBuffer x(device, 1, 3, shards.shape());
      const LabelBuffer y(device, 1, 3);
      shards.sample({.seed = 1}, 1, {x, y});
      held = device->memory_bytes() - before;
      return std::pair(x.host(), y.host());
    };
    const auto on_cpu = batch_on(open_device("cpu"));
    control().memory = size_t{1} << 30;
    const auto gpu = open_device(kEmulated);
    control().memory = gpu->memory_bytes() + free * kMiB;
    EXPECT_TRUE(batch_on(gpu) == on_cpu) << own;
    EXPECT_NEAR(held, expected * kSide * kSide, kMiB);
  }
}

/// Runs on cuda-ptx too, whose emulation has a Control of its own.
TEST(Streaming, ALoadersDataMakeWayAndItsBatchesStayTheSame) {
  const std::string name = test_device_name() == "cuda-ptx" ? "cuda-ptx" : kEmulated;
  constexpr int64_t kCount = 201;
  const Dataset data = random_images({8, 8, 3}, kCount).train;
  // The staging buffer holds kCount samples: two of the three batches of 70, or a part of one of 210.
  for (const int64_t batch : {70, 210}) {
    World cpu(open_device("cpu"), /*workers=*/3, /*seed=*/1), gpu(open_device(name), 3, 1);
    void* library =
        dlopen(name == kEmulated ? "libagon_cuda_emulated.so" : "libagon_cuda_ptx.so", RTLD_NOW | RTLD_NOLOAD);
    Control& control = *reinterpret_cast<cuda_emulation::ControlEntry*>(dlsym(library, "cuda_emulation_control"))();
    const DataLoader expected(cpu, data, {.batch_size = batch}), found(gpu, data, {.batch_size = batch});
    Control warm;
    while (cpu.next_iteration(12) && gpu.next_iteration(12)) {
      if (gpu.iteration() == 6) {  // A graph reads the data by now. Then another process fills the GPU.
        gpu.device().flush();
        const size_t before = gpu.device().memory_bytes();
        control.used_by_others = control.memory - 1;
        expect_error([&] { gpu.device().allocate(1 << 20); }, ErrorCode::kRun, {"out of memory"});
        control.used_by_others = 0;
        EXPECT_LE(gpu.device().memory_bytes(), before - kCount * 8 * 8 * 3);
      }
      if (gpu.iteration() == 12) warm = control;
      const Samples a = expected.next(), b = found.next();
      gpu.device().flush();
      if (gpu.iteration() == 12) {
        EXPECT_EQ(control.graph_launches, warm.graph_launches + 1);
        EXPECT_EQ(control.launches, warm.launches);
        EXPECT_EQ(control.waits, warm.waits);
      }
      ASSERT_TRUE(a.images.to_host(MemoryFormat::kChannelsLast) == b.images.to_host(MemoryFormat::kChannelsLast));
      ASSERT_EQ(a.labels.to_host(), b.labels.to_host());
    }
  }
}

TEST_F(GraphTest, NodesPerIteration) {
  struct Row {
    const char* preset;
    Shape image;
    int64_t nodes;
  };
  control().computes = false;
  for (const auto& [name, image, nodes] : {Row{"md-gan-mnist-mlp", {28, 28, 1}, 42},
                                           {"md-gan-mnist-cnn", {28, 28, 1}, 76},
                                           {"md-gan-cifar10-cnn", {32, 32, 3}, 81}}) {
    Iterations gan(emulated(preset(name).toml, {"world.workers=3", "algorithm.swap_epochs=0"}), random_images(image));
    gan.run(1);  // includes the setup
    const int64_t before = control().nodes;
    gan.run(1);
    EXPECT_EQ(control().nodes - before, nodes) << name;
  }
}

/// Returns what the preset `auto` chooses for `data`, after checking that it includes everything specific to it.
Settings auto_settings(const DataSource& data, const std::string& device) {
  const Settings settings =
      auto_config(settings_of(preset("auto").toml, {"run.device=" + device, "run.iterations=1000000", "run.tflop=1",
                                                    "world.workers=2", "algorithm.batch_size=3"}),
                  shape_of(data));
  const std::string layers = settings.raw("generator.layers").dump() + settings.raw("discriminator.layers").dump();
  for (const char* layer : {"concatenate_class", "batch_norm", "avg_pool2d", "crop", "augment", "projection"})
    EXPECT_NE(layers.find(layer), std::string::npos) << layer;
  EXPECT_EQ(settings.text("discriminator.penalty"), "r1r2");
  EXPECT_EQ(settings.text("algorithm.scatter"), "class-aware");
  return settings;
}

TEST_F(CudaTest, ThePresetAutoMatchesTheCpu) {
  const DataSource data = random_images({29, 10, 1});
  const auto state_on = [&](const std::string& device) {
    Settings settings = auto_settings(data, device);
    // Adam would amplify the rounding errors of gradients that are zero, such as those of biases before batch norm.
    for (const char* setting : {"generator.epsilon=1e-2", "discriminator.epsilon=1e-2"}) settings.set(setting);
    Iterations gan(settings, data);
    gan.run(12);  // iteration 12 replays the graph with the penalty
    return gan.state();
  };
  const std::vector<float> expected = state_on("cpu"), found = state_on(kEmulated);
  EXPECT_GT(control().graph_launches, 12);
  ASSERT_EQ(expected.size(), found.size());
  for (size_t i = 0; i < found.size(); ++i) ASSERT_NEAR(found[i], expected[i], 1e-5) << i;
}

TEST_F(GraphTest, WeightedFeedbackSynchronizesBetweenTwoGraphs) {
  // UA-GAN's host computes weights from the logits, but the queued operations are the same in every iteration.
  for (const auto& [base, name, graphs] :
       {std::tuple{kRing, "ua-gan", 2}, {kRing, "f2u", 1}, {kStrokes, "ua-gan", 2}}) {
    SCOPED_TRACE(name);
    Iterations gan(emulated(base, {fmt::format("algorithm.name={}", name)}));
    gan.run(4);
    const Control before = control();
    gan.run(5);
    const Control after = control();
    EXPECT_EQ(after.graph_launches - before.graph_launches, graphs * 5);
    EXPECT_EQ(after.launches, before.launches);
    EXPECT_EQ(after.captures, before.captures);
    EXPECT_EQ(after.allocations, before.allocations);
  }
}

TEST_F(GraphTest, ASwapLaunchesTheGraphAndThenTheRest) {
  // With shards of 40 samples and batches of 5, there is a swap every 8 iterations.
  Iterations gan(emulated(kRing, {}));
  gan.run(8);
  const Control before = control();
  gan.run(16);
  const Control after = control();
  EXPECT_EQ(after.graph_launches - before.graph_launches, 16);
  EXPECT_EQ(after.captures, before.captures) << "random permutations are not worth a graph";
  EXPECT_EQ(after.launches - before.launches, 2) << "one kernel for each swap";
  EXPECT_EQ(after.waits, before.waits);
}

TEST_F(GraphTest, AnEpochOfCoevolutionIsAGraphForEachPartThatRepeats) {
  // Four cells with shards of 50 samples and batches of 5. An epoch has ten generator steps, five discriminator steps
  // and two fitness evaluations. Selection depends on fitness and randomness, so it is not captured. When Mustangs
  // draws a new loss, the new generator step runs eagerly once. Each of four selections copies five arrays.
  constexpr int64_t kEpochs = 4, kParts = 10 + 5 + 2, kSelections = 4 * 5, kNewSteps = 52;
  struct Row {
    std::string setting;
    int64_t kernels;  // maximum launches outside graphs, per epoch
  };
  for (const auto& [setting, kernels] :
       {Row{"algorithm.mustangs=false", kSelections}, {"algorithm.mustangs=true", kSelections + kNewSteps}}) {
    SCOPED_TRACE(setting);
    Iterations gan(
        emulated(kRing, {"algorithm.name=lipizzaner", "world.workers=4", "algorithm.fitness_batches=2", setting}));
    gan.run(6);
    const Control before = control();
    gan.run(kEpochs);
    const Control after = control();
    EXPECT_GE(after.graph_launches - before.graph_launches, kEpochs * kParts);
    EXPECT_LE(after.launches - before.launches, kEpochs * kernels);
  }
}

TEST_F(GraphTest, PerWorkerGraphsStayCached) {
  // Asynchronous MD-GAN queues different lists for each worker.
  Iterations gan(emulated(
      kRing, {"algorithm.name=md-gan-async", "world.workers=40", "algorithm.batch_size=2", "algorithm.swap_epochs=0"}));
  gan.run(3 * 40);
  const Control before = control();
  gan.run(40);
  const Control after = control();
  EXPECT_EQ(after.captures, before.captures);
  EXPECT_EQ(after.launches, before.launches);
  EXPECT_EQ(after.graph_launches - before.graph_launches, 4 * 40);
}

TEST_F(GraphTest, ChangingScalarsDoNotHoardGraphs) {
  const auto device = open_device(kEmulated);
  const Buffer<float> x(device, 1);
  const auto run_twice = [&](int value) {
    for (int pass = 0; pass < 2; ++pass, device->flush())
      for (int node = 0; node < 1000; ++node) device->run(ops::Fill{1, 1, {x.data(), 0}, static_cast<float>(value)});
  };
  control().computes = false;
  for (int value = 0; value < 100; ++value) run_twice(value);
  EXPECT_EQ(control().graph_launches, 100);
  EXPECT_NEAR(control().peak_memory, 360e6, 30e6) << "all graphs would take 1 GB";
  control().used_by_others = control().memory - 1;
  run_twice(-1);
  EXPECT_EQ(control().graph_launches, 100) << "without memory for a graph, launches are eager";
}

TEST_F(GraphTest, FallsBackToEagerLaunches) {
  const Settings settings = emulated(kRing, {});
  Iterations captured(settings);
  captured.run(6);
  control().captures_succeed = false;
  Iterations eager(settings);
  const Control before = control();
  eager.run(6);
  EXPECT_GT(control().captures, before.captures);
  EXPECT_EQ(control().graph_launches, before.graph_launches);
  EXPECT_EQ(eager.state(), captured.state());
  const Control settled = control();
  eager.run(2);
  EXPECT_EQ(control().captures, settled.captures) << "it was tried once";
}

TEST_F(GraphTest, FollowsMembershipChanges) {
  // Workers leave and join, which changes shapes, pointers and matrices. Stale graphs must not be replayed.
  const std::vector<std::string> changes = {"world.crash=[\"6:2\", \"12:0\"]", "world.join=[\"9:4\", \"17:2\"]",
                                            "algorithm.kappa=3"};
  const Summary graphs = train(emulated(kRing, changes));
  setenv("AGON_CUDA_GRAPHS", "0", 1);
  const Summary eager = train(emulated(kRing, changes));
  EXPECT_EQ(graphs.weights_hash, eager.weights_hash);
  EXPECT_EQ(graphs.events.size(), 4u);
}

TEST_F(CudaTest, NvccAndTheHostCompilerTrainIdentically) {
  std::string reason;
  if (std::filesystem::exists(build_folder() + "/lib/libagon_cuda.skipped")) GTEST_SKIP() << "needs a GPU: no nvcc";
  ASSERT_TRUE(open_plugin("cuda-ptx", kDevicePluginEntry, reason)) << reason;
  for (const std::string& base : {kRing, kStrokes}) {
    Iterations interpreted(settings_of(base, {"run.device=cuda-ptx"})), compiled(emulated(base, {}));
    interpreted.run(3), compiled.run(3);  // eagerly, captured and replayed
    ASSERT_FALSE(compiled.state().empty());
    EXPECT_EQ(interpreted.state(), compiled.state());
  }
}

TEST_F(CudaTest, TrainingMatchesTheCpu) {
  for (const std::string& base : {kRing, kStrokes}) {
    const std::vector<std::string> few = {"run.iterations=4"};
    std::vector<std::string> on_cpu = few;
    on_cpu.push_back("run.device=cpu");
    Iterations cpu(settings_of(base, on_cpu)), gpu(emulated(base, few));
    cpu.run(4), gpu.run(4);
    const std::vector<float> expected = cpu.state(), found = gpu.state();
    ASSERT_FALSE(expected.empty());
    ASSERT_EQ(expected.size(), found.size());
    // Adam's first steps have size lr whatever the gradient, so a gradient near 0 can change a weight by 2 lr.
    double worst = 0, sum = 0;
    for (size_t i = 0; i < found.size(); ++i) {
      ASSERT_TRUE(std::isfinite(found[i]));
      worst = std::max(worst, std::abs(static_cast<double>(found[i]) - expected[i]));
      sum += std::abs(static_cast<double>(found[i]) - expected[i]);
    }
    EXPECT_LT(worst, 0.01);
    EXPECT_LT(sum / static_cast<double>(found.size()), 1e-5);
  }
}

using FusionTest = CudaTest;

/// Holds six operands of floats and three of labels, for two replicas.
struct PairOperands {
  static constexpr int64_t kCount = 1200;
  Buffer<float> floats;
  Buffer<int32_t> labels;

  explicit PairOperands(const std::shared_ptr<Device>& device)
      : floats(device, 6 * 2 * kCount), labels(device, 3 * 2 * kCount) {
    floats.set(guarded::Operands(1, 1).uniform(floats.size()).values);
    std::vector<int32_t> values(labels.size());
    for (size_t i = 0; i < values.size(); ++i) values[i] = static_cast<int32_t>(i % 7 % 3);
    labels.set(values);
  }
  StridedPtr<float> operator[](int64_t i) const { return {floats.data() + i * 2 * kCount, kCount}; }
  StridedPtr<int32_t> ints(int64_t i) const { return {labels.data() + i * 2 * kCount, kCount}; }
};

TEST_F(FusionTest, APairEqualsItsOperationsAndSavesANode) {
  using B = const PairOperands&;
  const auto grad = [](int64_t rows, int64_t cols, bool bias = false) {
    return [=](B b) {
      return ops::BiasActivationGrad{2, rows, cols, b[2], b[3], bias ? b[4] : StridedPtr<float>{}, Activation::kTanh};
    };
  };
  const auto loss = [](ops::GanRole role, int64_t i) {
    return [=](B b) { return ops::GanLoss{{}, role, 2, 40, 3, b[i], b.ints(i), b[2 + i], b[4]}; };
  };
  const auto swap = guarded::matrix_of({{{1, 1}}, {{0, 1}}}), first = guarded::matrix_of({{{0, 1}}, {{0, 1}}});
  const auto mix = [&](int64_t out) { return [&, out](B b) { return ops::Mix{40, b[0], b[out], swap}; }; };
  const auto select = [](int64_t count, auto matrix) {
    return [=](B b) { return ops::Select{count, b.ints(0), b.ints(1), matrix}; };
  };

  const auto expect_pair = [&](const char* name, const char* algo, int64_t saved, auto one, auto other) {
    SCOPED_TRACE(fmt::format("{} by {}", name, algo));
    setenv("AGON_CUDA_ALGO", algo, 1);
    const auto run = [&](bool together) {
      const auto device = open_device(kEmulated);
      const PairOperands operands(device);
      const int64_t before = control().nodes;
      device->run(one(operands));
      if (!together) device->flush();
      device->run(other(operands));
      device->flush();
      return std::tuple{control().nodes - before + (together ? saved : 0), operands.floats.host(),
                        operands.labels.host()};
    };
    EXPECT_TRUE(run(true) == run(false));
  };
  const auto count = [](B b) { return ops::Count{2, b.ints(0)}; };
  expect_pair("step count", "tiles", 1, count, grad(300, 4, true));
  expect_pair("step count without a bias gradient", "tiles", 0, count, grad(3, 4));
  const auto embedding = [](bool dx) {
    return [=](B b) {
      return ops::EmbeddingGrad{2, 7, 5, 3, b.ints(0), b[0], b[1], b[2], b[3], dx ? b[4] : StridedPtr<float>{}};
    };
  };
  const auto step = [](B b) {
    return ops::Step{2, 3 * 5, b[3], {.kind = ops::Optimizer::Kind::kSgd, .w = b[0], .m = b[5], .learning_rate = b[1]}};
  };
  expect_pair("embedding", "tiles", 1, embedding(false), step);
  expect_pair("embedding with an input gradient", "tiles", 0, embedding(true), step);
  expect_pair("losses", "tiles", 1, loss(ops::GanRole::kReal, 0), loss(ops::GanRole::kFake, 1));
  expect_pair(
      "latents and labels", "tiles", 1,
      [](B b) {
        return ops::RandomFill{2, 1101, b[0]};
      },
      [](B b) {
        return ops::RandomLabels{2, 11, 10, b.ints(0), {.stream = 1}};
      });
  expect_pair("scatter", "tiles", 1, mix(1), select(5, swap));
  expect_pair("scatter in place", "tiles", 0, mix(0), select(5, swap));
  expect_pair("scatter of more labels", "tiles", 0, mix(1), select(41, swap));
  expect_pair("scatter by two matrices", "tiles", 0, mix(1), select(5, first));
}

using FaultTest = CudaTest;

TEST_F(FaultTest, ALostDeviceEndsTheRunAndTheCheckpointIsGood) {
  setenv("AGON_SELF_CHECK", "0", 1);  // Its launches would count.
  const ScratchFolder folder;
  const std::vector<std::string> settings = {"run.checkpoint_every=4", "run.iterations=30", "run.log_every=1"};
  const auto launches = [&] { return control().launches + control().graph_launches; };
  const int64_t before = launches();
  const std::string whole = train(emulated(kRing, settings)).weights_hash;
  const int64_t needed = launches() - before;

  Trainer trainer(emulated(kRing, settings), data_of(emulated(kRing, settings)));
  trainer.set_checkpoint_folder(folder.path());
  control().lose_after = needed * 3 / 4;
  expect_error([&] { trainer.fit(); }, ErrorCode::kRun, {"the GPU was lost", "resume the run"});
  EXPECT_GT(trainer.iteration(), 4);
  EXPECT_LT(trainer.iteration(), 30);

  control().lose_after = -1;
  Trainer again(emulated(kRing, settings), data_of(emulated(kRing, settings)));
  again.set_checkpoint_folder(folder.path());
  ASSERT_TRUE(again.resume());
  EXPECT_EQ(again.fit().weights_hash, whole);
}

TEST_F(FaultTest, OnlyFatalErrorsMeanALostDevice) {
  constexpr int kInvalidConfiguration = 9, kDevicesUnavailable = 46, kUncorrectable = 214, kIllegalAddress = 700,
                kLaunchTimeout = 702;
  const auto device = open_device(kEmulated);
  const auto fill_after = [&](int error) {
    Buffer<float> block(device, 10);
    device->run(ops::Fill{1, 10, {block.data(), 10}, 1.f});
    control().next_error = error;
    device->synchronize();
  };
  for (const auto& [error, name] : {std::pair{kDevicesUnavailable, "cudaErrorDevicesUnavailable"},
                                    {kUncorrectable, "cudaErrorECCUncorrectable"},
                                    {kIllegalAddress, "cudaErrorIllegalAddress"},
                                    {kLaunchTimeout, "cudaErrorLaunchTimeout"}})
    expect_error([&] { fill_after(error); }, ErrorCode::kRun, {"the GPU was lost while", name, "resume the run"});
  expect_error([&] { fill_after(kInvalidConfiguration); }, ErrorCode::kRun,
               {"a CUDA call failed while", "cudaErrorInvalidConfiguration", "please report it"});
  EXPECT_NO_THROW(fill_after(0));
}

/// Returns an operation that fails when it runs.
ops::Custom failing_operation() {
  return {.replicas = 1,
          .cpu = [](const void*, int64_t) { fail(ErrorCode::kRun, "a custom kernel has failed"); },
          .cuda = [](const void*, int64_t, void*) { return 1; },
          .equal = [](const void*, const void*) { return true; }};
}

TEST_F(FaultTest, TheCallAfterReleaseThrowsTheErrorOfAQueuedOperation) {
  for (const char* name : {"cpu", kEmulated}) {
    const auto device = open_device(name);
    Buffer<float> x(device, 2);
    const std::function<void()> calls[] = {[&] { device->synchronize(); },
                                           [&] { device->flush(); },
                                           [&] { x.host(); },
                                           [&] { x.set(std::vector{1.f}); },
                                           [&] { Buffer<float>(device, 1); },
                                           [&] { device->copy(x.data(), x.data() + 1, 4); },
                                           [&] {
                                             device->run(ops::Fill{1, 1, {x.data(), 0}});
                                           }};
    for (const auto& call : calls) {
      {
        const Buffer<float> first(device, 1), second(device, 1);
        device->run(failing_operation());
      }
      expect_error(call, ErrorCode::kRun, {"a custom kernel"});
      EXPECT_NO_THROW(device->synchronize()) << name;
    }
  }
}

TEST_F(FaultTest, ADeviceThatClosesPrintsAnErrorThatNobodyHasSeen) {
  const auto printed = [](const char* name, const std::function<void(Device&, float*)>& queue) {
    testing::internal::CaptureStderr();
    {
      const auto device = open_device(name);
      const Buffer<float> zeros(device, 16);
      queue(*device, zeros.data());
    }
    return testing::internal::GetCapturedStderr();
  };
  const auto load_from_empty_shard = [](Device& device, float* zeros) {
    device.run(ops::LoadBatch{1, 1, 1, 1, 1, nullptr, zeros, nullptr, nullptr, reinterpret_cast<int64_t*>(zeros)});
  };
  for (const char* name : {"cpu", kEmulated}) {
    EXPECT_EQ(printed(name, [](Device&, float*) {}), "");
    EXPECT_NE(printed(name, [](Device& device, float*) { device.run(failing_operation()); }).find("a custom kernel"),
              std::string::npos);
    EXPECT_NE(printed(name, load_from_empty_shard).find("no samples"), std::string::npos);
  }
}

using AutotunerTest = CudaTest;

std::string read_file(const std::string& path) {
  std::ifstream file(path, std::ios::binary);
  return {std::istreambuf_iterator<char>(file), {}};
}

/// Runs a GEMM on a fresh device that keeps its autotuning cache in `folder`.
void gemm_once(const ScratchFolder& folder) {
  unsetenv("AGON_CUDA_ALGO");
  setenv("AGON_CACHE", folder.path().c_str(), 1);
  const auto device = open_device(kEmulated);
  Buffer<float> a(device, 40 * 30), b(device, 30 * 20), c(device, 40 * 20);
  device->run(
      ops::Gemm{.replicas = 1, .m = 40, .n = 20, .k = 30, .a = {a.data(), 0}, .b = {b.data(), 0}, .c = {c.data(), 0}});
  device->synchronize();
}

/// Returns an output of a convolution of ones, which should be 4 kernel^2.
float convolve_ones(int64_t kernel) {
  const auto device = open_device(kEmulated);
  Buffer<float> x(device, 256), y(device, 256);
  x.set(std::vector(256, 1.f));
  device->run(ops::Convolution{ops::Convolution::Direction::kForward,
                               1,
                               1,
                               5,
                               5,
                               4,
                               6 - kernel,
                               6 - kernel,
                               4,
                               {kernel, kernel},
                               1,
                               {0, 0},
                               {x.data(), 0},
                               {x.data(), 0},
                               {y.data(), 0}});
  return y.host()[0];
}

TEST_F(AutotunerTest, APointwiseConvolutionCopiesNothing) {
  setenv("AGON_CUDA_ALGO", "im2col!", 1);
  EXPECT_EQ(convolve_ones(1), 4);
  const int64_t nodes = std::exchange(control().nodes, 0);
  EXPECT_EQ(convolve_ones(3), 36);
  EXPECT_EQ(control().nodes, nodes + 1);
}

TEST_F(AutotunerTest, CudnnsWorkspaceGrowsWithTheGpu) {
  setenv("AGON_CUDA_ALGO", "cudnn!", 1);
  control() = {.memory = size_t{24} << 30, .cudnn_workspace = 1 << 30, .computes = false};
  EXPECT_NO_THROW(convolve_ones(3));
  control().used_by_others = size_t{23} << 30;
  expect_error([] { convolve_ones(3); }, ErrorCode::kRun, {"memory"});
  control() = {.cudnn_workspace = 1 << 30};
  expect_error([] { convolve_ones(3); }, ErrorCode::kUsage, {"cannot compute"});
}

using CudnnTest = CudaTest;

/// Returns the weights after some steps that each call a network with a frozen layer twice.
std::vector<float> train_convolutions(const std::string& device) {
  World world(open_device(device), /*workers=*/3, /*seed=*/1, {.precision = Precision::kFp32});
  const Model model = world.worker_model(
      sequential("f", {6, 6, 4},
                 {"conv2d 4 kernel_size=3 padding=1; tanh; conv2d 4 kernel_size=3 padding=1 frozen=true; tanh",
                  "equalized_conv2d 4 kernel_size=2; tanh; conv_transpose2d 3 kernel_size=2 spectral_norm=true"},
                 {.twice_differentiable = true}),
      {.optimizer = {OptimizerKind::kSgd, 0.1}, .shared_init = false});
  while (world.next_iteration(5)) {
    const Value x = world.randn(2, {6, 6, 4}, Place::kWorkers);
    model.step(model(x).square().mean() + grad(model(x), x).square().mean());
    model.step(model(x).square().mean());
    model.set_weights(0.9 * model.weights());
    model.step(model(x).square().mean());
    world.exchange(model);
    model.step(model(x).square().mean());
  }
  return model.weights().to_host();
}

TEST_F(CudnnTest, TransposedWeightsFollowEveryChange) {
  const std::vector<float> expected = train_convolutions("cpu");
  for (const char* algo : {"cudnn!", "cudnn-grouped!"}) {
    setenv("AGON_CUDA_ALGO", algo, 1);
    const std::vector<float> found = train_convolutions(kEmulated);
    for (size_t i = 0; i < expected.size(); ++i) ASSERT_NEAR(found.at(i), expected[i], 1e-4) << algo << ", " << i;
  }
}

TEST_F(CudnnTest, WeightsAreTransposedOnceAndSharedOnesTakeOneCall) {
  constexpr int64_t kReplicas = 3, kWeights = 144;
  const auto count = [&](const char* algo, int64_t stride, WeightLifetime lifetime, bool changes) {
    setenv("AGON_CUDA_ALGO", algo, 1);
    const auto device = open_device(kEmulated);
    const Buffer<float> x(device, 1024), w(device, 1024), y(device, 1024);
    ops::Convolution op{
        {}, kReplicas, 1, 5, 5, 4, 3, 3, 4, 3, 1, 0, {x.data(), 128}, {w.data(), stride}, {y.data(), 64}};
    op.w_lifetime = lifetime;
    const Control before = control();
    device->run(op);
    device->run(ops::Fill{1, 1, {w.data() + (changes ? 2 * stride + kWeights - 1 : 2 * stride + kWeights), 0}});
    op.direction = ops::Convolution::Direction::kInputGrad;
    device->run(op);
    device->synchronize();
    return std::pair{control().cudnn_calls - before.cudnn_calls, control().launches - before.launches};
  };
  using enum WeightLifetime;
  const auto [calls, launches] = count("cudnn!", 160, kOperation, false);
  EXPECT_EQ(calls, 2 * kReplicas);
  EXPECT_EQ(count("cudnn!", 160, kParameter, false).second, launches - 1);
  EXPECT_EQ(count("cudnn!", 160, kParameter, true).second, launches);
  EXPECT_EQ(count("cudnn-grouped!", 0, kConstant, false).first, 2);
}

TEST_F(AutotunerTest, TimesOnceAndCachesTheResult) {
  const ScratchFolder folder;
  gemm_once(folder);
  std::vector<std::filesystem::path> files;
  for (const auto& entry : std::filesystem::directory_iterator(folder.path())) files.push_back(entry.path());
  ASSERT_EQ(files.size(), 1u);
  const std::string text = read_file(files[0].string());
  EXPECT_EQ(text.rfind("gemm R1 40x20x30 nn fp32 by cublas, tiles\t", 0), 0u) << text;
  EXPECT_EQ(std::count(text.begin(), text.end(), '\n'), 1);
  const int64_t captures = control().captures;
  gemm_once(folder);
  EXPECT_EQ(control().captures, captures) << "nothing was timed again";
  EXPECT_EQ(read_file(files[0].string()), text);
}

TEST_F(AutotunerTest, CachesNothingIfNoAlgoCouldBeTimed) {
  const ScratchFolder folder;
  control().captures_succeed = false;
  gemm_once(folder);  // with the first algo
  EXPECT_TRUE(std::filesystem::is_empty(folder.path()));
  control().captures_succeed = true;
  gemm_once(folder);
  const std::string cache = read_file(std::filesystem::directory_iterator(folder.path())->path().string());
  EXPECT_TRUE(cache.contains(" us, tiles ")) << cache;
}

TEST_F(AutotunerTest, DropsAWrongAlgoEvenIfItIsCachedOrInTheMajority) {
  const ScratchFolder folder;
  gemm_once(folder);  // of zeros
  control().blas_factor = control().cudnn_factor = 1.02f;
  gemm_once(folder);
  EXPECT_EQ(convolve_ones(3), 36);
  const std::string cache = read_file(std::filesystem::directory_iterator(folder.path())->path().string());
  for (const char* line : {" by tiles\t", " by implicit\t"}) EXPECT_NE(cache.find(line), std::string::npos) << cache;
}

TEST_F(CudaTest, TheSelfCheckNamesAWrongLayerAndChangesNothing) {
  setenv("AGON_CUDA_ALGO", "cublas", 1);
  const Settings settings =
      emulated(kRing, {"run.iterations=2", "run.evaluate_every=0", "world.workers=2", "algorithm.batch_size=4"});
  const auto train = [&] {
    Trainer trainer(settings, data_of(settings));
    while (trainer.step()) continue;
    return everything(trainer.context());
  };
  const std::vector<float> checked = train();
  for (const float factor : {1.05f, NAN}) {
    control().blas_factor = factor;
    expect_error(train, ErrorCode::kRun,
                 {"self-check failed", "the output of", "discriminator.layers[0]", "AGON_CUDA_ALGO=tiles"});
    expect_error([] { World(open_device(kEmulated), 1, 1).server_model(sequential("G", {}, {"tanh; linear 2"})); },
                 ErrorCode::kRun, {"G.layers[1]"});
  }
  control().blas_factor = 1;
  setenv("AGON_SELF_CHECK", "0", 1);
  EXPECT_EQ(train(), checked);
}

TEST_F(AutotunerTest, IgnoresCorruptCacheLines) {
  const ScratchFolder folder;
  gemm_once(folder);
  const std::string path = std::filesystem::directory_iterator(folder.path())->path().string();
  std::ofstream(path) << "no tab in this line\ngemm R1 40x20x30 nn fp32 by cublas, tiles\tby magic\n\t\t\n";
  gemm_once(folder);
  EXPECT_NE(read_file(path).find("cublas, tiles\tby magic"), std::string::npos);
}

TEST_F(AutotunerTest, ForcedAlgoRunsOrFails) {
  const ScratchFolder folder;
  setenv("AGON_CACHE", folder.path().c_str(), 1);
  const auto gemm = [](const char* algo) {
    setenv("AGON_CUDA_ALGO", algo, 1);
    const auto device = open_device(kEmulated);
    Buffer<float> a(device, 40 * 30), b(device, 30 * 20), c(device, 40 * 20);
    device->run(ops::Gemm{
        .replicas = 1, .m = 40, .n = 20, .k = 30, .a = {a.data(), 0}, .b = {b.data(), 0}, .c = {c.data(), 0}});
    device->synchronize();
  };
  gemm("cublas!");
  gemm("cudnn");  // not available for GEMMs, so the first is used
  expect_error([&] { gemm("cudnn!"); }, ErrorCode::kUsage,
               {"AGON_CUDA_ALGO is \"cudnn!\"", "gemm R1 40x20x30 nn fp32", "available: cublas, tiles"});
}

/// Returns an unpadded 3 x 3 convolution of square images with 4 channels.
ops::Convolution convolution_of(int64_t batch, int64_t size, const Buffer<float>& x, const Buffer<float>& w,
                                const Buffer<float>& y, Precision precision = Precision::kFp32) {
  return {.direction = ops::Convolution::Direction::kForward,
          .replicas = 1,
          .batch = batch,
          .height = size,
          .width = size,
          .in_channels = 4,
          .out_height = size - 2,
          .out_width = size - 2,
          .out_channels = 4,
          .kernel = 3,
          .stride = 1,
          .pad = 0,
          .x = {x.data(), 0},
          .w = {w.data(), 0},
          .y = {y.data(), 0},
          .precision = precision};
}

TEST_F(AutotunerTest, FallsBackWhenCudnnIsUnavailable) {
  const auto convolve = [](const char* algo) {
    setenv("AGON_CUDA_ALGO", algo, 1);
    const auto device = open_device(kEmulated);
    Buffer<float> x(device, 6 * 6 * 4), w(device, 3 * 3 * 4 * 4), y(device, 4 * 4 * 4);
    device->run(ops::Fill{1, 6 * 6 * 4, {x.data(), 0}, 1.f});
    device->run(ops::Fill{1, 3 * 3 * 4 * 4, {w.data(), 0}, 2.f});
    device->run(convolution_of(1, 6, x, w, y));
    return y.host();
  };
  const std::vector<float> expected(4 * 4 * 4, 3 * 3 * 4 * 2.f);
  EXPECT_EQ(convolve("cudnn!"), expected);
  const auto refuses = [&](Control faults) {
    control() = faults;
    EXPECT_EQ(convolve("cudnn"), expected);
    expect_error([&] { convolve("cudnn!"); }, ErrorCode::kUsage, {"available: implicit, im2col"});
  };
  refuses({.cudnn_accepts_tensors = false});
  refuses({.cudnn_version = 0});
  refuses({.cudnn_cuda_version = 12080});
}

/// Returns a dot product of 36 ones with `value`, computed by `algo` as a convolution or as a GEMM.
float sum_by(const char* algo, bool convolution, Precision precision, float value = 1.f + 1.f / 4096) {
  constexpr int64_t kTerms = 3 * 3 * 4;
  setenv("AGON_CUDA_ALGO", algo, 1);
  const auto device = open_device(kEmulated);
  Buffer<float> x(device, 4 * kTerms), w(device, 4 * kTerms), y(device, 4 * 4);
  device->run(ops::Fill{1, x.size(), {x.data(), 0}, value});
  device->run(ops::Fill{1, w.size(), {w.data(), 0}, 1.f});
  if (convolution)
    device->run(convolution_of(4, 3, x, w, y, precision));
  else
    device->run(ops::Gemm{.replicas = 1,
                          .m = 4,
                          .n = 4,
                          .k = kTerms,
                          .a = {x.data(), 0},
                          .b = {w.data(), 0},
                          .c = {y.data(), 0},
                          .precision = precision});
  return y.host().front();
}

TEST_F(AutotunerTest, TheLibrariesRoundToTheGivenPrecisionOnly) {
  struct Row {
    const char* algo;
    bool convolution, uses_tensor_cores;
  };
  for (const auto& [algo, convolution, uses_tensor_cores] : {Row{"cublas!", false, true},
                                                             {"tiles!", false, false},
                                                             {"cudnn!", true, true},
                                                             {"im2col!", true, true},
                                                             {"implicit!", true, false}}) {
    SCOPED_TRACE(algo);
    const float exact = 36.f + 36.f / 4096, rounded = 36.f;
    EXPECT_EQ(sum_by(algo, convolution, Precision::kFp32), exact);
    EXPECT_EQ(sum_by(algo, convolution, Precision::kTf32), uses_tensor_cores ? rounded : exact);
    EXPECT_EQ(sum_by(algo, convolution, Precision::kBf16), uses_tensor_cores ? rounded : exact);
    constexpr float kBeyondFp16 = 1 << 17, kBeyondBf16 = 1 + 1.f / 512;
    for (const Precision wide : {Precision::kFp32, Precision::kTf32, Precision::kBf16})
      EXPECT_EQ(sum_by(algo, convolution, wide, kBeyondFp16), 36 * kBeyondFp16);
    EXPECT_EQ(std::isinf(sum_by(algo, convolution, Precision::kFp16, kBeyondFp16)), uses_tensor_cores);
    const bool uses_cublas = uses_tensor_cores && algo != std::string("cudnn!");
    EXPECT_EQ(sum_by(algo, convolution, Precision::kBf16, kBeyondBf16), uses_cublas ? 36 : 36 * kBeyondBf16);
    control().compute_capability = 75;
    EXPECT_EQ(sum_by(algo, convolution, Precision::kTf32), exact) << "a T4 has no tf32";
    EXPECT_EQ(sum_by(algo, convolution, Precision::kBf16), exact);
    EXPECT_EQ(sum_by(algo, convolution, Precision::kFp16), uses_tensor_cores ? rounded : exact);
    control().compute_capability = 90;
  }
}

TEST(MixingPlan, FollowsTheStructureOfTheMatrix) {
  using cuda::make_mixing_plan, cuda::Route, guarded::matrix_of;
  using Words = std::vector<int32_t>;
  EXPECT_EQ(make_mixing_plan(*matrix_of({{{0, 1}}, {{1, 1}}, {}}), true).route, Route::kNone);
  const auto cycles = make_mixing_plan(*matrix_of({{{2, 1}}, {{1, 1}}, {{0, 1}}, {{4, 1}}, {{3, 1}}}), true);
  EXPECT_EQ(cycles.route, Route::kRotate);
  EXPECT_EQ(cycles.begin, (Words{0, 2, 4}));
  EXPECT_EQ(cycles.column, (Words{0, 2, 3, 4}));
  const std::vector<guarded::MixingTerm> mean = {{0, 0.5f}, {2, 0.5f}};
  const auto average = make_mixing_plan(*matrix_of({mean, {{1, 1}}, mean}), true);
  EXPECT_EQ(average.route, Route::kBroadcast);
  EXPECT_EQ(average.target, (Words{0, 2}));
  EXPECT_EQ(average.column, (Words{0, 2}));
  EXPECT_EQ(make_mixing_plan(*matrix_of({mean, mean}), false).route, Route::kOutOfPlace);
  EXPECT_EQ(make_mixing_plan(*matrix_of({mean, {{0, 1}}, mean}), true).route, Route::kViaWorkspace);
  EXPECT_EQ(make_mixing_plan(*matrix_of({{{1, 1}}, {{1, 1}}}), true).route, Route::kBroadcast)
      << "a copy, not a permutation";
}

TEST_F(CudaTest, AWarmIterationOnTheTapeIsOneGraph) {
  World world(open_device(kEmulated), /*workers=*/2, /*seed=*/1);
  const DataLoader data(world, "ring", {.batch_size = 4});
  const Model G = world.server_model(sequential("G", {}, {"concatenate_class 3; linear 5; batch_norm; linear 2"}),
                                     {.optimizer = {.weight_decay = 0.1, .schedule = {LrSchedule::Kind::kCosine, 30}}});
  const Model D = world.worker_model(
      sequential("D", data.shape(), {"linear 5; tanh; dropout; linear 1"}, {.twice_differentiable = true}));
  world.ema_model(G, 0.9);
  Value total = world.full(1, {}, 0, Place::kWorkers);
  Control warm;
  size_t memory = 0;
  while (world.next_iteration(30)) {  // The EMA's decay changes at powers of two.
    if (world.iteration() == 21) std::tie(warm, memory) = std::pair(control(), world.device().memory_bytes());
    const Value real = data.next().images, fake = world.scatter(G(world.randn(8, {}), world.random_labels(8, 3)));
    const Value loss = bce_with_logits(D(real), 0.9) + bce_with_logits(D(fake), 0) + gradient_penalty(D(real), real, 0);
    D.step(loss);
    G.step(bce_with_logits(D(fake), 1));
    total = total + loss;
  }
  EXPECT_EQ(control().graph_launches - warm.graph_launches, 10);
  for (const auto counter : {&Control::launches, &Control::captures, &Control::allocations, &Control::waits})
    EXPECT_EQ(control().*counter, warm.*counter);
  EXPECT_EQ(world.device().memory_bytes(), memory);
  EXPECT_GT(total.item(), 0);
  EXPECT_GT(control().waits, warm.waits);
}

}  // namespace
}  // namespace agon
