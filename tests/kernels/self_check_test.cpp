// Tests that a GPU's self-checks pass on the healthy emulated device, and that they catch faults.
#include <fmt/ranges.h>
#include <gtest/gtest.h>

#include <cmath>
#include <cstdlib>
#include <random>
#include <thread>

#include "engine/engine.h"
#include "engine/nn/graph/self_check.h"
#include "kernels/cuda/runtime/algo_check.h"
#include "kernels/cuda/runtime/graph.h"
#include "kernels/runtime/forwarding_device.h"
#include "tests/kernels/cuda_emulation/control.h"
#include "tests/support/data_files.h"
#include "tools/examples/own_kernel/sine.h"

extern "C" cuda_emulation::Control* cuda_emulation_control();

namespace agon {
namespace {

using Names = std::set<std::string>;
using enum ops::Convolution::Direction;

cuda_emulation::Control& control() { return *cuda_emulation_control(); }

class AlgoCheck : public testing::Test {
 protected:
  static void SetUpTestSuite() { unsetenv("AGON_CUDA_ALGO"); }
  void TearDown() override { control() = {}; }

  Names wrong(const ops::Gemm& op, decltype(&cuda::gemm_algos) algos = cuda::gemm_algos) {
    return cuda::check_algos(op, algos, context_).wrong;
  }
  Names wrong(const ops::Convolution& op, decltype(&cuda::convolution_algos) algos = cuda::convolution_algos) {
    return cuda::check_algos(op, algos, context_).wrong;
  }

  cuda::Context& context() { return context_; }

 private:
  cuda::Context context_{0, "cuda-emulated"};
};

/// Returns a convolution of square images that keeps their size and their channels.
ops::Convolution same(ops::Convolution::Direction direction, int64_t batch, int64_t size, int64_t channels,
                      int64_t kernel, Precision precision = Precision::kFp32) {
  return {direction, 1,      batch, size,       size, channels, size, size,
          channels,  kernel, 1,     kernel / 2, {},   {},       {},   precision};
}

// When both operands were the same noise, these weight gradients were sums of squares, whose rounding failed the check.
TEST_F(AlgoCheck, PassesLongSumsWithEqualChannels) {
  const auto cublas = [](cuda::Context& context, const ops::Convolution& op) {  // The others take long to emulate.
    return std::vector{cuda::convolution_algos(context, op).at(1)};
  };
  EXPECT_EQ(wrong(same(kWeightGrad, 128, 64, 72, 1), cublas), Names{});
  EXPECT_EQ(wrong(same(kWeightGrad, 24, 64, 64, 3, Precision::kTf32), cublas), Names{});
  EXPECT_EQ(wrong(same(kWeightGrad, 20, 64, 72, 1)), Names{});
}

/// Draws shapes of one size.
class RandomShapes {
 public:
  enum Size { kSmall, kLongSums, kLargeOutput };

  RandomShapes(int seed, Size size) : random_(seed), size_(size) {}

  ops::Gemm gemm() {
    for (;;) {
      const ops::Gemm op{.replicas = draw(5),
                         .m = draw(4096),
                         .n = draw(4096),
                         .k = draw(1 << 22),
                         .transpose_a = flip(),
                         .transpose_b = flip(),
                         .precision = precision()};
      if (fits(op.replicas, op.m, op.n, op.k)) return op;
    }
  }

  ops::Convolution convolution() {
    for (;;) {
      ops::Convolution op{.direction = static_cast<ops::Convolution::Direction>(random_() % 3),
                          .replicas = draw(5),
                          .batch = draw(256),
                          .height = draw(256),
                          .width = draw(256),
                          .in_channels = draw(256),
                          .kernel = {draw(7), draw(7)},
                          .stride = draw(3),
                          .precision = precision(),
                          .intra_op = flip(),
                          .groups = flip() ? 1 : draw(16)};
      op.out_channels = op.groups * (flip() ? op.in_channels : draw(256));
      op.in_channels *= op.groups;
      op.pad = {draw(op.kernel.height) - 1, draw(op.kernel.width) - 1};
      const int64_t rows = op.height + 2 * op.pad.height - op.kernel.height,
                    cols = op.width + 2 * op.pad.width - op.kernel.width;
      if (rows < 0 || cols < 0) continue;
      op.out_height = rows / op.stride + 1;
      op.out_width = cols / op.stride + 1;
      const int64_t pixels = op.batch * op.out_height * op.out_width, products = op.replicas * op.groups,
                    in = op.in_channels / op.groups, out = op.out_channels / op.groups, taps = op.kernel.area();
      if (op.direction == kForward     ? fits(products, pixels, out, taps * in)
          : op.direction == kInputGrad ? fits(products, op.batch * op.height * op.width, in, taps * out)
                                       : fits(products, taps * in, out, pixels))
        return op;
    }
  }

