// Datasets in array files: NumPy, HDF5 and safetensors, alone or with one array in each of several files.
#include <fmt/ranges.h>

#include <algorithm>
#include <filesystem>
#include <nlohmann/json.hpp>

#include "datasets/convert/decode/arrays/arrays.h"
#include "datasets/convert/decode/arrays/hdf5.h"
#include "datasets/convert/list/links.h"
#include "datasets/convert/list/listing.h"
#include "datasets/io/npz.h"
#include "datasets/io/signature.h"
#include "datasets/packed.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

/// Lists the tensors of a safetensors file as arrays, with the class names in its metadata as one more array. Throws
/// Error(kData) if agon wrote the file as something other than a dataset, such as a checkpoint.
std::vector<NamedArray> safetensors_arrays(const std::string& path) {
  const auto file = std::make_shared<const SafetensorsFile>(SafetensorsFile::open(path));
  file->verify();
  if (const FileKind kind = file->kind(); kind != FileKind::kForeign && kind != FileKind::kDataset)
    fail(ErrorCode::kData, "expected a dataset, but {} is an {}; `agon sample` writes samples", path,
         json_text(name(kind)));
  std::vector<NamedArray> arrays;
  for (const SafeTensor& tensor : file->tensors()) {
    const auto bytes = static_cast<int64_t>(dtype_bytes(tensor.dtype));
    const char letter = tensor.dtype == "BOOL" ? 'b' : static_cast<char>(std::tolower(tensor.dtype[0]));
    arrays.push_back({.name = tensor.name,
                      .type = tensor.dtype == "BF16" ? ElementType{ElementType::kBFloat, bytes}
                                                     : ElementType::from_numpy(letter + std::to_string(bytes)),
                      .shape = tensor.shape,
                      .load = [elements = FileBytes{{tensor.data, tensor.bytes}, file}] { return elements; }});
  }
  if (const std::vector<std::string> names = file->names("class_names"); !names.empty())
    arrays.push_back(string_array("class_names", {names.begin(), names.end()}, path));
  return arrays;
}

/// Adds the arrays of a file, named after the file: "x_train", or "train/x" if it has several.
void add_array_file(std::vector<NamedArray>& arrays, const fs::path& path) {
  std::vector<NamedArray> more = arrays_in_file(path);
  for (NamedArray& array : more) {
    array.name = path.stem().string() + (more.size() > 1 ? "/" + array.name : "");
    if (std::ranges::count(arrays, array.name, &NamedArray::name) == 0) arrays.push_back(std::move(array));
  }
}

/// Adds the arrays of the files beside `path` that belong to it by their names. For example, images.npy brings in
/// labels.npy and masks.npy, and x_train.npy brings in y_train.npy, x_test.npy and y_test.npy.
void add_sibling_files(std::vector<NamedArray>& arrays, const fs::path& path, const ReadOptions& options) {
  const ArrayName main_name(path.stem());
  // Labels are named "y" beside "x", and "labels" beside "images". Other arrays have no labels to bring in.
  std::string label_word = main_name.word;
  if (names_images(main_name)) label_word = main_name.word == "x" ? "y" : "labels";
  const auto belongs = [&](const ArrayName& name) {
    // Apart from the split and the role, the names must be equal: "cats_x" does not go with "dogs_y".
    if (name.rest != main_name.rest) return false;
    const bool has_same_role = name.word == main_name.word;
    const bool is_masks_of_images = name.role == ArrayName::kMasks && names_images(main_name);
    const bool is_annotation = name.word == label_word || is_masks_of_images;
    if (name.split == main_name.split) return is_annotation && !has_same_role;
    // A training file also brings in the test and validation splits, with their annotations.
    const bool is_held_out_split = main_name.split == ArrayName::kTrain && name.split != ArrayName::kNone;
    return is_held_out_split && (has_same_role || is_annotation);
  };
  for (const fs::path& file : array_files(path.parent_path(), belongs))
    if (file.extension() == path.extension()) {
      check_sibling_link(file, path, options);
      check_not_generated(file, path);
      add_array_file(arrays, file);
    }
}

