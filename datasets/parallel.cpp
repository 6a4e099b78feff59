// Parallel passes over a dataset.
#include "datasets/parallel.h"

#include <algorithm>
#include <exception>
#include <thread>
#include <vector>

#include "kernels/available_cores.h"
#include "kernels/runtime/log.h"

namespace agon {

ParallelPass::ParallelPass(std::string action, int64_t total)
    : action_(std::move(action)), total_(total), last_logged_(std::chrono::steady_clock::now()) {}

int64_t ParallelPass::threads() { return available_cores(); }

void ParallelPass::run(int64_t count, const std::function<void(int64_t index)>& work) {
  constexpr std::chrono::seconds kLogEvery(3);
  const int64_t thread_count = std::min(threads(), count);
  std::atomic<int64_t> next = 0;
  std::atomic<bool> failed = false;
  std::exception_ptr error;
  const auto report_item_done = [&] {
    const int64_t done = ++done_;
    const auto now = std::chrono::steady_clock::now();
    auto last = last_logged_.load();
    if (now - last < kLogEvery) return;
    // Only the thread that succeeds in updating the time logs the progress.
    if (last_logged_.compare_exchange_strong(last, now))
      log_info("{}: {} of {} ({}%)", action_, done, total_, 100 * done / total_);
  };
  const auto process_chunks = [&] {
    try {
      // Each thread claims chunks of consecutive indices, which shrink toward the end (OpenMP's guided schedule).
      // Threads thus start in different files, and finish at about the same time.
      while (next < count && !failed) {
        const int64_t length = std::max<int64_t>(1, (count - next) / (4 * thread_count));
        const int64_t first = next.fetch_add(length);
        for (int64_t i = first; i < std::min(count, first + length) && !failed; ++i) {
          work(i);
          report_item_done();
        }
      }
    } catch (...) {
      if (!failed.exchange(true)) error = std::current_exception();
    }
  };
  std::vector<std::jthread> helpers;
  for (int64_t t = 1; t < thread_count; ++t) helpers.emplace_back(process_chunks);
  process_chunks();
  helpers.clear();  // joins
  if (error) std::rethrow_exception(error);
}

}  // namespace agon
