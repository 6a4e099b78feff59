// The CPU's task queue and thread pool. The tasks use plain memory, so that ThreadSanitizer sees any missing ordering.
#include "kernels/cpu/stream.h"

#include <gtest/gtest.h>

#include <chrono>
#include <numeric>
#include <stdexcept>
#include <thread>
#include <utility>

namespace agon::cpu {
namespace {

/// Queues rounds in which each item increments its counter twice, and a task then sums the counters of all replicas.
void expect_tasks_in_order(Stream& stream, int64_t replicas, int64_t chunks) {
  constexpr int kRounds = 20;
  std::vector<int64_t> counters(replicas * chunks), sums;
  const auto increment = [&](int64_t replica, int64_t chunk) {
    float* const memory = scratch(0, 1);
    *memory = 1;
    std::this_thread::yield();  // lets other threads claim items, even on one core
    counters[replica * chunks + chunk] += static_cast<int64_t>(std::exchange(*memory, 0));
  };
  for (int round = 0; round < kRounds; ++round) {
    stream.add({replicas, chunks, false, increment});
    stream.add({replicas, chunks, false, increment});
    stream.add({1, 1, true, [&](int64_t, int64_t) { sums.push_back(std::reduce(counters.begin(), counters.end())); }});
  }
  stream.flush();
  for (int round = 0; round < kRounds; ++round)
    ASSERT_EQ(sums.at(round), 2 * (round + 1) * replicas * chunks)
        << replicas << " replicas of " << chunks << " chunks";
}

TEST(Stream, RunsEveryItemOnceAndTasksInOrder) {
  for (const int threads : {1, 2, 4}) {
    Stream stream(threads, threads);
    for (const int64_t replicas : {1, 3, 5}) expect_tasks_in_order(stream, replicas, 3);
  }
}

TEST(Stream, WakesSleepingThreadsAndSwitchesPools) {
  Stream stream(2, 4);
  for (const bool exclusive : {true, false, true, false}) {
    stream.set_exclusive(exclusive);
    std::this_thread::sleep_for(std::chrono::milliseconds(20));
    expect_tasks_in_order(stream, 3, 2);
  }
}

TEST(Stream, RethrowsAnExceptionAndStaysUsable) {
  Stream stream(3, 3);
  for (const int64_t replicas : {1, 4}) {
    stream.add({replicas, 8, false, [](int64_t, int64_t) { throw std::runtime_error("failed"); }});
    EXPECT_THROW(stream.flush(), std::runtime_error);
    expect_tasks_in_order(stream, replicas, 2);
  }
}

}  // namespace
}  // namespace agon::cpu
