#include "datasets/convert/list/looks.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <numbers>
#include <utility>

#include "datasets/convert/codecs/decode.h"
#include "datasets/parallel.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr int kSketchSide = 16, kSketchLevels = 8;
using Sketch = std::array<uint8_t, kSketchSide * kSketchSide>;

/// Counts the kinds of pixels in an image file.
struct PixelKindCounts {
  std::set<double> values;  ///< distinct pixels, up to just over 256
  double pixels = 0;
  double changes = 0;  ///< pixels that differ from the previous one
  double white = 0;
  double gray = 0;  ///< pixels that are neither nearly black nor nearly white
  double transparent = 0;
};

/// Decodes `file`, which has this `header` and `path`, and counts its pixels.
PixelKindCounts count_pixel_kinds(const FileBytes& file, const ImageHeader& header, const std::string& path) {
  PixelKindCounts counts;
  double previous = NAN;
  const auto add = [&](const auto& data) {
    for (size_t p = 0; p < data.size(); p += header.channels) {
      double value = 0;  // all channels of the pixel in one number
      for (int64_t c = 0; c < header.channels; ++c) value = 256 * value + data[p + c];
      ++counts.pixels;
      counts.transparent += header.channels % 2 == 0 && data[p + header.channels - 1] == 0;
      counts.white += data[p] >= 224;
      counts.gray += header.is_high_depth || (data[p] >= 32 && data[p] < 224);
      if (value != previous) {
        ++counts.changes;
        if (counts.values.size() <= 256 && std::isfinite(value)) counts.values.insert(value);
      }
      previous = value;
    }
  };
  decode_frames(file.bytes, path, {},
                [&](Frame& frame) { header.is_high_depth ? add(frame.values) : add(frame.pixels); });
  return counts;
}

