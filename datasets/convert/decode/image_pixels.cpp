#include "datasets/convert/decode/image_pixels.h"

#include <algorithm>

#include "datasets/convert/decode/image_window.h"
#include "engine/io/checksum.h"

namespace agon {
namespace {

/// Returns the central square of an image with this `header`, in the pixels of a frame that is smaller by `reduction`.
ImageBox central_square(const ImageHeader& header, int reduction) {
  const int64_t side = std::min(header.height, header.width);
  // If the size is no multiple of `reduction`, the last reduced pixel is only partly inside the image. A flip moves
  // that pixel to the front, which shifts the image by the missing part.
  const auto margin = [&](int64_t size, bool flips) {
    const int64_t shift = flips ? (reduction - size % reduction) % reduction : 0;
    return static_cast<double>((size - side) / 2 + shift) / reduction;
  };
  const double size = static_cast<double>(side) / reduction;
  return {margin(header.height, header.flips_rows), margin(header.width, header.flips_columns), size, size};
}

/// Returns one band of an image with any number of them.
Image band_of(const Image& image, int64_t band) {
  Image gray{image.height, image.width, 1, std::vector<uint8_t>(image.height * image.width)};
  for (size_t p = 0; p < gray.pixels.size(); ++p) gray.pixels[p] = image.pixels[p * image.channels + band];
  return gray;
}

/// Crops or resizes `whole` to the dataset's size, and writes it to `planes` [channels, height, width]. `index` is
/// the sample's position in its split, and selects the random crop.
void write_sample(const ImageSet& set, const Image& whole, bool has_bands, int64_t index, uint8_t* planes) {
  Image fitted;
  const Image* image = &whole;
  if (set.shape.resize == Resize::kRandomCrop) {
    fitted = random_crop(whole, set.height, set.width, index, set.shape.crop_step);
    image = &fitted;
  }
  const bool resizes = image->height != set.height || image->width != set.width;
  if (!has_bands) {
    if (resizes) {
      const bool weights_by_alpha = has_alpha(whole.channels) && set.options.masks != "last-channel";
      fitted = weights_by_alpha ? resize_with_alpha(whole, set.height, set.width, set.shape.resize)
                                : resize(whole, set.height, set.width, set.shape.resize);
      image = &fitted;
    }
    return write_planes(*image, set.channels, planes);
  }
  for (int64_t c = 0; c < set.channels; ++c) {
    const Image band = band_of(*image, c);
    planes =
        std::ranges::copy(resizes ? resize(band, set.height, set.width, set.shape.resize).pixels : band.pixels, planes)
            .out;
  }
}

/// Returns the factor, 1, 2, 4 or 8, by which `file` can shrink during decoding because it is resized anyway, as with
/// Pillow's Image.draft(). That applies only to the default resizing, a central square without a window.
int reduction_for(const ImageSet& set, const ImageFile& file) {
  const ImageHeader& header = file.header;
  if (!is_reducible(header) || file.window || set.shape.resize || set.height != set.width) return 1;
  int reduction = 1;
  while (reduction < 8 && 2 * reduction * set.height <= std::min(header.height, header.width)) reduction *= 2;
  return reduction;
}

/// Decodes `file` at 1 / `reduction` of its size, and resizes its central square to `planes` [channels, height,
/// width].
void convert_reduced(ImageSet& set, const ImageFile& file, int reduction, uint8_t* planes) {
  const ImageHeader& header = file.header;
  const auto write_square = [&](int64_t, Frame& frame) {
    const Image image{reduced(header.height, reduction), reduced(header.width, reduction), header.channels,
                      std::move(frame.pixels)};
    write_planes(resize_box(image, central_square(header, reduction), set.height, set.width), set.channels, planes);
  };
  decode_or_fail(set, file, write_square, reduction);
}

/// Returns a decoded `frame` of `file` in 8 bits, without alpha unless the dataset has it. May take its pixels.
Image to_8_bit_image(ImageSet& set, const ImageFile& file, Frame& frame) {
  const ImageHeader& header = file.header;
  // --window each applies to 8-bit files too, and apply_window(set) reads Frame::values.
  if (file.window && !header.is_high_depth) frame.values.assign(frame.pixels.begin(), frame.pixels.end());
  const bool needs_window = header.is_high_depth || file.window;
  Image image{header.height, header.width, header.channels,
              needs_window ? apply_window(set, file, frame) : std::move(frame.pixels)};
  if (has_alpha(header) && set.channels != 4) flatten_alpha(image);
  return image;
}

/// Writes the samples of frame `index` of `file` to their place in `images` [samples, channels, height, width].
void convert_frame(ImageSet& set, const ImageFile& file, int64_t index, Frame& frame, uint8_t* images) {
  const int64_t crops = set.shape.crops_of(file.header.height, file.header.width);
  const Image image = to_8_bit_image(set, file, frame);
  for (int64_t i = index * crops; i < (index + 1) * crops; ++i)
    write_sample(set, image, file.header.has_bands, file.first + i, images + i * set.channels * set.height * set.width);
}

/// Decodes a file into `images` [samples, channels, height, width].
void convert_file(ImageSet& set, const ImageFile& file, uint8_t* images) {
  const int reduction = reduction_for(set, file);
  if (reduction > 1) return convert_reduced(set, file, reduction, images);
  decode_or_fail(set, file, [&](int64_t index, Frame& frame) { convert_frame(set, file, index, frame, images); });
}

/// Returns a hash of the compressed pixels of `file`.
uint64_t hash_compressed(const ImageSet& set, const ImageFile& file) {
  const FileBytes contents = set.listing.read(file.entry->name);
  const auto pixels = contents.bytes.subspan(std::min(file.header.reducible_from, contents.bytes.size()));
  return checksum64(pixels.data(), pixels.size());
}

/// Returns true if hashing `file` decodes it. Its window is known by then: choose_window() itself hashes the files
/// whose window depends on which are held out.
bool is_converted_while_hashed(const ImageFile& file) { return file.key == 0 && !is_reducible(file.header); }

}  // namespace

uint64_t key_of_frame(const ImageHeader& header, const Frame& frame) {
  if (header.is_high_depth) {
    const int64_t area = header.height * header.width;
    std::vector<float> planes(frame.values.size());  // [C, H, W], transposed from [H, W, C]
    for (int64_t i = 0; i < std::ssize(planes); ++i) planes[i] = frame.values[i % area * header.channels + i / area];
    return image_key(planes, header.channels);
  }
  Image image{header.height, header.width, header.channels, frame.pixels};
  if (header.has_bands) return image_key(image.pixels, /*channels=*/1);  // Bands are hashed as they are stored.
  if (has_alpha(header)) flatten_alpha(image);
  std::vector<uint8_t> planes(image.pixels.size());
  write_planes(image, image.channels, planes.data());
  return image_key(planes, image.channels);
}

uint64_t key_of_file(const std::vector<uint64_t>& frame_keys) {
  // A single frame keeps its own key, so that an image is held out whether it comes from a file or from an array.
  return frame_keys.size() == 1 ? frame_keys.front()
                                : checksum64(frame_keys.data(), frame_keys.size() * sizeof(uint64_t));
}

void flatten_alpha(Image& image) {
  const int64_t colors = --image.channels;
  const uint8_t* from = image.pixels.data();
  uint8_t* to = image.pixels.data();
  for (int64_t p = 0; p < image.height * image.width; ++p, from += colors + 1)
    for (int64_t c = 0, opacity = from[colors]; c < colors; ++c)
      *to++ = static_cast<uint8_t>((from[c] * opacity + 255 * (255 - opacity) + 127) / 255);
  image.pixels.resize(image.height * image.width * colors);
}

void write_planes(const Image& image, int64_t channels, uint8_t* planes) {
  const int64_t area = image.height * image.width;
  const int64_t step = image.channels;
  const uint8_t* const pixels = image.pixels.data();
  for (int64_t c = 0; c < channels; ++c, planes += area) {
    if (c == 3 && !has_alpha(step)) {
      std::fill_n(planes, area, 255);
    } else if (channels == 1 && step >= 3) {
      for (int64_t p = 0; p < area; ++p)
        planes[p] = gray_of(pixels[p * step], pixels[p * step + 1], pixels[p * step + 2]);
    } else {
      const int64_t color_channel = step >= 3 ? c : 0;  // A gray image fills all three colors.
      const int64_t source = c == 3 ? step - 1 : color_channel;
      for (int64_t p = 0; p < area; ++p) planes[p] = pixels[p * step + source];
    }
  }
}

std::shared_ptr<SampleDecoder::Volume> SampleDecoder::use_cached_volume(const ImageFile& file) {
  const auto is_this = [&](const auto& cached) { return cached.first == &file; };
  const std::lock_guard lock(cache_guard_);
  if (const auto cached = std::ranges::find_if(cache_, is_this); cached != cache_.end())
    cache_.splice(cache_.begin(), cache_, cached);
  else
    cache_.emplace_front(&file, std::make_shared<Volume>());
  std::shared_ptr<Volume> volume = cache_.front().second;
  const int64_t expected_reads =
      samples_of(*set_, file) * (set_->shape.flip ? 2 : 1);  // --flip reads each sample twice.
  ++volume->reads;
  if (volume->reads == expected_reads) cache_.pop_front();
  if (cache_.size() > max_cached_) cache_.pop_back();
  return volume;
}

void SampleDecoder::hash_files() {
  std::call_once(hashed_, [&] {
    uint64_t bytes = 0;
    for (const ImageFile& file : set_->files)
      if (is_converted_while_hashed(file)) bytes += samples_of(*set_, file) * sample_bytes();
    // The output may need the same disk.
    if (bytes > 0 && bytes < TemporaryFile::room() / 3) converted_.emplace("the decoded samples");
    for_each_file(*set_, "choosing the held-out images of", [&](ImageFile& file) {
      if (file.key != 0) return;
      // A reducible file may never be decoded in full.
      file.key = is_reducible(file.header) ? hash_compressed(*set_, file) : hash_and_convert(file);
    });
  });
}

uint64_t SampleDecoder::hash_and_convert(ImageFile& file) {
  const bool converts = converted_.has_value();
  std::vector<uint8_t> images(converts ? samples_of(*set_, file) * sample_bytes() : 0);
  std::vector<uint64_t> keys;
  decode_or_fail(*set_, file, [&](int64_t index, Frame& frame) {
    keys.push_back(key_of_frame(file.header, frame));
    if (converts) convert_frame(*set_, file, index, frame, images.data());
  });
  try {
    if (converts) file.converted_at = converted_->append(std::as_bytes(std::span(images)));
  } catch (const Error&) {  // A quota or a limit on the size of files was reached, so the file is decoded again.
  }
  return key_of_file(keys);
}

void SampleDecoder::read_image(const ImageFile& file, int64_t sample, uint8_t* pixels) {
  const int64_t bytes = sample_bytes();
  if (file.converted_at)
    return converted_->read(*file.converted_at + sample * bytes, std::as_writable_bytes(std::span(pixels, bytes)));
  if (samples_of(*set_, file) == 1) return convert_file(*set_, file, pixels);
  const std::shared_ptr<Volume> volume = use_cached_volume(file);
  const std::lock_guard lock(volume->decoding);
  if (volume->images.empty()) {
    std::vector<uint8_t> images(samples_of(*set_, file) * bytes);
    convert_file(*set_, file, images.data());
    volume->images = std::move(images);
  }
  std::copy_n(volume->images.data() + sample * bytes, bytes, pixels);
}

}  // namespace agon
