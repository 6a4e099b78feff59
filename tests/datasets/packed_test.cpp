// Tests the packed dataset format: files from other programs, and error messages for invalid ones.
#include "datasets/packed.h"
#include "datasets/convert/convert.h"
#include "datasets/dataset.h"
#include "engine/io/checksum.h"
#include "engine/io/safetensors.h"
#include "tests/support/data_files.h"

namespace agon {
namespace packed_test {

TEST(Packed, FilesOfOtherProgramsWithByteOrLongLabels) {
  const ScratchFolder folder;
  const std::string pixels = counting(2 * 3 * 4 * 4);
  const std::vector<uint8_t> bytes = {3, 1};
  const std::vector<int64_t> longs = {3, 1};
  for (const bool wide : {false, true}) {
    SafetensorsWriter writer;
    writer.add("images", "U8", {2, 3, 4, 4}, pixels.data());
    wide ? writer.add("labels", "I64", {2}, longs.data()) : writer.add("labels", "U8", {2}, bytes.data());
    writer.write(folder / "x.safetensors");
    const Dataset data = load_data(folder / "x.safetensors", 1).train;
    EXPECT_EQ(data.labels(), (std::vector<int32_t>{3, 1}));
    EXPECT_EQ(data.classes(), 4);
    EXPECT_EQ(data.checksum(), checksum64((std::string("\3\0\0\0\1\0\0\0", 8) + pixels).data(), 8 + pixels.size()));
  }
}

TEST(Packed, ReadsCenters) {
  const ScratchFolder folder;
  const std::vector<float> point = {0.25f, -0.5f};
  SafetensorsWriter writer;
  writer.add("images", "F32", {1, 2, 1, 1}, point.data());
  writer.add("centers", "F32", {1, 2}, point.data());
  writer.metadata("spread", "0.125");
  writer.write(folder / "x.safetensors");
  const Dataset data = load_data(folder / "x.safetensors", 1).train;
  EXPECT_EQ(data.centers(), point);
  EXPECT_EQ(data.spread(), 0.125);
}

TEST(Packed, PixelInfoIsKeptAndNotesMeanNothing) {
  const ScratchFolder folder;
  const std::string path = folder / "x.safetensors";
  const std::vector<uint8_t> pixels(4);
  const auto write = [&](const PixelInfo& info, const std::string& note) {
    write_packed(path,
                 Dataset({.count = 1,
                          .channels = 1,
                          .height = 2,
                          .width = 2,
                          .images = pixels.data(),
                          .findings = {{Finding::kPixels, note}},
                          .pixel_info = info}),
                 "train");
  };
  const auto at_site = [&] { return load_data(path, 1, ListOptions{.data_dependent = false}).train; };
  const PixelInfo all{
      Window{-0.1, 400}, true, true, Window{3, 3}, Resize::kPad, 0, 5, 6, true, 7.5, "a", "b", "c", "d", "e", "f", "g"};
  write(all, "Nothing.");
  EXPECT_EQ(read_packed(path).pixel_info(), all);
  expect_refused({{"a window from the data", at_site, "computed from the data"}});
  write({}, "Pixels: window = 0:1, computed from the data");
  EXPECT_TRUE(at_site().pixel_info().empty());
}

TEST(Packed, BadFilesAreRefused) {
  const ScratchFolder folder;
  const std::string pixels = counting(48);
  static const int32_t kAbsurd = 999'999;
  const std::vector<int64_t> labels = {-1, int64_t{1} << 40, 2, 3};
  const auto load = [&](const std::function<void(SafetensorsWriter&)>& fill) {
    return [&folder, fill] {
      SafetensorsWriter writer;
      fill(writer);
      writer.write(folder / "x.safetensors");
      read_packed(folder / "x.safetensors");
    };
  };
  const auto with = [&](SafetensorsWriter& writer, const char* dtype, std::vector<int64_t> shape) {
    writer.add("images", dtype, shape, pixels.data());
  };
  const std::vector<float> not_numbers = {0.5f, NAN};
  expect_refused({
      {"no images", load([&](auto& w) { w.add("pixels", "U8", {48}, pixels.data()); }), "tensor \"images\""},
      {"images of three dimensions", load([&](auto& w) {
         with(w, "U8", {3, 4, 4});
       }),
       "[3, 4, 4]"},
      {"no image", load([&](auto& w) {
         with(w, "U8", {0, 3, 4, 4});
       }),
       "holds no images"},
      {"images of no pixels", load([&](auto& w) {
         with(w, "U8", {3, 3, 0, 4});
       }),
       "impossible size"},
      {"signed pixels", load([&](auto& w) {
         with(w, "I8", {1, 3, 4, 4});
       }),
       "found I8"},
      {"points that are no numbers", load([&](auto& w) {
         w.add("images", "F32", {1, 2, 1, 1}, not_numbers.data());
       }),
       "NaN"},
      {"windows for other channels", load([&](auto& w) {
         with(w, "F32", {1, 2, 1, 1});
         w.metadata("units", R"({"shape": [2], "windows": [[0, 1]]})");
       }),
       "2 windows"},
      {"too few labels", load([&](auto& w) {
         with(w, "U8", {3, 1, 4, 4});
         w.add("labels", "U8", {2}, "\1\2");
       }),
       "expected 3 labels"},
      {"a negative label", load([&](auto& w) {
         with(w, "U8", {1, 3, 4, 4});
         w.add("labels", "I64", {1}, labels.data());
       }),
       "found -1"},
      {"an absurd label", load([&](auto& w) {
         with(w, "U8", {1, 3, 4, 4});
         w.add("labels", "I32", {1}, &kAbsurd);
       }),
       "labels from 0 to 65535"},
      {"a label beyond 32 bits", load([&](auto& w) {
         with(w, "U8", {1, 3, 4, 4});
         w.add("labels", "I64", {1}, labels.data() + 1);
       }),
       "out of range"},
      {"float labels", load([&](auto& w) {
         with(w, "U8", {1, 3, 4, 4});
         w.add("labels", "F32", {1}, labels.data());
       }),
       "U8, I32 or I64"},
      {"class names that are no list", load([&](auto& w) {
         with(w, "U8", {1, 3, 4, 4});
         w.metadata("class_names", "{\"a\": 1");
       }),
       "class_names"},
      {"more classes than names", load([&](auto& w) {
         with(w, "U8", {1, 3, 4, 4});
         w.add("labels", "U8", {1}, "\2");
         w.metadata("class_names", "[\"a\", \"b\"]");
       }),
       "labels from 0 to 1"},
      {"a flipped pixel",
       [&] {
         synth("strokes", folder / "s.safetensors", {.count = 2, .test_count = 1});
         std::string bytes = read_text(folder / "s.safetensors");
         bytes.back() = static_cast<char>(bytes.back() ^ 1);
         load_data(folder.put("s.safetensors", bytes), 1);
       },
       "checksum"},
      {"not safetensors", [&] { load_data(folder.put("y.safetensors", "hello, world"), 1); }, "claims"},
  });
}

TEST(Packed, ASplitThatNoDiskHoldsIsRefusedBeforeItIsDecoded) {
  const ScratchFolder folder;
  const RawSplit huge{.count = INT32_MAX, .channels = 3, .height = 4096, .width = 4096, .image = [](int64_t, uint8_t*) {
                        fail(ErrorCode::kData, "an image was decoded");
                      }};
  AtomicFile file(folder / "huge.safetensors");
  expect_refused({{"108 PB", [&] { write_packed(file, huge, "train"); }, "MB free", ErrorCode::kRun}});
}

}  // namespace packed_test
}  // namespace agon