/// If options.labels is FILE or FILE:NAME with an array file, adds that file's arrays to `arrays`. Returns
/// options.labels, rewritten to name one of those arrays instead of the file.
std::string add_labels_file(std::vector<NamedArray>& arrays, const fs::path& source, const ReadOptions& options) {
  const std::string& labels = options.labels;
  const size_t colon = std::min(labels.find(':'), labels.size());
  fs::path file = labels.substr(0, colon);
  if (!has_array_suffix(file)) return labels;
  if (const fs::path beside = (fs::is_directory(source) ? source : source.parent_path()) / file;
      !fs::exists(file) && fs::exists(beside))
    file = beside;
  const std::string stem = file.stem();
  std::erase_if(arrays, [&](const NamedArray& array) { return array.name == stem; });
  add_array_file(arrays, file);
  add_sibling_files(arrays, file, options);
  // add_array_file() names the only array of a file STEM, and each of several STEM/NAME.
  const bool has_one_array = std::ranges::count(arrays, stem, &NamedArray::name) > 0;
  if (has_one_array) return stem + labels.substr(colon);  // What follows the colon is then a column.
  const bool names_array = colon < labels.size();
  return names_array ? stem + "/" + labels.substr(colon + 1) : labels;
}

/// Returns true for a folder with several .npy files at any depth.
bool holds_sample_files(const fs::path& path) {
  const auto is_npy = [](const FileTree::File& file) { return file.path.ends_with(".npy"); };
  return fs::is_directory(path) && std::ranges::count_if(open_file_tree(path).files, is_npy) > 1;
}

/// Copies the `values` of `array` to `to` in C order. Returns the end of what it has written.
std::byte* copy_in_c_order(const NamedArray& array, const ArrayElements& values, std::byte* to) {
  if (!array.fortran_order) return std::copy(values.at(0), values.at(array.size()), to);
  const std::vector<int64_t> strides = array.strides();
  for (int64_t i = 0; i < array.size(); ++i) {
    int64_t index = 0;
    int64_t rest = i;
    for (int64_t axis = std::ssize(strides) - 1; axis >= 0; --axis) {
      index += rest % array.shape[axis] * strides[axis];
      rest /= array.shape[axis];
    }
    to = std::copy(values.at(index), values.at(index + 1), to);
  }
  return to;
}

/// Stacks the .npy files `entries`, which hold one sample each, into an array "x_" + `split`, and their labels into
/// "y_" + `split`. Throws Error(kData) if a file is unreadable, or differs from the first in shape or type.
void add_stacked_files(std::vector<NamedArray>& arrays, const ImageFiles& files,
                       const std::vector<ImageFiles::Entry>& entries, const std::string& split) {
  if (entries.empty()) return;
  const auto labels = std::make_shared<std::vector<int32_t>>();
  const auto read = [&](const ImageFiles::Entry& entry) { return parse_npy(files.read(entry.name), "x", entry.name); };
  const NamedArray first = read(entries.front());
  const ArrayElements checked(first, entries.front().name);  // Validates the declared size before it is allocated.
  const auto elements = std::make_shared<SampleBuffer>(entries.size() * first.size() * first.type.bytes);
  std::byte* to = elements->as<std::byte>();
  std::vector<std::string> misfits;
  for (const ImageFiles::Entry& entry : entries) try {
      const NamedArray sample = read(entry);
      if (sample.text() != first.text() || sample.type.big_endian != first.type.big_endian)
        fail(ErrorCode::kData, "{} holds {}", entry.name, sample.text());
      to = copy_in_c_order(sample, ArrayElements(sample, entry.name), to);
      if (entry.label >= 0) labels->push_back(entry.label);
    } catch (const Error& error) {
      misfits.push_back(error.what());
    }
  if (const size_t count = misfits.size())
    fail(ErrorCode::kData, "expected one sample like {} of {} in every .npy file; fix or remove {}, such as:\n  {}",
         first.text(), entries.front().name, count,
         fmt::join(std::span(misfits).first(std::min<size_t>(count, 5)), "\n  "));
  const auto add = [&](const std::string& name, const ElementType& type, std::vector<int64_t> shape, const auto& data) {
    shape.insert(shape.begin(), std::ssize(entries));
    arrays.push_back({.name = name + split, .type = type, .shape = shape, .load = [data] {
                        return FileBytes{std::as_bytes(std::span(*data)), data};
                      }});
  };
  add("x_", first.type, first.shape, elements);
  if (!labels->empty()) add("y_", ElementType::from_numpy("<i4"), {}, labels);
}

