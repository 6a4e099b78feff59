// IDX files, gzipped or not: MNIST and the many sets that copied its format. http://yann.lecun.com/exdb/mnist
#include "datasets/convert/formats/idx.h"

#include <fmt/ranges.h>
#include <algorithm>
#include <bit>
#include <cstring>
#include <filesystem>

#include "datasets/convert/list/links.h"
#include "datasets/convert/reader.h"
#include "datasets/io/archive.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

constexpr uint32_t kUnsignedByte = 0x08;

uint32_t big_endian(std::span<const std::byte> bytes, size_t at) {
  uint32_t value;
  std::memcpy(&value, bytes.data() + at, sizeof value);
  return std::byteswap(value);
}

size_t header_bytes(size_t dimensions) { return 4 + 4 * dimensions; }

/// Returns the shape that the header declares.
std::vector<int64_t> read_extents(std::span<const std::byte> bytes, size_t dimensions, const std::string& path) {
  if (bytes.size() < header_bytes(dimensions))
    fail(ErrorCode::kData, "expected an IDX header of {} bytes, found only {} bytes in {}: it is truncated",
         header_bytes(dimensions), bytes.size(), path);
  const uint32_t magic = big_endian(bytes, 0);
  if (magic != (kUnsignedByte << 8 | dimensions))
    fail(ErrorCode::kData, "expected the IDX magic number {:#010x} (uint8, {} dimensions), found {:#010x} in {}",
         kUnsignedByte << 8 | dimensions, dimensions, magic, path);
  std::vector<int64_t> extents;
  for (size_t d = 0; d < dimensions; ++d) extents.push_back(big_endian(bytes, 4 + 4 * d));
  return extents;
}

/// Returns the number of elements of a shape, or 0 on overflow.
uint64_t count_of(const std::vector<int64_t>& extents) {
  uint64_t count = 1;
  for (const int64_t extent : extents)
    if (__builtin_mul_overflow(count, static_cast<uint64_t>(extent), &count)) return 0;
  return count;
}

/// Returns a function that computes the size of an IDX file, in bytes, from its header.
DeclaredSize idx_size(size_t dimensions, const std::string& path) {
  return [=](std::span<const std::byte> prefix) {
    return header_bytes(dimensions) + count_of(read_extents(prefix, dimensions, path));
  };
}

/// Replaces the last occurrence of `from` in `name` with `to`. Returns "" if there is none.
std::string with_last_replaced(const std::string& name, const std::string& from, const std::string& to) {
  const size_t at = name.rfind(from);
  return at == std::string::npos ? "" : name.substr(0, at) + to + name.substr(at + from.size());
}

/// Returns the label file, gzipped or not, that belongs to an image file; empty if there is none.
fs::path labels_of(const fs::path& images) {
  std::string name = with_last_replaced(images.filename(), "images", "labels");
  if (const auto renamed = with_last_replaced(name, "idx3", "idx1"); !renamed.empty()) name = renamed;
  if (name.empty()) return {};
  const bool is_gzipped = images.extension() == ".gz";
  const std::string plain = is_gzipped ? fs::path(name).stem().string() : name;
  const std::string qmnist = with_last_replaced(plain, "idx1-ubyte", "idx2-int");
  for (const std::string& candidate : {plain, plain + ".gz", qmnist, qmnist + ".gz"})
    if (fs::is_regular_file(images.parent_path() / candidate)) return images.parent_path() / candidate;
  return {};
}

/// Returns the IDX image files whose names contain `part`, sorted. Also looks in "raw", where torchvision stores them.
std::vector<fs::path> idx_image_files(const SourceFiles& source, const std::string& part) {
  const fs::path& folder = source.path();
  std::vector<fs::path> found;
  std::error_code ignored;
  for (const auto& entry : source.entries()) {
    const std::string name = entry.path().filename();
    const std::string plain = entry.path().extension() == ".gz" ? entry.path().stem() : entry.path().filename();
    const bool fits = name.find(part) != std::string::npos && name.find("images") != std::string::npos &&
                      (plain.ends_with("idx3-ubyte") || plain.ends_with("idx3")) && !name.starts_with(".") &&
                      entry.is_regular_file(ignored);
    if (fits) found.push_back(entry.path());
  }
  if (found.empty() && fs::is_directory(folder / "raw")) return idx_image_files(folder / "raw", part);
  if (found.empty())  // torchvision's download root
    for (const char* set : {"MNIST", "FashionMNIST", "KMNIST", "EMNIST", "QMNIST"}) {
      if (!fs::is_directory(folder / set / "raw", ignored)) continue;
      const std::vector<fs::path> more = idx_image_files(folder / set, part);
      found.insert(found.end(), more.begin(), more.end());
    }
  std::ranges::sort(found);
  return found;
}

