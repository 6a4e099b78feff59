// CIFAR-10 and CIFAR-100 in their binary or Python version: a folder, or the .tar.gz as downloaded.
// https://www.cs.toronto.edu/~kriz/cifar.html
#include "datasets/convert/formats/cifar.h"

#include <archive.h>
#include <archive_entry.h>

#include <algorithm>
#include <cstring>
#include <filesystem>
#include <memory>

#include "datasets/convert/decode/pickle.h"
#include "datasets/convert/reader.h"
#include "datasets/io/archive.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

constexpr int64_t kCifarSide = 32;
constexpr int64_t kImageBytes = 3 * kCifarSide * kCifarSide;

/// Describes the differences between CIFAR-10 and CIFAR-100. The Python version's files lack the suffix.
struct Flavor {
  std::string kind, folder, python_folder, archive;
  std::string train, test;       ///< the batches; a digit follows a name that ends in "_"
  std::string class_names_file;  ///< file with the class names in the binary version
  std::string meta;              ///< file with the class names in the Python version
  std::string label;             ///< stem of the Python version's keys: "label" stands for "labels" and "label_names"
  CifarLayout layout;

  bool is_train(const std::string& file) const {
    const std::string name = file.ends_with(".bin") ? file.substr(0, file.size() - 4) : file;
    return train.ends_with('_') ? name.starts_with(train) && name.find('.') == name.npos : name == train;
  }
  bool is_test(const std::string& file) const { return file == test || file == test + ".bin"; }
};

const Flavor& cifar10() {
  static const Flavor flavor = {.kind = "cifar10",
                                .folder = "cifar-10-batches-bin",
                                .python_folder = "cifar-10-batches-py",
                                .archive = "cifar-10",
                                .train = "data_batch_",
                                .test = "test_batch",
                                .class_names_file = "batches.meta.txt",
                                .meta = "batches.meta",
                                .label = "label",
                                .layout = kCifar10Layout};
  return flavor;
}

const Flavor& cifar100() {
  static const Flavor flavor = {.kind = "cifar100",
                                .folder = "cifar-100-binary",
                                .python_folder = "cifar-100-python",
                                .archive = "cifar-100",
                                .train = "train",
                                .test = "test",
                                .class_names_file = "fine_label_names.txt",
                                .meta = "meta",
                                .label = "fine_label",
                                .layout = kCifar100Layout};
  return flavor;
}

/// Describes one file of the dataset, in a folder or an archive.
struct CifarPart {
  std::string name, path;
  std::span<const std::byte> bytes;
};

/// Holds all files of the dataset and the storage of their bytes.
struct Parts {
  std::vector<CifarPart> files;
  std::vector<std::shared_ptr<const void>> storage;

