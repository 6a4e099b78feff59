#include "datasets/convert/decode/geometry.h"

#include <algorithm>
#include <cmath>

#include "kernels/error.h"

namespace agon {

double cropped_fraction(int64_t height, int64_t width, const TransformOptions& options) {
  if (options.size == 0 || options.resize) return 0;
  const double ratio = static_cast<double>(height * (options.width > 0 ? options.width : options.size)) /
                       static_cast<double>(width * options.size);
  return 1 - std::min(ratio, 1 / ratio);
}

void note_cropping(int64_t height, int64_t width, const TransformOptions& options, Findings& findings) {
  const double fraction = cropped_fraction(height, width, options);
  if (fraction == 0) return;
  // --size takes the height first. If the other order crops less, the user has probably mixed them up.
  const bool transposed_fits_better =
      options.width > 0 && cropped_fraction(height, width, {.size = options.width, .width = options.size}) < fraction;
  findings.push_back(
      {Finding::kPixels,
       fmt::format("Center-cropping cuts off up to {:.0f}% of an image; --resize pad or stretch keeps all of it{}.",
                   std::ceil(100 * fraction),
                   transposed_fits_better
                       ? fmt::format(". The height comes first: --size {}x{} fits better", options.width, options.size)
                       : "")});
}

bool have_same_aspect_ratio(ImageSize one, ImageSize other) {
  const int64_t rounding = std::max(one.height + one.width, other.height + other.width);
  return std::abs(one.height * other.width - one.width * other.height) <= rounding + one.height * other.width / 50;
}

TransformOptions options_for_conditions(TransformOptions options, ImageSize image, ImageSize condition,
                                        ImageSize resized) {
  const auto scaled = [](int64_t side, int64_t numerator, int64_t denominator) {
    return std::max<int64_t>(1, std::llround(static_cast<double>(side * numerator) / denominator));
  };
  // Conditions are scaled by the same factor as their images, and their patches must begin at corresponding pixels.
  options.crop_step = std::max<int64_t>(1, condition.height / image.height);
  options.size = scaled(resized.height, condition.height, image.height);
  options.width = scaled(resized.width, condition.width, image.width);
  if (options.resize == Resize::kRandomCrop && image.height > condition.height) {
    const int64_t scale = image.height / condition.height;
    options.size = resized.height / scale;
    options.width = resized.width / scale;
  }
  options.channels = 0;
  return options;
}

int64_t crop_step_of(ImageSize image, ImageSize condition, const TransformOptions& options, const std::string& source) {
  if (options.resize != Resize::kRandomCrop) return 1;
  const bool is_larger = image.height > condition.height;
  const ImageSize large = is_larger ? image : condition;
  const ImageSize small = is_larger ? condition : image;
  const int64_t scale = large.height / small.height;
  const int64_t step = is_larger ? scale : 1;  // A patch must begin at a whole pixel of the smaller image.
  const bool is_whole_multiple = large.height / scale == small.height && large.width / scale == small.width;
  if (!is_whole_multiple || options.size % step != 0 || options.width % step != 0)
    fail(ErrorCode::kData,
         "--resize random-crop expects one image of a pair to be a whole number of times as large as the other, and a "
         "--size that this number divides; found {} x {} and {} x {} pixels in {}",
         image.height, image.width, condition.height, condition.width, source);
  return step;
}

}  // namespace agon
