// Benchmarks of dataset conversion.
#include <cstdio>  // jpeglib.h needs it first

#include <jpeglib.h>

#include <cmath>
#include <cstdlib>
#include <random>

#include "datasets/convert/decode/image_files.h"
#include "tools/bench/bench.h"

namespace agon::bench {
namespace {

constexpr int kFiles = 100;
constexpr int kHeight = 218;  // pixels, as in CelebA
constexpr int kWidth = 178;

/// Checks that `images` [count, 3, 64, 64] show the central square of synthetic_jpeg(), up to its noise.
void check_waves(const uint8_t* images, int64_t count) {
  for (int64_t i = 0; i < count * 3 * 64 * 64; ++i) {
    const auto source = [](int64_t pixel) { return (double(pixel % 64) + 0.5) * kWidth / 64 - 0.5; };
    const double x = source(i);
    const double y = source(i / 64) + (kHeight - kWidth) / 2;
    const double channel = double(i / (64 * 64) % 3);
    if (const double expected = 126 + 100 * std::sin(0.06 * x + 0.05 * y + 1.02 * channel);
        std::abs(images[i] - expected) > 32)
      fail(ErrorCode::kRun, "wrong output: expected about {:.0f}, found {}, in byte {}", expected, images[i], i);
  }
}

/// Returns a JPEG file of noisy color waves, which takes about as long to decode as a photograph.
FileBytes synthetic_jpeg(int height, int width) {
  jpeg_compress_struct jpeg;
  jpeg_error_mgr errors;
  jpeg.err = jpeg_std_error(&errors);
  jpeg_create_compress(&jpeg);
  unsigned char* file = nullptr;
  unsigned long size = 0;
  jpeg_mem_dest(&jpeg, &file, &size);
  jpeg.image_height = height;
  jpeg.image_width = width;
  jpeg.input_components = 3;
  jpeg.in_color_space = JCS_RGB;
  jpeg_set_defaults(&jpeg);
  jpeg_start_compress(&jpeg, TRUE);
  std::mt19937 random;
  std::vector<JSAMPLE> line(3 * width);
  for (int y = 0; y < height; ++y) {
    for (int i = 0; i < 3 * width; ++i)
      line[i] = static_cast<JSAMPLE>(110 + 100 * std::sin(0.02 * i + 0.05 * y + i % 3) + random() % 32);
    JSAMPROW row = line.data();
    jpeg_write_scanlines(&jpeg, &row, 1);
  }
  jpeg_finish_compress(&jpeg);
  jpeg_destroy_compress(&jpeg);
  return {std::as_bytes(std::span(file, size)), std::shared_ptr<const void>(file, std::free)};
}

}  // namespace

void add_data_rows(const Bench& bench) {
  if (!bench.is_cpu()) return;
  add_row(bench, "convert_jpeg/100x218x178_to_64", {.bytes = 3. * kFiles * kHeight * kWidth}, [](Arena&) {
    const ImageFiles files{.name = "JPEG files",
                           .train = std::vector<ImageFiles::Entry>(kFiles),
                           .read = [file = synthetic_jpeg(kHeight, kWidth)](const std::string&) { return file; }};
    const auto convert = [files](auto use) { for_each_block(read_image_files(files, {.size = 64}).train, use); };
    return Kernel{[=] { convert([](const uint8_t*, int64_t) {}); }, [=] { convert(check_waves); }};
  });
}

}  // namespace agon::bench
