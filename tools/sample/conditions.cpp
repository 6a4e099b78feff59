#include "tools/sample/conditions.h"

#include <filesystem>
#include <nlohmann/json.hpp>
#include <numeric>

#include "algorithms/train/run_files.h"
#include "datasets/convert/codecs/decode.h"
#include "datasets/convert/convert.h"
#include "datasets/convert/decode/image_files.h"
#include "datasets/convert/formats/folder.h"
#include "datasets/convert/import_steps.h"
#include "datasets/convert/list/file_kinds.h"
#include "datasets/convert/list/image_list.h"
#include "datasets/convert/list/links.h"
#include "datasets/convert/list/path_pattern.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/image/image.h"
#include "datasets/masks.h"
#include "datasets/raw_split.h"
#include "engine/config/toml.h"
#include "engine/io/safetensors.h"
#include "engine/io/untrusted_json.h"
#include "engine/text.h"
#include "tools/app/sample_files.h"
#include "tools/app/sources.h"

namespace agon::app {
namespace {

/// Reads the input images (conditions) of an image-to-image model in the way that its training data were read. Unlike a
/// dataset reader, it reads each file on its own, because new inputs follow no folder layout and may differ in size.
class ConditionReader {
 public:
  ConditionReader(const SampleArguments& arguments, const SamplingSpec& spec, bool takes_any_size,
                  const Frontend& frontend)
      : arguments_(arguments),
        spec_(spec),
        frontend_(frontend),
        input_(spec.network->input(spec.network->inputs() - 1)) {
    if (const std::string run = run_folder_of(arguments.source); !run.empty())
      run_data_ = recorded_settings(run).value("data", run_data_);
    choose_options();
    choose_half_and_pattern();
    choose_size(takes_any_size);
    choose_masks();
  }

  /// Returns the first `count` images. Throws Error(kData) if there are none, or for a bad file without --skip-bad.
  std::vector<ConditionImage> list(int64_t count) {
    const ReadingReport report(options_);
    const auto tree = std::make_shared<const FileTree>(open_file_tree(arguments_.conditions));
    check_links(*tree, options_);
    std::vector<SkippedFile> skipped = tree->skipped;
    std::vector<ConditionImage> images;
    count_stems(*tree);
    const PathPattern pattern(pattern_);
    for (const FileTree::File& file : tree->files) {
      if (std::ssize(images) >= count) break;
      if (!pattern_.empty() && !pattern.match(file.path)) {
        skipped.push_back({tree->prefix + file.path, "matches no pattern"});
        continue;
      }
      const std::string path = tree->prefix + file.path;
      try {
        if (!file.error.empty()) fail(ErrorCode::kData, "cannot read {}: {}", path, file.error);
        if (is_image_file(*tree, file))
          append(tree, file.path, images);
        else
          skipped.push_back({path, "not an image"});
      } catch (const Error& error) {
        if (error.code() != ErrorCode::kData || !options_.skip_bad) throw;
        frontend_.print("agon: skipped: {}\n", error.what());
        skipped.push_back({path, "cannot be read"});
      }
    }
    ReadingReport::add(tree->name, {}, skipped);
    if (images.empty()) fail(ErrorCode::kData, "expected images that can be read in {}, found none", tree->name);
    if (std::ssize(images) > count) images.resize(count);
    number_equal_names(images);
    return images;
  }

 private:
  /// Returns `path` without its extension. The double extension .nii.gz is removed as a whole.
  static std::string stem_of(std::filesystem::path path) {
    if (path.replace_extension().extension() == ".nii") path.replace_extension();
    return path;
  }

  /// Counts how often each lowercase stem occurs among the images, and among folders whose names have an extension. An
  /// output is named after its input's stem, so append() keeps the extension if a stem occurs more than once.
  void count_stems(const FileTree& tree) {
    for (const FileTree::File& file : tree.files) {
      if (has_image_suffix(file.path)) ++stems_[ascii_lower(stem_of(file.path))];
      for (auto folder = std::filesystem::path(file.path).parent_path(); folder.has_filename();
           folder = folder.parent_path())
        if (folder.has_extension()) ++stems_[ascii_lower(stem_of(folder))];
    }
  }

