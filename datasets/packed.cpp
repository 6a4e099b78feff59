// The packed dataset format: one safetensors file per split.
#include "datasets/packed.h"

#include <fmt/ranges.h>
#include <algorithm>
#include <cmath>
#include <filesystem>
#include <nlohmann/json.hpp>

#include "datasets/float_samples.h"
#include "datasets/io/room.h"
#include "datasets/warnings.h"
#include "engine/io/untrusted_json.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

constexpr size_t kMaxVerified = size_t{1} << 30;  // bytes; verifying larger files would delay startup

/// Converts a tensor of labels of type T to int32. Throws Error(kData), naming `path`, if a label does not fit.
template <class T>
std::vector<int32_t> widened(const SafeTensor& tensor, const std::string& path) {
  std::vector<int32_t> labels;
  labels.reserve(tensor.bytes / sizeof(T));
  for (const T label : tensor.values<T>()) {
    const auto narrow = static_cast<int32_t>(label);
    if (static_cast<T>(narrow) != label)
      fail(ErrorCode::kData, "label {} of image {} in {} is out of range", label, labels.size(), path);
    labels.push_back(narrow);
  }
  return labels;
}

std::vector<int32_t> read_labels(const SafetensorsFile& file) {
  const SafeTensor& tensor = file.at("labels");
  if (tensor.shape.size() == 1) {
    if (tensor.dtype == "U8") return widened<uint8_t>(tensor, file.path());
    if (tensor.dtype == "I32") return widened<int32_t>(tensor, file.path());
    if (tensor.dtype == "I64") return widened<int64_t>(tensor, file.path());
  }
  fail(ErrorCode::kData, "expected \"labels\" as a list of U8, I32 or I64, found {} [{}] in {}", tensor.dtype,
       fmt::join(tensor.shape, ", "), file.path());
}

/// Reads whichever of the groups, sites, attributes, soft labels and masks `file` has. Throws Error(kData) if their
/// shapes do not fit the samples in `data`.
Annotations read_annotations(const SafetensorsFile& file, const DatasetContents& data) {
  Annotations annotations{.attribute_names = file.names("attribute_names")};
  if (file.contains("groups")) annotations.groups = file.at("groups", "I32", {data.count}).values<int32_t>();
  annotations.groups_are_guessed = file.metadata("groups") == "guessed";
  if (file.contains("sites")) {
    annotations.sites = file.at("sites", "I32", {data.count}).values<int32_t>();
    annotations.site_names = file.names("site_names");
  }
  if (file.contains("attributes"))
    annotations.attributes =
        file.at("attributes", "F32", {data.count, std::ssize(annotations.attribute_names)}).values<float>();
  if (const SafeTensor* soft = file.find("soft_labels"))
    annotations.soft_labels =
        file.at(soft->name, "F32", {data.count, soft->shape.empty() ? 0 : soft->shape.back()}).values<float>();
  if (!file.contains("masks")) return annotations;
  const SafeTensor& masks = file.at("masks", "U8", {data.count, data.height, data.width});
  annotations.masks = std::make_shared<SampleBuffer>(
      std::span(reinterpret_cast<const uint8_t*>(masks.data), masks.bytes), data.storage);
  for (const UntrustedJson& value :
       UntrustedJson::parse(file.metadata("mask_values"), "the mask_values of " + file.path()).list(1, kMaxMaskClasses))
    annotations.mask_values.push_back(static_cast<uint8_t>(value.integer(0, 255)));
  return annotations;
}

/// Returns the condition images in `file` as a dataset that shares the storage of `data`, or null if there are none.
std::shared_ptr<const Dataset> read_conditions(const SafetensorsFile& file, const DatasetContents& data) {
  const SafeTensor* tensor = file.find("conditions");
  if (!tensor) return nullptr;
  if (tensor->shape.size() != 4 || tensor->dtype != "U8")
    fail(ErrorCode::kData, "expected \"conditions\" as U8 [count, channels, height, width], found {} [{}] in {}",
         tensor->dtype, fmt::join(tensor->shape, ", "), file.path());
  return std::make_shared<Dataset>(DatasetContents{.name = data.name,
                                                   .count = tensor->shape[0],
                                                   .channels = tensor->shape[1],
                                                   .height = tensor->shape[2],
                                                   .width = tensor->shape[3],
                                                   .images = reinterpret_cast<const uint8_t*>(tensor->data),
                                                   .storage = data.storage,
                                                   .checksum = 0});  // The main dataset's checksum covers them.
}