/// Classifies an image file by its pixels: masks have few distinct values in long runs, or are black and white.
Look look_of(const FileTree& tree, const std::string& path) try {
  constexpr size_t kMaxDecodedBytes = 64 << 20;
  const FileBytes file = tree.read(path, SIZE_MAX);
  // Huge files and DICOM files are slow to decode, and are rarely masks.
  if (file.bytes.size() > kMaxDecodedBytes || image_format(file.bytes) == "DICOM") return Look::kPhoto;
  const ImageHeader header = read_image_header(file.bytes, path);
  // A JPEG file of more than 1/12 byte per pixel has too much detail to be a mask.
  if (header.format == "JPEG" && std::ssize(file.bytes) > 2000 + header.height * header.width / 12) return Look::kPhoto;

  const PixelKindCounts counts = count_pixel_kinds(file, header, path);
  const size_t distinct = counts.values.size();
  const bool is_sprite = counts.transparent > 0 && distinct > 2;
  if (is_sprite) return Look::kPlain;
  if (distinct <= 8) return distinct > 1 ? Look::kMask : Look::kBlank;
  const bool has_flat_regions = distinct <= 256 && 10 * counts.changes < counts.pixels && counts.changes > 8 * distinct;
  const bool is_black_and_white = 50 * counts.gray < counts.pixels && counts.white > counts.gray;
  if (has_flat_regions || is_black_and_white) return Look::kMask;
  const bool has_little_detail = 7 * counts.changes < counts.pixels || 10 * counts.gray < counts.pixels;
  return has_little_detail ? Look::kPlain : Look::kPhoto;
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

/// Returns the negative joint entropy of the gray levels of two sketches, up to a scale and an offset.
double negative_joint_entropy(const Sketch& a, const Sketch& b) {
  int histogram[kSketchLevels * kSketchLevels] = {};
  for (size_t p = 0; p < a.size(); ++p) ++histogram[a[p] * kSketchLevels + b[p]];
  double sum = 0;
  for (const int count : histogram) sum += count * std::log(std::max(count, 1));
  return sum;
}

/// Tests whether a[i] and b[i] show the same scene. Samples `n` pairs, and returns a z-score of how far their mutual
/// information exceeds that of the mismatched pairs (a[i], b[j]).
double pairing_score(const FileTree& tree, const Paths& a, const Paths& b, size_t n) {
  std::vector<Sketch> a_sketches(n);
  std::vector<Sketch> b_sketches(n);
  ParallelPass("comparing the folders of " + tree.name, 2 * n).run(2 * n, [&](size_t task) {
    const size_t pair = task % n;
    const size_t file = pair * a.size() / n;
    if (task < n)
      a_sketches[pair] = sketch_of(tree, a[file]);
    else
      b_sketches[pair] = sketch_of(tree, b[file]);
  });
  std::vector<double> joint(n * n);  // [i, j]: of a_sketches[i] and b_sketches[j]
  std::vector<double> row_means(n);
  std::vector<double> column_means(n);
  double mean = 0;
  for (size_t i = 0; i < n; ++i)
    for (size_t j = 0; j < n; ++j) {
      const double entry = negative_joint_entropy(a_sketches[i], b_sketches[j]);
      joint[i * n + j] = entry;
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

constexpr int64_t kMinPairWidth = 32;

/// Views decoded 8-bit pixels as an image [H, W, C] whose halves would be left and right.
struct PairView {
  const uint8_t* pixels;
  int64_t H, W, C;
  bool is_transposed;  ///< the pixels are stored as [W, H, C]

  const uint8_t* at(int64_t y, int64_t x) const { return pixels + (is_transposed ? x * H + y : y * W + x) * C; }
};

/// Returns true if the two middle columns of `image` differ far more than the neighboring columns near them.
bool has_seam_in_middle(const PairView& image) {
  const int64_t middle = image.W / 2;
  const auto step_at = [&](int64_t x) {  // the mean difference from the column to the left
    double sum = 0;
    for (int64_t y = 0; y < image.H; ++y)
      for (int64_t c = 0; c < image.C; ++c) sum += std::abs(image.at(y, x)[c] - image.at(y, x - 1)[c]);
    return sum / (image.H * image.C);
  };
  const auto steps_at = [&](int64_t distance) { return (step_at(middle - distance) + step_at(middle + distance)) / 2; };
  // Compare the step in the middle with steps nearby, including some at the borders of JPEG blocks.
  const double beside = std::max(steps_at(2), steps_at(image.W > kMinPairWidth ? 16 : 8));
  return step_at(middle) > 4 + 2 * beside;
}

/// Returns true if `image` consists of two squares, of which only one is in color, as with a sketch and its photo.
bool has_one_colored_square(const PairView& image) {
  if (image.C < 3 || image.W != 2 * image.H) return false;
  int64_t colored_left = 0;
  int64_t colored_right = 0;
  for (int64_t y = 0; y < image.H; ++y)
    for (int64_t x = 0; x < image.W; ++x) {
      const uint8_t* const pixel = image.at(y, x);
      const auto [low, high] = std::minmax({pixel[0], pixel[1], pixel[2]});
      const bool is_colored = high - low > 12;
      (x < image.W / 2 ? colored_left : colored_right) += is_colored;
    }
  const auto [fewer, more] = std::minmax(colored_left, colored_right);
  return 100 * more > image.H * image.W && 50 * fewer < more;
}

/// Returns true if the image at `path` seems to be two images side by side: it has a seam in the middle, or only one
/// half is in color. With `stacked`, examines the transposed image, to find one image above another.
bool has_two_halves(const FileTree& tree, const std::string& path, bool stacked) try {
  constexpr int64_t kMaxPixels = 1 << 24;
  const FileBytes file = tree.read(path, SIZE_MAX);
  if (image_format(file.bytes) == "DICOM") return false;
  const ImageHeader header = read_image_header(file.bytes, path);
  const int64_t H = stacked ? header.width : header.height;
  const int64_t W = stacked ? header.height : header.width;
  const int64_t C = header.channels;
  const bool has_shape_of_pair = W % 2 == 0 && W >= kMinPairWidth && 2 * W >= 3 * H;
  if (header.is_high_depth || header.frames != 1 || !has_shape_of_pair || H * W > kMaxPixels) return false;
  std::vector<uint8_t> pixels;
  decode_frames(file.bytes, path, {}, [&](Frame& frame) { pixels = std::move(frame.pixels); });
  if (std::ssize(pixels) != H * W * C) return false;
  const PairView image{.pixels = pixels.data(), .H = H, .W = W, .C = C, .is_transposed = stacked};
  return has_seam_in_middle(image) || has_one_colored_square(image);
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