 private:
  bool flip() { return random_() % 2; }
  Precision precision() { return flip() ? Precision::kFp32 : Precision::kTf32; }
  /// Returns a log-uniform number from 1 to `max`.
  int64_t draw(int64_t max) { return static_cast<int64_t>(std::pow(max + 1, random_() / 0x1p32)); }
  /// Limits the emulator's work, which computes whole tiles.
  bool fits(int64_t products, int64_t m, int64_t n, int64_t k) const {
    const double work = 1.0 * products * (m + 32) * (n + 32) * (k + 16);
    if (size_ == kSmall) return work < 5e7;
    return work < 4e9 && (size_ == kLongSums ? k > 1 << 18 : products * m * n > 1 << 20);
  }

  std::mt19937 random_;
  Size size_;
};

// Each repetition takes the next ten shapes: --gtest_repeat=20 checks 200, of which 38 are large.
TEST_F(AlgoCheck, PassesRandomShapes) {
  static int seed = 0;
  for (int i = 0; i < 10; ++i, ++seed) {
    RandomShapes shapes(seed, seed >= 10 && i < 3 ? static_cast<RandomShapes::Size>(i) : RandomShapes::kSmall);
    if (seed % 3 == 0) {
      const ops::Gemm op = shapes.gemm();
      fmt::print("{}: R{} gemm {}x{}x{}\n", seed, op.replicas, op.m, op.n, op.k);
      EXPECT_EQ(wrong(op), Names{});
    } else {
      const ops::Convolution op = shapes.convolution();
      fmt::print("{}: R{} {}\n", seed, op.replicas, cuda::shape_of(op));
      EXPECT_EQ(wrong(op), Names{});
    }
  }
}

/// Returns cuBLAS, and faulty algorithms for a product with transpose_a.
std::vector<cuda::Algo> faulty_algos(cuda::Context& context, const ops::Gemm& op) {
  const auto run_changed = [&](const std::function<void(ops::Gemm&)>& change) {
    return [&, change] {
      ops::Gemm changed = op;
      change(changed);
      cuda::gemm_algos(context, changed).front().run();
    };
  };
  const auto right = run_changed([](ops::Gemm&) {});
  return {{"right", right},
          {"lacks a term", run_changed([](ops::Gemm& changed) { --changed.k; })},
          {"lacks a replica", run_changed([](ops::Gemm& changed) { --changed.replicas; })},
          {"shares b", run_changed([](ops::Gemm& changed) { changed.b.stride = 0; })},
          {"spoils an element", [&, right] {
             right();
             cuda::launch(context, ops::Fill{1, 1, {op.c.data + 7, 0}, 0.5f});
           }}};
}

TEST_F(AlgoCheck, CatchesTheSmallestFaultsInLongSums) {
  EXPECT_EQ(wrong(ops::Gemm{.replicas = 2, .m = 3, .n = 5, .k = 100'000, .transpose_a = true}, faulty_algos),
            (Names{"lacks a term", "lacks a replica", "shares b", "spoils an element"}));
}

TEST_F(AlgoCheck, JudgesALoneAlgoOnSparseOperands) {
  const auto cublas = [](cuda::Context& context, const ops::Gemm& op) {
    return std::vector{cuda::gemm_algos(context, op).front()};
  };
  EXPECT_EQ(wrong(ops::Gemm{1, 1, 1, 1 << 21}, cublas), Names{});
  control().blas_factor = 1.001f;
  EXPECT_EQ(wrong(ops::Gemm{1, 1, 1, 1 << 21}, cublas), Names{"cublas"});
}

TEST_F(AlgoCheck, AnAlgoThatCouldNotBeComparedIsNotUsed) {
  static int runs = 0;
  const auto flaky_first = [](cuda::Context& context, const ops::Gemm& op) {
    const auto fail_once = [] {
      if (runs++ == 0) fail(ErrorCode::kRun, "no workspace");
    };
    return std::vector<cuda::Algo>{{"flaky", fail_once}, cuda::gemm_algos(context, op).back()};
  };
  auto* const data = static_cast<float*>(context().memory().allocate(3 * sizeof(float)));
  cuda::launch(context(), ops::Fill{1, 3, {data, 0}, 1.f});
  // With `accumulate`, nothing is timed, so the first algorithm that remains is used.
  const ops::Gemm op{1, 1, 1, 1, false, false, {data, 0}, {data + 1, 0}, {data + 2, 0}, /*accumulate=*/true};
  runs = 0;
  context().autotuner().run("flaky", op, +flaky_first, context());
  EXPECT_EQ(runs, 1);
}

TEST(Autotuner, APassingFailureDoesNotOutlastItsRun) {
  const ScratchFolder cache;
  setenv("AGON_CACHE", cache.path().c_str(), 1);
  setenv("AGON_SELF_CHECK", "0", 1);
  unsetenv("AGON_CUDA_ALGO");
  static bool is_broken;
  static std::string last;
  const auto algos = [](cuda::Context& context, const ops::Gemm&) {
    const auto fast = [&] {
      if (is_broken && context.capturing) fail(ErrorCode::kRun, "the capture was invalidated");
      last = "fast";
    };
    const auto slow = [&] {
      cuda_emulation::enqueue(context.stream(), [] { std::this_thread::sleep_for(std::chrono::milliseconds(20)); });
      last = "slow";
    };
    return std::vector<cuda::Algo>{{"fast", fast}, {"slow", slow}};
  };
  for (const bool broken : {true, false}) {
    is_broken = broken;
    cuda::Context context(0, "cuda-emulated");
    for (int call = 0; call < 2; ++call) {
      context.autotuner().run("shape", ops::Gemm{}, +algos, context);
      EXPECT_EQ(last, broken ? "slow" : "fast");
    }
  }
  unsetenv("AGON_SELF_CHECK");
  unsetenv("AGON_CACHE");
}

/// Returns true if a graph is captured while another thread runs `work`.
bool captures_beside(const std::function<void()>& work) try {
  cuda::Context context(0, "cuda-emulated");
  const cuda::Graph graph(context, [&] { std::jthread{work}; });
  return true;
} catch (const Error&) {
  return false;
}

TEST(Capture, IsSafeBesideOtherThreads) {
  EXPECT_TRUE(captures_beside([] {
    const cudaLaunchConfig_t default_stream{};
    EXPECT_EQ(cuda_emulation::enqueue_grid(default_stream, [] {}), cudaSuccess);
  }));
  EXPECT_TRUE(captures_beside([] {
    cuda::Context other(0, "cuda-emulated");
    other.scratch(256);
    other.scratch(4096);  // frees the first workspace
  }));
  EXPECT_FALSE(captures_beside([] { cudaDeviceSynchronize(); })) << "as on a GPU";
}

TEST_F(AlgoCheck, StopsWithoutTheMemoryToCompare) {
  const auto error_of_gemm = [] {
    const auto device = open_device("cuda-emulated");
    const Buffer<float> a(device, 512), c(device, 512 * 512);
    device->run(ops::Fill{1, 512, {a.data(), 0}, 1.f});
    device->synchronize();
    control().used_by_others = control().memory - 1;
    std::string message;
    try {
      device->run(ops::Gemm{1, 512, 512, 1, false, false, {a.data(), 0}, {a.data(), 0}, {c.data(), 0}});
      device->synchronize();
    } catch (const Error& error) {
      message = error.what();
    }
    control() = {};
    return message;
  };
  EXPECT_PRED_FORMAT2(testing::IsSubstring, "or set AGON_CUDA_ALGO=tiles", error_of_gemm());
  setenv("AGON_CUDA_ALGO", "tiles", 1);
  EXPECT_EQ(error_of_gemm(), "");
  unsetenv("AGON_CUDA_ALGO");
}

TEST_F(AlgoCheck, LeavesOutACudnnThatHasDroppedVolta) {
  const auto has_cudnn = [](int compute_capability, int cudnn_version) {
    control() = {.compute_capability = compute_capability, .cudnn_version = cudnn_version};
    cuda::Context context(0, "cuda-emulated");
    return cuda::convolution_algos(context, same(kForward, 2, 8, 8, 3)).back().name.starts_with("cudnn");
  };
  EXPECT_TRUE(has_cudnn(70, 91002));
  EXPECT_FALSE(has_cudnn(70, 91100));
  EXPECT_TRUE(has_cudnn(75, 91100));
}

TEST_F(AlgoCheck, TriesFurtherAlgorithmsOfCudnn) {
  control() = {.cudnn_has_second_choice = true};
  EXPECT_EQ(wrong(same(kForward, 2, 8, 8, 3)), Names{});
  control().cudnn_factor = 1.2f;
  EXPECT_EQ(wrong(same(kForward, 2, 8, 8, 3)), (Names{"cudnn", "cudnn-2"}));
}

TEST_F(AlgoCheck, OnlyCudnnMayRound) {
  const ops::Convolution fp32 = same(kForward, 2, 8, 8, 3), tf32 = same(kForward, 2, 8, 8, 3, Precision::kTf32);
  control().blas_factor = control().cudnn_factor = 1.001f;
  EXPECT_EQ(wrong(fp32), Names{"im2col"});
  control() = {.cudnn_factor = 1.02f};
  EXPECT_EQ(wrong(fp32), Names{"cudnn"});
  EXPECT_EQ(wrong(tf32), Names{});
  control() = {.cudnn_factor = 1.2f};
  EXPECT_EQ(wrong(tf32), Names{"cudnn"});
}

enum Fault { kNone, kDefaultStream, kUncheckedLaunch, kMissingFromReplays, kOneReplica };

__global__ void sine(SineKernel kernel) {
  const int64_t i = int64_t{blockIdx.x} * blockDim.x + threadIdx.x;
  if (i < kernel.count) kernel.compute(blockIdx.y, i);
}

/// Launches the kernel of the example own_kernel with a fault.
struct FaultySine : SineKernel {
  Fault fault;

  int cuda(int64_t replicas, void* stream) const {
    cudaLaunchConfig_t config{dim3((count + 255) / 256, fault == kOneReplica ? 1 : replicas),
                              dim3(fault == kUncheckedLaunch ? 2048 : 256), 0, static_cast<cudaStream_t>(stream)};
    cudaStreamCaptureStatus status{};
    cudaStreamIsCapturing(config.stream, &status);
    if (fault == kMissingFromReplays && status == cudaStreamCaptureStatusActive) return cudaSuccess;
    if (fault == kDefaultStream) config.stream = nullptr;
    const cudaError_t error = cudaLaunchKernelEx(&config, sine, SineKernel(*this));
    (void)cudaGetLastError();  // A user's program has a CUDA runtime of its own, so agon cannot see its last error.
    return fault == kUncheckedLaunch ? cudaSuccess : error;
  }
  bool operator==(const FaultySine&) const = default;
};

class Sine final : public Layer {
 public:
  explicit Sine(const LayerSpec& spec) : fault_(static_cast<Fault>(spec.number("fault", 0))) {}
  Shape output(const Shape& in) const override { return in; }
  void forward(const LayerContext& c) const override {
    c.launch(FaultySine{{c.x.size_per_replica(), 3, c.x.block(), {}, c.y.block()}, fault_});
  }
  void backward(const LayerContext& c) const override {
    c.launch(FaultySine{{c.x.size_per_replica(), 3, c.x.block(), c.dy.block(), c.dx.block()}, fault_});
  }

 private:
  Fault fault_;
};

const LayerRegistration registration{{"sine", {"fault"}, "Applies sin(3 x).", make_layer<Sine>}};

/// Returns the last loss of the example own_kernel, or its error.
std::string outcome_with(Fault fault) try {
  setenv("AGON_CUDA_ALGO", "tiles", 1);
  World world(open_device("cuda-emulated"), /*workers=*/2, /*seed=*/1);
  Model f = world.worker_model(sequential("siren", {}, {fmt::format("linear 16; sine {}; linear 1", int{fault})}));
  Value loss;
  while (world.next_iteration(8)) {
    const Value x = 2 * world.rand(16, {}, Place::kWorkers) - 1;
    f.step(loss = mse_loss(f(x), x.square()));
  }
  return fmt::format("loss {}", loss.item());
} catch (const Error& error) {
  return error.what();
}

#define EXPECT_CONTAINS(text, part) EXPECT_PRED_FORMAT2(testing::IsSubstring, part, text)

TEST(OwnKernel, MustUseItsStream) {
  EXPECT_TRUE(outcome_with(kNone).starts_with("loss"));
  EXPECT_CONTAINS(outcome_with(kDefaultStream), "on the stream that it is given");
}

TEST(OwnKernel, FaultsAreErrors) {
  EXPECT_CONTAINS(outcome_with(kMissingFromReplays), "in a graph's replay of the output of siren.layers[1]");
  EXPECT_CONTAINS(outcome_with(kOneReplica), "from the CPU in the output of siren.layers[1] \"sine\", replica 1");
  EXPECT_CONTAINS(outcome_with(kUncheckedLaunch), "from the CPU in the output of siren.layers[1] \"sine\", replica 0");
}

/// Drops all operations of one type.
template <class Dropped>
struct Without final : ForwardingDevice<Without<Dropped>> {
  Without() : Without::ForwardingDevice(open_device("cuda-emulated")) {}

  template <class Op>
  void intercept(const char* /*name*/, const Op& op) {
    if (!std::is_same_v<Op, Dropped>) this->inner().run(op);
  }
};

std::string error_of_self_check(const BatchedModel& model) try {
  setenv("AGON_CUDA_ALGO", "tiles", 1);
  self_check(model);
  return "";
} catch (const Error& error) {
  return error.what();
}

template <class Dropped>
std::string self_check_without(const std::string& layers, OptimizerKind kind) {
  return error_of_self_check(BatchedModel(std::make_shared<Without<Dropped>>(), sequential("G", {4, 4, 4}, {layers}),
                                          {.optimizer = {.kind = kind}}));
}

TEST(SelfCheck, NoticesAMissingStepOfTheOptimizer) {
  // Hardly any gradient passes, so the step is less than 1% of the weights.
  const std::string head = "; scale 0.002", dense = "flatten; linear 8" + head, conv = "conv2d 4 kernel_size=3" + head;
  for (const OptimizerKind kind : {OptimizerKind::kAdam, OptimizerKind::kSgd, OptimizerKind::kRmsProp}) {
    EXPECT_EQ(self_check_without<void>(dense, kind) + self_check_without<void>(conv, kind), "");
    EXPECT_CONTAINS(self_check_without<ops::DenseStep>(dense, kind), "the optimizer's step of G.layers[1]");
    EXPECT_CONTAINS(self_check_without<ops::Step>(conv, kind), "the optimizer's step of G.layers[0]");
  }
}

TEST(SelfCheck, SaysHowToTrainIfItHasNoRoom) {
  const BatchedModel model(open_device("cuda-emulated"), sequential("G", {1, 1, 512}, {"linear 512"}), {});
  control().used_by_others = control().memory - 1;
  EXPECT_CONTAINS(error_of_self_check(model), "self-check failed: out of memory");
  EXPECT_CONTAINS(error_of_self_check(model), "AGON_SELF_CHECK=0");
  setenv("AGON_SELF_CHECK", "0", 1);
  EXPECT_EQ(error_of_self_check(model), "");
  unsetenv("AGON_SELF_CHECK");
  control() = {};
}

}  // namespace
}  // namespace agon
