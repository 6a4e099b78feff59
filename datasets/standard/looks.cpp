#include "datasets/standard/looks.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <numbers>
#include <utility>

#include "datasets/formats/parallel.h"
#include "datasets/image/decode.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr int kSketchSide = 16, kSketchLevels = 8;
using Sketch = std::array<uint8_t, kSketchSide * kSketchSide>;

Look look_of(const FileTree& tree, const std::string& path) try {
  const FileBytes file = tree.read(path, SIZE_MAX);
  if (file.bytes.size() > 64 << 20 || image_format(file.bytes) == "DICOM") return Look::kPhoto;
  const ImageHeader header = read_image_header(file.bytes, path);
  if (header.format == "JPEG" && std::ssize(file.bytes) > 2000 + header.height * header.width / 12) return Look::kPhoto;
  std::set<double> values;
  double pixels = 0, changes = 0, white = 0, gray = 0, clear = 0, last = NAN;
  const auto add = [&](const auto& all) {
    for (size_t p = 0; p < all.size(); p += header.channels, ++pixels) {
      double value = 0;
      for (int64_t c = 0; c < header.channels; ++c) value = 256 * value + all[p + c];
      clear += header.channels % 2 == 0 && all[p + header.channels - 1] == 0;
      white += all[p] >= 224, gray += header.deep || (all[p] >= 32 && all[p] < 224);
      if (value != std::exchange(last, value) && ++changes && values.size() <= 256 && std::isfinite(value))
        values.insert(value);
    }
  };
  decode_frames(file.bytes, path, {}, [&](Frame& frame) { header.deep ? add(frame.values) : add(frame.pixels); });
  if (clear > 0 && values.size() > 2) return Look::kPlain;  // a sprite
  if (values.size() <= 8) return values.size() > 1 ? Look::kMask : Look::kBlank;
  if ((values.size() <= 256 && 10 * changes < pixels && changes > 8 * values.size()) ||
      (50 * gray < pixels && white > gray))
    return Look::kMask;
  return 7 * changes < pixels || 10 * gray < pixels ? Look::kPlain : Look::kPhoto;
} catch (const Error&) {  // Reading the images reports it.
  return Look::kUnknown;
}

/// Returns the mean of a file's frames as a tiny image with a few levels; a black one if it cannot be decoded.
Sketch sketch_of(const FileTree& tree, const std::string& path) try {
  const FileBytes file = tree.read(path, SIZE_MAX);
  const ImageHeader header = read_image_header(file.bytes, path);
  const int reduction = header.reducible_from > 0 && std::min(header.height, header.width) >= 8 * kSketchSide ? 8 : 1;
  const int64_t H = (header.height + reduction - 1) / reduction, W = (header.width + reduction - 1) / reduction,
                C = header.channels;
  std::array<double, Sketch().size()> means{};
  const auto add = [&](const auto& values) {
    constexpr int kTaps = 8, kGrid = kTaps * kSketchSide;
    for (int y = 0; y < kGrid && std::ssize(values) == H * W * C; ++y)
      for (int x = 0; x < kGrid; ++x)
        for (const double value : std::span(&values[(y * H / kGrid * W + x * W / kGrid) * C], C))
          means[y / kTaps * kSketchSide + x / kTaps] += std::isfinite(value) ? value : 0;
  };
  decode_frames(file.bytes, path, {.reduction = reduction},
                [&](Frame& frame) { header.deep ? add(frame.values) : add(frame.pixels); });
  const auto [low, high] = std::ranges::minmax(means);
  Sketch sketch{};
  for (size_t p = 0; p < sketch.size() && high > low; ++p)
    sketch[p] = static_cast<uint8_t>((means[p] - low) / (high - low) * (kSketchLevels - 0.01));
  return sketch;
} catch (const Error&) {  // Reading the images reports it.
  return {};
}

/// Returns the z-score with which `n` of the pairs (a[i], b[i]) have more mutual information than the crossed pairs.
double pairing_score(const FileTree& tree, const Paths& a, const Paths& b, size_t n) {
  std::vector<Sketch> sketches(2 * n);
  ParallelPass("comparing the folders of " + tree.name, 2 * n).run(2 * n, [&](size_t i) {
    sketches[i] = sketch_of(tree, (i < n ? a : b)[i % n * a.size() / n]);
  });
  // Centering the rows and columns of the joint entropies removes the entropy of each image.
  std::vector<double> joint(n * n), rows(n), columns(n);
  double mean = 0, paired = 0, squares = 0;
  for (size_t k = 0; k < n * n; ++k) {
    int counts[kSketchLevels * kSketchLevels] = {};
    for (size_t p = 0; p < Sketch().size(); ++p) ++counts[sketches[k / n][p] * kSketchLevels + sketches[n + k % n][p]];
    for (const int count : counts) joint[k] += count * std::log(std::max(count, 1));
    rows[k / n] += joint[k] / n, columns[k % n] += joint[k] / n, mean += joint[k] / (n * n);
  }
  std::vector<double> diagonal;
  for (size_t k = 0; k < n * n; ++k)
    if (const double centered = joint[k] - rows[k / n] - columns[k % n] + mean; k / n == k % n)
      diagonal.push_back(centered);
    else
      squares += centered * centered;
  const double deviation = 1 + std::sqrt(squares / (n * n - n));
  for (const double centered : diagonal)
    paired += std::min(centered, 4 * deviation);  // One shared image proves nothing.
  return paired / deviation / std::sqrt(n);
}