/// Gives the splits of `source`, which were stacked from `files`, the groups, sites and attributes of these. Warns if a
/// group is in both splits.
void annotate_stacked_samples(const ImageFiles& files, RawSource& source) {
  // Samples of one group, such as a patient, share a key, so that they stay on one side of the held-out split.
  source.train.keys = [ungrouped = source.train, entries = files.train] {
    std::vector<uint64_t> keys = split_keys(ungrouped);
    for (size_t i = 0; i < keys.size(); ++i)
      if (entries[i].group != 0) keys[i] = entries[i].group;
    return keys;
  };
  const auto annotations_for = [&](const std::vector<ImageFiles::Entry>& entries) {
    return annotations_of(files, entries, /*frames=*/std::vector<int64_t>(entries.size(), 1));
  };
  source.train.annotations = annotations_for(files.train);
  std::set<uint64_t> train_groups;
  for (const ImageFiles::Entry& entry : files.train) train_groups.insert(entry.group);
  if (!source.test) return;
  source.test->annotations = annotations_for(files.test);
  std::set<uint64_t> test_groups;
  for (const ImageFiles::Entry& entry : files.test) test_groups.insert(entry.group);
  add_findings(source.train.findings, shared_group_warnings(train_groups, test_groups));
}

/// Reads a folder with one sample in each .npy file, whose splits and labels are found like those of images.
RawSource read_sample_files(const fs::path& path, const ReadOptions& options) {
  if (options.has_mask_files() || !options.conditions.empty())
    fail(ErrorCode::kUsage,
         "--masks and --conditions pair image files, not .npy files; save all as arrays of one .npz file");
  ImageFiles files = list_image_files(path, options, ".npy");
  std::vector<NamedArray> arrays;
  add_stacked_files(arrays, files, files.train, "train");
  add_stacked_files(arrays, files, files.test, "test");
  if (!files.class_names.empty())
    arrays.push_back(string_array("class_names", {files.class_names.begin(), files.class_names.end()}, path));
  // list_image_files() has applied these options already, and read_arrays() would take them for names of arrays.
  ReadOptions stacked = options;
  stacked.labels = stacked.group_column = stacked.site_column = stacked.attributes = stacked.images = "";
  RawSource source = read_arrays(arrays, path, stacked);
  annotate_stacked_samples(files, source);
  source.train.findings.insert(source.train.findings.begin(), {Finding::kLayout, "Each .npy file is one sample."});
  add_findings(source.train.findings, files.findings);
  source.skipped = std::move(files.skipped);
  return source;
}

/// Returns a Parquet file, preferably of the training split, at `path` or up to two levels below it; empty if none.
fs::path find_parquet(const fs::path& path) {
  if (!fs::is_directory(path)) return path.extension() == ".parquet" ? path : fs::path();
  fs::path found;
  std::error_code ignored;
  for (fs::recursive_directory_iterator at(path, ignored), end; at != end; at.increment(ignored)) {
    if (at.depth() == 1) at.disable_recursion_pending();
    if (at->path().extension() == ".parquet" &&
        (found.empty() || ArrayName(at->path().stem()).split == ArrayName::kTrain))
      found = at->path();
  }
  return found;
}

