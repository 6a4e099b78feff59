// Benchmarks of dataset conversion.
#include <cstdio>  // jpeglib.h needs it first

#include <jpeglib.h>

#include <cmath>
#include <cstdlib>
#include <random>

#include "datasets/standard/image_files.h"
#include "tools/bench/bench.h"

namespace agon::bench {
namespace {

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
  constexpr int kFiles = 100, kHeight = 218, kWidth = 178;  // the size of CelebA's images
  add_row(
      bench, "convert_jpeg/100x218x178_to_64", {.bytes = 3. * kFiles * kHeight * kWidth},
      [](const std::shared_ptr<Device>&) -> std::function<void()> {
        const ImageFiles files{.name = "JPEG files",
                               .train = std::vector<ImageFiles::Entry>(kFiles),
                               .read = [file = synthetic_jpeg(kHeight, kWidth)](const std::string&) { return file; }};
        return [files] { for_each_block(read_image_files(files, {.size = 64}).train, [](const uint8_t*, int64_t) {}); };
      });
}

}  // namespace agon::bench
