// Writes small valid files for the fuzz targets to start from: `fuzz_seeds FOLDER` fills FOLDER/<target>/.
#include <fmt/format.h>

#include <cstdint>
#include <filesystem>
#include <string>
#include <vector>

#include "datasets/annotations.h"
#include "datasets/convert/convert.h"
#include "datasets/image/image.h"
#include "datasets/io/npz.h"
#include "engine/io/files.h"
#include "engine/io/safetensors.h"
#include "kernels/error.h"

#define STBI_WRITE_NO_STDIO
#define STB_IMAGE_WRITE_STATIC
#define STB_IMAGE_WRITE_IMPLEMENTATION
#include <stb/stb_image_write.h>

namespace {

using namespace std::string_literals;

/// A tar header for a member of `size` bytes.
std::string tar_header(const std::string& name, size_t size) {
  std::string header(512, '\0');
  header.replace(0, name.size(), name);
  header.replace(124, 11, fmt::format("{:011o}", size));
  header[156] = '0';
  header.replace(257, 5, "ustar");
  header.replace(148, 8, "        ");
  unsigned sum = 0;
  for (unsigned char c : header) sum += c;
  header.replace(148, 7, fmt::format("{:06o}", sum) + '\0');
  return header;
}

std::string jpeg(int side, int channels, int quality) {
  std::vector<uint8_t> pixels(side * side * channels);
  for (size_t i = 0; i < pixels.size(); ++i) pixels[i] = static_cast<uint8_t>(i * i);
  std::string file;
  const auto append = [](void* context, void* data, int size) {
    static_cast<std::string*>(context)->append(static_cast<const char*>(data), static_cast<size_t>(size));
  };
  stbi_write_jpg_to_func(append, &file, side, side, channels, pixels.data(), quality);
  return file;
}

/// Returns the little-endian bytes of numbers of type T.
template <class T>
std::string packed(std::initializer_list<T> numbers) {
  return {reinterpret_cast<const char*>(numbers.begin()), numbers.size() * sizeof(T)};
}

/// Returns a BMP file of 2 x 2 pixels; `table` holds its palette or bit fields.
std::string bmp(uint32_t bits, uint32_t compression, const std::string& table, const std::string& data) {
  const auto offset = static_cast<uint32_t>(54 + table.size());
  return "BM" + packed<uint32_t>({0, 0, offset, 40, 2, 2, 1 | bits << 16, compression, 0, 0, 0, 0, 0}) + table + data;
}

/// Returns an uncompressed TIFF file of 2 x 2 pixels with an orientation, which also serves as EXIF data.
std::string tiff(uint16_t photometric, uint16_t samples, uint16_t bits) {
  const std::pair<uint16_t, uint16_t> tags[] = {{256, 2},           {257, 2},  {258, bits}, {259, 1},
                                                {262, photometric}, {273, 8},  {274, 6},    {277, samples},
                                                {278, 2},           {279, 32}, {284, 1},    {339, 1}};
  std::string file = "II*\0\50\0\0\0"s + std::string(32, 'x') + packed<uint16_t>({std::size(tags)});
  for (const auto& [tag, value] : tags) file += packed<uint16_t>({tag, 3, 1, 0, value, 0});
  return file + packed<uint32_t>({0});
}

/// Returns a NIfTI-1 file of 2 x 3 x 4 int16 voxels.
std::string nifti() {
  std::string file(352 + 48, '\0');
  file.replace(0, 4, packed<int32_t>({348}));
  file.replace(40, 8, packed<int16_t>({3, 2, 3, 4}));
  file.replace(70, 4, packed<int16_t>({4, 16}));
  return file.replace(344, 3, "n+1");
}

void write_seeds(const std::string& folder) {
  const auto place = [&](const std::string& target, const std::string& name) {
    agon::make_folder(folder + "/" + target);
    return folder + "/" + target + "/" + name;
  };
  agon::write_atomically(place("idx_fuzz", "images"), "\0\0\10\3\0\0\0\2\0\0\0\2\0\0\0\2abcdefgh"s);
  agon::write_atomically(place("idx_fuzz", "labels"), "\0\0\10\1\0\0\0\4\0\1\2\3"s);
  const std::string record = "\1"s + std::string(3072, 'x');
  agon::write_atomically(place("cifar_fuzz", "record"), record);
  agon::write_atomically(
      place("cifar_fuzz", "tar"),
      tar_header("cifar-10-batches-bin/data_batch_1.bin", record.size()) + record + std::string(511 + 1024, '\0'));
  const std::vector<float> values = {0, 1, 1, 0, 2, 3, 4, 5};
  const agon::NumpyArray x{"x", "<f4", {2, 2, 2}, std::as_bytes(std::span(values))};
  agon::write_npy(place("numpy_fuzz", "x.npy"), x);
  agon::write_npy(place("numpy_fuzz", "pixels.npy"), {"x", ">u2", {2, 2, 2, 2}, x.elements});
  agon::write_npz(place("numpy_fuzz", "x.npz"), {x, {"y", "<f4", {2, 2}, x.elements.first(16)}});
  // pickle.dumps({"data": numpy.zeros((1, 2, 2), "u1"), "labels": [3], "names": ["a"]}, 2), as Python 2 writes it
  agon::write_atomically(
      place("pickle_fuzz", "batch"),
      "\x80\2}(U\4datacnumpy.core.multiarray\n_reconstruct\ncnumpy\nndarray\nK\0\x85U\1b\x87R(K\1K\1K\2K\2"
      "\x87"
      "cnumpy\ndtype\nU\2u1K\0K\1\x87Rq\1(K\3U\1|NNNtb\x89U\4\0\0\0\0tbU\6labels]K\3aU\5names]U\1aau."s);
  const std::string table = "file,label,patient\n\"a/1.png\",cat,7\r\n2,dog,8\n";
  agon::write_atomically(place("coco_fuzz", "json"),
                         R"({"images": [{"id": 1, "file_name": "1.png", "height": 4, "width": 5}],
    "annotations": [{"image_id": 1, "category_id": 1, "segmentation": [[0, 0.5, 4, 1, -1, 3]]},
                    {"image_id": 1, "category_id": 2, "segmentation": {"size": [4, 5], "counts": [3, 9, 8]}},
                    {"image_id": 1, "category_id": 2, "segmentation": {"size": [4, 5], "counts": "352N7"}}]})");
  agon::write_atomically(place("labels_fuzz", "csv"), "\0"s + table);
  agon::write_atomically(place("labels_fuzz", "jsonl"), "\1{\"file_name\": \"1.png\", \"label\": 1, \"patient\": 2}\n");
  agon::write_atomically(place("labels_fuzz", "json"), "\2{\"labels\": [[\"2.png\", 0]], \"class_names\": [\"a\"]}");
  agon::write_atomically(place("archive_fuzz", "tar"), tar_header("train/a/1.png", 0) + tar_header("test/a/2.png", 0) +
                                                           tar_header("train/b/patient1/3.png", 0) +
                                                           std::string(1024, '\0'));
  agon::write_npz(place("archive_fuzz", "zip"), {{"a/1.png", x.type, x.shape, x.elements}});
  agon::synth("ring", place("safetensors_fuzz", "ring.safetensors"), {.count = 8, .test_count = 1});
  agon::SafetensorsWriter writer;
  writer.add("images", "U8", {2, 1, 2, 2}, "abcdefgh");
  writer.add("labels", "U8", {2}, "\0\1");
  writer.metadata("class_names", "[\"a\", \"b\"]");
  writer.write(place("safetensors_fuzz", "images.safetensors"));
  writer.add("masks", "U8", {2, 2, 2}, "\0\1\0\1\0\0\0\4");
  writer.add("groups", "I32", {2}, "\0\0\0\0\1\0\0\0");
  writer.add("attributes", "F32", {2, 1}, "abcdefgh");
  writer.metadata("mask_values", "[0, 1, 4]");
  writer.metadata("attribute_names", "[\"age\"]");
  writer.metadata("annotations", agon::AnnotationInfo::of({nullptr, {0, 1}, {1, 2}, {"age"}}, {}).to_json());
  writer.write(place("safetensors_fuzz", "masks.safetensors"));
  const std::vector<uint8_t> pixels(12, 77);
  agon::write_png(place("image_fuzz", "gray.png"), pixels.data(), 3, 4, 1);
  agon::write_png(place("image_fuzz", "rgb.png"), pixels.data(), 2, 2, 3);
  agon::write_atomically(place("image_fuzz", "gray.jpg"), jpeg(9, 1, 50));
  agon::write_atomically(place("image_fuzz", "rgb.jpg"), jpeg(17, 3, 95));
  const std::string exif = "Exif\0\0"s + tiff(1, 1, 8);
  const std::pair<const char*, std::string> images[] = {
      {"exif.jpg", jpeg(9, 1, 50).insert(2, "\xff\xe1\0"s + static_cast<char>(exif.size() + 2) + exif)},
      {"rgb.bmp", bmp(24, 0, "", std::string(16, 'x'))},
      {"fields.bmp", bmp(16, 3, packed<uint32_t>({0xf800, 0x7e0, 0x1f}), "abcdefgh")},
      {"runs.bmp", bmp(8, 1, "abcdefgh", "\2\1\0\0\2\0\0\1"s)},
      {"binary.ppm", "P6 2 1 255 abcdef"},
      {"plain.pgm", "P2 # comment\n2 1 4095 7 300"},
      {"gray.tif", tiff(1, 1, 16)},
      {"rgba.tif", tiff(2, 4, 8)},
      {"pixel.webp", "RIFF\x1a\0\0\0WEBPVP8L\x0d\0\0\0\x2f\0\0\0\x10\x07\x10\x11\x11\x88\x88\xfe\x07\0"s},
      {"volume.nii", nifti()}};
  for (const auto& [name, file] : images) agon::write_atomically(place("image_fuzz", name), file);
  std::string choices;  // any bytes are valid here, but the fuzzer would take long to try inputs of this length
  for (int i = 0; i < 400; ++i) choices += static_cast<char>(i * i / 7);
  for (const char* target : {"hostile_server_fuzz", "hostile_sites_fuzz"})
    agon::write_atomically(place(target, "choices"), choices);
}

}  // namespace

int main(int count, char** arguments) {
  try {
    if (count != 2) agon::fail(agon::ErrorCode::kUsage, "usage: fuzz_seeds FOLDER");
    write_seeds(arguments[1]);
  } catch (const agon::Error& error) {
    fmt::print(stderr, "{}\n", error.what());
    return error.exit_code();
  }
  return 0;
}