  void add_folder(const fs::path& folder) {
    for (const auto& entry : fs::directory_iterator(folder)) {
      const std::string name = entry.path().filename();
      if (!entry.is_regular_file() || name.starts_with('.')) continue;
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

bool has_tar_suffix(const std::string& file) {
  return file.ends_with(".tar.gz") || file.ends_with(".tgz") || file.ends_with(".tar");
}

/// Returns true if one of the first members of a tar archive belongs to the dataset.
bool begins_like_cifar(const fs::path& path, const Flavor& flavor) {
  const std::unique_ptr<archive, decltype(&archive_read_free)> tar(archive_read_new(), archive_read_free);
  archive_read_support_format_tar(tar.get());
  archive_read_support_filter_gzip(tar.get());
  if (archive_read_open_filename(tar.get(), path.c_str(), 1 << 16) != ARCHIVE_OK) return false;
  constexpr int kMembersToInspect = 8;
  archive_entry* entry = nullptr;
  for (int i = 0; i < kMembersToInspect && archive_read_next_header(tar.get(), &entry) == ARCHIVE_OK; ++i) {
    const fs::path member = archive_entry_pathname(entry) ? archive_entry_pathname(entry) : "";
    const fs::path folder = member.parent_path().filename();
    if (archive_entry_filetype(entry) == AE_IFREG &&
        (folder == flavor.folder || folder == flavor.python_folder || flavor.is_train(member.filename())))
      return true;
  }
  return false;
}

/// Returns the folder or archive to read, which is `path` or a child of it; empty if there is none.
fs::path locate(const SourceFiles& source, const Flavor& flavor) {
  const fs::path& path = source.path();
  if (!fs::is_directory(path)) return has_tar_suffix(path.filename()) ? path : fs::path();
  for (const std::string& folder : {flavor.folder, flavor.python_folder})
    if (fs::is_directory(path / folder)) return path / folder;
  fs::path archive;
  for (const auto& entry : source.entries()) {
    const std::string name = entry.path().filename();
    if (flavor.is_train(name) && entry.is_regular_file()) return path;
    const bool is_python = name.find("-python") != std::string::npos;  // The binary version is preferred.
    if (name.starts_with(flavor.archive + "-") && has_tar_suffix(name) && (archive.empty() || !is_python))
      archive = entry.path();
  }
  return archive;
}

bool is_cifar(const SourceFiles& source, const Flavor& flavor) {
  const fs::path found = locate(source, flavor);
  return !found.empty() && (fs::is_directory(found) || begins_like_cifar(found, flavor));
}

/// Returns the array called `key` among those of a pickled file.
const NamedArray& pickled(const std::vector<NamedArray>& arrays, const std::string& key, const CifarPart& part) {
  const auto found = std::ranges::find(arrays, key, &NamedArray::name);
  if (found == arrays.end())
    fail(ErrorCode::kData, "expected a list or array \"{}\" in {}, found none: it is not a file of CIFAR", key,
         part.path);
  return *found;
}

/// Splits text into its non-empty lines.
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

/// Reads the class names from the dataset's metadata file. Returns "0", "1", ... if that file is missing.
std::vector<std::string> class_names(const Parts& parts, const Flavor& flavor) {
  for (const CifarPart& part : parts.files) {
    if (part.name != flavor.class_names_file && part.name != flavor.meta) continue;
    std::vector<std::string> names;
    if (part.name == flavor.meta) {
      const NamedArray array = pickled(parse_pickle({part.bytes}, part.path), flavor.label + "_names", part);
      const ArrayElements elements(array, part.path);
      for (int64_t i = 0; array.type.is_string() && i < array.size(); ++i) names.push_back(elements.string(i));
    } else {
      names = lines(part.bytes);
    }
    if (std::ssize(names) != flavor.layout.classes)
      fail(ErrorCode::kData, "expected {} class names, found {} in {}", flavor.layout.classes, names.size(), part.path);
    return names;
  }
  std::vector<std::string> numbers;
  for (int64_t c = 0; c < flavor.layout.classes; ++c) numbers.push_back(std::to_string(c));
  return numbers;
}

/// Holds the images of a split.
struct CifarImages {
  std::vector<const std::byte*> images;  ///< each [3, 32, 32]
  std::vector<int32_t> labels;
  std::vector<ArrayElements> storage;

  void add_records(const CifarPart& part, const CifarLayout& layout) {
    const int64_t count = check_cifar_records(part.bytes, layout, part.path);
    for (int64_t i = 0; i < count; ++i) {
      images.push_back(part.bytes.data() + i * layout.record_bytes() + layout.labels);
      labels.push_back(std::to_integer<int32_t>(images.back()[-1]));
    }
  }

  /// Appends the images and labels of one batch file of the Python version.
  void add_pickle(const CifarPart& part, const Flavor& flavor) {
    const std::vector<NamedArray> arrays = parse_pickle({part.bytes}, part.path);
    const NamedArray& data = pickled(arrays, "data", part);
    const NamedArray& classes = pickled(arrays, flavor.label + "s", part);
    if (data.type.name() != "uint8" || data.fortran_order || !classes.type.is_number() ||
        data.shape != std::vector{classes.size(), kImageBytes})
      fail(ErrorCode::kData, "expected uint8 images [N, {}] in C order and N labels, found {} and {} in {}",
           kImageBytes, data.text(), classes.text(), part.path);
    const ArrayElements& pixels = storage.emplace_back(data, part.path);
    const ArrayElements numbers(classes, part.path);
    for (int64_t i = 0; i < classes.size(); ++i) {
      const double label = numbers.number(i);
      if (!(label >= 0 && label < static_cast<double>(flavor.layout.classes)))
        fail(ErrorCode::kData, "expected labels below {}, found {} at image {} of {}", flavor.layout.classes, label, i,
             part.path);
      images.push_back(pixels.at(i * kImageBytes));
      labels.push_back(static_cast<int32_t>(label));
    }
  }
};

/// Concatenates the batches of one split, in order of their names. Returns nullopt if there are none.
std::optional<RawSplit> join(const std::shared_ptr<const Parts>& parts, const Flavor& flavor, const std::string& name,
                             bool test) {
  const auto is_batch = [&](const CifarPart& part) {
    return test ? flavor.is_test(part.name) : flavor.is_train(part.name);
  };
  const auto is_binary = [&](const CifarPart& part) { return is_batch(part) && part.name.ends_with(".bin"); };
  const bool has_binary_version = std::ranges::any_of(parts->files, is_binary);
  const auto batches = std::make_shared<CifarImages>();
  for (const CifarPart& part : parts->files) {
    if (is_binary(part)) batches->add_records(part, flavor.layout);
    if (is_batch(part) && !has_binary_version) batches->add_pickle(part, flavor);
  }
  if (batches->images.empty()) return std::nullopt;
  return RawSplit{.name = name,
                  .count = std::ssize(batches->images),
                  .channels = 3,
                  .height = kCifarSide,
                  .width = kCifarSide,
                  .labels = batches->labels,
                  .class_names = class_names(*parts, flavor),
                  .image = [parts, batches](int64_t index, uint8_t* pixels) {
                    std::memcpy(pixels, batches->images[index], kImageBytes);
                  }};
}

RawSource read_cifar(const fs::path& path, const Flavor& flavor) {
  const fs::path found = locate(path, flavor);
  const auto parts = std::make_shared<Parts>();
  if (!found.empty()) {
    if (fs::is_directory(found))
      parts->add_folder(found);
    else
      parts->add_archive(found);
  }
  std::sort(parts->files.begin(), parts->files.end(),
            [](const CifarPart& a, const CifarPart& b) { return a.name < b.name; });

  auto train = join(parts, flavor, found, /*test=*/false);
  if (!train)
    fail(ErrorCode::kData, "expected {} (a folder {} or {}, or its .tar.gz), found no training batch of it in {}",
         flavor.kind, flavor.folder, flavor.python_folder, path.string());
  return {.train = std::move(*train), .test = join(parts, flavor, found, /*test=*/true)};
}

const RegisterReader kCifar10({.kind = "cifar10",
                               .expects = "cifar-10-python.tar.gz, cifar-10-binary.tar.gz, or the folder of either",
                               .recognizes = [](const SourceFiles& source) { return is_cifar(source, cifar10()); },
                               .read = [](const SourceFiles& source,
                                          const ReadOptions&) { return read_cifar(source.path(), cifar10()); },
                               .rank = 31});
const RegisterReader kCifar100(
    {.kind = "cifar100",
     .expects = "cifar-100-python.tar.gz, cifar-100-binary.tar.gz, or the folder of either",
     .recognizes =
         [](const SourceFiles& source) {
           const fs::path& path = source.path();
           if (!is_cifar(source, cifar100())) return false;
           if (fs::is_directory(path) && is_cifar(path, cifar10()))
             fail(ErrorCode::kData, "{} holds both CIFAR-10 and CIFAR-100; pass the folder or archive of only one",
                  path.string());
           return true;
         },
     .read = [](const SourceFiles& source, const ReadOptions&) { return read_cifar(source.path(), cifar100()); },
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
