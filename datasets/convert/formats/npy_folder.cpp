// A folder with one sample in each .npy file.
#include <fmt/ranges.h>

#include <algorithm>
#include <filesystem>
#include <memory>
#include <set>
#include <span>

#include "datasets/convert/decode/arrays/arrays.h"
#include "datasets/convert/formats/folder.h"
#include "datasets/convert/list/file_tree.h"
#include "datasets/convert/list/image_list.h"
#include "datasets/convert/options.h"
#include "datasets/convert/reader.h"
#include "datasets/convert/source.h"
#include "datasets/finding.h"
#include "datasets/io/archive.h"
#include "datasets/io/named_array.h"
#include "datasets/io/npz.h"
#include "datasets/raw_split.h"
#include "datasets/sample_buffer.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

/// Returns true for a folder with several .npy files at any depth.
bool holds_sample_files(const SourceFiles& source) {
  const auto is_npy = [](const FileTree::File& file) { return file.path.ends_with(".npy"); };
  return fs::is_directory(source.path()) && std::ranges::count_if(source.tree().files, is_npy) > 1;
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
RawSource read_sample_files(const SourceFiles& folder, const ReadOptions& options) {
  const fs::path& path = folder.path();
  if (options.has_mask_files() || !options.conditions.empty())
    fail(ErrorCode::kUsage,
         "--masks and --conditions pair image files, not .npy files; save all as arrays of one .npz file");
  ImageFiles files = list_image_files(folder, options, ".npy");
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

const RegisterReader kSampleFiles({.kind = "npy-folder",
                                   .expects = "a folder with one sample in each .npy file",
                                   .recognizes = holds_sample_files,
                                   .read = read_sample_files,
                                   .rank = 55});

}  // namespace

}  // namespace agon