RawSource refuse_parquet(const fs::path& path, const ReadOptions&) {
  fail(ErrorCode::kData,
       "{} is in the Parquet format, which agon does not read. Convert it with these lines of Python, using its own "
       "column names and a list of all its files, and pass data.npz instead:\n"
       "  import io, numpy, PIL.Image, pyarrow.parquet\n"
       "  table = pyarrow.parquet.read_table([{}]).to_pydict()\n"
       "  numpy.savez(\"data.npz\", images=[numpy.asarray(PIL.Image.open(io.BytesIO(x[\"bytes\"]))) for x in "
       "table[\"image\"]], labels=table[\"label\"])",
       path.string(), json_text(find_parquet(path).string()));
}

const RegisterReader kSampleFiles({.kind = "npy-folder",
                                   .expects = "a folder with one sample in each .npy file",
                                   .recognizes = holds_sample_files,
                                   .read = read_sample_files,
                                   .rank = 55});
const RegisterReader kParquet({.kind = "parquet",
                               .expects = "a Parquet file, for which only the conversion in Python is shown",
                               .recognizes = [](const fs::path& path) { return !find_parquet(path).empty(); },
                               .read = refuse_parquet,
                               .rank = 60});

/// Lists the arrays of the files in `folder`. Leaves out generated samples that lie beside real ones.
std::vector<NamedArray> arrays_in_folder(const fs::path& folder, const ReadOptions& options) {
  const std::vector<fs::path> all = array_files(folder, [](const ArrayName&) { return true; });
  std::vector<std::string> files(all.begin(), all.end());
  const bool keeps_generated =
      options.reads_generated_samples || std::ranges::all_of(array_files(folder, names_images), is_generated);
  if (!keeps_generated) erase_generated(files);
  std::vector<NamedArray> arrays;
  for (const std::string& file : files) add_array_file(arrays, file);
  return arrays;
}

/// Lists the arrays of the file `path` and of the files that belong to it.
std::vector<NamedArray> arrays_with_siblings(const fs::path& path, const ReadOptions& options) {
  std::vector<NamedArray> arrays = arrays_in_file(path);
  if (path.extension() == ".safetensors" && fs::exists(test_sibling(path))) {
    for (NamedArray& array : arrays_in_file(test_sibling(path))) {
      array.name = "test/" + array.name;
      arrays.push_back(std::move(array));
    }
  } else if (arrays.size() == 1) {  // Its labels and its test split may be in other files.
    add_sibling_files(arrays, path, options);
    // The siblings are named after their files, and are matched with this array by name.
    const bool has_siblings = arrays.size() > 1;
    if (has_siblings) arrays[0].name = path.stem();
  }
  return arrays;
}

/// Lists the arrays in the folder `path`, or those of the file `path` and of the files that belong to it. If
/// options.labels names a file, adds its arrays too, and rewrites options.labels to name the array.
std::vector<NamedArray> list_array_files(const fs::path& path, ReadOptions& options) {
  std::vector<NamedArray> arrays =
      fs::is_directory(path) ? arrays_in_folder(path, options) : arrays_with_siblings(path, options);
  options.labels = add_labels_file(arrays, path, options);
  return arrays;
}

}  // namespace

std::vector<NamedArray> arrays_in_file(const fs::path& path) {
  const auto file = std::make_shared<const MappedFile>(path);
  if (starts_with_magic(*file, "\x93NUMPY")) return {parse_npy({file->bytes(), file}, path.stem(), path)};
  if (path.extension() == ".safetensors") return safetensors_arrays(path);
  if (starts_with_magic(*file, "PK") || path.extension() == ".npz") return parse_npz({file->bytes(), file}, path);
  if (path.extension() != ".npy") return list_hdf5(path);
  fail(ErrorCode::kData, "{} is truncated or not a file of numpy.save: expected its magic string", path.string());
}

RawSource read_array_files(const fs::path& path, const ReadOptions& given) {
  ReadOptions options = given;
  const std::vector<NamedArray> arrays = list_array_files(path, options);
  return read_arrays(arrays, path, options);
}

}  // namespace agon
