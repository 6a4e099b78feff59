// Tests PNG round trips, image grids, and the rejection of corrupt files.
#include "datasets/image/image.h"

#include <array>
#include <cstdio>  // jpeglib.h needs it first
#include <cstdlib>
#include <cstring>
#include <map>

#include <jpeglib.h>

#include "datasets/convert/codecs/decode.h"
#include "engine/io/files.h"
#include "tests/support/data_files.h"

namespace agon {
namespace image_test {

std::span<const std::byte> bytes_of(const std::string& text) { return std::as_bytes(std::span(text)); }

Frame decoded(const std::string& file) {
  Frame result;
  decode_frames(bytes_of(file), "image", {}, [&](Frame& frame) { result = frame; });
  return result;
}

TEST(Png, RoundTrip) {
  const ScratchFolder folder;
  for (const int64_t channels : {1, 3}) {
    const std::string pixels = counting(static_cast<size_t>(5 * 7 * channels));
    write_png(folder / "a.png", reinterpret_cast<const uint8_t*>(pixels.data()), 5, 7, channels);
    const std::string file = read_text(folder / "a.png");
    const ImageHeader header = read_image_header(bytes_of(file), "a.png");
    EXPECT_EQ(header.channels, channels);
    const Frame image = decoded(file);
    EXPECT_EQ(header.height, 5);
    EXPECT_EQ(header.width, 7);
    ASSERT_EQ(image.pixels.size(), pixels.size());
    EXPECT_EQ(std::memcmp(image.pixels.data(), pixels.data(), pixels.size()), 0);
    for (size_t n = 0; n < file.size() - 12; ++n)  // the last 12 bytes are the end marker
      EXPECT_THROW(decoded(file.substr(0, n)), Error) << n;
  }
}

TEST(Png, UnwritablePlaceIsARunError) {
  const ScratchFolder folder;
  const uint8_t pixel = 1;
  expect_refused({{"no such folder", [&] { write_png(folder / "missing/a.png", &pixel, 1, 1, 1); }, "cannot write",
                   ErrorCode::kRun}});
}

TEST(Jpeg, TruncatedImagesAreRefused) {
  const std::string folder = real_data("celeba-part");
  if (folder.empty()) GTEST_SKIP() << "needs a dataset: no part of CelebA in $AGON_DATA";
  const std::string file = read_text(folder + "/201600.jpg");
  const Frame image = decoded(file);
  EXPECT_EQ(image.pixels.size(), 128u * 128 * 3);
  EXPECT_NO_THROW(decoded(file + std::string(100, '\0')));
  for (size_t n = 0; n + 2 < file.size(); n += 7) EXPECT_THROW(decoded(file.substr(0, n)), Error) << n;
}

/// Returns a CMYK JPEG of 8 x 8 pixels in one color.
std::string jpeg_of_inks(std::array<uint8_t, 4> inks, bool adobe) {
  jpeg_compress_struct jpeg{};
  jpeg_error_mgr errors{};
  jpeg.err = jpeg_std_error(&errors);
  jpeg_create_compress(&jpeg);
  unsigned char* memory = nullptr;
  unsigned long size = 0;
  jpeg_mem_dest(&jpeg, &memory, &size);
  jpeg.image_width = jpeg.image_height = 8, jpeg.input_components = 4, jpeg.in_color_space = JCS_CMYK;
  jpeg_set_defaults(&jpeg);
  jpeg_set_quality(&jpeg, 100, TRUE);
  jpeg.write_Adobe_marker = adobe ? TRUE : FALSE;
  jpeg_start_compress(&jpeg, TRUE);
  std::vector<uint8_t> row;
  for (int i = 0; i < 8; ++i)
    for (const uint8_t ink : inks) row.push_back(static_cast<uint8_t>(255 - ink));  // inverted, as Pillow assumes
  for (JSAMPROW start = row.data(); jpeg.next_scanline < 8;) jpeg_write_scanlines(&jpeg, &start, 1);
  jpeg_finish_compress(&jpeg);
  std::string file(reinterpret_cast<const char*>(memory), size);
  jpeg_destroy_compress(&jpeg);
  std::free(memory);
  return file;
}

TEST(Jpeg, CmykIsConvertedToRgb) {
  for (const bool adobe : {false, true}) {
    const std::string file = jpeg_of_inks({255, 102, 0, 51}, adobe);
    EXPECT_EQ(read_image_header(bytes_of(file), "a.jpg").channels, 3);
    const Frame image = decoded(file);
    ASSERT_EQ(image.pixels.size(), 8u * 8 * 3);
    for (const size_t pixel : {0, 63})  // 255 less each ink, times the fifth less that is black
      for (const auto& [c, expected] : std::map<size_t, int>{{0, 0}, {1, 122}, {2, 204}})
        EXPECT_NEAR(image.pixels[3 * pixel + c], expected, 2) << adobe << " " << c;
  }
}

TEST(Jpeg, NonstandardHeaderValuesAreTolerated) {
  const std::string good = jpeg_of_inks({255, 102, 0, 51}, false);
  std::string odd = good;
  const size_t scan = odd.find("\xff\xda");
  odd[scan + 14] = 0;  // the scan's last coefficient, which is 63 in any image that is not progressive
  EXPECT_NE(odd, good);
  EXPECT_EQ(decoded(odd).pixels, decoded(good).pixels);
}

TEST(MakeGrid, PlacesImagesInRows) {
  // Three gray images of 1 x 2, two to a row, doubled, with a border of one.
  const std::vector<uint8_t> images = {10, 20, 30, 40, 50, 60};
  const Image grid = make_grid(images.data(), 3, 1, 2, 1, {.columns = 2, .border = 1, .scale = 2});
  const uint8_t w = 255;
  ASSERT_EQ(grid.height, 7);
  ASSERT_EQ(grid.width, 11);
  EXPECT_EQ(grid.pixels, (std::vector<uint8_t>{w, w,  w,  w,  w,  w, w,  w,  w,  w,  w,  //
                                               w, 10, 10, 20, 20, w, 30, 30, 40, 40, w,  //
                                               w, 10, 10, 20, 20, w, 30, 30, 40, 40, w,  //
                                               w, w,  w,  w,  w,  w, w,  w,  w,  w,  w,  //
                                               w, 50, 50, 60, 60, w, w,  w,  w,  w,  w,  //
                                               w, 50, 50, 60, 60, w, w,  w,  w,  w,  w,  //
                                               w, w,  w,  w,  w,  w, w,  w,  w,  w,  w}));
}

TEST(MakeGrid, WideImagesStandBelowEachOther) {
  const std::vector<uint8_t> images(4 * 20000);
  const Image grid = make_grid(images.data(), 4, 1, 20000, 1);
  EXPECT_EQ(grid.width, 20004);
  EXPECT_EQ(grid.height, 4 * 3 + 2);
}

TEST(MakeGrid, PlanarAndInterleavedAgree) {
  const std::vector<uint8_t> interleaved = {1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12};  // [2, 1, 2, 3]
  const std::vector<uint8_t> planar = {1, 4, 2, 5, 3, 6, 7, 10, 8, 11, 9, 12};       // [2, 3, 1, 2]
  EXPECT_EQ(make_grid(interleaved.data(), 2, 1, 2, 3).pixels, make_grid_planar(planar.data(), 2, 3, 1, 2).pixels);
  expect_refused(
      {{"two channels", [&] { make_grid(planar.data(), 1, 1, 1, 2); }, "1, 3 or 4", ErrorCode::kUsage},
       {"too many", [&] { make_grid(planar.data(), 1 << 30, 1, 1, 1); }, "request fewer", ErrorCode::kUsage}});
}

TEST(Crop, TakesTheMiddleSquare) {
  const Image wide{.height = 2, .width = 4, .channels = 1, .pixels = {0, 1, 2, 3, 4, 5, 6, 7}};
  EXPECT_EQ(center_crop_resize(wide, 2).pixels, (std::vector<uint8_t>{1, 2, 5, 6}));
  const Image flat{.height = 6, .width = 3, .channels = 3, .pixels = std::vector<uint8_t>(54, 99)};
  const Image small = center_crop_resize(flat, 2);
  EXPECT_EQ(small.pixels, std::vector<uint8_t>(12, 99));
}

TEST(Crop, ResizesLikeStb) {
  Image image{.height = 5, .width = 5, .channels = 1};
  for (int i = 0; i < 25; ++i) image.pixels.push_back(static_cast<uint8_t>(7 * i * i));
  // The results of stbir_resize_uint8(), with which earlier runs read their data.
  EXPECT_EQ(center_crop_resize(image, 3).pixels, (std::vector<uint8_t>{84, 81, 96, 133, 177, 144, 101, 106, 187}));
  EXPECT_EQ(
      center_crop_resize(image, 6).pixels,
      (std::vector<uint8_t>{0,   0,  13,  38,  72,  116, 136, 210, 120, 100, 154, 60,  204, 172, 175, 186, 152, 61,
                            123, 36, 169, 246, 173, 147, 72,  0,   113, 212, 209, 227, 255, 60,  23,  77,  135, 194}));
}

}  // namespace image_test
}  // namespace agon