  /// Makes the names of `images` unique, ignoring case, by appending _2, _3, ... to repeated names.
  void number_equal_names(std::vector<ConditionImage>& images) const {
    std::set<std::string> taken;  // all names, which a numbered name must avoid
    std::set<std::string> seen;
    for (const ConditionImage& image : images) taken.insert(ascii_lower(image.name));
    for (ConditionImage& image : images) {
      if (seen.insert(ascii_lower(image.name)).second) continue;
      const std::string name = take_numbered_name(image.name, 2, taken);
      frontend_.print("agon: the name {} is taken, so a second image with it becomes {}\n", image.name, name);
      image.name = name;
    }
  }

  /// Returns the text of the run's setting data.KEY, or "".
  std::string run_text(const char* key) const {
    const nlohmann::json value = run_data_.value(key, nlohmann::json());
    return value.is_string() ? value.get<std::string>() : "";
  }

  /// Sets options_ from the run's settings that say how pixels are read, overridden by the user's flags. Settings that
  /// allow access to other files, such as data.root, are not taken from the run.
  void choose_options() {
    std::vector<std::string> assignments{fmt::format("data.slice_axis={}", spec_.pixels.slice_axis),
                                         fmt::format("data.depth={}", spec_.pixels.depth)};
    for (const char* key : {"resize", "mask_classes", "mask_ignore", "mask_threshold"})
      if (run_data_.contains(key)) assignments.push_back(fmt::format("data.{}={}", key, to_toml(run_data_[key])));
    const bool has_size = !arguments_.size.empty() && arguments_.size != kOriginalSize;
    assignments.push_back("data.size=" +
                          (has_size ? arguments_.size : fmt::format("{}x{}", input_.height, input_.width)));
    std::ranges::copy(arguments_.reading, std::back_inserter(assignments));
    options_ = data_options(assignments);
    if (spec_.pixels.window)
      options_.window = *spec_.pixels.window;
    else if (run_text("window") == "each")
      options_.window = WindowOfEachFile();
    options_.hold_out = false;
  }

  /// Decides which files to read, and which half of side-by-side pairs. The run's own choices apply only to its data.
  void choose_half_and_pattern() {
    pattern_ = std::exchange(options_.images, "");  // list() matches it, because the reader gets one file at a time.
    const std::string data = run_text("path");
    const std::string half = run_text("paired");
    const bool was_paired = options_.paired.empty() && (half == "left" || half == "right");
    const bool is_training_data = std::filesystem::is_directory(data) && !leaves_folder(arguments_.conditions, data);
    // The run trained on side-by-side pairs. Its own files are known to be such pairs, but new files may not be.
    if (was_paired && is_training_data)
      options_.paired = half;
    else if (was_paired)
      unstated_half_ = half;
    // The run's pattern for conditions is relative to its data folder, so it applies only to that very folder.
    if (pattern_.empty() && is_training_data && !leaves_folder(data, arguments_.conditions))
      pattern_ = run_text("conditions");
  }

  /// Decides whether images keep their own size. By default, they do if the caller `takes_any_size` and the model has
  /// trained on random crops or changes the size, as in super-resolution.
  void choose_size(bool takes_any_size) {
    if (!takes_any_size && !arguments_.size.empty())
      fail(ErrorCode::kUsage, "--size is for a folder of translated images; end --out in /, and remove --interpolate");
    const Shape& output = spec_.network->output();
    const bool has_learned_patches =
        options_.resize == Resize::kRandomCrop || output.height != input_.height || output.width != input_.width;
    const bool keeps_size_by_default = takes_any_size && arguments_.size.empty() && has_learned_patches;
    if (arguments_.size == kOriginalSize || keeps_size_by_default) options_.size = options_.width = 0;
    if (options_.resize == Resize::kRandomCrop) options_.resize.reset();
  }