/// Returns a file's name without its split and punctuation, which identifies the dataset: "lettersimagesidx3ubyte".
std::string idx_dataset_name(const fs::path& file) {
  std::string name = file.extension() == ".gz" ? file.stem() : file.filename();
  for (const char* split : {"train", "t10k", "test"})
    if (const std::string set = with_last_replaced(name, split, ""); !set.empty()) {
      name = set;
      break;
    }
  std::erase_if(name, [](unsigned char c) { return !std::isalnum(c); });
  return name;
}

/// Reads QMNIST's labels: the first column of an int32 array [count, 8] (Yadav & Bottou 2019).
std::vector<int32_t> read_qmnist_labels(const fs::path& path, int64_t count) {
  constexpr uint32_t kMagic = 0x0c02, kColumns = 8;
  const size_t size = header_bytes(2) + static_cast<size_t>(count) * kColumns * 4;
  const FileContents file(path, [&](auto) { return size; });
  if (file.bytes().size() != size || big_endian(file.bytes(), 0) != kMagic || big_endian(file.bytes(), 4) != count)
    fail(ErrorCode::kData, "expected an int32 IDX array [{}, {}] in {}: it is truncated or belongs to other images",
         count, kColumns, path.string());
  std::vector<int32_t> labels;
  for (size_t at = header_bytes(2); at < size; at += kColumns * 4)
    labels.push_back(static_cast<int32_t>(big_endian(file.bytes(), at)));
  return labels;
}

/// Transposes EMNIST's images, which are stored by columns, and names its classes (Cohen et al. 2017).
void correct_emnist(RawSplit& split, const std::string& file) {
  std::swap(split.height, split.width);
  split.image = [stored = split.image, height = split.height, width = split.width](int64_t index, uint8_t* pixels) {
    std::vector<uint8_t> columns(height * width);
    stored(index, columns.data());
    for (int64_t y = 0; y < height; ++y)
      for (int64_t x = 0; x < width; ++x) pixels[y * width + x] = columns[x * height + y];
  };
  split.findings.push_back({Finding::kPixels, "EMNIST's images are stored by columns, and were transposed."});
  if (split.labels.empty()) return;
  const std::string lower = "abcdefghijklmnopqrstuvwxyz", digits_upper = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZ";
  std::string characters;
  if (file.starts_with("emnist-byclass")) characters = digits_upper + lower;
  if (file.starts_with("emnist-balanced") || file.starts_with("emnist-bymerge"))
    characters = digits_upper + "abdefghnqrt";
  if (file.starts_with("emnist-letters")) {
    characters = lower;
    for (int32_t& label : split.labels) --label;
    split.findings.push_back(
        {Finding::kLayout, "EMNIST's labels 1 to 26 are the classes a to z, which are numbered from 0."});
  }
  for (const char c : characters) split.class_names.emplace_back(1, c);
}

/// Reads an IDX image file and its label file, if it has one, without any correction for EMNIST.
RawSplit read_as_stored(const fs::path& images_path) {
  const auto file = std::make_shared<const FileContents>(images_path, idx_size(3, images_path));
  const IdxArray images = parse_idx(file->bytes(), 3, images_path);
  RawSplit split{.name = images_path,
                 .count = images.shape[0],
                 .channels = 1,
                 .height = images.shape[1],
                 .width = images.shape[2]};
  const auto bytes = static_cast<size_t>(split.image_bytes());
  split.image = [file, values = images.values, bytes](int64_t index, uint8_t* pixels) {
    std::memcpy(pixels, values + static_cast<size_t>(index) * bytes, bytes);
  };
  const fs::path labels_path = labels_of(images_path);
  if (labels_path.empty()) return split;
  if (labels_path.filename().string().find("idx2-int") != std::string::npos) {
    split.labels = read_qmnist_labels(labels_path, split.count);
    return split;
  }

  const FileContents labels_file(labels_path, idx_size(1, labels_path));
  const IdxArray labels = parse_idx(labels_file.bytes(), 1, labels_path);
  if (labels.shape[0] != split.count)
    fail(ErrorCode::kData, "expected {} labels, one for each image, found {} in {}", split.count, labels.shape[0],
         labels_path.string());
  split.labels.assign(labels.values, labels.values + split.count);
  return split;
}

RawSplit read_split(const fs::path& images_path) {
  RawSplit split = read_as_stored(images_path);
  if (const std::string file = images_path.filename(); file.starts_with("emnist-")) correct_emnist(split, file);
  return split;
}

