// CIFAR-10 and CIFAR-100 in their binary version: a folder, or the .tar.gz as downloaded.
// https://www.cs.toronto.edu/~kriz/cifar.html
#include "datasets/formats/cifar.h"

#include <algorithm>
#include <cstring>
#include <filesystem>
#include <functional>
#include <memory>

#include "datasets/formats/archive.h"
#include "datasets/formats/reader.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

constexpr int64_t kCifarSide = 32;
constexpr int64_t kImageBytes = 3 * kCifarSide * kCifarSide;

/// Describes the differences between CIFAR-10 and CIFAR-100.
struct Flavor {
  std::string kind, folder, archive, class_names_file, python_folder;
  CifarLayout layout;
  std::function<bool(const std::string&file)> is_train, is_test;
};

bool is_batch(const std::string& file) { return file.starts_with("data_batch_") && file.ends_with(".bin"); }

const Flavor& cifar10() {
  static const Flavor flavor = {.kind = "cifar10",
                                .folder = "cifar-10-batches-bin",
                                .archive = "cifar-10",
                                .class_names_file = "batches.meta.txt",
                                .python_folder = "cifar-10-batches-py",
                                .layout = kCifar10Layout,
                                .is_train = is_batch,
                                .is_test = [](const std::string& file) { return file == "test_batch.bin"; }};
  return flavor;
}

const Flavor& cifar100() {
  static const Flavor flavor = {.kind = "cifar100",
                                .folder = "cifar-100-binary",
                                .archive = "cifar-100",
                                .class_names_file = "fine_label_names.txt",
                                .python_folder = "cifar-100-python",
                                .layout = kCifar100Layout,
                                .is_train = [](const std::string& file) { return file == "train.bin"; },
                                .is_test = [](const std::string& file) { return file == "test.bin"; }};
  return flavor;
}

/// Describes one file of the dataset, in a folder or an archive.
struct Part {
  std::string name, path;
  std::span<const std::byte> bytes;
};

/// Holds all files of the dataset and the storage of their bytes.
struct Parts {
  std::vector<Part> files;
  std::vector<std::shared_ptr<const void>> storage;

  void add_folder(const fs::path& folder) {
    for (const auto& entry : fs::directory_iterator(folder)) {
      const std::string name = entry.path().filename();
      if (!entry.is_regular_file() || !(name.ends_with(".bin") || name.ends_with(".txt"))) continue;
      const auto file = std::make_shared<const MappedFile>(entry.path());
      files.push_back({name, entry.path(), file->bytes()});
      storage.push_back(file);
    }
  }

  void add_archive(const fs::path& archive) {
    const auto file = std::make_shared<const FileContents>(
        archive, [&](std::span<const std::byte> prefix) { return declared_tar_size(prefix, archive); });
    for (const TarMember& member : tar_members(file->bytes(), archive))
      files.push_back({fs::path(member.name).filename(), archive.string() + ":" + member.name, member.bytes});
    storage.push_back(file);
  }
};

bool is_archive(const std::string& file) {
  return file.ends_with(".tar.gz") || file.ends_with(".tgz") || file.ends_with(".tar");
}

/// Returns the folder or archive to read, which is `path` or a child of it; empty if there is none.
fs::path locate(const fs::path& path, const Flavor& flavor) {
  if (!fs::is_directory(path)) return is_archive(path.filename()) ? path : fs::path();
  if (fs::is_directory(path / flavor.folder)) return path / flavor.folder;
  fs::path archive;
  for (const auto& entry : fs::directory_iterator(path)) {
    const std::string name = entry.path().filename();
    if (flavor.is_train(name)) return path;
    const bool is_python = name.find("-python") != std::string::npos;
    if (name.starts_with(flavor.archive + "-") && is_archive(name) && (archive.empty() || !is_python))
      archive = entry.path();
  }
  return archive;
}

std::vector<std::string> lines(std::span<const std::byte> bytes) {
  std::vector<std::string> result(1);
  for (std::byte b : bytes) {
    const auto c = std::to_integer<char>(b);
    if (c == '\n') {
      result.emplace_back();
    } else if (c != '\r') {
      result.back() += c;
    }
  }
  std::erase_if(result, [](const std::string& line) { return line.empty(); });
  return result;
}

std::vector<std::string> class_names(const Parts& parts, const Flavor& flavor) {
  for (const Part& part : parts.files)
    if (part.name == flavor.class_names_file) {
      std::vector<std::string> names = lines(part.bytes);
      if (static_cast<int64_t>(names.size()) != flavor.layout.classes)
        fail(ErrorCode::kData, "expected {} class names, found {} in {}", flavor.layout.classes, names.size(),
             part.path);
      return names;
    }
  std::vector<std::string> numbers;
  for (int64_t c = 0; c < flavor.layout.classes; ++c) numbers.push_back(std::to_string(c));
  return numbers;
}