  /// Decides whether the files are read as segmentation masks, and if so sets mask_values_. They are if the model's
  /// file records mask values that encode to as many channels as its input has, unless the user passes --masks none.
  void choose_masks() {
    const std::string masks = std::exchange(options_.masks, "");
    if (!masks.empty() && masks != "none")
      fail(ErrorCode::kUsage, "--masks is {}, expected none; pass the folder of the masks as --conditions", masks);
    const std::string text = SafetensorsFile::open(generator_file(arguments_.source)).metadata("mask_values");
    if (masks.empty() && !text.empty())
      for (const UntrustedJson& value : UntrustedJson::parse(text, "the model's mask_values").list(1, kMaxMaskClasses))
        mask_values_.push_back(static_cast<uint8_t>(value.integer(0, 255)));
    if (mask_values_.empty() || AnnotationInfo{.mask_values = mask_values_}.mask_channels() != input_.channels) {
      mask_values_.clear();
      options_.mask_classes.clear();
      options_.mask_threshold.reset();
      return;
    }
    frontend_.print("agon: reading the files as masks, which the run's data had; --masks none reads them as images\n");
    options_.reads_generated_samples = true;  // Read as for generated samples, where a mask may be mostly foreground.
    if (mask_values_.size() > 2 && options_.mask_classes.empty()) {  // One mask need not have all classes.
      options_.mask_classes.assign(mask_values_.begin(), mask_values_.end());
      if (mask_values_.back() != kIgnoredPixel) options_.mask_ignore.push_back(kIgnoredPixel);
    }
    std::iota(mask_values_.begin(), mask_values_.end(), 0);  // Decoded masks hold the class indices 0, 1, ...
  }

  /// Throws Error(kData) if the file `name` looks like a side-by-side pair, as the run's training images were, and the
  /// user has not said with --paired how to read it.
  void check_is_single(const ImageHeader& header, const std::string& name) const {
    const auto has_double_aspect_ratio = [&] {
      return header.width * input_.height == 2 * header.height * input_.width;
    };
    if (!unstated_half_.empty() && has_double_aspect_ratio())
      fail(ErrorCode::kData,
           "{} is twice as wide as the model's input, like the pairs that it was trained on; pass --paired {} to read "
           "that half, or --paired no to read all of it",
           name, unstated_half_);
  }

  /// Returns the number of channels to convert a file to, or 0 to keep those that it has. A file may hold either the
  /// condition alone, or a whole training sample, whose last channels are the condition.
  int64_t channels_of(const ImageHeader& header) const {
    if (!mask_values_.empty()) return 1;
    if (header.has_bands || header.stacked > 1 || options_.depth > 0) return 0;
    const bool is_sample =
        spec_.condition_channels > 0 && !options_.splits_halves() && header.channels == spec_.sample.channels;
    const int64_t channels = is_sample ? spec_.sample.channels : input_.channels;
    return is_drawable(channels) ? channels : 0;
  }

  /// Opens the file at `path` in `tree` as a dataset with one sample for each of its frames.
  RawSplit open_frames(const std::shared_ptr<const FileTree>& tree, const std::string& path) const {
    const std::string name = tree->prefix + path;
    const ImageHeader header =
        read_image_header(tree->read(path, SIZE_MAX).bytes, name, {.slice_axis = options_.slice_axis});
    check_is_single(header, name);
    ReadOptions options = options_;
    options.channels = channels_of(header);
    // An intensity window applies only to images with more than 8 bits per value.
    if (!header.is_high_depth && options.fixed_window()) options.window = std::monostate();
    const auto read = [&](const SourceFiles&, const ReadOptions& read_options) {
      ImageFiles files{.name = tree->name,
                       .train = {{.name = name, .mask = mask_values_.empty() ? "" : name}},
                       .read = [tree](const std::string& file) {
                         return tree->read(file.substr(std::min(file.size(), tree->prefix.size())), SIZE_MAX);
                       }};
      return mask_values_.empty() ? read_image_files(std::move(files), read_options, read_options)
                                  : require_import("reading masks").read_paired_files(std::move(files), read_options);
    };
    return read_raw({.read = read}, name, options).train;
  }

