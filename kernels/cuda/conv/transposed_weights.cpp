#include "kernels/cuda/conv/transposed_weights.h"

#include <map>

#include "kernels/common/weight_versions.h"

namespace agon::cuda {
namespace {

/// Returns the operations that read each version of some weights, ordered by their first.
std::vector<std::vector<size_t>> readers_of_weights(const std::vector<Operation>& operations) {
  WeightVersions versions;
  std::vector<std::vector<size_t>> readers;
  for (size_t i = 0; i < operations.size(); ++i) {
    if (const auto* const convolution = std::get_if<ops::Convolution>(&operations[i]))
      if (const std::optional<int64_t> version = versions.read(*convolution)) {
        if (*version == std::ssize(readers)) readers.emplace_back();
        readers[*version].push_back(i);
      }
    if (const auto* const copy = std::get_if<Copy>(&operations[i]))
      versions.write(copy->to, copy->bytes);
    else
      std::visit([&](const auto& op) { versions.write(op); }, operations[i]);
  }
  return readers;
}

}  // namespace

TransposedWeights::TransposedWeights(const std::vector<Operation>& operations, int64_t max_bytes)
    : copy_of_(operations.size()) {
  struct Placed {
    int64_t end;
    size_t last_reader;
  };
  std::map<int64_t, Placed> placed;  // by offset
  int64_t total = 0;
  for (const std::vector<size_t>& readers : readers_of_weights(operations)) {
    if (readers.size() < 2) continue;
    const auto& op = std::get<ops::Convolution>(operations[readers.front()]);
    const int64_t bytes = workspace::transposed_bytes(op);
    std::erase_if(placed, [&](const auto& other) { return other.second.last_reader < readers.front(); });
    int64_t offset = 0;  // of the first gap that is large enough
    for (auto other = placed.begin(); other != placed.end() && other->first < offset + bytes; ++other)
      offset = other->second.end;
    if (offset + bytes > max_bytes) continue;
    placed[offset] = {offset + bytes, readers.back()};
    total = std::max(total, offset + bytes);
    for (const size_t reader : readers) copy_of_[reader] = copies_.size();
    copies_.push_back({.source = op.w.data, .offset = offset});
  }
  for (WeightCopy& copy : copies_) copy.total_bytes = total;
}

}  // namespace agon::cuda
