// The registry of readers, and parallel decoding.
#include "datasets/formats/reader.h"

#include <fmt/ranges.h>
#include <algorithm>
#include <atomic>
#include <exception>
#include <mutex>
#include <thread>

#include "datasets/held_out.h"
#include "datasets/image/image.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr int64_t kBlockBytes = 8 << 20;
constexpr int64_t kMaxThreads = 8;

std::vector<Reader>& reader_registry() {
  static std::vector<Reader> readers;
  return readers;
}

/// Calls `use` and converts file system errors, such as a missing permission, to Error(kData).
template <class Use>
auto readable(const Use& use) {
  try {
    return use();
  } catch (const std::filesystem::filesystem_error& error) {
    fail(ErrorCode::kData, "cannot read {}: {}", error.path1().string(), error.code().message());
  }
}

/// Decodes images [first, first + count) in parallel, and rethrows the first error.
void decode(const RawSplit& split, int64_t first, int64_t count, uint8_t* pixels) {
  std::atomic<int64_t> next = 0;
  std::mutex guard;
  std::exception_ptr error;
  const auto work = [&] {
    try {
      for (int64_t i; (i = next++) < count;) split.image(first + i, pixels + i * split.image_bytes());
    } catch (...) {
      next = count;
      const std::lock_guard lock(guard);
      if (!error) error = std::current_exception();
    }
  };
  const int64_t threads = std::clamp<int64_t>(std::thread::hardware_concurrency(), 1, std::min(kMaxThreads, count));
  std::vector<std::jthread> helpers;
  for (int64_t t = 1; t < threads; ++t) helpers.emplace_back(work);
  work();
  helpers.clear();  // joins
  if (error) std::rethrow_exception(error);
}

/// Center-crops and resizes the images of a split to side x side.
RawSplit scaled(RawSplit split, int64_t side) {
  if (split.height == side && split.width == side) return split;
  const int64_t height = split.height, width = split.width, channels = split.channels;
  split.image = [=, original = std::move(split.image)](int64_t index, uint8_t* pixels) {
    std::vector<uint8_t> planes(channels * height * width);
    original(index, planes.data());
    for (auto plane = planes.begin(); plane != planes.end(); plane += height * width) {
      const Image square = center_crop_resize({height, width, 1, {plane, plane + height * width}}, side);
      pixels = std::copy(square.pixels.begin(), square.pixels.end(), pixels);
    }
  };
  split.height = split.width = side;
  return split;
}

/// Converts a split to gray (1 channel) or RGB (3).
RawSplit in_channels(RawSplit split, int64_t channels) {
  const int64_t from = split.channels, pixels = split.height * split.width;
  if (from == channels || (from != 1 && from != 3)) return split;
  split.image = [=, original = std::move(split.image)](int64_t index, uint8_t* planes) {
    std::vector<uint8_t> image(from * pixels);
    original(index, image.data());
    convert_planes(image.data(), from, planes, channels, pixels);
  };
  split.channels = channels;
  return split;
}

}  // namespace

RegisterReader::RegisterReader(Reader reader) {
  auto& list = reader_registry();
  const auto after = [](const Reader& a, const Reader& b) { return a.rank < b.rank; };
  list.insert(std::upper_bound(list.begin(), list.end(), reader, after), reader);
}

const std::vector<Reader>& readers() { return reader_registry(); }

const Reader& reader(const std::string& kind) {
  std::vector<std::string> kinds;
  for (const Reader& candidate : readers()) {
    if (candidate.kind == kind) return candidate;
    kinds.push_back(candidate.kind);
  }
  fail(ErrorCode::kUsage, "unknown data format \"{}\"; did you mean \"{}\"? Available: {}", kind, nearest(kind, kinds),
       format_list(kinds));
}

const Reader& detect_format(const std::filesystem::path& path) {
  if (std::filesystem::is_directory(path)) readable([&] { return std::filesystem::directory_iterator(path); });
  std::vector<std::string> kinds;
  for (const Reader& candidate : readers()) {
    if (readable([&] { return candidate.recognizes(path); })) return candidate;
    kinds.push_back(candidate.expects);
  }
  fail(ErrorCode::kData, "cannot detect the data format of {}; expected a packed .safetensors file; {}", path.string(),
       fmt::join(kinds, "; "));
}

RawSource read_raw(const Reader& reader, const std::filesystem::path& path, const ReadOptions& options) {
  if (options.size < 0) fail(ErrorCode::kUsage, "expected a size of at least 1 pixel, got {}", options.size);
  RawSource source = readable([&] { return reader.read(path, options); });
  for (const RawSplit* split : {&source.train, source.test ? &*source.test : nullptr})
    if (split) classes_of(split->name, split->count, split->labels, split->class_names);
  const int64_t max = std::max(source.train.channels, source.test ? source.test->channels : 0);
  const int64_t channels = options.channels > 0 ? options.channels : max;
  source.train = in_channels(std::move(source.train), channels);
  if (source.test) source.test = in_channels(std::move(*source.test), channels);
  if (options.size > 0) {
    source.train = scaled(std::move(source.train), options.size);
    if (source.test) source.test = scaled(std::move(*source.test), options.size);
  }
  if (source.test) check_alike(source.train, source.train.name, *source.test, source.test->name);
  return source;
}

void for_each_block(const RawSplit& split, const std::function<void(const uint8_t* pixels, int64_t images)>& take) {
  const int64_t block = std::min(split.count, std::max<int64_t>(1, kBlockBytes / split.image_bytes()));
  std::vector<uint8_t> pixels(block * split.image_bytes());
  for (int64_t first = 0; first < split.count; first += block) {
    const int64_t images = std::min(block, split.count - first);
    decode(split, first, images, pixels.data());
    take(pixels.data(), images);
  }
}

Dataset in_memory(const RawSplit& split) {
  const auto pixels = std::make_shared<std::vector<uint8_t>>(split.count * split.image_bytes());
  decode(split, 0, split.count, pixels->data());
  return Dataset({.name = split.name,
                  .count = split.count,
                  .channels = split.channels,
                  .height = split.height,
                  .width = split.width,
                  .images = split.is_float() ? nullptr : pixels->data(),
                  .floats = split.is_float() ? reinterpret_cast<const float*>(pixels->data()) : nullptr,
                  .labels = split.labels,
                  .class_names = split.class_names,
                  .storage = pixels,
                  .windows = split.windows,
                  .sample_shape = split.sample_shape,
                  .notes = split.notes});
}

}  // namespace agon
