// Writes samples as a folder of image files, with tables of their labels and attributes.
#include <fmt/ranges.h>

#include <nlohmann/json.hpp>
#include <set>

#include "datasets/float_samples.h"
#include "datasets/io/csv_cell.h"
#include "datasets/io/signature.h"
#include "datasets/parallel.h"
#include "engine/text.h"
#include "tools/sample/output/columns.h"
#include "tools/sample/output/rasters.h"
#include "tools/sample/output/writers.h"
#include "tools/sample/sample.h"

namespace agon::app {
namespace {

/// Limits the classes whose soft labels are in dataset.json. Those of more classes would outweigh small images as text.
constexpr int64_t kMaxListedSoftLabels = 32;

/// Returns the dataset.json of nnU-Net v2, whose classes must be consecutive.
nlohmann::json nnunet_description(int64_t channels, int64_t count, const std::vector<uint8_t>& mask_values,
                                  const std::string& suffix) {
  nlohmann::json table = {{"numTraining", count}, {"file_ending", suffix}};
  for (int64_t c = 0; c < channels; ++c) table["channel_names"][std::to_string(c)] = fmt::format("channel {}", c);
  for (size_t k = 0; k < mask_values.size(); ++k)
    table["labels"][k == 0 ? "background" : fmt::format("value {}", mask_values[k])] = k;
  return table;
}

/// Returns a distinct folder name, with a trailing slash, for each class. Class names come from an untrusted file, so
/// they are sanitized: they must not leave the output folder or collide with its other files.
std::vector<std::string> class_folders(const SamplingSpec& spec) {
  std::vector<std::string> folders;
  std::set<std::string> taken(std::begin(kSampleTables), std::end(kSampleTables));
  for (const std::string& name : names_of_classes(spec)) {
    std::string folder = one_line(name.substr(0, 200));
    std::ranges::replace_if(
        folder, [](char c) { return c == '/' || c == '\\'; }, '_');
    if (folder.empty() || folder.starts_with('.')) folder.insert(0, 1, '_');
    while (!taken.insert(ascii_lower(folder)).second) folder += fmt::format("_{}", folders.size());
    folders.push_back(folder + "/");
  }
  return folders;
}

/// Returns the mask of sample `index`. With `is_consecutive`, each value is replaced by its index among the mask
/// values.
Raster mask_raster(const Dataset& samples, const SamplingSpec& spec, int64_t index, bool is_consecutive) {
  const Annotations& annotations = samples.annotations();
  const std::vector<uint8_t>& values = annotations.mask_values;
  const int64_t area = samples.height() * samples.width();
  Raster mask = raster_layout(samples, spec, 1, 1);
  mask.type = {};
  for (const uint8_t value : std::span(*annotations.masks).subspan(index * area, area))
    mask.samples.push_back(
        static_cast<char>(is_consecutive ? std::ranges::find(values, value) - values.begin() : value));
  return mask;
}

/// Names and encodes the files of the samples in a folder.
class SampleFiles {
 public:
  /// Describes the files of samples like those of `like`. `layout` is that of SampleOutput.
  SampleFiles(const std::string& layout, const Dataset& like, const SamplingSpec& spec)
      : spec_(spec),
        format_(folder_format(spec)),
        is_nnunet_(layout == "nnunet"),
        has_masks_(like.annotations().masks),
        class_folders_(layout == "classes" ? class_folders(spec) : std::vector<std::string>()) {
    const bool exceeds_png = &format_ == &kPngFiles && shown_channels(spec) != 1 && shown_channels(spec) != 3;
    splits_channels_ = is_nnunet_ || (has_masks_ && exceeds_png);
  }

  const std::string& suffix() const { return format_.suffixes.front(); }

  /// Returns the path within the folder of sample `i` of `block`, or of its `channel` if each has its own file.
  std::string image_path(const SampleBlock& block, int64_t i, int64_t channel = 0) const {
    const std::string channel_part = splits_channels_ ? fmt::format("_{:04}", channel) : "";
    return image_folder(block.samples, i) + stem(block.first + i) + channel_part + suffix();
  }

  /// Throws DiskFull if the files of `stream` cannot fit into the folder `path`, however well they compress.
  void check_room(const std::string& path, const SampleStream& stream) const {
    constexpr int64_t kMinFileBytes = 100;
    const int64_t files = (splits_channels_ ? shown_channels(spec_) : 1) + (has_masks_ ? 1 : 0);
    const bool is_compressed = &format_ != &kTiffFiles;
    const int64_t bytes = is_compressed ? files * kMinFileBytes
                                        : raster_layout(stream.block.samples, spec_, 1, shown_channels(spec_)).bytes();
    check_disk_room(path, disk_need(stream, static_cast<double>(bytes * stream.count), files * stream.count));
  }

  /// Encodes the samples of `block` on all cores, and adds their files to `draft`.
  void write(const SampleBlock& block, AtomicFileGroup& draft) const {
    const bool needs_pixels = &format_ == &kPngFiles && !source_window(spec_);
    const Dataset samples = needs_pixels ? quantize(block.samples) : block.samples;
    const int64_t channels = shown_channels(spec_);
    const int64_t channels_per_file = splits_channels_ ? 1 : channels;
    ParallelPass("writing images", samples.count()).run(samples.count(), [&](int64_t i) {
      for (int64_t c = 0; c < channels; c += channels_per_file)
        draft.write(image_path(block, i, c),
                    encode_image(format_.codec, raster_of(samples, spec_, i, 1, c, channels_per_file)));
      if (has_masks_)
        draft.write((is_nnunet_ ? "labelsTr/" : "masks/") + stem(block.first + i) + suffix(),
                    encode_image(format_.codec, mask_raster(samples, spec_, i, /*is_consecutive=*/is_nnunet_)));
    });
  }

