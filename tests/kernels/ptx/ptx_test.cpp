// Tests the PTX interpreter itself: planted faults, corner cases of instructions, and unsupported input.
#include <gtest/gtest.h>

#include <cmath>
#include <fstream>
#include <limits>

#include "tests/kernels/cuda_emulation/cuda_runtime.h"
#include "tests/kernels/ptx/error.h"
#include "tests/kernels/ptx/kernel.h"
#include "tests/kernels/ptx/test_kernels.h"
#include "tests/support/data_files.h"

namespace ptx {
namespace {

/// Calls launch(stream, data) with 128 zeros on the device, waits, and returns the data.
template <class Launch>
std::vector<float> run(const Launch& launch) {
  std::vector<float> host(128);
  const size_t bytes = host.size() * sizeof(float);
  cudaStream_t stream = nullptr;
  void* data = nullptr;
  EXPECT_EQ(cudaStreamCreateWithFlags(&stream, cudaStreamNonBlocking), cudaSuccess);
  EXPECT_EQ(cudaMalloc(&data, bytes), cudaSuccess);
  EXPECT_EQ(cudaMemsetAsync(data, 0, bytes, stream), cudaSuccess);
  launch(stream, static_cast<float*>(data));
  EXPECT_EQ(cudaMemcpyAsync(host.data(), data, bytes, cudaMemcpyDeviceToHost, stream), cudaSuccess);
  EXPECT_EQ(cudaStreamSynchronize(stream), cudaSuccess);
  EXPECT_EQ(cudaFree(data), cudaSuccess);
  EXPECT_EQ(cudaStreamDestroy(stream), cudaSuccess);
  return host;
}

using PlantedFaultTest = testing::TestWithParam<PlantedFault>;

TEST_P(PlantedFaultTest, IsReportedAndTheCorrectKernelIsNot) {
  run([](void* stream, float* data) { GetParam().launch(stream, data, false); });
  EXPECT_DEATH(run([](void* stream, float* data) { GetParam().launch(stream, data, true); }), GetParam().message);
}

INSTANTIATE_TEST_SUITE_P(Checks, PlantedFaultTest, testing::ValuesIn(planted_faults()),
                         [](const auto& info) { return info.param.name; });

TEST(Interpreter, FollowsDivergentControlFlow) {
  const std::vector<float> found = run(launch_control_flow);
  for (int i = 0; i < 128; ++i) EXPECT_EQ(found[i], control_flow_reference(i)) << "thread " << i;
}

TEST(Interpreter, LogsCoverageOnlyForSeveralBusyWarps) {
  GTEST_FLAG_SET(death_test_style, "threadsafe");  // a new process, in which nothing is covered yet
  const auto print_log = [](int threads) {
    {
      const agon::ScratchFolder folder;
      const std::string log = folder / "coverage.tsv";
      setenv("AGON_PTX_COVERAGE", log.c_str(), 1);
      run([&](void* stream, float* data) { launch_increment(stream, data, threads); });
      std::cerr << std::ifstream(log).rdbuf();
    }
    std::_Exit(0);
  };
  EXPECT_EXIT(print_log(32), testing::ExitedWithCode(0), "^ran\t.*increment");
  EXPECT_EXIT(print_log(33), testing::ExitedWithCode(0), "^covered\t.*increment");
}

// Cases in which PTX differs from C++, or C++ is undefined. The kernels' own tests cover the ordinary ones.
TEST(Instructions, FollowThePtxIsa) {
  struct Row {
    const char* opcode;
    std::array<uint64_t, 4> sources;
    uint64_t expected;
  };
  const uint64_t nan = to_bits(std::nanf("")), one = to_bits(1.f), minus_one = to_bits(-1);
  const uint64_t min32 = to_bits(std::numeric_limits<int32_t>::min());
  const Row rows[] = {
      {"add.u32", {0xffffffff, 2}, 1},
      {"mul.hi.u32", {0xffffffff, 0xffffffff}, 0xfffffffe},
      {"mul.hi.s32", {0xffffffff, 2}, minus_one},
      {"mul.hi.u64", {minus_one, 4}, 3},
      {"mul.wide.s32", {0xffffffff, 3}, to_bits(-3)},
      {"mad.wide.u32", {0xffffffff, 2, 0x100000000}, 0x2fffffffe},
      {"div.s32", {min32, minus_one}, min32},
      {"rem.s32", {to_bits(-7), 2}, minus_one},
      {"shl.b32", {1, 32}, 0},
      {"shr.u32", {min32, 31}, 1},
      {"shr.s32", {0x80000000, 40}, minus_one},
      {"clz.b32", {0}, 32},
      {"bfi.b64", {0xabc, 0x111111, 8, 8}, 0x11bc11},
      {"bfi.b32", {0xff, 1, 28, 32}, 0xf0000001},
      {"prmt.b32", {0x44332211, 0x88776655, 0xf704}, 0xff881155},
      {"setp.lt.u32", {1, minus_one}, 1},
      {"setp.lt.s32", {1, 0xffffffff}, 0},
      {"setp.ne.f32", {nan, one}, 0},
      {"setp.neu.f32", {nan, one}, 1},
      {"setp.geu.f32", {nan, one}, 1},
      {"max.f32", {nan, one}, one},
      {"copysign.f32", {to_bits(-2.f), one}, to_bits(-1.f)},
      {"fma.rn.f32", {to_bits(4097.f), to_bits(4097.f), to_bits(-16785408.f)}, one},
      {"cvt.s64.s32", {0xffffffff}, minus_one},
      {"bfe.u32", {0xabcd, 4, 8}, 0xbc},
      {"bfe.u32", {minus_one, 28, 8}, 0xf},
      {"bfe.u64", {minus_one, 64, 8}, 0},
      {"bfe.s32", {0xf0, 4, 4}, minus_one},
      {"bfe.s32", {0x80000000, 40, 4}, minus_one},
      {"bfe.s32", {minus_one, 4, 0}, 0},
      {"cvt.u64.u32", {minus_one}, 0xffffffff},
      {"cvt.rni.f32.f32", {to_bits(2.5f)}, to_bits(2.f)},
      {"cvt.rzi.s32.f32", {to_bits(1e20f)}, 0x7fffffff},
      {"cvt.rzi.u32.f32", {to_bits(-3.f)}, 0},
      {"cvt.rzi.s32.f32", {nan}, 0},
      {"mov.pack.b64", {minus_one, 2}, 0x2ffffffff},
      {"mov.high.b64", {0x2ffffffff}, 2},
  };
  for (const auto& [opcode, sources, expected] : rows) {
    SCOPED_TRACE(opcode);
    const Operation operation = find_operation(opcode);
    ASSERT_NE(operation, nullptr);
    Register registers[5];
    registers[0].fill(12345);
    for (int i = 0; i < 4; ++i) registers[1 + i].fill(sources[i]);
    operation({0, 1, 2, 3, 4}, registers, 0b10);
    EXPECT_EQ(registers[0][0], 12345u) << "an inactive lane";
    EXPECT_EQ(registers[0][1], expected);
    operation({0, 1, 2, 3, 4}, registers, kAllLanes);
    EXPECT_EQ(registers[0][kWarpSize - 1], expected);
  }
}

TEST(Loader, RejectsWhatItDoesNotKnow) {
  const std::pair<std::string, std::string> rows[] = {
      {"brev.b32 %r0, %r1;", "unknown opcode \"brev.b32\""},
      {"add.sat.s32 %r0, %r1, 1;", "unknown opcode \"add.sat.s32\""},
      {"add.rz.f32 %r0, %r1, %r1;", "unknown opcode \"add.rz.f32\""},
      {"bar.sync 1, 64;", "unknown opcode \"bar.sync\""},
      {"ld.volatile.global.u32 %r0, [%r1];", "unknown modifier \".volatile\""},
      {"mov.u32 %r0, %clock;", "unknown name \"%clock\""},
      {"call.uni missing, ();", "a call of missing"},
      {"mov.u32 %r0 %r1;", "line 2 of the PTX: expected \";\", found \"%r1\""},
  };
  for (const auto& [statement, message] : rows) {
    const std::string text = ".entry kernel() { .reg .b32 %r<2>;\n" + statement + " }";
    try {
      load_kernel(parse(text), "kernel");
      ADD_FAILURE() << "no error for " << statement;
    } catch (const Error& error) {
      EXPECT_NE(std::string(error.what()).find(message), std::string::npos) << error.what();
    }
  }
}

}  // namespace
}  // namespace ptx
