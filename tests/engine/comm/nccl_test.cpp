// Tests the NCCL transport, and the strictness of the emulation that it runs on. Ranks are threads with a GPU each.
#include <fmt/ranges.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <cstdlib>

#include "engine/comm/threads.h"
#include "engine/comm/transport.h"
#include "tests/kernels/cuda_emulation/control.h"
#include "tests/kernels/cuda_emulation/cuda_runtime.h"
#include "tests/kernels/cuda_emulation/cudnn.h"
#include "tests/support/refused.h"
#include "tests/support/training.h"

extern "C" cuda_emulation::Control* cuda_emulation_control();

namespace agon {
namespace {

using namespace training;
using cuda_emulation::Control;

Control& control() { return *cuda_emulation_control(); }
std::string gpu(int index) { return fmt::format("cuda-emulated:{}", index); }

class Emulation : public testing::Test {
 protected:
  void SetUp() override {
    control() = {.devices = 3};
    setenv("TMPDIR", folder_.path().c_str(), 1);  // holds the emulated messages
    setenv("AGON_CUDA_ALGO", "tiles", 1);         // bitwise identical for any number of replicas
    setenv("AGON_SELF_CHECK", "0", 1);            // tests count calls
    alarm(300);
  }
  void TearDown() override {
    setenv("TMPDIR", temporary_.c_str(), 1);
    alarm(0);
  }