/// Points contents.floats to the values of `images`: in place, or to a copy if the tensor is empty or misaligned.
void set_packed_floats(const SafeTensor& images, DatasetContents& contents) {
  const bool is_aligned = reinterpret_cast<uintptr_t>(images.data) % alignof(float) == 0;
  if (images.bytes != 0 && is_aligned) {
    contents.floats = reinterpret_cast<const float*>(images.data);
    return;
  }
  const auto copy = std::make_shared<std::vector<float>>(images.values<float>());
  contents.floats = copy->data();
  contents.storage = copy;
}

/// Reads the modes and their standard deviation, if `file` holds samples of a mixture of Gaussians.
void read_gaussian_mixture(const SafetensorsFile& file, DatasetContents& contents) {
  const SafeTensor* centers = file.find("centers");
  if (!centers) return;
  const int64_t modes = centers->shape.empty() ? 0 : centers->shape[0];
  contents.centers = file.at(centers->name, "F32", {modes, contents.channels}).values<float>();
  const std::string spread = file.metadata("spread", "none");
  contents.spread = parse_double(spread);
  if (!std::isfinite(contents.spread) || contents.spread <= 0)
    fail(ErrorCode::kData,
         "expected the standard deviation of the Gaussians as \"spread\" in the metadata of {}, found {}", file.path(),
         spread);
}

/// Returns the checksum of the tensor data in one of agon's own files, which is the dataset's checksum. Returns nullopt
/// for other files, for which Dataset computes it.
std::optional<uint64_t> stored_dataset_checksum(const SafetensorsFile& file) {
  if (file.kind() != FileKind::kDataset) return std::nullopt;
  const std::string hex = file.metadata("checksum");
  if (hex.size() != 16 || hex.find_first_not_of("0123456789abcdef") != std::string::npos) return std::nullopt;
  return static_cast<uint64_t>(std::stoull(hex, nullptr, 16));
}

/// Returns a function that decodes the images of `split`, which must outlive it, into a file.
auto decoder_of(const RawSplit& split) {
  return [&split](const SafetensorsWriter::Sink& sink) {
    for_each_block(split, [&](const uint8_t* pixels, int64_t images) {
      sink(pixels, static_cast<size_t>(images * split.image_bytes()));
    });
  };
}

void add_conditions(SafetensorsWriter& writer, const RawSplit& conditions) {
  writer.add_streamed("conditions", "U8", {conditions.count, conditions.channels, conditions.height, conditions.width},
                      decoder_of(conditions));
}

/// Returns the tensors for `images` of `shape` [count, channels, height, width], their `labels` and their
/// `annotations`.
std::vector<SafeTensor> sample_tensors(const void* images, bool is_float, const std::vector<int64_t>& shape,
                                       const std::vector<int32_t>& labels, const Annotations& annotations) {
  const int64_t count = shape[0];
  std::vector<SafeTensor> tensors;
  const auto add = [&](const char* name, const char* dtype, const std::vector<int64_t>& sizes, const void* data) {
    const size_t bytes = std::ranges::fold_left(sizes, dtype_bytes(dtype), std::multiplies<size_t>());
    tensors.push_back({name, dtype, sizes, static_cast<const std::byte*>(data), bytes});
  };
  if (!labels.empty()) add("labels", "I32", {count}, labels.data());
  if (!annotations.groups.empty()) add("groups", "I32", {count}, annotations.groups.data());
  if (!annotations.sites.empty()) add("sites", "I32", {count}, annotations.sites.data());
  if (const std::vector<std::string>& names = annotations.attribute_names; !names.empty())
    add("attributes", "F32", {count, std::ssize(names)}, annotations.attributes.data());
  if (const std::vector<float>& soft = annotations.soft_labels; !soft.empty())
    add("soft_labels", "F32", {count, std::ssize(soft) / count}, soft.data());
  add("images", is_float ? "F32" : "U8", shape, images);
  if (annotations.masks) add("masks", "U8", {count, shape[2], shape[3]}, annotations.masks->data());
  return tensors;
}

