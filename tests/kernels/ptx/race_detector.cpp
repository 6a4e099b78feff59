#include "tests/kernels/ptx/race_detector.h"

#include <algorithm>
#include <span>

#include "tests/kernels/ptx/error.h"

namespace ptx {

Shadow::Cells Shadow::allocate(size_t count) {
  void* const cells = std::calloc(count, sizeof(ShadowCell));  // untouched pages of a large block cost no memory
  if (!cells) fail("out of memory for {} shadow cells; test a smaller shape", count);
  return {static_cast<ShadowCell*>(cells), std::free};
}

void Shadow::split(size_t word) {
  if (word_cells_[word].write == kSplit) return;
  if (!byte_cells_) byte_cells_ = allocate(bytes_ + 3);
  std::fill_n(&byte_cells_[4 * word], 4, word_cells_[word]);
  word_cells_[word].write = kSplit;
}

void RaceDetector::begin_launch(int threads) {
  launch_ = now_ += kTick;
  fences_.resize(threads);
  releases_.clear();
}

void RaceDetector::begin_block() {
  block_ = barrier_ = now_ += kTick;
  std::ranges::fill(fences_, Fence{});
  acquires_.clear();
}

void RaceDetector::pass_barrier() { barrier_ = now_ += kTick; }

void RaceDetector::fence(int thread) {
  fences_[thread] = {now_ += kTick, barrier_};
  for (Acquire& acquire : acquires_)
    if (acquire.thread == thread && acquire.fence == 0) acquire.fence = now_;
}

void RaceDetector::update_counter(uint64_t address, int thread) {
  std::vector<Release>& releases = releases_[address];
  acquires_.push_back({&releases, releases.size(), thread});
  Release release{block_, 0, std::vector<Stamp>(fences_.size())};
  for (size_t other = 0; other < fences_.size(); ++other) {
    const Fence& fence = fences_[other];
    if (other != static_cast<size_t>(thread) && fence.time >= barrier_) continue;  // not ordered before this update
    release.barrier = std::max(release.barrier, fence.barrier);
    release.fences[other] = fence.time;
  }
  releases.push_back(std::move(release));
}

bool RaceDetector::has_acquired(Stamp other, int thread) const {
  for (const Acquire& acquire : acquires_) {
    if (acquire.fence == 0 || (acquire.thread != thread && acquire.fence >= barrier_)) continue;
    const std::span releases(acquire.releases->data(), acquire.count);
    const auto later = std::ranges::upper_bound(releases, other, {}, &Release::block);
    if (later == releases.begin()) continue;
    const Release& release = *std::prev(later);  // if it is not from the block of `other`, all its times are earlier
    const Stamp author = other & kThreadBits;
    const Stamp fence = author == kSeveralThreads ? std::ranges::min(release.fences) : release.fences[author];
    if (other < std::max(release.barrier, fence)) return true;
  }
  return false;
}

void RaceDetector::report_race(Stamp other, const char* verb) const {
  if (other < block_) fail("race: another block {} the same memory", verb);
  const Stamp thread = other & kThreadBits;
  fail("race: {} {} the same memory, with no barrier in between",
       thread == kSeveralThreads ? "several threads" : fmt::format("thread {}", thread), verb);
}

void RaceDetector::report_stale_read() { fail("stale read: a non-coherent load of memory that this launch wrote"); }

void RaceDetector::report_uninitialized() { fail("uninitialized shared memory: this block has not written it"); }

}  // namespace ptx