/// Reads the IDX image file `path`. If it is a training file in a folder that holds several datasets, as EMNIST's does,
/// also reads the test split of the same dataset.
RawSource read_idx_file(const fs::path& path, const ReadOptions& options) {
  const auto read = [&](const fs::path& images) {
    for (const fs::path& file : {images, labels_of(images)}) check_sibling_link(file, path, options);
    return read_split(images);
  };
  RawSource source{.train = read(path)};
  const fs::path folder = fs::absolute(path).parent_path();
  const auto is_of_other_dataset = [&](const fs::path& file) {
    return idx_dataset_name(file) != idx_dataset_name(path);
  };
  // Where there is only one dataset, the user passes the folder to get its test split.
  const bool is_training_file = path.filename().string().find("train") != std::string::npos;
  if (!is_training_file || std::ranges::none_of(idx_image_files(folder, "images"), is_of_other_dataset)) return source;
  for (const char* split : {"t10k", "test"})
    for (const fs::path& file : idx_image_files(folder, split))
      if (!source.test && !is_of_other_dataset(file)) source.test = read(file);
  return source;
}

/// Reads one IDX image file, or the training and test files in a folder. Throws Error(kData) if the folder has no
/// training file, or files of several datasets.
RawSource read_idx(const SourceFiles& files, const ReadOptions& options) {
  const fs::path& path = files.path();
  if (fs::is_regular_file(path)) return read_idx_file(path, options);
  std::vector<fs::path> test = idx_image_files(path, "t10k"), train = idx_image_files(path, "train");
  if (test.empty()) test = idx_image_files(path, "test");
  if (train.empty()) {
    train = idx_image_files(path, "images");
    std::erase_if(train, [&](const fs::path& file) { return std::ranges::contains(test, file); });
  }
  if (train.empty())
    fail(ErrorCode::kData,
         "expected train-images-idx3-ubyte or images-idx3-ubyte (.gz or not) in the folder {}, found neither",
         path.string());
  for (const auto* files : {&train, &test})
    for (const fs::path& file : *files)
      if (idx_dataset_name(file) != idx_dataset_name(train[0]) || file.parent_path() != train[0].parent_path())
        fail(ErrorCode::kData,
             "found {} and {} in {}, which belong to different datasets; pass the training images or the folder of one",
             train[0].lexically_relative(path).string(), file.lexically_relative(path).string(), path.string());
  RawSource source{.train = read_split(train[0])};
  if (!test.empty()) source.test = read_split(test[0]);
  return source;
}

/// Reads an IDX folder whose labels are required and are digits.
RawSource read_mnist(const SourceFiles& files, const ReadOptions& options) {
  RawSource source = read_idx(files, options);
  for (RawSplit* split : {&source.train, source.test ? &*source.test : nullptr}) {
    if (split == nullptr) continue;
    if (split->labels.empty())
      fail(ErrorCode::kData, "expected a labels file beside {}, found none: convert it as \"idx\" if it has no labels",
           split->name);
    for (int digit = 0; digit < 10; ++digit) split->class_names.push_back(std::to_string(digit));
  }
  return source;
}

bool is_mnist(const SourceFiles& source) {
  const fs::path& path = source.path();
  if (!fs::is_directory(path)) return false;
  const std::vector<fs::path> images = idx_image_files(source, "train");
  return !images.empty() && images[0].filename().string().starts_with("train");
}

bool is_idx(const SourceFiles& source) {
  const fs::path& path = source.path();
  if (fs::is_directory(path)) return !idx_image_files(source, "images").empty();
  return path.filename().string().find("idx3-ubyte") != std::string::npos;
}

const RegisterReader kMnist(
    {.kind = "mnist",
     .expects = "a folder with train-images-idx3-ubyte and train-labels-idx1-ubyte (.gz or not)",
     .recognizes = is_mnist,
     .read = read_mnist,
     .rank = 10});
const RegisterReader kIdx({.kind = "idx",
                           .expects = "a file like NAME-images-idx3-ubyte (.gz or not), or a folder with one",
                           .recognizes = is_idx,
                           .read = read_idx,
                           .rank = 20});

}  // namespace

IdxArray parse_idx(std::span<const std::byte> bytes, size_t dimensions, const std::string& path) {
  const IdxArray array{.shape = read_extents(bytes, dimensions, path),
                       .values = reinterpret_cast<const uint8_t*>(bytes.data() + header_bytes(dimensions))};
  const size_t values = bytes.size() - header_bytes(dimensions);
  if (!array.shape.empty() && array.shape.front() == 0 && values == 0)
    fail(ErrorCode::kData, "expected images or labels in {}, found none: it is an IDX file of 0 items", path);
  if (values == 0 || count_of(array.shape) != values)
    fail(ErrorCode::kData, "the header of {} declares {} values, but {} follow: it is truncated or corrupt", path,
         fmt::join(array.shape, " x "), values);
  return array;
}

}  // namespace agon