/// Adds the samples [count, channels, height, width] that `produce` writes, their labels and their annotations.
void add_samples(SafetensorsWriter& writer, bool is_float, const std::vector<int64_t>& shape,
                 const std::vector<int32_t>& labels, const Annotations& annotations,
                 const std::function<void(const SafetensorsWriter::Sink&)>& produce) {
  for (const SafeTensor& tensor : sample_tensors(/*images=*/nullptr, is_float, shape, labels, annotations))
    if (tensor.name == "images")
      writer.add_streamed(tensor.name, tensor.dtype, tensor.shape, produce);
    else
      writer.add(tensor.name, tensor.dtype, tensor.shape, tensor.data);
}

/// Throws Error(kRun) if the disk that holds `path` has no room for the samples of `data`.
void check_room(const std::string& path, const RawSplit& data) {
  const int64_t mask_bytes = data.annotations.masks ? data.height * data.width : 0;
  const int64_t sample_bytes = data.image_bytes() + mask_bytes + (data.conditions ? data.conditions->image_bytes() : 0);
  check_disk_room(
      path, {.contents = fmt::format("{} images of {} x {} x {}", data.count, data.channels, data.height, data.width),
             .advice = "lower --size",
             .bytes = static_cast<double>(data.count) * static_cast<double>(sample_bytes)});
}

/// Returns a writer with the metadata that a Dataset and a RawSplit have in common.
SafetensorsWriter described_writer(const std::string& source, const std::vector<std::string>& class_names,
                                   const Findings& findings, const PixelInfo& pixels, const SampleUnits& units,
                                   const Annotations& annotations, const std::string& split) {
  SafetensorsWriter writer(FileKind::kDataset);
  writer.metadata("source", source);
  writer.metadata("split", split);
  if (!class_names.empty()) writer.metadata("class_names", json_text(class_names));
  if (!findings.empty()) writer.metadata("findings", findings_json(findings));
  writer.metadata("pixels", pixels.to_json());
  if (!units.empty()) writer.metadata("units", units.to_json());
  if (!annotations.groups.empty()) writer.metadata("groups", annotations.groups_are_guessed ? "guessed" : "stated");
  if (!annotations.sites.empty()) writer.metadata("site_names", json_text(annotations.site_names));
  if (!annotations.attribute_names.empty()) writer.metadata("attribute_names", json_text(annotations.attribute_names));
  if (annotations.masks) writer.metadata("mask_values", json_text(annotations.mask_values));
  return writer;
}

const std::byte* sample_bytes_of(const Dataset& data) {
  return data.is_float() ? reinterpret_cast<const std::byte*>(data.floats())
                         : reinterpret_cast<const std::byte*>(data.images());
}

}  // namespace

Findings read_findings(const SafetensorsFile& file) {
  if (file.kind() != FileKind::kDataset) return {};
  return parse_findings(UntrustedJson::parse(file.metadata("findings", "[]"), "the findings in " + file.path()));
}

Dataset read_packed(const SafetensorsFile& file, std::shared_ptr<const void> storage) {
  const SafeTensor& images = file.at("images");
  if (images.shape.size() != 4 || (images.dtype != "U8" && images.dtype != "F32"))
    fail(ErrorCode::kData, "expected \"images\" as U8 or F32 [count, channels, height, width], found {} [{}] in {}",
         images.dtype, fmt::join(images.shape, ", "), file.path());

  DatasetContents contents{.name = file.metadata("source", file.path()),
                           .count = images.shape[0],
                           .channels = images.shape[1],
                           .height = images.shape[2],
                           .width = images.shape[3],
                           .class_names = file.names("class_names"),
                           .storage = std::move(storage),
                           .findings = read_findings(file),
                           .pixel_info = PixelInfo::from_json(file.metadata("pixels"), file.path())};
  contents.annotations = read_annotations(file, contents);
  contents.conditions = read_conditions(file, contents);
  if (file.contains("labels")) contents.labels = read_labels(file);
  if (images.dtype == "F32") {
    set_packed_floats(images, contents);
    contents.units =
        SampleUnits::from_json(file.metadata("units"), contents.channels, contents.height, contents.width, file.path());
    read_gaussian_mixture(file, contents);
  } else {
    contents.images = reinterpret_cast<const uint8_t*>(images.data);
  }
  contents.checksum = stored_dataset_checksum(file);
  return Dataset(std::move(contents));
}

