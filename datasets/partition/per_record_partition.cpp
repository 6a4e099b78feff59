// The partition of private runs, which treats each sample alone.
#include <algorithm>
#include <numeric>
#include <unordered_map>

#include "datasets/partition/partition.h"
#include "engine/io/checksum.h"
#include "kernels/error.h"

namespace agon {

PerRecordPartition::PerRecordPartition(int64_t classes, int64_t workers, PartitionOptions options)
    : classes_(std::max<int64_t>(1, classes)), workers_(workers), seed_(options.seed) {
  constexpr int64_t kMinStandIn = 1 << 15, kMaxStandIn = 1 << 26;
  // A multiple of both numbers, so that a scheme with equal shards gives exactly equal ones.
  const int64_t unit = classes_ * std::max<int64_t>(1, workers), count = (kMinStandIn + unit - 1) / unit * unit;
  if (count > kMaxStandIn)
    fail(ErrorCode::kUsage,
         "expected at most {} classes times workers in a private run, got {} x {}; use fewer workers", kMaxStandIn,
         classes_, workers);
  std::vector<int32_t> labels;
  for (int64_t i = 0; classes > 0 && i < count; ++i) labels.push_back(static_cast<int32_t>(i % classes));
  options.smallest_shard = 1;
  const Partition stand_in = partition(labels, count, classes, workers, options);
  owners_.assign(count, -1);
  for (int32_t worker = 0; worker < workers; ++worker)
    for (const int32_t member : stand_in.shards[worker]) {
      if (owners_[member] >= 0)
        fail(ErrorCode::kUsage,
             "data.partition \"{}\" gives a sample to several workers, but privacy accounting assumes that each sample "
             "is at one worker; choose another partition",
             options.kind);
      owners_[member] = worker;
    }
}

std::vector<std::vector<int64_t>> PerRecordPartition::expected_counts(int64_t count) const {
  std::vector counts(workers_, std::vector<int64_t>(classes_));
  for (int64_t member = 0; member < std::ssize(owners_); ++member)
    if (owners_[member] >= 0) ++counts[owners_[member]][member % classes_];
  for (std::vector<int64_t>& worker : counts)
    for (int64_t members = 0, given = 0; int64_t & of_class : worker) {  // rounds the running sum
      members += of_class;
      of_class = members * count / std::ssize(owners_) - given;
      given += of_class;
    }
  return counts;
}

Partition PerRecordPartition::assign(const Dataset& data, bool per_group) const {
  const size_t bytes = data.values_per_item() * (data.is_float() ? sizeof(float) : 1);
  const uint8_t* samples = data.is_float() ? reinterpret_cast<const uint8_t*>(data.floats()) : data.images();
  Partition result;
  result.shards.resize(workers_);
  std::vector<int32_t> all(data.count());
  std::iota(all.begin(), all.end(), 0);
  // Equal records are numbered, which spreads them. They are interchangeable, so one more of them moves no other.
  std::unordered_map<uint64_t, uint64_t> copies;
  const auto place = [&](std::span<const int32_t> record) {
    uint64_t key[] = {0, UINT64_MAX, seed_, 0};
    for (const int32_t i : record) {
      key[0] += checksum64(samples + i * bytes, bytes);
      key[1] = std::min<uint64_t>(key[1], data.labels().empty() ? 0 : data.labels()[i]);
    }
    key[3] = copies[checksum64(key, sizeof(key))]++;
    const uint64_t member = checksum64(key, sizeof(key)) % (owners_.size() / classes_);
    if (const int32_t worker = owners_.at(member * classes_ + key[1]); worker >= 0)
      std::ranges::copy(record, std::back_inserter(result.shards[worker]));
  };
  if (per_group && !data.annotations().groups.empty())
    std::ranges::for_each(data.annotations().positions_by_group(all), place);
  else
    for (const int32_t& i : all) place({&i, 1});
  if (result.smallest() == 0)
    fail(ErrorCode::kUsage,
         "a private run assigns each sample by its hash, which leaves one of the {} workers without any of the {} "
         "samples; use fewer workers",
         workers_, data.count());
  return result;
}

}  // namespace agon
