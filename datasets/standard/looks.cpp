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

/// Classifies an image file by its pixels: masks have few distinct values in long runs, or are black and white.
Look look_of(const FileTree& tree, const std::string& path) try {
  const FileBytes file = tree.read(path, SIZE_MAX);
  if (file.bytes.size() > 64 << 20 || image_format(file.bytes) == "DICOM") return Look::kPhoto;
  const ImageHeader header = read_image_header(file.bytes, path);
  // A JPEG file of more than 1/12 byte per pixel has too much detail to be a mask.
  if (header.format == "JPEG" && std::ssize(file.bytes) > 2000 + header.height * header.width / 12) return Look::kPhoto;
  std::set<double> values;
  double pixels = 0;
  double changes = 0;  // pixels that differ from the previous one
  double white = 0;
  double gray = 0;  // pixels that are neither nearly black nor nearly white
  double transparent = 0;
  double previous = NAN;
  const auto add = [&](const auto& data) {
    for (size_t p = 0; p < data.size(); p += header.channels, ++pixels) {
      double value = 0;  // all channels of the pixel in one number
      for (int64_t c = 0; c < header.channels; ++c) value = 256 * value + data[p + c];
      transparent += header.channels % 2 == 0 && data[p + header.channels - 1] == 0;
      white += data[p] >= 224;
      gray += header.is_high_depth || (data[p] >= 32 && data[p] < 224);
      if (value != previous) {
        ++changes;
        if (values.size() <= 256 && std::isfinite(value)) values.insert(value);
      }
      previous = value;
    }
  };
  decode_frames(file.bytes, path, {},
                [&](Frame& frame) { header.is_high_depth ? add(frame.values) : add(frame.pixels); });
  if (transparent > 0 && values.size() > 2) return Look::kPlain;  // a sprite
  if (values.size() <= 8) return values.size() > 1 ? Look::kMask : Look::kBlank;
  const bool has_flat_regions = values.size() <= 256 && 10 * changes < pixels && changes > 8 * values.size();
  const bool is_black_and_white = 50 * gray < pixels && white > gray;
  if (has_flat_regions || is_black_and_white) return Look::kMask;
  return 7 * changes < pixels || 10 * gray < pixels ? Look::kPlain : Look::kPhoto;
} catch (const Error&) {  // Reading the images reports it.
  return Look::kUnknown;
}

/// Returns a 16 x 16 thumbnail with 8 gray levels, averaged over the file's frames and channels. The thumbnail is black
/// if the file cannot be decoded.
Sketch sketch_of(const FileTree& tree, const std::string& path) try {
  const FileBytes file = tree.read(path, SIZE_MAX);
  const ImageHeader header = read_image_header(file.bytes, path);
  const int reduction = header.reducible_from > 0 && std::min(header.height, header.width) >= 8 * kSketchSide ? 8 : 1;
  const int64_t H = (header.height + reduction - 1) / reduction;
  const int64_t W = (header.width + reduction - 1) / reduction;
  const int64_t C = header.channels;
  std::array<double, Sketch().size()> means{};
  const auto add = [&](const auto& values) {
    if (std::ssize(values) != H * W * C) return;
    constexpr int kTaps = 8;  // Each pixel of the thumbnail sums kTaps x kTaps points of the image.
    constexpr int kGrid = kTaps * kSketchSide;
    for (int y = 0; y < kGrid; ++y)
      for (int x = 0; x < kGrid; ++x) {
        const int64_t source = (y * H / kGrid) * W + x * W / kGrid;
        const int target = (y / kTaps) * kSketchSide + x / kTaps;
        for (const double value : std::span(&values[source * C], C)) means[target] += std::isfinite(value) ? value : 0;
      }
  };
  decode_frames(file.bytes, path, {.reduction = reduction},
                [&](Frame& frame) { header.is_high_depth ? add(frame.values) : add(frame.pixels); });
  const auto [low, high] = std::ranges::minmax(means);
  Sketch sketch{};
  for (size_t p = 0; p < sketch.size() && high > low; ++p)
    sketch[p] = static_cast<uint8_t>((means[p] - low) / (high - low) * (kSketchLevels - 0.01));
  return sketch;
} catch (const Error&) {  // Reading the images reports it.
  return {};
}

/// Tests whether a[i] and b[i] show the same scene. Samples `n` pairs, and returns a z-score of how far their mutual
/// information exceeds that of the mismatched pairs (a[i], b[j]).
double pairing_score(const FileTree& tree, const Paths& a, const Paths& b, size_t n) {
  std::vector<Sketch> sketches(2 * n);
  ParallelPass("comparing the folders of " + tree.name, 2 * n).run(2 * n, [&](size_t i) {
    const Paths& side = i < n ? a : b;
    const size_t pair = i % n;
    sketches[i] = sketch_of(tree, side[pair * a.size() / n]);
  });
  // joint[i, j] is the negative joint entropy of the sketches of a[i] and b[j], up to a scale and an offset.
  std::vector<double> joint(n * n);
  std::vector<double> row_means(n);
  std::vector<double> column_means(n);
  double mean = 0;
  for (size_t i = 0; i < n; ++i)
    for (size_t j = 0; j < n; ++j) {
      int histogram[kSketchLevels * kSketchLevels] = {};
      for (size_t p = 0; p < Sketch().size(); ++p) ++histogram[sketches[i][p] * kSketchLevels + sketches[n + j][p]];
      double& entry = joint[i * n + j];
      for (const int count : histogram) entry += count * std::log(std::max(count, 1));
      row_means[i] += entry / n;
      column_means[j] += entry / n;
      mean += entry / (n * n);
    }
  // Centering the rows and columns removes the entropy of each single image, and leaves the mutual information.
  std::vector<double> diagonal;
  double squares = 0;
  for (size_t i = 0; i < n; ++i)
    for (size_t j = 0; j < n; ++j) {
      const double centered = joint[i * n + j] - row_means[i] - column_means[j] + mean;
      if (i == j)
        diagonal.push_back(centered);
      else
        squares += centered * centered;
    }
  const double deviation = 1 + std::sqrt(squares / (n * n - n));
  double paired = 0;  // Each term is capped, so that one duplicate image cannot decide the test.
  for (const double centered : diagonal) paired += std::min(centered, 4 * deviation);
  return paired / deviation / std::sqrt(n);
}

/// Returns true if the image at `path` seems to be two images side by side: it has a seam in the middle, or only one
/// half is in color. With `stacked`, examines the transposed image, to find one image above another.
bool has_two_halves(const FileTree& tree, const std::string& path, bool stacked) try {
  constexpr int64_t kMaxPixels = 1 << 24, kMinWidth = 32;
  const FileBytes file = tree.read(path, SIZE_MAX);
  if (image_format(file.bytes) == "DICOM") return false;
  const ImageHeader header = read_image_header(file.bytes, path);
  const int64_t H = stacked ? header.width : header.height;
  const int64_t W = stacked ? header.height : header.width;
  const int64_t C = header.channels;
  const bool has_shape_of_pair = W % 2 == 0 && W >= kMinWidth && 2 * W >= 3 * H;
  if (header.is_high_depth || header.frames != 1 || !has_shape_of_pair || H * W > kMaxPixels) return false;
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
  // Compare the step in the middle with steps nearby, including some at the borders of JPEG blocks.
  const double beside = std::max(steps_at(2), steps_at(W > kMinWidth ? 16 : 8));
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