Dataset read_packed(const std::string& path) {
  const auto file = std::make_shared<const SafetensorsFile>(SafetensorsFile::open(path));
  const SafeTensor* images = file->find("images");
  if (images != nullptr && images->bytes <= kMaxVerified) file->verify();
  return read_packed(*file, file);
}

SafetensorsWriter packed_writer(const Dataset& data, const std::string& split) {
  return described_writer(data.name(), data.class_names(), data.findings(), data.pixel_info(), data.units(),
                          data.annotations(), split);
}

std::vector<SafeTensor> packed_tensors(const Dataset& data) {
  return sample_tensors(sample_bytes_of(data), data.is_float(),
                        {data.count(), data.channels(), data.height(), data.width()}, data.labels(),
                        data.annotations());
}

void write_packed(const std::string& path, const Dataset& data, const std::string& split,
                  const std::vector<int32_t>* subset) {
  write_atomically(path, [&](AtomicFile& file) { write_packed(file, data, split, subset); });
}

void write_packed(AtomicFile& file, const Dataset& data, const std::string& split, const std::vector<int32_t>* subset) {
  std::vector<int32_t> labels = data.labels();
  if (subset != nullptr && !labels.empty()) {
    labels.clear();
    for (int32_t index : *subset) labels.push_back(data.labels()[index]);
  }
  SafetensorsWriter writer = packed_writer(data, split);
  const int64_t count = subset != nullptr ? static_cast<int64_t>(subset->size()) : data.count();
  const std::byte* items = sample_bytes_of(data);
  const size_t item_bytes = static_cast<size_t>(data.values_per_item()) * (data.is_float() ? sizeof(float) : 1);
  const Annotations annotations = subset ? data.annotations().subset(*subset, data.count()) : data.annotations();
  add_samples(writer, data.is_float(), {count, data.channels(), data.height(), data.width()}, labels, annotations,
              [&](const SafetensorsWriter::Sink& sink) {
                if (subset == nullptr) return sink(items, static_cast<size_t>(count) * item_bytes);
                for (int32_t index : *subset) sink(items + static_cast<size_t>(index) * item_bytes, item_bytes);
              });
  std::optional<RawSplit> conditions;
  if (data.conditions()) {
    conditions = unpacked(*data.conditions());
    if (subset) conditions = agon::subset(*conditions, *subset);
    add_conditions(writer, *conditions);
  }
  if (!data.centers().empty()) {
    const auto modes = static_cast<int64_t>(data.centers().size()) / data.channels();
    writer.add("centers", "F32", {modes, data.channels()}, data.centers().data());
    writer.metadata("spread", fmt::format("{}", data.spread()));
  }
  writer.write(file);
}

void write_packed(AtomicFile& file, const RawSplit& data, const std::string& split) {
  check_room(file.path(), data);
  SafetensorsWriter writer = described_writer(data.name, data.class_names, data.findings, data.pixel_info, data.units,
                                              data.annotations, split);
  add_samples(writer, data.is_float(), {data.count, data.channels, data.height, data.width}, data.labels,
              data.annotations, decoder_of(data));
  if (data.conditions) add_conditions(writer, *data.conditions);
  writer.write(file);
}

std::string test_sibling(const std::string& path) {
  const std::filesystem::path file(path);
  return file.parent_path() / (file.stem().string() + "-test" + file.extension().string());
}

void check_no_test_split(const std::string& path, const std::string& source) {
  if (const std::string test = test_sibling(path); std::filesystem::exists(test))
    fail(ErrorCode::kUsage, "{} has no test split, but {} is there from other data: remove it or choose another name",
         source, test);
}

}  // namespace agon