/// Returns true if the halves of the image at `path` seem to be two images. Halves that are `stacked` are examined as
/// the left and the right half of the transposed image.
bool has_two_halves(const FileTree& tree, const std::string& path, bool stacked) try {
  constexpr int64_t kMaxPixels = 1 << 24, kMinWidth = 32;
  const FileBytes file = tree.read(path, SIZE_MAX);
  if (image_format(file.bytes) == "DICOM") return false;
  const ImageHeader header = read_image_header(file.bytes, path);
  const int64_t H = stacked ? header.width : header.height, W = stacked ? header.height : header.width;
  const int64_t C = header.channels;
  if (header.deep || header.frames != 1 || W % 2 != 0 || W < kMinWidth || 2 * W < 3 * H || H * W > kMaxPixels)
    return false;
  std::vector<uint8_t> pixels;
  decode_frames(file.bytes, path, {}, [&](Frame& frame) { pixels = std::move(frame.pixels); });
  if (std::ssize(pixels) != H * W * C) return false;

  const auto pixel_at = [&](int64_t y, int64_t x) { return &pixels[(stacked ? x * H + y : y * W + x) * C]; };
  const auto step_at = [&](int64_t x) {  // the mean difference from the column to the left
    double sum = 0;
    for (int64_t y = 0; y < H; ++y)
      for (int64_t c = 0; c < C; ++c) sum += std::abs(pixel_at(y, x)[c] - pixel_at(y, x - 1)[c]);
    return sum / (H * C);
  };
  const auto steps_at = [&](int64_t distance) { return (step_at(W / 2 - distance) + step_at(W / 2 + distance)) / 2; };
  const double beside = std::max(steps_at(2), steps_at(W > kMinWidth ? 16 : 8));  // JPEG has seams between its blocks.
  if (step_at(W / 2) > 4 + 2 * beside) return true;

  int64_t colored[2] = {};  // pixels in the left and the right half
  for (int64_t p = 0; p < H * W && C >= 3; ++p) {
    const uint8_t* const pixel = pixel_at(p / W, p % W);
    const auto [low, high] = std::minmax({pixel[0], pixel[1], pixel[2]});
    colored[p % W >= W / 2] += high - low > 12;
  }
  const auto [fewer, more] = std::minmax(colored[0], colored[1]);
  return W == 2 * H && 100 * more > H * W && 50 * fewer < more;
} catch (const Error&) {  // Reading the images reports it.
  return false;
}

/// Returns true if has_two_halves() holds for two thirds of a sample of `paths`.
bool most_have_two_halves(const FileTree& tree, const Paths& paths, bool stacked) {
  const size_t count = std::min<size_t>(paths.size(), 16);
  size_t misses = 0;
  for (size_t i = 0; i < count && 3 * misses <= count; ++i)
    misses += !has_two_halves(tree, paths[i * paths.size() / count], stacked);
  return count >= 4 && 3 * misses <= count;
}

}  // namespace

bool are_side_by_side(const FileTree& tree, const Paths& paths) {
  return most_have_two_halves(tree, paths, /*stacked=*/false);
}

bool are_stacked_pairs(const FileTree& tree, const Paths& paths) {
  return most_have_two_halves(tree, paths, /*stacked=*/true);
}

std::map<Look, Paths> sample_looks(const FileTree& tree, const Paths& paths, size_t count) {
  std::set<size_t> sample;  // The golden ratio avoids the period of alternating images and masks.
  for (size_t i = 0; i < std::min(count, paths.size()); ++i)
    sample.insert(paths.size() <= count ? i : static_cast<size_t>(std::fmod(i * std::numbers::phi, 1) * paths.size()));
  std::map<Look, Paths> looks;
  for (const size_t i : sample) looks[look_of(tree, paths[i])].push_back(paths[i]);
  return looks;
}

bool are_photos(const FileTree& tree, const Paths& paths) {
  std::map<Look, Paths> looks = sample_looks(tree, paths, 8);
  return looks[Look::kPhoto].size() >
         looks[Look::kPlain].size() + looks[Look::kBlank].size() + looks[Look::kMask].size();
}

bool show_the_same(const FileTree& tree, const Paths& a, const Paths& b) {
  return a.size() >= 5 && pairing_score(tree, a, b, std::min<size_t>(a.size(), 6)) > 1.5 &&
         pairing_score(tree, a, b, std::min<size_t>(a.size(), 24)) > 6;
}

}  // namespace agon
