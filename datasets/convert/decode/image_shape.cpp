#include "datasets/convert/decode/image_shape.h"

#include <algorithm>
#include <atomic>
#include <cmath>
#include <map>
#include <numbers>
#include <set>

#include "datasets/convert/decode/geometry.h"
#include "datasets/parallel.h"

namespace agon {
namespace {

/// Sets the number of channels of a multi-band dataset: --channels, or else the bands of `first`. Throws Error(kData)
/// if a file has too few bands or, without --channels, another number of them.
void choose_bands(ImageSet& set, const ImageFile& first) {
  set.channels = set.shape.channels > 0 ? set.shape.channels : first.header.channels;
  for (const ImageFile& file : set.files) {
    const int64_t file_channels = file.header.channels;
    const bool has_too_few = file.header.has_bands && file_channels < set.channels;
    const bool differs = !file.header.has_bands || file_channels != set.channels;
    if (set.shape.channels > 0 ? has_too_few : differs)
      fail(ErrorCode::kData,
           "expected {} bands in {} as in {}, found {} channels; remove one kind, or keep the first 1, 3 or 4 bands "
           "with --channels",
           set.channels, file.entry->name, set.shape.channels > 0 ? "--channels" : first.entry->name, file_channels);
  }
  if (std::ranges::any_of(set.files, [&](const ImageFile& file) { return file.header.channels > set.channels; }))
    set.findings.push_back(
        {Finding::kPixels,
         fmt::format("Only the first {} bands are read; without --channels, all are.", set.channels)});
  else if (set.options.depth > 0)
    set.info.depth = set.options.depth;
  else
    set.info.bands = set.channels;
}

/// Returns the fraction of a file's pixels that are not gray. A run of equal gray pixels counts once, so that a plain
/// background does not dilute the result. Sets `hue` to the bright channels of the most saturated pixel, as a bit
/// mask (1 red, 2 green, 4 blue), unless no pixel is clearly saturated.
double colored_fraction(ImageSet& set, const ImageFile& file, int& hue) {
  constexpr int kNoise = 6;  // levels by which JPEG makes the channels of a gray differ
  const ImageHeader& header = file.header;
  if (header.channels < 3 || header.is_high_depth) return header.channels >= 3;
  int reduction = 1;
  while (is_reducible(header) && reduction < 8 && reduction * kMaxCommonSide <= std::min(header.height, header.width))
    reduction *= 2;
  int64_t colored = 0, counted = 0;
  decode_or_fail(
      set, file,
      [&](int64_t, Frame& frame) {
        int previous_high = -1;
        int max_chroma = 64;  // Paler pixels do not set `hue`.
        for (auto pixel = frame.pixels.begin(); pixel != frame.pixels.end(); pixel += header.channels) {
          const int low = std::min(pixel[0], std::min(pixel[1], pixel[2]));
          const int high = std::max(pixel[0], std::max(pixel[1], pixel[2]));
          const int chroma = high - low;
          const bool is_colored = chroma > kNoise;
          colored += is_colored;
          counted += is_colored || high != previous_high;
          previous_high = high;
          if (chroma > max_chroma) {
            max_chroma = chroma;
            const int middle = (low + high) / 2;
            hue = (pixel[0] > middle) + 2 * (pixel[1] > middle) + 4 * (pixel[2] > middle);
          }
        }
      },
      reduction);
  return static_cast<double>(colored) / static_cast<double>(counted);
}

/// Returns the ascending indices of the files in which to look for color: 64 to 512 that are spread over the dataset
/// by the golden ratio, and the first two of each class.
std::vector<size_t> files_to_check_for_color(const ImageSet& set) {
  const size_t count = std::min(set.files.size(), std::clamp<size_t>(set.files.size() / 32, 64, 512));
  const bool takes_all = count == set.files.size();
  std::set<size_t> chosen;
  for (size_t i = 0; i < count; ++i)
    chosen.insert(static_cast<size_t>(std::fmod(i * std::numbers::phi, 1) * set.files.size()));
  std::map<int32_t, int> seen_by_class;
  for (size_t i = 0; i < set.files.size(); ++i)
    if (++seen_by_class[set.files[i].entry->label] <= 2 || takes_all) chosen.insert(i);
  return std::vector<size_t>(chosen.begin(), chosen.end());
}

/// Returns true if most images have a colored mark, and no hue has over 80% of the marks, so that the hue may carry
/// meaning. `hues` has that of each image (see colored_fraction()), or 0 if it has no mark.
bool have_marks_of_several_hues(std::vector<int> hues) {
  const size_t images = hues.size();
  std::erase(hues, 0);
  const auto is_dominant = [&](int hue) { return 5 * std::ranges::count(hues, hue) > 4 * std::ssize(hues); };
  return 2 * hues.size() > images && std::ranges::none_of(hues, is_dominant);
}

/// Returns true if under 2% of the pixels in a sample of the files are colored, and under a tenth in each class.
bool looks_gray(ImageSet& set) {
  constexpr double kMaxColored = 0.02, kMaxColoredInClass = 0.1;
  constexpr double kUnit = 1 << 20;  // Fractions are summed in fixed point, so the order of threads does not matter.
  const std::vector<size_t> sample = files_to_check_for_color(set);
  const auto limit = static_cast<int64_t>(kMaxColored * kUnit) * std::ssize(sample);
  std::vector<int64_t> colored(sample.size());
  std::vector<int> hues(sample.size());
  std::atomic<int64_t> total = 0;
  ParallelPass("looking for color in " + set.listing.name, std::ssize(sample)).run(std::ssize(sample), [&](int64_t i) {
    if (total >= limit) return;  // The answer is known, so skip the decoding.
    colored[i] = std::llround(kUnit * colored_fraction(set, set.files[sample[i]], hues[i]));
    total += colored[i];
  });
  if (total >= limit || have_marks_of_several_hues(std::move(hues))) return false;
  std::map<int32_t, double> excess_by_class;
  for (size_t i = 0; i < sample.size(); ++i)
    excess_by_class[set.files[sample[i]].entry->label] += colored[i] / kUnit - kMaxColoredInClass;
  return std::ranges::all_of(excess_by_class, [](const auto& of_class) { return of_class.second < 0; });
}

/// Sets the height and width to --size, and notes how much the file that fits worst loses by cropping.
void use_requested_size(ImageSet& set) {
  set.height = set.shape.size;
  set.width = set.shape.width > 0 ? set.shape.width : set.shape.size;
  const auto loss = [&](const ImageFile& file) {
    return cropped_fraction(file.header.height, file.header.width, set.shape);
  };
  const ImageHeader& worst = std::ranges::max_element(set.files, {}, loss)->header;
  note_cropping(worst.height, worst.width, set.shape, set.findings);
}

/// Returns the median, over the files, of the smaller of height and width.
int64_t median_shorter_side(const ImageSet& set) {
  std::vector<int64_t> sides;
  for (const ImageFile& file : set.files) sides.push_back(std::min(file.header.height, file.header.width));
  std::ranges::sort(sides);
  return sides[sides.size() / 2];
}

}  // namespace

void choose_channels(ImageSet& set) {
  const auto with_bands = std::ranges::find_if(set.files, [](const ImageFile& file) { return file.header.has_bands; });
  if (with_bands != set.files.end()) return choose_bands(set, *with_bands);
  const auto is_color = [](const ImageFile& file) { return file.header.channels >= 3; };
  const auto color_files = std::ranges::count_if(set.files, is_color);
  const int64_t default_channels = color_files > 0 ? 3 : 1;
  set.channels = set.shape.channels > 0 ? set.shape.channels : default_channels;
  if (set.shape.channels > 0 || color_files == 0) return;
  if (!set.options.keeps_rgb && set.options.masks != "last-channel" && looks_gray(set)) {
    if (set.options.data_dependent) set.channels = 1;  // A site keeps RGB, because other sites may have color.
    set.findings.push_back(
        {Finding::kPixels,
         fmt::format("The RGB files are gray, apart from at most a few colored marks{}",
                     set.channels == 1 ? ", and are read as one channel; --channels 3 keeps the color."
                                       : "; pass --channels 1 at all sites to read them as gray.")});
  } else if (2 * color_files < std::ssize(set.files))
    set.findings.push_back(
        {Finding::kPixels,
         fmt::format("All images are read as RGB, for {} in color among {} files; --channels 1 reads them as gray.",
                     color_files, set.files.size())});
}

void choose_size(ImageSet& set) {
  if (set.shape.size > 0) return use_requested_size(set);
  std::map<std::pair<int64_t, int64_t>, size_t> sizes;  // numbers of files, by height and width
  for (const ImageFile& file : set.files) ++sizes[{file.header.height, file.header.width}];
  const auto most_common = std::ranges::max_element(sizes, {}, [](const auto& size) { return size.second; });
  std::tie(set.height, set.width) = most_common->first;
  if (sizes.size() == 1) return;

  const bool majority_is_small =
      2 * most_common->second > set.files.size() && std::max(set.height, set.width) <= kMaxCommonSide;
  if (set.options.default_height > 0) {
    set.height = set.options.default_height;
    set.width = set.options.default_width;
  } else if (!set.options.data_dependent) {  // All sites must arrive at the same size.
    set.height = set.width = kDefaultSide;
  } else if (!majority_is_small) {
    const int64_t median = median_shorter_side(set);
    set.height = set.width = std::min(kDefaultSide, median);
    if (median > kDefaultSide) set.median_side = median;
  }
  const char* method = "center-cropped and resized";
  if (set.shape.resize == Resize::kPad) method = "resized and padded";
  if (set.shape.resize == Resize::kStretch) method = "stretched";
  set.findings.push_back(
      {Finding::kPixels,
       fmt::format(
           "The images have {} different sizes, and were {} to {} x {} pixels; --size and --resize change this.",
           sizes.size(), method, set.height, set.width)});
}

}  // namespace agon