 private:
  const std::string temporary_ = std::filesystem::temp_directory_path();
  const ScratchFolder folder_;
};

/// Calls `work` on each rank with an NCCL transport and 64 bytes of device memory.
void on_ranks(int ranks, const std::function<void(int rank, Transport& transport, std::byte* buffer)>& work) {
  run_as_processes(ranks, [&](std::shared_ptr<Communicator> processes) {
    const auto device = open_device(gpu(processes->rank()));
    const Buffer<std::byte> buffer(device, 64);
    const auto transport = open_transport("nccl", device, processes);
    work(processes->rank(), *transport, buffer.data());
    device->synchronize();
    transport->check_failures();
  });
}

TEST_F(Emulation, DevicesHaveTheirOwnMemoryAndStreams) {
  GTEST_FLAG_SET(death_test_style, "threadsafe");
  const auto first = open_device(gpu(0)), second = open_device(gpu(1));
  const Buffer<float> on_first(first, 4);
  const auto stream = static_cast<cudaStream_t>(native_queue(*second)->stream);
  EXPECT_EQ(cudaMemsetAsync(on_first.data(), 0, 4, stream), cudaErrorInvalidValue);
  const cudaLaunchConfig_t config{.stream = stream};
  ASSERT_EQ(cudaSetDevice(0), cudaSuccess);
  EXPECT_EQ(cuda_emulation::enqueue_kernel(config, [] {}), cudaErrorInvalidResourceHandle);
  ASSERT_EQ(cudaSetDevice(1), cudaSuccess);
  EXPECT_EQ(cuda_emulation::enqueue_kernel(config, [] {}), cudaSuccess);
  const auto fill = [&](Device& device) {
    device.run(ops::Fill{1, 4, {on_first.data(), 0}, 1.f});
    device.synchronize();
  };
  fill(*first);
  EXPECT_DEATH(fill(*second), "");
}

TEST_F(Emulation, CudnnHeedsAlphaBetaAndAlignment) {
  const auto device = open_device(gpu(0));
  Buffer<float> memory(device, 2048);
  memory.set(std::vector(12, 2.f));
  cudnnHandle_t handle;
  cudnnTensorDescriptor_t pixel;
  cudnnFilterDescriptor_t filter;
  cudnnConvolutionDescriptor_t convolution;
  cudnnCreate(&handle), cudnnCreateTensorDescriptor(&pixel), cudnnCreateFilterDescriptor(&filter),
      cudnnCreateConvolutionDescriptor(&convolution);
  cudnnSetStream(handle, static_cast<cudaStream_t>(native_queue(*device)->stream));
  cudnnSetTensor4dDescriptor(pixel, CUDNN_TENSOR_NHWC, CUDNN_DATA_FLOAT, 1, 1, 1, 1);
  cudnnSetFilter4dDescriptor(filter, CUDNN_DATA_FLOAT, CUDNN_TENSOR_NHWC, 1, 1, 1, 1);
  cudnnSetConvolution2dDescriptor(convolution, 0, 0, 1, 1, 1, 1, CUDNN_CROSS_CORRELATION, CUDNN_DATA_FLOAT);
  const float alpha = 3, beta = 10;
  float* const p = memory.data();
  for (const int offset : {0, 1})
    EXPECT_EQ(cudnnConvolutionForward(handle, &alpha, pixel, p + offset, filter, p + 4, convolution,
                                      CUDNN_CONVOLUTION_FWD_ALGO_IMPLICIT_GEMM, p + 16, 4096, &beta, pixel, p + 8),
              offset ? CUDNN_STATUS_BAD_PARAM : CUDNN_STATUS_SUCCESS);
  EXPECT_EQ(memory.host()[8], alpha * 2 * 2 + beta * 2);
  cudnnDestroy(handle), cudnnDestroyTensorDescriptor(pixel), cudnnDestroyFilterDescriptor(filter),
      cudnnDestroyConvolutionDescriptor(convolution);
}

TEST_F(Emulation, AnIllegalCallInvalidatesACapture) {
  const auto device = open_device(gpu(0));
  const Buffer<float> buffer(device, 4);
  const auto stream = static_cast<cudaStream_t>(native_queue(*device)->stream);
  void* memory = nullptr;
  float host = 0;
  for (const auto& illegal : std::vector<std::function<cudaError_t()>>{
           [&] { return cudaMalloc(&memory, 4); }, [&] { return cudaStreamSynchronize(stream); },
           [&] { return cudaMemcpyAsync(buffer.data(), &host, 4, cudaMemcpyHostToDevice, stream); }}) {
    ASSERT_EQ(cudaStreamBeginCapture(stream, cudaStreamCaptureModeThreadLocal), cudaSuccess);
    EXPECT_EQ(cudaMemsetAsync(buffer.data(), 0, 4, stream), cudaSuccess);
    EXPECT_EQ(illegal(), cudaErrorStreamCaptureUnsupported);
    EXPECT_EQ(cudaMemsetAsync(buffer.data(), 0, 4, stream), cudaErrorStreamCaptureInvalidated);
    cudaGraph_t graph = nullptr;
    EXPECT_EQ(cudaStreamEndCapture(stream, &graph), cudaErrorStreamCaptureInvalidated);
    EXPECT_EQ(graph, nullptr);
  }
}

TEST_F(Emulation, ASendBlocksItsStreamButNotTheHostUntilItIsReceived) {
  on_ranks(2, [](int rank, Transport& transport, std::byte* buffer) {
    const std::vector<P2POp> ops = {{0, buffer, 1, buffer, 8}};
    if (rank == 0) {
      transport.batch_send_recv(ops);
      const auto stream = static_cast<cudaStream_t>(native_queue(*transport.device())->stream);
      for (int polls = 0; polls < 3; ++polls) EXPECT_EQ(cudaStreamQuery(stream), cudaErrorNotReady);
    }
    transport.processes().barrier();
    if (rank == 1) transport.batch_send_recv(ops);
  });
}

TEST_F(Emulation, RanksThatDisagreeFail) {
  const auto two = [](auto work) { return [work] { on_ranks(2, work); }; };
  const std::vector<size_t> parts = {8, 8};
  expect_refused({{"size", two([](int rank, Transport& t, std::byte* buffer) { t.broadcast(buffer, 8 + 8 * rank); }),
                   "called ncclBroadcast(16 bytes, root 0)", ErrorCode::kRun},
                  {"collective", two([&](int rank, Transport& t, std::byte* buffer) {
                     rank ? t.gather(buffer, parts) : t.scatter(buffer, parts);
                   }),
                   "called ncclGather(8 bytes, root 0)", ErrorCode::kRun},
                  {"size of a send", two([](int rank, Transport& t, std::byte* buffer) {
                     t.batch_send_recv(std::vector<P2POp>{{0, buffer, 1, buffer, size_t{8} << rank}});
                   }),
                   "rank 1 called ncclSend/ncclRecv(16 bytes), but rank 0", ErrorCode::kRun}});
}

using Nccl = Emulation;

TEST_F(Nccl, TheSelfCheckFindsOneWrongByteInAnyCollective) {
  unsetenv("AGON_SELF_CHECK");
  const auto connect = [] { on_ranks(3, [](int, Transport&, std::byte*) {}); };
  std::string errors;
  for (int64_t message = 0; message < 30; ++message) try {
      control().nccl_corrupts_after = message;
      connect();
    } catch (const Error& error) {
      errors += error.what();
    }
  for (const std::string name : {"scatter", "gather", "exchange", "broadcast", "all-reduce"})
    EXPECT_NE(errors.find("NCCL's " + name + " delivered wrong data"), std::string::npos) << name;
  control().nccl_corrupts_after = -1;
  EXPECT_NO_THROW(connect());
}

Settings settings_on(int rank, const std::string& base, std::vector<std::string> overrides) {
  overrides.insert(overrides.begin(), {"run.device=" + gpu(rank), "world.workers=6", "algorithm.batch_size=2",
                                       "run.iterations=4", "run.evaluate_every=0", "run.sample_every=0"});
  return settings_of(base, overrides);
}

/// Holds the result of a run on rank 0.
struct Trained {
  Summary summary;
  std::vector<float> generator;
};

Trained train_on(int ranks, const std::string& base, const std::vector<std::string>& overrides) {
  Trained result;
  run_as_processes(ranks, [&](std::shared_ptr<Communicator> processes) {
    const Settings settings = settings_on(processes->rank(), base, overrides);
    Trainer trainer(settings, data_of(settings), processes);
    const Summary summary = trainer.fit();
    const GeneratorWeights weights = trainer.algorithm().generator_weights(0);
    if (processes->rank() == 0) result = {summary, weights.weights};
  });
  return result;
}

/// Returns the NCCL functions that have been called.
std::string calls() {
  std::string names;
  for (const auto& [name, count] : {std::pair{" scatter", control().nccl_scatters},
                                    {" gather", control().nccl_gathers},
                                    {" broadcast", control().nccl_broadcasts},
                                    {" all_reduce", control().nccl_all_reduces},
                                    {" send", control().nccl_sends}})
    if (count > 0) names += name;
  return names.empty() ? names : names.substr(1);
}

TEST_F(Nccl, CollectivesMatchOneGpuBitwise) {
  struct Row {
    const std::string& base;
    std::vector<std::string> settings;
    std::string calls;
    int version = 22809;
  };
  const std::string ren = "algorithm.name=ren-parallel";
  for (const Row& row : std::vector<Row>{
           {kRing, {}, "scatter gather"},
           {kRing, {"world.ranks=[1,1,1,2,2,2]", "algorithm.kappa=3"}, "scatter gather"},
           {kRing, {}, "send", 22501},
           {kRing, {"world.ranks=[0,1,2,1,2,2]", "algorithm.kappa=6"}, "send"},  // unequal counts
           {kRing, {"algorithm.swap_epochs=0.1"}, "scatter gather send"},
           {kStrokes, {"algorithm.compress_batches=int8", "algorithm.compress_feedback=top-k"}, "scatter gather"},
           {kRing, {"algorithm.compress_batches=bf16", "algorithm.compress_feedback=int8"}, "scatter gather"},
           {kRing, {ren}, "broadcast send"},
           {kRing, {ren, "algorithm.model_bits=16", "world.crash=[\"2:2\", \"2:3\"]"}, "broadcast send"},
           {kRing, {"algorithm.name=all-reduce", "world.all_reduce=ordered"}, "send"}}) {
    SCOPED_TRACE(fmt::format("{}", fmt::join(row.settings, " ")));
    control() = {.devices = 3, .nccl_version = row.version};
    const Summary one = train_on(1, row.base, row.settings).summary;
    const Summary three = train_on(3, row.base, row.settings).summary;
    EXPECT_EQ(three.weights_hash, one.weights_hash);
    EXPECT_EQ(calls(), row.calls);
    EXPECT_EQ(three.transport, "nccl");
  }
}

TEST_F(Nccl, AllReduceDiffersFromTheOrderedSumOnlyByRounding) {
  for (const char* ranks : {"world.ranks=[0,0,1,1,2,2]", "world.ranks=[1,1,1,2,2,2]"}) {
    // Unlike Adam, SGD shows the scale of the gradients.
    const std::vector<std::string> settings = {"algorithm.name=all-reduce", ranks, "generator.optimizer=sgd",
                                               "generator.learning_rate=0.1"};
    const std::vector<float> one = train_on(1, kRing, settings).generator,
                             three = train_on(3, kRing, settings).generator;
    EXPECT_EQ(calls(), "all_reduce");
    ASSERT_EQ(one.size(), three.size());
    ASSERT_FALSE(one.empty());
    for (size_t i = 0; i < one.size(); ++i) ASSERT_NEAR(three[i], one[i], 1e-6) << i;
  }
}

TEST_F(Nccl, ADataParallelGeneratorNeedsOnlyTheAllReduce) {
  const std::vector<std::string> settings = {"algorithm.data_parallel=true", "algorithm.swap_epochs=0",
                                             "generator.optimizer=sgd", "generator.learning_rate=0.1"};
  const std::vector<float> one = train_on(1, kRing, settings).generator, three = train_on(3, kRing, settings).generator;
  EXPECT_EQ(calls(), "all_reduce");
  ASSERT_EQ(one.size(), three.size());
  for (size_t i = 0; i < one.size(); ++i) ASSERT_NEAR(three[i], one[i], 1e-6) << i;
}

TEST_F(Nccl, AHangWithAllRanksAliveEndsWithAdvice) {
  for (const auto& [works, what] :
       {std::pair{&Control::nccl_connects, "connect the ranks"}, {&Control::nccl_delivers, "scatter"}}) {
    control() = {.devices = 3};
    control().*works = false;
    const auto train = [] { train_on(2, kRing, {"world.stall_timeout=0.3", "world.timeout=100"}); };
    expect_refused({{what, train,
                     fmt::format("NCCL did not {} within 0.3 s (stall_timeout); set NCCL_DEBUG=INFO for details, "
                                 "try NCCL_P2P_DISABLE=1",
                                 what),
                     ErrorCode::kRun}});
  }
}

TEST_F(Nccl, AStuckWatchdogExits) {
  GTEST_FLAG_SET(death_test_style, "threadsafe");
  control().nccl_delivers = false;
  control().event_queries_return = false;
  EXPECT_EXIT(train_on(2, kRing, {"world.stall_timeout=0.1"}), testing::ExitedWithCode(4),
              "has not returned for 10 s.*NCCL_P2P_DISABLE");
}

TEST_F(Nccl, ASteadyIterationOnlyLaunchesGraphs) {
  struct Row {
    std::vector<std::string> settings;
    int64_t graphs;  // per iteration, over all three ranks
  };
  constexpr int kIterations = 5;
  const std::string never = "algorithm.swap_epochs=0";
  for (const Row& row :
       std::vector<Row>{{{never}, 3 + 2 + 2},
                        {{never, "algorithm.compress_batches=int8", "algorithm.compress_feedback=top-k"}, 3 + 2 + 2},
                        {{"algorithm.name=all-reduce"}, 3 * 3},
                        {{"algorithm.name=all-reduce", "world.all_reduce=ordered"}, 5 + 3 + 3},
                        {{"algorithm.name=ren-parallel"}, 10}}) {
    SCOPED_TRACE(fmt::format("{}", fmt::join(row.settings, " ")));
    // Reads the counters, which all ranks share, while every rank stands between two iterations.
    struct Counters final : Observer {
      void on_log(const LogRecord&) override {
        processes->barrier();
        at_log.push_back(control());
        processes->barrier();
      }
      std::shared_ptr<Communicator> processes;
      std::vector<Control> at_log;
    };
    // Returns the counters before and after an interval of `iterations` iterations and one log record.
    const auto interval = [&](int iterations) {
      std::vector<Control> at_log;
      std::vector<std::string> overrides = row.settings;
      overrides.push_back(fmt::format("run.log_every={}", iterations));
      overrides.push_back(fmt::format("run.iterations={}", 2 * iterations));
      run_as_processes(3, [&](std::shared_ptr<Communicator> processes) {
        const Settings settings = settings_on(processes->rank(), kRing, overrides);
        Trainer trainer(settings, data_of(settings), processes);
        const auto counters = std::make_shared<Counters>();
        counters->processes = processes;
        trainer.add_observer(counters);
        trainer.fit();
        if (processes->rank() == 0) at_log = counters->at_log;
      });
      return at_log;
    };
    const std::vector<Control> few = interval(kIterations), many = interval(2 * kIterations);
    const auto added = [&](int64_t Control::*counter) {  // by kIterations more iterations
      return (many.at(1).*counter - many.at(0).*counter) - (few.at(1).*counter - few.at(0).*counter);
    };
    EXPECT_EQ(added(&Control::graph_launches), kIterations * row.graphs);
    EXPECT_EQ(added(&Control::waits), 0);
    EXPECT_EQ(added(&Control::host_copies), 0);
    EXPECT_EQ(added(&Control::launches), 0);
    EXPECT_EQ(added(&Control::captures), 0);
    EXPECT_EQ(added(&Control::allocations), 0);
  }
}

TEST_F(Nccl, AnOldLibraryIsNamed) {
  control().nccl_version = 21212;
  expect_refused({{"required", [] { train_on(2, kRing, {"world.transport=nccl"}); },
                   "cannot use NCCL: found NCCL 2.12.12, expected 2.14 or newer", ErrorCode::kUsage}});
  EXPECT_EQ(train_on(2, kRing, {}).summary.transport, "threads");
}

}  // namespace
}  // namespace agon