 private:
  std::string stem(int64_t number) const { return fmt::format("{}{:07}", is_nnunet_ ? "sample_" : "", number); }

  /// Returns the sub-folder of sample `i`, with its slash, or "".
  std::string image_folder(const Dataset& samples, int64_t i) const {
    if (is_nnunet_) return "imagesTr/";
    if (has_masks_) return "images/";
    return class_folders_.empty() ? "" : class_folders_[samples.labels()[i]];
  }

  const SamplingSpec& spec_;
  const FileFormat& format_;
  bool is_nnunet_;
  bool has_masks_;
  bool splits_channels_ = false;
  std::vector<std::string> class_folders_;
};

/// Returns the text of sample `i` of `block` in a table.
using RowText = std::function<std::string(const SampleBlock& block, int64_t i)>;

/// Adds a column with the `text` of each sample to `columns`. The `separator` stands between them.
ByteProducer add_text_column(SampleColumns& columns, const std::string& separator, const RowText& text) {
  return columns.add([=](const SampleBlock& block, const ByteSink& sink) {
    std::string rows;
    for (int64_t i = 0; i < block.samples.count(); ++i) rows += (block.first + i > 0 ? separator : "") + text(block, i);
    write_elements(rows, sink);
  });
}

/// Returns row `i` of `values`, which has one row for each of `samples`.
std::span<const float> annotation_row(const std::vector<float>& values, const Dataset& samples, int64_t i) {
  const size_t size = values.size() / samples.count();
  return std::span(values).subspan(i * size, size);
}

/// Returns the producer of attributes.csv, for which it adds a column to `columns`.
ByteProducer attribute_table(SampleColumns& columns, const SampleFiles& files, const Dataset& like) {
  std::string header = "file";
  for (const std::string& name : like.annotations().attribute_names) header += "," + csv_cell(name);
  const ByteProducer rows = add_text_column(columns, "", [&files](const SampleBlock& block, int64_t i) {
    return fmt::format("{},{}\n", csv_cell(files.image_path(block, i)),
                       fmt::join(annotation_row(block.samples.annotations().attributes, block.samples, i), ","));
  });
  return [=](const ByteSink& sink) {
    write_elements(header + "\n", sink);
    rows(sink);
  };
}

/// Returns the producer of dataset.json, for whose lists it adds columns to `columns`.
ByteProducer folder_description(SampleColumns& columns, const SampleFiles& files, const SampleOutput& output,
                                const SampleStream& stream, const SamplingSpec& spec, bool lists_soft_labels) {
  nlohmann::json table = {{"provenance", spec.provenance}, {"source", kGeneratedSignature}};
  std::map<std::string, ByteProducer> lists;
  if (output.layout == "nnunet") {
    table.update(nnunet_description(shown_channels(spec), stream.count, stream.block.samples.annotations().mask_values,
                                    files.suffix()));
  } else if (spec.classes > 0) {
    table["class_names"] = names_of_classes(spec);
    lists["labels"] = add_text_column(columns, ",", [&files](const SampleBlock& block, int64_t i) {
      return fmt::format("[{},{}]", json_text(files.image_path(block, i)), block.samples.labels()[i]);
    });
  } else {
    table["labels"] = nullptr;
  }
  if (lists_soft_labels)
    lists["soft_labels"] = add_text_column(columns, ",", [](const SampleBlock& block, int64_t i) {
      return json_text(annotation_row(block.samples.annotations().soft_labels, block.samples, i));
    });
  return [text = json_text(table), lists](const ByteSink& sink) {
    sink(text.data(), text.size() - 1);  // without the closing brace
    for (const auto& [key, rows] : lists) {
      write_elements(fmt::format(",\"{}\":[", key), sink);
      rows(sink);
      sink("]", 1);
    }
    sink("}", 1);
  };
}

}  // namespace

void write_folder(const SampleOutput& output, SampleStream& stream, const SamplingSpec& spec,
                  const Frontend& frontend) {
  const Dataset& like = stream.block.samples;
  const SampleFiles files(output.layout, like, spec);
  files.check_room(output.path, stream);
  const OutputCheck check = check_sample_folder(output.path, frontend);
  std::optional<AtomicFileGroup> group;  // Its lock must outlive the temporary files of `columns`.

  SampleColumns columns(stream, output.path + "table");
  // Checks the file `name`, which holds the columns that were added since the last call.
  auto check_table = [&, earlier = 0.0](const std::string& name) mutable {
    const double total = columns.bytes();
    check_disk_room(output.path + name, disk_need(stream, total - std::exchange(earlier, total)));
  };
  const int64_t soft_classes = std::ssize(like.annotations().soft_labels) / like.count();
  std::optional<NumpyArray> soft_labels;
  if (soft_classes > kMaxListedSoftLabels) soft_labels = soft_label_array(columns, like, stream.count);
  check_table(kSoftLabelsFile);
  std::map<std::string, ByteProducer> tables;
  tables["dataset.json"] = folder_description(columns, files, output, stream, spec, soft_classes > 0 && !soft_labels);
  check_table("dataset.json");
  if (!like.annotations().attributes.empty()) tables["attributes.csv"] = attribute_table(columns, files, like);
  check_table("attributes.csv");

  AtomicFileGroup& draft = group.emplace(output.path);
  columns.read([&](const SampleBlock& block) { files.write(block, draft); });
  if (soft_labels) write_npy(draft.path(kSoftLabelsFile), *soft_labels);
  for (const auto& [name, produce] : tables) {
    AtomicFile file(draft.path(name));
    produce([&](const void* data, size_t bytes) { file.write(data, bytes); });
    file.commit();
  }
  draft.commit();
}

}  // namespace agon::app