/// Concatenates the files for which `chosen` is true, in order of their names. Returns nullopt if there are none.
std::optional<RawSplit> join(const std::shared_ptr<const Parts>& parts, const Flavor& flavor, const std::string& name,
                             const std::function<bool(const std::string&)>& chosen) {
  RawSplit split{.name = name, .channels = 3, .height = kCifarSide, .width = kCifarSide};
  const auto records = std::make_shared<std::vector<const std::byte*>>();
  for (const Part& part : parts->files) {
    if (!chosen(part.name)) continue;
    const int64_t count = check_cifar_records(part.bytes, flavor.layout, part.path);
    for (int64_t i = 0; i < count; ++i) {
      const std::byte* pixels = part.bytes.data() + i * flavor.layout.record_bytes() + flavor.layout.labels;
      records->push_back(pixels);
      split.labels.push_back(std::to_integer<int32_t>(pixels[-1]));
    }
  }
  if (records->empty()) return std::nullopt;
  split.count = static_cast<int64_t>(records->size());
  split.class_names = class_names(*parts, flavor);
  split.image = [parts, records](int64_t index, uint8_t* pixels) {
    std::memcpy(pixels, (*records)[index], kImageBytes);
  };
  return split;
}

RawSource read_cifar(const fs::path& path, const Flavor& flavor) {
  const fs::path found = locate(path, flavor);
  const auto parts = std::make_shared<Parts>();
  if (!found.empty()) fs::is_directory(found) ? parts->add_folder(found) : parts->add_archive(found);
  std::sort(parts->files.begin(), parts->files.end(), [](const Part& a, const Part& b) { return a.name < b.name; });

  auto train = join(parts, flavor, found, flavor.is_train);
  if (!train) {
    const auto is_python = [&](const Part& part) { return part.path.find(flavor.python_folder) != std::string::npos; };
    if (std::ranges::any_of(parts->files, is_python) || fs::exists(path / flavor.python_folder) ||
        path.string().find(flavor.python_folder) != std::string::npos)
      fail(ErrorCode::kData,
           "expected the binary version of {}, found the Python version in {}: get the \"-binary\" archive",
           flavor.kind, path.string());
    fail(ErrorCode::kData, "expected {} (a folder {} or its .tar.gz), found no training batch of it in {}", flavor.kind,
         flavor.folder, path.string());
  }
  return {.train = std::move(*train), .test = join(parts, flavor, found, flavor.is_test)};
}

const RegisterReader kCifar10({.kind = "cifar10",
                               .expects = "cifar-10-binary.tar.gz or its folder cifar-10-batches-bin",
                               .recognizes = [](const fs::path& path) { return !locate(path, cifar10()).empty(); },
                               .read = [](const fs::path& path,
                                          const ReadOptions&) { return read_cifar(path, cifar10()); },
                               .rank = 31});
// Ranked before CIFAR-10, whose reader accepts any archive.
const RegisterReader kCifar100(
    {.kind = "cifar100",
     .expects = "cifar-100-binary.tar.gz or its folder cifar-100-binary",
     .recognizes =
         [](const fs::path& path) {
           const bool named = fs::is_directory(path) || path.filename().string().find("100") != std::string::npos;
           if (!named || locate(path, cifar100()).empty()) return false;
           if (fs::is_directory(path) && !locate(path, cifar10()).empty())
             fail(ErrorCode::kData, "{} holds both CIFAR-10 and CIFAR-100; pass the folder or archive of only one",
                  path.string());
           return true;
         },
     .read = [](const fs::path& path, const ReadOptions&) { return read_cifar(path, cifar100()); },
     .rank = 30});

}  // namespace

int64_t check_cifar_records(std::span<const std::byte> bytes, const CifarLayout& layout, const std::string& path) {
  const auto record = static_cast<size_t>(layout.record_bytes());
  if (bytes.empty() || bytes.size() % record != 0)
    fail(ErrorCode::kData,
         "expected records of {} bytes, found {} bytes in {}: it is truncated or not a CIFAR batch file", record,
         bytes.size(), path);
  const auto count = static_cast<int64_t>(bytes.size() / record);
  for (int64_t i = 0; i < count; ++i) {
    const auto label = std::to_integer<int64_t>(bytes[static_cast<size_t>(i) * record + layout.labels - 1]);
    if (label >= layout.classes)
      fail(ErrorCode::kData, "expected labels below {}, found {} at image {} of {}", layout.classes, label, i, path);
  }
  return count;
}

}  // namespace agon
