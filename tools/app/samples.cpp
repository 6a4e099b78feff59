#include "tools/app/samples.h"

#include <algorithm>
#include <filesystem>
#include <map>
#include <nlohmann/json.hpp>
#include <set>

#include "algorithms/train/run_files.h"
#include "datasets/convert/list/file_tree.h"
#include "datasets/float_samples.h"
#include "datasets/image/image.h"
#include "datasets/io/npz.h"
#include "datasets/io/signature.h"
#include "datasets/pixel_text.h"
#include "engine/io/files.h"
#include "engine/io/folder.h"
#include "engine/io/safetensors.h"
#include "engine/text.h"
#include "kernels/runtime/log.h"
#include "tools/app/sources.h"

namespace agon::app {
namespace {

/// Converts between grayscale and RGB, because some programs save only one of them.
Dataset with_channels(const Dataset& images, int64_t channels) {
  const int64_t from = images.channels();
  const int64_t pixels = images.height() * images.width();
  const bool is_convertible = (from == 1 && channels == 3) || (from == 3 && channels == 1);
  if (images.is_float() || !is_convertible) return images;
  const auto values = std::make_shared<std::vector<uint8_t>>(images.count() * channels * pixels);
  for (int64_t i = 0; i < images.count(); ++i)
    convert_planes(images.images() + i * from * pixels, from, values->data() + i * channels * pixels, channels, pixels);
  DatasetContents contents = images.contents();
  contents.channels = channels;
  contents.images = values->data();
  contents.storage = values;
  return Dataset(std::move(contents));
}

/// Converts float images from other programs to 8-bit pixels, and guesses their range: [0, 1], [-1, 1], [0, 255], or
/// `real_window` for values far beyond these. The guess counts how many images fit each range, so that one outlier
/// cannot decide it. Throws Error(kData) if the images suggest different ranges.
Dataset as_pixels(const Dataset& samples, const std::optional<Window>& real_window) {
  if (samples.units().empty()) return samples;
  const std::vector<float> values = denormalize(samples);
  const int64_t count = samples.count();
  const int64_t size = samples.values_per_item();
  // Count the samples of each kind. The thresholds leave room for values that overshoot their range.
  int64_t negative = 0;  // suggest [-1, 1] rather than [0, 1]
  int64_t large = 0;     // exceed [-1, 1]
  int64_t small = 0;     // fit into [-1, 1]
  int64_t beyond = 0;    // exceed even [0, 255]
  for (int64_t i = 0; i < count; ++i) {
    const auto [low, high] = std::ranges::minmax(std::span(values).subspan(i * size, size));
    const bool is_large = low < -30 || high > 2;
    negative += low < -0.25;
    large += is_large;
    small += !is_large && low < high;  // a blank image fits any range
    beyond += low < -30 || high > 285;
  }
  const bool is_wide = large > small;
  const bool uses_real_window = is_wide && real_window && 2 * beyond > large;
  Window window{0, 1};
  if (uses_real_window)
    window = *real_window;
  else if (is_wide)
    window = {0, 255};
  else if (10 * negative > count)  // Bright images in [-1, 1] have no negative values, so 10% suffice.
    window = {-1, 1};
  const auto [low, high] = std::ranges::minmax(values);
  const bool has_mixed_scales = large > 0 && small > 0;
  const bool has_outliers = is_wide ? beyond > 0 && !uses_real_window : negative > 0 && window.low == 0;
  if (has_mixed_scales || has_outliers)
    fail(ErrorCode::kData,
         "the range of the floats in {} is ambiguous: most images fit {:g} to {:g}, but the values run from {:g} to "
         "{:g}; "
         "clip all images to one range, or save them with 8 bits (uint8)",
         samples.name(), window.low, window.high, low, high);
  log_warning("{} holds floats from {:g} to {:g}; {:g} is taken as black and {:g} as white", samples.name(), low, high,
              window.low, window.high);
  return quantize(rescale(samples, {.windows = std::vector(samples.channels(), window)}));
}

/// Returns true if the samples at `path` are images of more than 8 bits.
bool needs_window(const std::string& path, ReadOptions options) {
  if (is_packed_file(path, options)) return false;
  options.on_read = [](const RawSource&) {};
  const PixelInfo info = read_raw(path, options).train.pixel_info;
  return info.window || info.has_several_windows;
}

/// Returns false only for files that are known to hold no images.
bool may_hold_images(const std::filesystem::path& file) {
  static const std::set<std::string> kHarmless = {".csv",           ".tsv",        ".json",     ".jsonl",
                                                  ".txt",           ".md",         ".DS_Store", ".gitignore",
                                                  ".gitattributes", "desktop.ini", "LICENSE",   "README"};
  return !kHarmless.contains(file.extension()) && !kHarmless.contains(file.filename());
}

/// Returns the files among the samples at `path` that the reader may not have read. `raw` is what it has returned.
std::vector<SkippedFile> unread_sample_files(const std::string& path, const RawSource& raw) {
  if (!std::filesystem::is_directory(path)) return raw.skipped;
  const std::string kind = detect_format(path).kind;
  const bool reports_skipped_files = kind == "folder" || kind == "npy-folder";
  if (reports_skipped_files) return raw.skipped;
  // For other formats, every file counts as unread, except for one top-level array file per stem in "arrays".
  const FileTree tree = open_file_tree(path);
  std::vector<SkippedFile> unread = tree.skipped;
  std::set<std::filesystem::path> stems;
  for (const FileTree::File& entry : tree.files) {
    const std::filesystem::path file(entry.path);
    const bool is_array = std::set<std::string>{".npy", ".npz", ".h5", ".hdf5"}.contains(file.extension());
    bool is_read = false;
    if (kind == "arrays" && is_array && !file.has_parent_path()) is_read = stems.insert(file.stem()).second;
    if (!is_read) unread.push_back({tree.prefix + entry.path, "not known to be read"});
  }
  return unread;
}

/// Adds a sentence to `doubts` for each part of the samples at `path` that the audit will not see, such as skipped
/// files or a test split, because copies could hide there. `raw` is what the reader has returned. Also logs the
/// reader's findings. Throws Error(kData) if the reader had to guess the window of the samples.
void note_unread_samples(const std::string& path, const RawSource& raw, std::vector<std::string>& doubts) {
  std::vector<SkippedFile> unread = unread_sample_files(path, raw);
  std::erase_if(unread, [&](const SkippedFile& file) {
    std::error_code ignored;
    const bool is_soft_labels = std::filesystem::equivalent(file.name, path + "/" + kSoftLabelsFile, ignored) &&
                                !std::filesystem::is_symlink(file.name, ignored);  // see with_stored_soft_labels()
    return is_soft_labels || !may_hold_images(file.name);
  });
  if (!unread.empty()) {
    log_warning("{} was not audited ({}){}", unread.front().name, unread.front().reason,
                unread.size() > 1 ? fmt::format(", nor were {} more files", unread.size() - 1) : "");
    doubts.push_back(
        fmt::format("Files among the samples that may hold images were not audited: {}. Remove them, or "
                    "audit them on their own.",
                    unread.size()));
  }
  if (raw.test)
    doubts.push_back(
        fmt::format("{} more samples form a test split, which was not audited. Audit it on its own.", raw.test->count));
  for (const Finding& finding : raw.train.findings) {
    log_warning("{}: {}", path, finding.message());
    if (finding.kind == Finding::kPartlyRead) doubts.push_back(finding.text + " The rest was not audited.");
  }
  if (raw.has_unused_arrays)
    doubts.push_back(
        "The samples come with other arrays, which were not audited. Remove them, or audit them on their own.");
  if (!raw.train.is_float() && raw.train.pixel_info.window_is_from_data)
    fail(ErrorCode::kData,
         "the samples in {} have more than 8 bits, but the real images have no window that says which values are black "
         "and white; save the samples with 8 bits (uint8)",
         path);
}

/// Holds the soft labels [classes] of each sample.
using SoftLabelRows = std::vector<std::vector<float>>;

/// Returns the rows of the .npy file `path`; none unless it holds a matrix of float32 in C order.
SoftLabelRows soft_labels_in_array(const std::string& path) {
  const auto file = std::make_shared<const MappedFile>(path);
  const NamedArray array = parse_npy({file->bytes(), file}, "soft_labels", path);
  if (array.type.name() != "float32" || array.shape.size() != 2 || array.size() == 0 || array.fortran_order) return {};
  const ArrayElements elements(array, path);
  SoftLabelRows rows(array.shape[0]);
  for (int64_t i = 0; i < array.size(); ++i) rows[i / array.shape[1]].push_back(static_cast<float>(elements.number(i)));
  return rows;
}

/// Returns the rows of `list`; none unless it is a list of lists of numbers.
SoftLabelRows soft_labels_in_json(const nlohmann::json& list) try {
  return list.get<SoftLabelRows>();
} catch (const nlohmann::json::exception&) {
  return {};
}

/// Returns `samples` with the soft labels in `folder`, if its dataset.json or its kSoftLabelsFile has any. If they do
/// not match the samples, adds a sentence to `doubts` instead. A folder per class reorders the samples, but not within
/// a class. So each sample takes the next unused row whose most likely class is its label.
Dataset with_stored_soft_labels(const Dataset& samples, const Folder& folder, std::vector<std::string>& doubts) {
  const auto has_file = [&](const char* name) { return std::filesystem::is_regular_file(folder / name); };
  const nlohmann::json table =
      has_file("dataset.json") ? try_parse_json(folder.read("dataset.json")) : nlohmann::json();
  const bool are_listed = table.contains("soft_labels");
  if (!are_listed && !has_file(kSoftLabelsFile)) return samples;
  const auto doubt = [&](const char* file) {
    doubts.push_back(
        fmt::format("The soft labels in {} do not match the samples, and were not audited. Remove them.", file));
  };
  if (are_listed && has_file(kSoftLabelsFile)) doubt(kSoftLabelsFile);

  std::multimap<int64_t, std::vector<float>> rows;  // by their likeliest class
  for (std::vector<float>& row :
       are_listed ? soft_labels_in_json(table["soft_labels"]) : soft_labels_in_array(folder / kSoftLabelsFile)) {
    const int64_t likeliest = std::ranges::max_element(row) - row.begin();
    rows.emplace(likeliest, std::move(row));
  }
  DatasetContents contents = samples.contents();
  std::vector<float>& soft = contents.annotations.soft_labels;
  for (const int32_t label : samples.labels())
    if (const auto row = rows.lower_bound(label); row != rows.end() && row->first == label)
      soft.append_range(rows.extract(row).mapped());
  if (rows.empty() && !soft.empty() && std::ssize(soft) == samples.count() * samples.classes())
    return Dataset(std::move(contents));
  doubt(are_listed ? "dataset.json" : kSoftLabelsFile);
  return samples;
}

/// Returns options that read the samples at `source` in the format of the `real` data, which were read with `like`.
ReadOptions options_for_samples(const std::string& source, const Dataset& real, const ReadOptions& like) {
  ReadOptions options =
      ListOptions{.follow_links = like.follow_links, .skip_bad = like.skip_bad, .reads_generated_samples = true};
  options.resize = like.resize;
  options.slice_axis = like.slice_axis;
  options.keeps_rgb = true;
  // Image files are resized to match the real images. Arrays keep their shape.
  if (!real.is_points() && detect_format(source).kind != "arrays") {
    options.size = real.height();
    options.width = real.width();
    options.channels = real.channels() == 4 ? 4 : 0;  // 0 keeps gray or RGB, which with_channels() converts later.
  }
  const PixelInfo& real_pixels = real.pixel_info();
  const bool has_volumes = real_pixels.depth > 0;  // Their slices are stored as channels.
  if (has_volumes && detect_format(source).kind == "folder") options.depth = real.channels();
  if (real_pixels.slice_axis != PixelInfo().slice_axis) options.slice_axis = real_pixels.slice_axis;
  if (real_pixels.window && !options.windows_each_file() && needs_window(source, options))
    options.window = *real_pixels.window;
  return options;
}

/// Returns true if the packed file at `path` has tensors that read_packed() ignores.
bool has_other_tensors(const std::string& path) {
  const SafetensorsFile file = SafetensorsFile::open(path);
  static const std::set<std::string> kKnown = {"images", "labels", "masks", "attributes", "soft_labels"};
  return std::ranges::any_of(file.tensors(), [](const SafeTensor& tensor) { return !kKnown.contains(tensor.name); });
}

}  // namespace

bool holds_generator(const std::string& source) {
  const std::filesystem::path path(source);
  if (const Folder folder(source); is_directory(path))
    return folder.has("config.toml") || folder.has(kStatusLockFile) || folder.has("generator.safetensors") ||
           folder.has("model.safetensors");
  if (path.extension() != ".safetensors") return false;
  const FileKind kind = SafetensorsFile::open(source).kind();
  return kind != FileKind::kForeign && kind != FileKind::kDataset;
}

std::optional<Dataset> load_samples(const std::string& source, const Dataset& real, const ReadOptions& like,
                                    std::vector<std::string>* doubts) {
  if (holds_generator(source)) return std::nullopt;
  ReadOptions options = options_for_samples(source, real, like);
  const bool is_packed = is_packed_file(source, options);
  if (doubts && is_packed && has_other_tensors(source))
    doubts->push_back("The samples come with other tensors, which were not audited. Remove them.");
  if (doubts && !is_packed) options.on_read = [&](const RawSource& raw) { note_unread_samples(source, raw, *doubts); };
  // A source such as "ring" is a file here, and not the built-in dataset.
  const std::string path = is_synthetic(source) ? "./" + source : source;
  const DataSource splits = load_data(path, /*seed=*/1, options);
  const Dataset samples = doubts ? with_stored_soft_labels(splits.train, Folder(source), *doubts) : splits.train;
  if (!real.is_float()) return with_channels(as_pixels(samples, real.pixel_info().window), real.channels());
  if (samples.is_float()) warn_about_pixels(real.pixel_info(), real.name(), samples.pixel_info(), source);
  return samples.is_float() ? rescale(samples, real.units()) : samples;
}

}  // namespace agon::app
