#include "datasets/raw_split.h"

#include <algorithm>
#include <cmath>
#include <future>

#include "datasets/parallel.h"
#include "engine/io/checksum.h"

namespace agon {
namespace {

constexpr int64_t kBlockBytesPerThread = 4 << 20, kMaxBlockBytes = 64 << 20;

/// Decodes images [first, first + count) in parallel, and rethrows the first error.
void decode(const RawSplit& split, int64_t first, int64_t count, uint8_t* pixels, ParallelPass& pass) {
  pass.run(count, [&](int64_t i) { split.image(first + i, pixels + i * split.image_bytes()); });
}

/// Hashes an image [channels, pixels]. An RGB image with three equal channels gets the hash of its gray version.
template <class Value>
uint64_t hash_planes(std::span<const Value> planes, int64_t channels) {
  const size_t area = planes.size() / channels;
  const bool is_gray = channels == 3 && std::ranges::equal(planes.first(2 * area), planes.subspan(area));
  return checksum64(planes.data(), (is_gray ? area : planes.size()) * sizeof(Value));
}

}  // namespace

Schema RawSplit::schema() const {
  return {.sample = shape(),
          .classes = detail::classes_of(name, count, labels, class_names),
          .class_names = class_names,
          .is_float = is_float(),
          .units = units,
          .pixels = pixel_info,
          .annotations = AnnotationInfo::of(annotations, labels),
          .conditions = conditions ? std::optional(conditions->shape()) : std::nullopt};
}

RawSplit subset(const RawSplit& split, std::vector<int32_t> indices) {
  RawSplit part = split;
  part.count = std::ssize(indices);
  part.labels.clear();
  for (size_t i = 0; i < indices.size() && !split.labels.empty(); ++i) part.labels.push_back(split.labels[indices[i]]);
  if (split.conditions) part.conditions = std::make_shared<RawSplit>(subset(*split.conditions, indices));
  part.annotations = split.annotations.subset(indices, split.count);
  if (split.keys)
    part.keys = [indices, all_keys = split.keys] {
      const std::vector<uint64_t> keys = all_keys();
      std::vector<uint64_t> selected;
      for (const int32_t i : indices) selected.push_back(keys[i]);
      return selected;
    };
  part.image = [indices = std::move(indices), image = split.image](int64_t index, uint8_t* pixels) {
    image(indices[index], pixels);
  };
  return part;
}

uint64_t image_key(std::span<const uint8_t> planes, int64_t channels) { return hash_planes(planes, channels); }

uint64_t image_key(std::span<const float> planes, int64_t channels) {
  const auto is_byte = [](float value) { return value >= 0 && value <= 255 && value == std::floor(value); };
  if (!std::ranges::all_of(planes, is_byte)) return hash_planes(planes, channels);
  return image_key(std::vector<uint8_t>(planes.begin(), planes.end()), channels);
}

std::vector<uint64_t> split_keys(const RawSplit& split) {
  if (split.keys) return split.keys();
  std::vector<uint64_t> keys(split.count);
  ParallelPass("choosing the held-out images of " + split.name, split.count).run(split.count, [&](int64_t i) {
    std::vector<uint8_t> image(split.image_bytes());
    split.image(i, image.data());
    keys[i] = image_key(image, split.channels);
  });
  return keys;
}

void for_each_block(const RawSplit& split, const std::function<void(const uint8_t* pixels, int64_t images)>& take) {
  const int64_t threads = ParallelPass::threads();
  const int64_t block_bytes = std::min(threads * kBlockBytesPerThread, kMaxBlockBytes);
  const int64_t block = std::min(split.count, std::max(threads, block_bytes / split.image_bytes()));
  ParallelPass pass("decoding " + split.name, split.count);
  // Double buffering: `take` consumes one block on another thread while the next one is decoded.
  std::vector<uint8_t> decoded;
  std::vector<uint8_t> taken;
  std::future<void> taking;
  for (int64_t first = 0; first < split.count; first += block) {
    const int64_t images = std::min(block, split.count - first);
    decoded.resize(images * split.image_bytes());
    decode(split, first, images, decoded.data(), pass);
    if (taking.valid()) taking.get();
    std::swap(decoded, taken);
    taking = std::async(std::launch::async, [&, images] { take(taken.data(), images); });
  }
  if (taking.valid()) taking.get();
}

Dataset in_memory(const RawSplit& split) {
  const auto pixels = std::make_shared<SampleBuffer>(split.count * split.image_bytes());
  ParallelPass pass("decoding " + split.name, split.count);
  decode(split, 0, split.count, pixels->data(), pass);
  return Dataset({.name = split.name,
                  .count = split.count,
                  .channels = split.channels,
                  .height = split.height,
                  .width = split.width,
                  .images = split.is_float() ? nullptr : pixels->data(),
                  .floats = split.is_float() ? pixels->as<float>() : nullptr,
                  .labels = split.labels,
                  .class_names = split.class_names,
                  .storage = pixels,
                  .units = split.units,
                  .findings = split.findings,
                  .pixel_info = split.pixel_info,
                  .annotations = split.annotations,
                  .conditions = split.conditions ? std::make_shared<Dataset>(in_memory(*split.conditions)) : nullptr});
}

RawSplit unpacked(const Dataset& data) {
  RawSplit split{.name = data.name(),
                 .count = data.count(),
                 .channels = data.channels(),
                 .height = data.height(),
                 .width = data.width(),
                 .labels = data.labels(),
                 .class_names = data.class_names(),
                 .findings = data.findings(),
                 .pixel_info = data.pixel_info(),
                 .units = data.units(),
                 .annotations = data.annotations()};
  if (data.conditions()) split.conditions = std::make_shared<RawSplit>(unpacked(*data.conditions()));
  if (const std::vector<int32_t>& groups = data.annotations().groups; !groups.empty())
    split.keys = [groups] { return std::vector<uint64_t>(groups.begin(), groups.end()); };
  split.image = [data, bytes = split.image_bytes()](int64_t index, uint8_t* to) {
    const uint8_t* samples = data.is_float() ? reinterpret_cast<const uint8_t*>(data.floats()) : data.images();
    std::copy_n(samples + index * bytes, bytes, to);
  };
  return split;
}

}  // namespace agon