  /// Appends the image, or each frame, of the file at `path` in `tree`.
  void append(const std::shared_ptr<const FileTree>& tree, const std::string& path,
              std::vector<ConditionImage>& images) {
    const auto whole = std::make_shared<const RawSplit>(open_frames(tree, path));
    const std::shared_ptr<const RawSplit> split = whole->conditions ? whole->conditions : whole;
    check(*split, tree->prefix + path);

    const std::string stem = stems_[ascii_lower(stem_of(path))] > 1 ? path : stem_of(path);  // a.png beside a.jpg
    const Shape shape{split->height, split->width, input_.channels};
    for (int32_t frame = 0; frame < split->count; ++frame) {
      const auto decode = [split, frame, shape, mask_values = mask_values_] {
        const Dataset image = with_mask_channels(in_memory(subset(*split, {frame})), mask_values);
        std::vector<float> values(shape.size());
        detail::conditions_of(image, {.condition_channels = shape.channels})(0, values.data());
        return values;
      };
      images.push_back({stem + (split->count > 1 ? fmt::format("_{:04}", frame) : ""), shape, decode});
    }
  }

  /// Throws Error(kData) if the decoded file `name` has too many mask classes, or channels that the model cannot take.
  void check(const RawSplit& split, const std::string& name) const {
    if (const size_t classes = split.annotations.mask_values.size(); classes > mask_values_.size())
      fail(ErrorCode::kData,
           "expected at most {} classes in the mask {}, as in training, found {}; list them with --mask-classes",
           mask_values_.size(), name, classes);
    const int64_t channels = split.channels;
    const bool is_whole_sample = spec_.condition_channels != 0 && channels == spec_.sample.channels;
    if (mask_values_.empty() && channels != input_.channels && !is_whole_sample)
      fail(ErrorCode::kData, "expected {} channels in {}, as the model takes, found {}; convert the file",
           input_.channels, name, channels);
  }

  static constexpr const char* kOriginalSize = "original";

  const SampleArguments& arguments_;
  const SamplingSpec& spec_;
  const Frontend& frontend_;
  const Shape input_;
  nlohmann::json run_data_ = nlohmann::json::object();  // the run's section [data]
  ReadOptions options_;
  std::vector<uint8_t> mask_values_;      // empty unless the files are masks
  std::map<std::string, int64_t> stems_;  // see count_stems()
  std::string pattern_;                   // path pattern of the files to read; empty: all files
  std::string unstated_half_;             // data.paired of the run, if it may or may not apply to these files
};

}  // namespace

std::string take_numbered_name(const std::string& name, int64_t number, std::set<std::string>& taken) {
  while (!taken.insert(ascii_lower(fmt::format("{}_{}", name, number))).second) ++number;
  return fmt::format("{}_{}", name, number);
}

bool holds_image_files(const std::string& path) {
  std::error_code ignored;
  return (std::filesystem::is_directory(path, ignored) ||
          (std::filesystem::is_regular_file(path, ignored) && !is_zip_or_tar(path))) &&
         has_images(path);
}

std::vector<ConditionImage> list_condition_images(const SampleArguments& arguments, const SamplingSpec& spec,
                                                  int64_t count, bool takes_any_size, const Frontend& frontend) {
  if (!spec.units.empty())
    fail(ErrorCode::kData,
         "expected an array as --conditions, because the generator was trained on one, but {} holds image files",
         arguments.conditions);
  return ConditionReader(arguments, spec, takes_any_size, frontend).list(count);
}

}  // namespace agon::app
