// Turns a list of image files into a dataset. Headers are read first, and pixels are decoded on demand. Files are
// decoded ahead only to find all bad ones, to choose the held-out ones or a window, or to look for transparency.
#include "datasets/convert/decode/image_files.h"

#include <fmt/ranges.h>
#include <algorithm>
#include <atomic>
#include <cmath>
#include <list>
#include <map>
#include <mutex>
#include <numbers>
#include <random>
#include <set>

#include "datasets/convert/codecs/decode.h"
#include "datasets/convert/decode/window.h"
#include "datasets/convert/doubt.h"
#include "datasets/convert/list/links.h"
#include "datasets/held_out.h"
#include "datasets/image/image.h"
#include "datasets/parallel.h"
#include "datasets/pixel_text.h"
#include "engine/io/checksum.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

constexpr int64_t kDefaultSide = 64;  // pixels, for images of mixed sizes
constexpr int64_t kMaxStackValues = 1 << 28;
constexpr int64_t kMaxCommonSide = 256;  // pixels; up to this, images of mixed sizes get the majority's

bool has_alpha(int64_t channels) { return channels % 2 == 0; }
bool has_alpha(const ImageHeader& header) { return !header.has_bands && has_alpha(header.channels); }

/// Returns true if a file is worth decoding at a reduced size, when it shrinks anyway.
bool is_reducible(const ImageHeader& header) {
  return header.reducible_from > 0 && std::min(header.height, header.width) > kDefaultSide;
}

int64_t reduced(int64_t pixels, int reduction) { return (pixels + reduction - 1) / reduction; }

/// Returns the central square of an image with this `header`, in the pixels of a frame that is smaller by `reduction`.
ImageBox central_square(const ImageHeader& header, int reduction) {
  const int64_t side = std::min(header.height, header.width);
  // If the size is no multiple of `reduction`, the last reduced pixel is only partly inside the image. A flip moves
  // that pixel to the front, which shifts the image by the missing part.
  const auto margin = [&](int64_t size, bool flips) {
    const int64_t shift = flips ? (reduction - size % reduction) % reduction : 0;
    return static_cast<double>((size - side) / 2 + shift) / reduction;
  };
  const double size = static_cast<double>(side) / reduction;
  return {margin(header.height, header.flips_rows), margin(header.width, header.flips_columns), size, size};
}

bool is_padding(const Frame& frame, float value) {
  return frame.padding && value >= frame.padding->low && value <= frame.padding->high;
}

bool has_nan(const Frame& frame) {
  return std::ranges::any_of(frame.values, [](float value) { return std::isnan(value); });
}

/// Lists the most frequent texts with their counts, such as "CT (12) and MR (3)".
std::string most_frequent(const std::map<std::string, int64_t>& counts) {
  constexpr size_t kShown = 4;
  std::vector<std::pair<std::string, int64_t>> sorted(counts.begin(), counts.end());
  std::ranges::stable_sort(sorted, {}, [](const auto& one) { return -one.second; });
  std::vector<std::string> texts;
  for (size_t i = 0; i < std::min(sorted.size(), kShown); ++i)
    texts.push_back(fmt::format("{} ({})", sorted[i].first, sorted[i].second));
  if (sorted.size() > kShown) texts.push_back(fmt::format("{} more", sorted.size() - kShown));
  return format_list(texts);
}

/// Composites an image on white and drops its alpha channel. Blends without gamma correction, as browsers do.
void flatten_alpha(Image& image) {
  const int64_t colors = --image.channels;
  const uint8_t* from = image.pixels.data();
  uint8_t* to = image.pixels.data();
  for (int64_t p = 0; p < image.height * image.width; ++p, from += colors + 1)
    for (int64_t c = 0, opacity = from[colors]; c < colors; ++c)
      *to++ = static_cast<uint8_t>((from[c] * opacity + 255 * (255 - opacity) + 127) / 255);
  image.pixels.resize(image.height * image.width * colors);
}

/// Converts an interleaved image [height, width, 1 to 4] to `planes` [channels, height, width] in gray (1), RGB (3) or
/// RGBA (4). A missing alpha channel becomes opaque.
void write_planes(const Image& image, int64_t channels, uint8_t* planes) {
  const int64_t area = image.height * image.width;
  const int64_t step = image.channels;
  const uint8_t* const pixels = image.pixels.data();
  for (int64_t c = 0; c < channels; ++c, planes += area) {
    if (c == 3 && !has_alpha(step)) {
      std::fill_n(planes, area, 255);
    } else if (channels == 1 && step >= 3) {
      for (int64_t p = 0; p < area; ++p)
        planes[p] = gray_of(pixels[p * step], pixels[p * step + 1], pixels[p * step + 2]);
    } else {
      const int64_t color_channel = step >= 3 ? c : 0;  // A gray image fills all three colors.
      const int64_t source = c == 3 ? step - 1 : color_channel;
      for (int64_t p = 0; p < area; ++p) planes[p] = pixels[p * step + source];
    }
  }
}

/// Returns one band of an image with any number of them.
Image band_of(const Image& image, int64_t band) {
  Image gray{image.height, image.width, 1, std::vector<uint8_t>(image.height * image.width)};
  for (size_t p = 0; p < gray.pixels.size(); ++p) gray.pixels[p] = image.pixels[p * image.channels + band];
  return gray;
}

/// Copies a gray frame into one of the `bands` of `stack`.
template <class T>
void set_band(const std::vector<T>& gray, int64_t band, int64_t bands, std::vector<T>& stack) {
  stack.resize(gray.size() * bands);
  for (size_t p = 0; p < gray.size(); ++p) stack[p * bands + band] = gray[p];
}

/// Merges each run of ImageHeader::stacked gray frames, such as the slices of a volume, into the channels of one frame.
class SliceStacker {
 public:
  /// Keeps a reference to `header`.
  explicit SliceStacker(const ImageHeader& header) : header_(header) {}

  /// Adds the next slice. If it completes a run, replaces its contents by the merged frame, and returns true.
  bool add(Frame& slice) {
    // If the numbers of slices and channels differ, each channel takes the slice that is nearest to its center.
    for (int64_t band = 0; band < header_.channels; ++band) {
      const int64_t nearest_slice = (2 * band + 1) * header_.stacked / (2 * header_.channels);
      if (nearest_slice != next_slice_) continue;
      set_band(slice.values, band, header_.channels, merged_.values);
      set_band(slice.pixels, band, header_.channels, merged_.pixels);
    }
    next_slice_ = (next_slice_ + 1) % header_.stacked;
    if (next_slice_ != 0) return false;
    slice.values = std::exchange(merged_.values, {});
    slice.pixels = std::exchange(merged_.pixels, {});
    return true;
  }

 private:
  const ImageHeader& header_;
  int64_t next_slice_ = 0;
  Frame merged_;
};

/// Returns the image_key() of a decoded `frame` of a file with this `header`. May take the frame's pixels.
uint64_t key_of_frame(const ImageHeader& header, Frame& frame) {
  if (header.is_high_depth) {
    const int64_t area = header.height * header.width;
    std::vector<float> planes(frame.values.size());  // [C, H, W], transposed from [H, W, C]
    for (int64_t i = 0; i < std::ssize(planes); ++i) planes[i] = frame.values[i % area * header.channels + i / area];
    return image_key(planes, header.channels);
  }
  Image image{header.height, header.width, header.channels, std::move(frame.pixels)};
  if (header.has_bands) return image_key(image.pixels, /*channels=*/1);  // Bands are hashed as they are stored.
  if (has_alpha(header)) flatten_alpha(image);
  std::vector<uint8_t> planes(image.pixels.size());
  write_planes(image, image.channels, planes.data());
  return image_key(planes, image.channels);
}

/// Inspects the image files of a dataset, chooses a common size, number of channels and window, and decodes the images
/// on demand. The training and the test split share one ImageSet.
///
/// A high-depth image has more than 8 bits per value. Its "window" is the range of values that is mapped to 0..255.
class ImageSet {
 public:
  ImageSet(ImageFiles listing, const ReadOptions& options) : listing_(std::move(listing)), options_(options) {
    files_.reserve(listing_.train.size() + listing_.test.size());
    for (const ImageFiles::Entry& entry : listing_.train) files_.push_back({.entry = &entry});
    for (const ImageFiles::Entry& entry : listing_.test) files_.push_back({.entry = &entry, .is_test = true});
  }

  /// Inspects the files and returns the dataset's splits. `self` must point to this object; the splits keep it alive to
  /// decode their images.
  RawSource read(const std::shared_ptr<ImageSet>& self) {
    read_headers();
    drop_files_without_pixels();
    if (!options_.keep_burned_in_text) {
      drop_burned_in_text();
      drop_accessory_images();
    }
    if (options_.skip_bad)
      drop_bad_files();
    else if (std::ranges::any_of(files_, &File::is_bad))
      fail_for_bad_files();
    if (!has_training_files())
      fail(ErrorCode::kData, "expected training images that can be decoded in {}, found none", listing_.name);
    note_unread_parts();
    group_by_patient();
    choose_channels();
    choose_size();
    RawSource source{.train = make_split(self, /*is_test=*/false), .skipped = std::move(listing_.skipped)};
    if (has_test_files()) source.test = make_split(self, /*is_test=*/true);
    choose_window(source);
    note_windows();
    survey_values();
    note_declared_properties();
    note_field_of_view();
    note_conversions();
    note_alpha_weighting();
    check_dropped_transparency();
    source.train.findings = findings_;
    source.train.pixel_info = info_;
    return source;
  }

 private:
  struct File {
    const ImageFiles::Entry* entry = nullptr;
    bool is_test = false;
    ImageHeader header;  // after stack_frames()
    uint64_t key = 0;    // see RawSplit::keys; 0 until hash_files() if the file is in no group
    int64_t first = 0;   // index of its first sample in its split
    bool group_is_stated = false;
    std::optional<Window> window;  // with --window each
    std::string error;

    bool is_bad() const { return !error.empty(); }
  };

  bool has_training_files() const { return !files_.empty() && !files_.front().is_test; }
  bool has_test_files() const { return !files_.empty() && files_.back().is_test; }

  /// Returns the number of samples that a file gives.
  int64_t samples_of(const File& file) const {
    return file.header.frames * options_.crops_of(file.header.height, file.header.width);
  }

  /// Holds the converted samples of a file with several.
  struct Volume {
    std::mutex decoding;
    std::vector<uint8_t> images;  // [samples, channels, height, width]
    int64_t reads = 0;            // guarded by cache_guard_
  };

  /// Decodes `file`, and calls take(index, frame) for each frame of the selected volume. Slices that stack_frames() has
  /// declared to be channels are first merged into one frame. Each side shrinks by the factor `reduction`.
  void decode(const File& file, const std::function<void(int64_t, Frame&)>& take, int reduction = 1) const {
    const std::string& name = file.entry->name;
    const ImageHeader& header = file.header;
    const auto check = [&](bool as_in_header) {
      if (!as_in_header) fail(ErrorCode::kData, "{} does not match its header, or changed while it was read", name);
    };
    const FileBytes contents = listing_.read(name);
    const int64_t first_of_volume = listing_.volume * header.frames;
    const int64_t total_frames = listing_.volumes * header.frames;
    const int64_t frame_size = reduced(header.height, reduction) * reduced(header.width, reduction) * header.channels;
    int64_t frames_seen = 0;
    SliceStacker stacker(header);
    decode_frames(contents.bytes, name, {.slice_axis = options_.slice_axis, .reduction = reduction}, [&](Frame& frame) {
      if (header.stacked > 1) {
        check(std::ssize(frame.values) + std::ssize(frame.pixels) == header.height * header.width);
        const bool is_complete = stacker.add(frame);
        if (!is_complete) return;
      }
      const int64_t size = header.is_high_depth ? std::ssize(frame.values) : std::ssize(frame.pixels);
      check(frames_seen < total_frames && size == frame_size);
      const int64_t index_in_volume = frames_seen - first_of_volume;
      ++frames_seen;
      if (index_in_volume >= 0 && index_in_volume < header.frames) take(index_in_volume, frame);
    });
    check(frames_seen == total_frames);
  }

  /// Calls `inspect` for each file, in parallel.
  void for_each_file(const char* action, const std::function<void(File&)>& inspect) {
    ParallelPass(fmt::format("{} {}", action, listing_.name), std::ssize(files_))
        .run(std::ssize(files_), [&](int64_t i) { inspect(files_[i]); });
  }

  /// Works like for_each_file(), but records bad data in File::error and goes on.
  void try_each_file(const char* action, const std::function<void(File&)>& inspect) {
    for_each_file(action, [&](File& file) {
      try {
        if (!file.is_bad()) inspect(file);
      } catch (const Error& error) {
        if (error.code() != ErrorCode::kData) throw;
        file.error = error.what();
      }
    });
  }

  /// Reads the header of each file into File::header, or the reason why that fails into File::error.
  void read_headers() {
    try_each_file("reading the headers in", [&](File& file) {
      const FileBytes contents = listing_.read(file.entry->name);
      if (is_lfs_pointer(contents.bytes))
        fail(ErrorCode::kData, "{} is a Git LFS pointer, and not the file itself; {}", file.entry->name, kLfsAdvice);
      file.header = read_image_header(contents.bytes, file.entry->name, {.slice_axis = options_.slice_axis});
      // If the volumes of a 4D file are channels, only one of them is read here, so the header describes that one.
      file.header.frames /= listing_.volumes;
      if (listing_.volumes > 1) file.header.volumes = 1;
      stack_frames(file);
    });
  }

  /// Rewrites the header of `file` so that several frames count as the channels of one image. This applies to the
  /// slices of a volume with --depth, and to the channels of an ImageJ stack.
  void stack_frames(File& file) const {
    ImageHeader& header = file.header;
    if (header.frames == 0 || (options_.depth == 0 && header.stacked == 1)) return;
    if (options_.depth > 0) {
      if (header.frames == 1 || header.channels * header.stacked > 1 || header.volumes > 1)
        fail(ErrorCode::kData, "expected one gray volume in {} for --depth, found {}; convert it to a 3D NIfTI file",
             file.entry->name, header.frames == 1 ? "a single image" : "several channels or volumes");
      if (header.frames != options_.depth)
        header.note = "the number of slices differs from --depth, so slices are left out or repeated";
      header.stacked = header.frames;
    }
    header.frames /= header.stacked;
    header.channels = options_.depth > 0 ? options_.depth : header.stacked;
    header.has_bands = true;
    if (header.height * header.width * header.channels > kMaxStackValues)
      fail(ErrorCode::kData, "expected at most {} values in an image of {}, found {} x {} x {}; resize it first",
           kMaxStackValues, file.entry->name, header.channels, header.height, header.width);
  }

  /// Skips valid files that are not images, such as DICOMDIR.
  void drop_files_without_pixels() {
    const auto is_empty = [](const File& file) { return !file.is_bad() && file.header.frames == 0; };
    for (const File& file : files_)
      if (is_empty(file)) listing_.skipped.push_back({file.entry->name, file.header.note});
    std::erase_if(files_, is_empty);
  }

  static bool has_burned_in_text(const File& file) { return file.header.has_burned_in_text; }

  void drop_burned_in_text() {
    for (const File& file : files_)
      if (has_burned_in_text(file)) listing_.skipped.push_back({file.entry->name, kBurnedInReason});
    if (std::erase_if(files_, has_burned_in_text) > 0 && !has_training_files())
      fail(ErrorCode::kData, "no training image is left in {}: each {}", listing_.name, kBurnedInReason);
  }

  /// Skips the localizers (scout images) and screenshots that a scanner exports with its slices, unless they number
  /// more than a quarter of the CT, MR and PET slices.
  void drop_accessory_images() {
    const auto is_accessory = [](const File& file) {
      return file.header.is_accessory && (file.entry->mask + file.entry->condition).empty() &&
             file.entry->contrasts.empty();
    };
    const auto slices = std::ranges::count_if(files_, [](const File& file) {
      const std::string& modality = file.header.declared.modality;
      return !file.header.is_accessory && (modality == "CT" || modality == "MR" || modality == "PT");
    });
    if (4 * std::ranges::count_if(files_, is_accessory) > slices) return;
    for (const File& file : files_)
      if (is_accessory(file))
        listing_.skipped.push_back({file.entry->name, "a localizer or screenshot; --keep-burned-in-text keeps it"});
    std::erase_if(files_, is_accessory);
  }

  /// Adds findings that count the files which are only partly read, such as animations, or whose pixels need a warning.
  void note_unread_parts() {
    constexpr double kMaxLogAspect = 0.05;  // Pixels count as square if their sides differ by up to about 5%.
    std::map<std::string, int64_t> partly_read, doubtful;  // numbers of files, by message
    for (const File& file : files_) {
      if (!file.header.note.empty()) ++partly_read[file.header.note];
      if (file.header.volumes > 1) ++doubtful["the time points or contrasts of a 4D volume become separate images"];
      for (const std::string& remark : file.header.remarks) ++doubtful[remark];
      if (std::abs(std::log(file.header.pixel_aspect)) > kMaxLogAspect)
        ++doubtful["the pixels are not square, and are not resampled, so shapes are distorted"];
    }
    const auto add = [&](Finding::Kind kind, const std::string& text, int64_t count) {
      findings_.push_back({kind, fmt::format("In {} {}, {}.", count, count == 1 ? "file" : "files", text)});
    };
    for (const auto& [text, count] : partly_read) add(Finding::kPartlyRead, text, count);
    for (const auto& [text, count] : doubtful) add(Finding::kDoubtfulPixels, text, count);
    if (const auto count = std::ranges::count_if(files_, has_burned_in_text))
      add(Finding::kBurnedInText, "identifying text is declared to be burned into the pixels, and is not removed",
          count);
  }

  /// Sets File::key to the file's group, so that a patient's images stay in one split. A group that the user has stated
  /// comes first, then the PatientID in the header, then a guess from the path. If all headers have the same PatientID,
  /// it is a placeholder and is ignored.
  void group_by_patient() {
    constexpr uint64_t kNoPatient = 0;
    const auto usable_patient_id = [&](const File& file) {
      const bool has_stated_group = listing_.groups_are_given && file.entry->group_is_stated && file.entry->group != 0;
      return has_stated_group ? kNoPatient : file.header.patient;
    };
    std::set<uint64_t> patients;
    for (const File& file : files_) patients.insert(usable_patient_id(file));
    patients.erase(kNoPatient);
    const bool ids_are_real = patients.size() > 1;

    size_t files_with_patient_id = 0;
    std::set<uint64_t> train_groups, test_groups;
    for (File& file : files_) {
      const bool uses_patient_id = ids_are_real && usable_patient_id(file) != kNoPatient;
      file.key = uses_patient_id ? file.header.patient : file.entry->group;
      file.group_is_stated = uses_patient_id || file.entry->group_is_stated;
      (file.is_test ? test_groups : train_groups).insert(file.key);
      files_with_patient_id += uses_patient_id;
    }
    add_findings(findings_, shared_group_warnings(train_groups, test_groups));
    const bool some_patient_has_several_files = patients.size() < files_with_patient_id;
    if (!has_test_files() && some_patient_has_several_files)
      findings_.push_back({Finding::kLayout, "The images of a patient stay on one side of the held-out split."});
  }

  /// Returns a hash of the pixels of `file`.
  uint64_t hash_pixels(const File& file) {
    const ImageHeader& header = file.header;
    if (is_reducible(header)) {  // Such a file may never be decoded in full, so hash its compressed pixels.
      const FileBytes contents = listing_.read(file.entry->name);
      const auto pixels = contents.bytes.subspan(std::min(header.reducible_from, contents.bytes.size()));
      return checksum64(pixels.data(), pixels.size());
    }
    std::vector<uint64_t> keys;
    decode_or_fail(file, [&](int64_t, Frame& frame) { keys.push_back(key_of_frame(header, frame)); });
    // A single frame keeps its own key, so that an image is held out whether it comes from a file or from an array.
    return keys.size() == 1 ? keys.front() : checksum64(keys.data(), keys.size() * sizeof(uint64_t));
  }

  /// Sets the key of each file without a group to a hash of its pixels; the key decides whether the file is held out.
  void hash_files() {
    std::call_once(hashed_, [&] {
      for_each_file("choosing the held-out images of", [&](File& file) {
        if (file.key == 0) file.key = hash_pixels(file);
      });
    });
  }

  /// Decodes all files, because some damage does not show in a header.
  void find_bad_files() {
    std::call_once(checked_, [&] {
      try_each_file("checking the files in", [&](File& file) { decode(file, [](int64_t, Frame&) {}); });
    });
  }

  void drop_bad_files() {
    find_bad_files();
    if (std::ranges::all_of(files_, &File::is_bad)) fail_for_bad_files();
    if (const auto first = std::ranges::find_if(files_, &File::is_bad); first != files_.end())
      log_warning("skipped: {}", first->error);
    for (const File& file : files_)
      if (file.is_bad()) listing_.skipped.push_back({file.entry->name, "cannot be decoded"});
    std::erase_if(files_, [](const File& file) { return file.is_bad(); });
  }

  /// Throws Error(kData), with an example of each cause, if any files are bad. Thread-safe.
  void fail_for_bad_files() {
    find_bad_files();
    std::vector<SkippedFile> bad;
    for (const File& file : files_)
      if (file.is_bad()) bad.push_back({file.entry->name, file.error});
    if (bad.empty()) return;
    const std::string problem = bad.size() == 1
                                    ? bad.front().reason
                                    : fmt::format("{} of the {} image files in {} cannot be decoded:{}", bad.size(),
                                                  files_.size(), listing_.name, errors_by_cause(bad));
    if (bad.size() == files_.size()) throw Error(ErrorCode::kData, problem);
    throw DoubtError(problem, "Fix or remove such files, or pass --skip-bad.", "leave out such files", {"--skip-bad"});
  }

  /// Works like decode(), but reports all bad files if this one is bad.
  void decode_or_fail(const File& file, const std::function<void(int64_t, Frame&)>& take, int reduction = 1) {
    try {
      decode(file, take, reduction);
    } catch (const Error& error) {
      if (error.code() == ErrorCode::kData) fail_for_bad_files();
      throw;
    }
  }

  /// Sets the number of channels of a multi-band dataset: --channels, or else the bands of `first`. Throws Error(kData)
  /// if a file has too few bands or, without --channels, another number of them.
  void choose_bands(const File& first) {
    channels_ = options_.channels > 0 ? options_.channels : first.header.channels;
    for (const File& file : files_) {
      const int64_t file_channels = file.header.channels;
      const bool has_too_few = file.header.has_bands && file_channels < channels_;
      const bool differs = !file.header.has_bands || file_channels != channels_;
      if (options_.channels > 0 ? has_too_few : differs)
        fail(ErrorCode::kData,
             "expected {} bands in {} as in {}, found {} channels; remove one kind, or keep the first 1, 3 or 4 bands "
             "with --channels",
             channels_, file.entry->name, options_.channels > 0 ? "--channels" : first.entry->name, file_channels);
    }
    if (std::ranges::any_of(files_, [&](const File& file) { return file.header.channels > channels_; }))
      findings_.push_back(
          {Finding::kPixels, fmt::format("Only the first {} bands are read; without --channels, all are.", channels_)});
    else if (options_.depth > 0)
      info_.depth = options_.depth;
    else
      info_.bands = channels_;
  }

  /// Returns the fraction of a file's pixels that are not gray. A run of equal gray pixels counts once, so that a plain
  /// background does not dilute the result. Sets `hue` to the bright channels of the most saturated pixel, as a bit
  /// mask (1 red, 2 green, 4 blue), unless no pixel is clearly saturated.
  double colored_fraction(const File& file, int& hue) {
    constexpr int kNoise = 6;  // levels by which JPEG makes the channels of a gray differ
    const ImageHeader& header = file.header;
    if (header.channels < 3 || header.is_high_depth) return header.channels >= 3;
    int reduction = 1;
    while (is_reducible(header) && reduction < 8 && reduction * kMaxCommonSide <= std::min(header.height, header.width))
      reduction *= 2;
    int64_t colored = 0, counted = 0;
    decode_or_fail(
        file,
        [&](int64_t, Frame& frame) {
          int previous_high = -1;
          int max_chroma = 64;  // Paler pixels do not set `hue`.
          for (auto pixel = frame.pixels.begin(); pixel != frame.pixels.end(); pixel += header.channels) {
            const int low = std::min(pixel[0], std::min(pixel[1], pixel[2]));
            const int high = std::max(pixel[0], std::max(pixel[1], pixel[2]));
            const int chroma = high - low;
            const bool is_colored = chroma > kNoise;
            colored += is_colored;
            counted += is_colored || high != previous_high;
            previous_high = high;
            if (chroma > max_chroma) {
              max_chroma = chroma;
              const int middle = (low + high) / 2;
              hue = (pixel[0] > middle) + 2 * (pixel[1] > middle) + 4 * (pixel[2] > middle);
            }
          }
        },
        reduction);
    return static_cast<double>(colored) / static_cast<double>(counted);
  }

  /// Returns the ascending indices of the files in which to look for color: 64 to 512 that are spread over the dataset
  /// by the golden ratio, and the first two of each class.
  std::vector<size_t> files_to_check_for_color() const {
    const size_t count = std::min(files_.size(), std::clamp<size_t>(files_.size() / 32, 64, 512));
    const bool takes_all = count == files_.size();
    std::set<size_t> chosen;
    for (size_t i = 0; i < count; ++i)
      chosen.insert(static_cast<size_t>(std::fmod(i * std::numbers::phi, 1) * files_.size()));
    std::map<int32_t, int> seen_by_class;
    for (size_t i = 0; i < files_.size(); ++i)
      if (++seen_by_class[files_[i].entry->label] <= 2 || takes_all) chosen.insert(i);
    return std::vector<size_t>(chosen.begin(), chosen.end());
  }

  /// Returns true if most images have a colored mark, and no hue has over 80% of the marks, so that the hue may carry
  /// meaning. `hues` has that of each image (see colored_fraction()), or 0 if it has no mark.
  static bool have_marks_of_several_hues(std::vector<int> hues) {
    const size_t images = hues.size();
    std::erase(hues, 0);
    const auto is_dominant = [&](int hue) { return 5 * std::ranges::count(hues, hue) > 4 * std::ssize(hues); };
    return 2 * hues.size() > images && std::ranges::none_of(hues, is_dominant);
  }

  /// Returns true if under 2% of the pixels in a sample of the files are colored, and under a tenth in each class.
  bool looks_gray() {
    constexpr double kMaxColored = 0.02, kMaxColoredInClass = 0.1;
    constexpr double kUnit = 1 << 20;  // Fractions are summed in fixed point, so the order of threads does not matter.
    const std::vector<size_t> sample = files_to_check_for_color();
    const auto limit = static_cast<int64_t>(kMaxColored * kUnit) * std::ssize(sample);
    std::vector<int64_t> colored(sample.size());
    std::vector<int> hues(sample.size());
    std::atomic<int64_t> total = 0;
    ParallelPass("looking for color in " + listing_.name, std::ssize(sample)).run(std::ssize(sample), [&](int64_t i) {
      if (total >= limit) return;  // The answer is known, so skip the decoding.
      colored[i] = std::llround(kUnit * colored_fraction(files_[sample[i]], hues[i]));
      total += colored[i];
    });
    if (total >= limit || have_marks_of_several_hues(std::move(hues))) return false;
    std::map<int32_t, double> excess_by_class;
    for (size_t i = 0; i < sample.size(); ++i)
      excess_by_class[files_[sample[i]].entry->label] += colored[i] / kUnit - kMaxColoredInClass;
    return std::ranges::all_of(excess_by_class, [](const auto& of_class) { return of_class.second < 0; });
  }

  /// Sets the number of channels: --channels if given, else 3 if the files are really in color, and else 1.
  void choose_channels() {
    const auto with_bands = std::ranges::find_if(files_, [](const File& file) { return file.header.has_bands; });
    if (with_bands != files_.end()) return choose_bands(*with_bands);
    const auto is_color = [](const File& file) { return file.header.channels >= 3; };
    const auto color_files = std::ranges::count_if(files_, is_color);
    const int64_t default_channels = color_files > 0 ? 3 : 1;
    channels_ = options_.channels > 0 ? options_.channels : default_channels;
    if (options_.channels > 0 || color_files == 0) return;
    if (!options_.keeps_rgb && options_.masks != "last-channel" && looks_gray()) {
      if (options_.data_dependent) channels_ = 1;  // A site keeps RGB, because other sites may have color.
      findings_.push_back(
          {Finding::kPixels, fmt::format("The RGB files are gray, apart from at most a few colored marks{}",
                                         channels_ == 1 ? ", and are read as one channel; --channels 3 keeps the color."
                                                        : "; pass --channels 1 at all sites to read them as gray.")});
    } else if (2 * color_files < std::ssize(files_))
      findings_.push_back(
          {Finding::kPixels,
           fmt::format("All images are read as RGB, for {} in color among {} files; --channels 1 reads them as gray.",
                       color_files, files_.size())});
  }

  /// Sets the height and width to --size, and notes how much the file that fits worst loses by cropping.
  void use_requested_size() {
    height_ = options_.size;
    width_ = options_.width > 0 ? options_.width : options_.size;
    const auto loss = [&](const File& file) {
      return cropped_fraction(file.header.height, file.header.width, options_);
    };
    const ImageHeader& worst = std::ranges::max_element(files_, {}, loss)->header;
    note_cropping(worst.height, worst.width, options_, findings_);
  }

  /// Returns the median, over the files, of the smaller of height and width.
  int64_t median_shorter_side() const {
    std::vector<int64_t> sides;
    for (const File& file : files_) sides.push_back(std::min(file.header.height, file.header.width));
    std::ranges::sort(sides);
    return sides[sides.size() / 2];
  }

  /// Sets the height and width of the dataset's images: --size if given, else the size that all files share. Files of
  /// mixed sizes get a default size, or that of the majority if it is small.
  void choose_size() {
    if (options_.size > 0) return use_requested_size();
    std::map<std::pair<int64_t, int64_t>, size_t> sizes;  // numbers of files, by height and width
    for (const File& file : files_) ++sizes[{file.header.height, file.header.width}];
    const auto most_common = std::ranges::max_element(sizes, {}, [](const auto& size) { return size.second; });
    std::tie(height_, width_) = most_common->first;
    if (sizes.size() == 1) return;

    const bool majority_is_small =
        2 * most_common->second > files_.size() && std::max(height_, width_) <= kMaxCommonSide;
    if (options_.default_height > 0) {
      height_ = options_.default_height;
      width_ = options_.default_width;
    } else if (!options_.data_dependent) {  // All sites must arrive at the same size.
      height_ = width_ = kDefaultSide;
    } else if (!majority_is_small) {
      const int64_t median = median_shorter_side();
      height_ = width_ = std::min(kDefaultSide, median);
      if (median > kDefaultSide) median_side_ = median;
    }
    const char* method = "center-cropped and resized";
    if (options_.resize == Resize::kPad) method = "resized and padded";
    if (options_.resize == Resize::kStretch) method = "stretched";
    findings_.push_back(
        {Finding::kPixels,
         fmt::format(
             "The images have {} different sizes, and were {} to {} x {} pixels; --size and --resize change this.",
             sizes.size(), method, height_, width_)});
  }

  /// Builds the training or the test split: its labels and annotations, and callbacks that hash and decode its images.
  RawSplit make_split(const std::shared_ptr<ImageSet>& self, bool is_test) {
    RawSplit split{
        .name = listing_.name, .channels = channels_, .height = height_, .width = width_, .median_side = median_side_};
    const auto boundary = std::ranges::find_if(files_, &File::is_test);
    const std::span<File> files = is_test ? std::span(boundary, files_.end()) : std::span(files_.begin(), boundary);
    std::vector<ImageFiles::Entry> entries;
    std::vector<int64_t> frames;
    for (File& file : files) {
      const ImageFiles::Entry& entry = *file.entry;
      file.first = split.count;
      split.count += samples_of(file);
      if (split.count > INT32_MAX)
        fail(ErrorCode::kData, "expected at most {} images, found more with those in {}", INT32_MAX, entry.name);
      if (entry.label >= 0) split.labels.insert(split.labels.end(), samples_of(file), entry.label);
      entries.push_back({.group = file.key,
                         .group_is_stated = file.group_is_stated,
                         .site = entry.site,
                         .attributes = entry.attributes});
      frames.push_back(samples_of(file));
    }
    split.annotations = annotations_of(listing_, entries, frames);
    if (!split.labels.empty()) split.class_names = listing_.class_names;
    if (std::ranges::any_of(files, [](const File& file) { return file.header.frames > 1; }))
      findings_.push_back(
          {Finding::kPixels,
           fmt::format("Each frame or slice is one image: the {} {} {} {} images. --depth reads volumes.", files.size(),
                       is_test ? "test" : "image", files.size() == 1 ? "file holds" : "files hold", split.count)});
    split.keys = [self, files] {
      self->hash_files();
      std::vector<uint64_t> keys;
      for (const File& file : files) keys.insert(keys.end(), self->samples_of(file), file.key);
      return keys;
    };
    split.image = [self, files](int64_t index, uint8_t* pixels) {
      const File& file = *std::prev(std::ranges::upper_bound(files, index, {}, &File::first));
      self->read_image(file, index - file.first, pixels);
    };
    return split;
  }

  /// Sets the window (the range mapped to 0..255) of each file from the percentiles of its own values, for --window
  /// each.
  void window_each_file() {
    for_each_file("choosing the window of", [&](File& file) {
      const int64_t channels = file.header.channels;
      const int64_t colors = channels - has_alpha(file.header);
      const int64_t pixels = file.header.frames * file.header.height * file.header.width;
      const int64_t step = (pixels / kWindowSamples) | 1;  // odd, and so at least 1
      std::vector<float> sample;
      decode_or_fail(file, [&](int64_t, Frame& frame) {
        if (!file.header.is_high_depth) frame.values.assign(frame.pixels.begin(), frame.pixels.end());
        for (int64_t i = 0; i < std::ssize(frame.values); i += step * channels)
          for (const float value : std::span(&frame.values[i], colors))
            if (std::isfinite(value) && !is_padding(frame, value)) sample.push_back(value);
      });
      file.window = sample.empty() ? Window{0, 1} : own_window(std::move(sample));
    });
    info_.has_several_windows = true;
    findings_.push_back({Finding::kPixels, "Each file was mapped to 0..255 by its own percentiles 0.5 and 99.5."});
  }

  /// Holds the statistics from which the window for frames of more than 8 bits is chosen.
  struct WindowEvidence {
    std::vector<float> sample;         // pixel values; their order depends on the threads, but their percentiles do not
    std::optional<Window> type_range;  // Frame::range of the frames without a window; Window() if their ranges differ
    int64_t with_own = 0;              // number of frames whose file declares a window
  };

  /// Appends up to `count` color values of frame `index` of `file` to `sample`, at random if it has more. Skips
  /// padding.
  static void sample_frame_values(const File& file, int64_t index, const Frame& frame, int64_t count,
                                  std::vector<float>& sample) {
    const int64_t channels = file.header.channels;
    const int64_t colors = channels - has_alpha(file.header);
    const int64_t values = file.header.height * file.header.width * colors;
    std::mt19937 random(static_cast<uint32_t>(file.first + index));
    for (int64_t k = 0; k < std::min(values, count); ++k) {
      const int64_t i = values <= count ? k : static_cast<int64_t>(random()) % values;
      if (const float value = frame.values[i / colors * channels + i % colors]; !is_padding(frame, value))
        sample.push_back(value);
    }
  }

  /// Decodes all frames of more than 8 bits, of which there are `high_depth_frames`. Counts the windows that their
  /// files declare, and samples the values of the training frames that declare none.
  WindowEvidence gather_window_evidence(const RawSource& source, int64_t high_depth_frames) {
    const bool will_hold_out = !source.test && options_.data_dependent && options_.holds_out();
    const std::vector<bool> held_out = will_hold_out ? held_out_mask(source.train) : std::vector<bool>();
    const int64_t per_frame = std::max<int64_t>(16, kWindowSamples / high_depth_frames);
    std::mutex guard;
    WindowEvidence evidence;
    const auto inspect = [&](const File& file, int64_t index, const Frame& frame) {
      if (!frame.window) check_may_use_data(options_, file.entry->name);
      const std::lock_guard lock(guard);
      if (frame.window) {
        ++evidence.with_own;
        info_.window = frame.window;  // note_windows() resets it if there are others
        ++own_windows_[window_text(*frame.window)];
        return;
      }
      const bool has_same_range = !evidence.type_range || *evidence.type_range == frame.range;
      evidence.type_range = has_same_range ? frame.range : Window();
      const bool is_unseen = file.is_test || (!held_out.empty() && held_out[file.first + index]);
      if (!is_unseen) sample_frame_values(file, index, frame, per_frame, evidence.sample);
    };
    for_each_file("choosing the window of", [&](File& file) {
      if (file.header.is_high_depth)
        decode_or_fail(file, [&](int64_t index, Frame& frame) { inspect(file, index, frame); });
    });
    return evidence;
  }

  /// Chooses the window (the range mapped to 0..255) for frames of more than 8 bits: --window if given, else
  /// percentiles of the training values. Test images, and images that will be held out, do not influence it.
  void choose_window(const RawSource& source) {
    int64_t high_depth_frames = 0;
    for (const File& file : files_) high_depth_frames += file.header.is_high_depth ? file.header.frames : 0;
    if (options_.windows_each_file()) return window_each_file();
    if (const Window* fixed = options_.fixed_window()) {
      window_ = *fixed;
      findings_.push_back(
          {Finding::kPixels,
           high_depth_frames > 0
               ? fmt::format("Values of more than 8 bits were mapped to 0..255 by --window {}.", window_text(window_))
               : "--window has no effect, because no image has more than 8 bits."});
      return;
    }
    if (high_depth_frames == 0) return;

    WindowEvidence evidence = gather_window_evidence(source, high_depth_frames);
    if (evidence.with_own > 0)
      findings_.push_back({Finding::kPixels,
                           fmt::format("{} of {} images of more than 8 bits were mapped to 0..255 by their file's own "
                                       "window; --window LOW:HIGH sets one for all.",
                                       evidence.with_own, high_depth_frames)});
    if (evidence.with_own == high_depth_frames) return;
    if (evidence.sample.empty())
      fail(ErrorCode::kData,
           "only test images of {} have more than 8 bits and no window of their own; pass --window LOW:HIGH",
           listing_.name);
    window_ =
        percentile_window(std::move(evidence.sample), *evidence.type_range, options_, listing_.name, findings_, info_);
  }

  /// Records the window, and findings if the images are not all mapped to pixels in the same way.
  void note_windows() {
    const auto high_depth_files =
        std::ranges::count_if(files_, [](const File& file) { return file.header.is_high_depth; });
    if (high_depth_files == 0 || options_.windows_each_file()) return;
    if (high_depth_files < std::ssize(files_))
      findings_.push_back(
          {Finding::kDoubtfulPixels,
           fmt::format(
               "The bit depths differ: {} of the {} files have 8 bits and are not windowed, so their brightness "
               "may not match "
               "that of the others.",
               std::ssize(files_) - high_depth_files, files_.size())});
    if (own_windows_.size() > 1)
      findings_.push_back(
          {Finding::kDoubtfulPixels,
           fmt::format("The files' own windows differ, so the same value becomes different pixels: {}. If the images "
                       "share a unit, as "
                       "in CT, pass one --window LOW:HIGH.",
                       most_frequent(own_windows_))});
    const bool has_common = window_ != Window();
    if (has_common) info_.window = window_;
    info_.has_several_windows = own_windows_.size() + has_common > 1;
    if (info_.has_several_windows) info_.window.reset();
  }

  /// Describes the finite values of a file to which the common window applies, without padding and alpha.
  struct FileValues {
    Window range{INFINITY, -INFINITY};
    int64_t count = 0;
    int64_t above = 0;  // number of values above the window
    bool is_inverted = false;
  };

  /// Decodes a `file` of more than 8 bits and describes its values. Warns about NaN once per dataset. Thread-safe.
  FileValues examine_file_values(const File& file) {
    const int64_t channels = file.header.channels;
    const int64_t colors = channels - has_alpha(file.header);
    FileValues values;
    decode_or_fail(file, [&](int64_t, Frame& frame) {
      if (frame.window && !options_.fixed_window()) return;
      values.is_inverted = frame.inverted;
      if (has_nan(frame) && !warned_of_nan_.exchange(true))
        findings_.push_back(
            {Finding::kDoubtfulPixels, "a file contains NaN; such values become black", file.entry->name});
      for (auto pixel = frame.values.begin(); pixel != frame.values.end(); pixel += channels)
        for (const float value : std::span(pixel, colors)) {
          if (!std::isfinite(value) || is_padding(frame, value)) continue;
          values.range = {std::min<double>(values.range.low, value), std::max<double>(values.range.high, value)};
          ++values.count;
          values.above += value > window_.high;
        }
    });
    return values;
  }

  /// Records the range of the values to which the common window applies, and warns about files that the window does not
  /// suit. Decodes only some files of a large dataset.
  void survey_values() {
    constexpr int64_t kMaxPixels = 1 << 25, kMinFiles = 8;
    if (window_ == Window()) return;
    int64_t pixels = 0;
    for (const File& file : files_) pixels += file.header.frames * file.header.height * file.header.width;
    // Examine every step-th file. An odd step is at least 1, and reaches both of two kinds of files that alternate.
    const int64_t step = std::min(pixels / kMaxPixels, std::ssize(files_) / kMinFiles) | 1;
    std::mutex guard;
    Window total_range{INFINITY, -INFINITY};
    int64_t examined = 0, misfits = 0, inverted = 0;
    for_each_file("examining the values in", [&](File& file) {
      const int64_t file_index = &file - files_.data();
      if (!file.header.is_high_depth || file_index % step != 0) return;
      const FileValues values = examine_file_values(file);
      if (values.count == 0) return;
      const bool is_mostly_above = 4 * values.above > 3 * values.count;
      const std::lock_guard lock(guard);
      total_range = {std::min(total_range.low, values.range.low), std::max(total_range.high, values.range.high)};
      ++examined;
      misfits += uses_little_of(values.range, window_) || is_mostly_above;
      inverted += values.is_inverted;
    });
    if (examined > 0) info_.values = rounded_range(total_range);
    if (misfits > 0)
      findings_.push_back(
          {Finding::kDoubtfulPixels,
           fmt::format(
               "{} of {} files examined cover less than a twelfth of the window {}, or lie mostly above it; check that "
               "all have the same units and bit depth, or pass --window each if they have no common unit, as in MRI",
               misfits, examined, window_text(window_))});
    if (inverted > 0 && inverted < examined)
      findings_.push_back(
          {Finding::kDoubtfulPixels,
           "Files in which low values are white (MONOCHROME1) share a window with files in which they are black; their "
           "brightness matches only if --window spans all stored values."});
  }

  /// Records what the headers declare about the images, and findings where the files disagree.
  void note_declared_properties() {
    for (const auto& [name, member] : {std::pair{"intent", &PixelInfo::intent},
                                       {"modality", &PixelInfo::modality},
                                       {"orientation", &PixelInfo::orientation},
                                       {"units", &PixelInfo::units}}) {
      std::map<std::string, int64_t> values;
      for (const File& file : files_) ++values[file.header.declared.*member];
      values.erase("");
      if (!values.empty()) info_.*member = values.size() > 1 ? "mixed" : values.begin()->first;
      if (values.size() > 1)
        findings_.push_back(
            {Finding::kDoubtfulPixels, fmt::format("The files differ in {}, but are read as one kind of image: {}.",
                                                   name, most_frequent(values))});
    }
  }

  /// Records the median physical width of the images, and warns if the widths differ by more than a factor of 2.
  void note_field_of_view() {
    std::vector<double> widths_mm;
    for (const File& file : files_) {
      const double width_mm = file.header.pixel_width * static_cast<double>(file.header.width);
      const bool is_known = width_mm > 0 && width_mm < 1e30;  // A damaged header may give any number.
      if (is_known) widths_mm.push_back(width_mm);
    }
    if (!widths_mm.empty()) {
      std::ranges::sort(widths_mm);
      info_.field_of_view = parse_double(fmt::format("{:.3g}", widths_mm[widths_mm.size() / 2]));
      if (widths_mm.back() > 2 * widths_mm.front())
        findings_.push_back(
            {Finding::kDoubtfulPixels, fmt::format("By their pixel spacing, the images are from {:.3g} to "
                                                   "{:.3g} mm wide; they are not brought to one scale.",
                                                   widths_mm.front(), widths_mm.back())});
    }
  }

  /// Records how reading changes the images: the axis of slicing, the expansion of gray, and the change of shape.
  void note_conversions() {
    info_.slice_axis = options_.slice_axis;
    const auto is_gray = [](const File& file) { return file.header.channels < 3 && !file.header.has_bands; };
    info_.was_gray = channels_ > 1 && std::ranges::all_of(files_, is_gray);
    const auto is_reshaped = [&](const File& file) {
      return file.header.height * width_ != file.header.width * height_;
    };
    if (std::ranges::any_of(files_, is_reshaped)) info_.resize = options_.resize.value_or(Resize::kCrop);
  }

  /// Adds a note if the alpha channel is kept and images that have one are resized, which weights their colors by it.
  void note_alpha_weighting() {
    const auto is_weighted = [&](const File& file) {
      return has_alpha(file.header) && (file.header.height != height_ || file.header.width != width_);
    };
    if (channels_ == 4 && options_.resize != Resize::kRandomCrop && options_.masks != "last-channel" &&
        std::ranges::any_of(files_, is_weighted))
      findings_.push_back({Finding::kPixels,
                           "Resizing weighted the colors by alpha; if the fourth channel is other data, save arrays."});
  }

  /// Returns true if the last of the `channels` interleaved channels of `values`, alpha, is below 255 in any pixel.
  template <class T>
  static bool has_transparent_pixel(const std::vector<T>& values, size_t channels) {
    for (size_t i = channels - 1; i < values.size(); i += channels)
      if (values[i] < 255) return true;
    return false;
  }

  /// Returns true if the alpha channel is dropped although some file has a transparent pixel.
  bool drops_transparency() {
    std::atomic<bool> found = false;
    for_each_file("looking for transparency in", [&](File& file) {
      if (found || channels_ == 4 || !has_alpha(file.header)) return;
      const auto channels = static_cast<size_t>(file.header.channels);
      decode_or_fail(file, [&](int64_t, Frame& frame) {
        if (found) return;
        const bool is_transparent = file.header.is_high_depth ? has_transparent_pixel(frame.values, channels)
                                                              : has_transparent_pixel(frame.pixels, channels);
        if (is_transparent) found = true;
      });
    });
    return found;
  }

  /// Warns if transparent pixels are composited on white, and throws a DoubtError if that would erase the images. Only
  /// adds a note if the user chose the channels, or for generated samples.
  void check_dropped_transparency() {
    if (!drops_transparency()) return;
    const bool is_asked_for = options_.channels > 0 || options_.reads_generated_samples;
    if (!is_asked_for) check_shapes_survive();
    findings_.push_back(
        {is_asked_for ? Finding::kPixels : Finding::kDoubtfulPixels,
         fmt::format("Transparent pixels were composited on white; --channels 4 keeps the alpha channel "
                     "instead{}.",
                     is_asked_for ? "" : fmt::format(", and --channels {} confirms this", channels_))});
  }

  /// Throws a DoubtError if compositing on white would erase the images: a quarter of up to 16 sampled files are nearly
  /// white shapes on a transparent background.
  void check_shapes_survive() {
    const size_t count = std::min<size_t>(files_.size(), 16);
    size_t lost = 0;
    for (size_t i = 0; i < count; ++i) {
      const File& file = files_[i * files_.size() / count];
      const int64_t step = file.header.channels;
      if (!has_alpha(file.header) || file.header.is_high_depth) continue;
      // Sums over the pixels of alpha, of 1 - alpha, and of the distance from white weighted by alpha.
      double opacity = 0;
      double clearness = 0;
      double darkness = 0;
      decode_or_fail(file, [&](int64_t, Frame& frame) {
        for (auto pixel = frame.pixels.begin(); pixel != frame.pixels.end(); pixel += step) {
          const double alpha = pixel[step - 1] / 255.;
          opacity += alpha;
          clearness += 1 - alpha;
          darkness += alpha * (1 - *std::min_element(pixel, pixel + step - 1) / 255.);
        }
      });
      const bool has_transparent_background = clearness > 0.05 * opacity;
      const bool is_nearly_white = darkness < 0.1 * opacity;
      lost += has_transparent_background && is_nearly_white;
    }
    if (4 * lost < count) return;
    throw DoubtError(fmt::format("many images in {} are white on a transparent background, so only their alpha channel "
                                 "holds their shape, and compositing them on white would erase it",
                                 listing_.name),
                     "--channels 4 keeps the alpha channel.", "keep the alpha channel", {"--channels", "4"});
  }

  /// Maps a frame of more than 8 bits to 0..255 by its window. Padding becomes black, and alpha is not windowed.
  std::vector<uint8_t> apply_window(const File& file, const Frame& frame) {
    const bool uses_common_window = options_.fixed_window() || !frame.window;
    const Window window = file.window.value_or(uses_common_window ? window_ : *frame.window);
    std::vector<uint8_t> pixels(frame.values.size());
    const Window mapping = frame.inverted ? Window{window.high, window.low} : window;
    std::ranges::transform(frame.values, pixels.begin(), [&](float value) {
      return is_padding(frame, value) ? uint8_t{0} : window_pixel(value, mapping);
    });
    if (const auto step = static_cast<size_t>(file.header.channels); has_alpha(file.header))
      for (size_t i = step - 1; i < pixels.size(); i += step) pixels[i] = window_pixel(frame.values[i], {0, 255});
    if (has_nan(frame) && !warned_of_nan_.exchange(true))  // in a file that survey_values() has passed over
      log_warning("{} contains NaN; such values become black, in any file", file.entry->name);
    return pixels;
  }

  /// Crops or resizes `whole` to the dataset's size, and writes it to `planes` [channels, height, width]. `index` is
  /// the sample's position in its split, and selects the random crop.
  void write_sample(const Image& whole, bool has_bands, int64_t index, uint8_t* planes) const {
    Image fitted;
    const Image* image = &whole;
    if (options_.resize == Resize::kRandomCrop) {
      fitted = random_crop(whole, height_, width_, index, options_.crop_step);
      image = &fitted;
    }
    const bool resizes = image->height != height_ || image->width != width_;
    if (!has_bands) {
      if (resizes) {
        const bool weights_by_alpha = has_alpha(whole.channels) && options_.masks != "last-channel";
        fitted = weights_by_alpha ? resize_with_alpha(whole, height_, width_, options_.resize)
                                  : resize(whole, height_, width_, options_.resize);
        image = &fitted;
      }
      return write_planes(*image, channels_, planes);
    }
    for (int64_t c = 0; c < channels_; ++c) {
      const Image band = band_of(*image, c);
      planes =
          std::ranges::copy(resizes ? resize(band, height_, width_, options_.resize).pixels : band.pixels, planes).out;
    }
  }

  /// Returns the factor, 1, 2, 4 or 8, by which `file` can shrink during decoding because it is resized anyway, as with
  /// Pillow's Image.draft(). That applies only to the default resizing, a central square without a window.
  int reduction_for(const File& file) const {
    const ImageHeader& header = file.header;
    if (!is_reducible(header) || file.window || options_.resize || height_ != width_) return 1;
    int reduction = 1;
    while (reduction < 8 && 2 * reduction * height_ <= std::min(header.height, header.width)) reduction *= 2;
    return reduction;
  }

  /// Decodes `file` at 1 / `reduction` of its size, and resizes its central square to `planes` [channels, height,
  /// width].
  void convert_reduced(const File& file, int reduction, uint8_t* planes) {
    const ImageHeader& header = file.header;
    const auto write_square = [&](int64_t, Frame& frame) {
      const Image image{reduced(header.height, reduction), reduced(header.width, reduction), header.channels,
                        std::move(frame.pixels)};
      write_planes(resize_box(image, central_square(header, reduction), height_, width_), channels_, planes);
    };
    decode_or_fail(file, write_square, reduction);
  }

  /// Returns a decoded `frame` of `file` in 8 bits, without alpha unless the dataset has it. May take its pixels.
  Image to_8_bit_image(const File& file, Frame& frame) {
    const ImageHeader& header = file.header;
    // --window each applies to 8-bit files too, and apply_window() reads Frame::values.
    if (file.window && !header.is_high_depth) frame.values.assign(frame.pixels.begin(), frame.pixels.end());
    const bool needs_window = header.is_high_depth || file.window;
    Image image{header.height, header.width, header.channels,
                needs_window ? apply_window(file, frame) : std::move(frame.pixels)};
    if (has_alpha(header) && channels_ != 4) flatten_alpha(image);
    return image;
  }

  /// Decodes a file into `images` [samples, channels, height, width].
  void convert(const File& file, uint8_t* images) {
    const int reduction = reduction_for(file);
    if (reduction > 1) return convert_reduced(file, reduction, images);
    const int64_t crops = options_.crops_of(file.header.height, file.header.width);
    decode_or_fail(file, [&](int64_t index, Frame& frame) {
      const Image image = to_8_bit_image(file, frame);
      for (int64_t i = index * crops; i < (index + 1) * crops; ++i)
        write_sample(image, file.header.has_bands, file.first + i, images + i * channels_ * height_ * width_);
    });
  }

  /// Returns the entry of `file` in the LRU cache, which may not be decoded yet, and counts one read of it. The entry
  /// leaves the cache once all of its samples have been read. Thread-safe.
  std::shared_ptr<Volume> use_cached_volume(const File& file) {
    const auto is_this = [&](const auto& cached) { return cached.first == &file; };
    const std::lock_guard lock(cache_guard_);
    if (const auto cached = std::ranges::find_if(cache_, is_this); cached != cache_.end())
      cache_.splice(cache_.begin(), cache_, cached);
    else
      cache_.emplace_front(&file, std::make_shared<Volume>());
    std::shared_ptr<Volume> volume = cache_.front().second;
    const int64_t expected_reads = samples_of(file) * (options_.flip ? 2 : 1);  // --flip reads each sample twice.
    ++volume->reads;
    if (volume->reads == expected_reads) cache_.pop_front();
    if (cache_.size() > max_cached_) cache_.pop_back();
    return volume;
  }

  /// Writes sample number `sample` of `file` to `pixels`. A file with several samples is decoded once, and cached.
  /// Thread-safe.
  void read_image(const File& file, int64_t sample, uint8_t* pixels) {
    if (samples_of(file) == 1) return convert(file, pixels);
    const std::shared_ptr<Volume> volume = use_cached_volume(file);
    const int64_t bytes = channels_ * height_ * width_;
    const std::lock_guard lock(volume->decoding);
    if (volume->images.empty()) {
      std::vector<uint8_t> images(samples_of(file) * bytes);
      convert(file, images.data());
      volume->images = std::move(images);
    }
    std::copy_n(volume->images.data() + sample * bytes, bytes, pixels);
  }

  ImageFiles listing_;
  const ReadOptions options_;
  std::vector<File> files_;  // training files first
  std::once_flag checked_, hashed_;
  int64_t channels_ = 0, height_ = 0, width_ = 0, median_side_ = 0;
  Window window_;  // of the high-depth frames that have none of their own; {0, 0} if there are none
  std::map<std::string, int64_t> own_windows_;  // numbers of frames, by window_text()
  Findings findings_ = listing_.findings;
  PixelInfo info_ = listing_.pixel_info;
  std::atomic<bool> warned_of_nan_ = false;
  const size_t max_cached_ = 4 * static_cast<size_t>(ParallelPass::threads());
  std::mutex cache_guard_;
  std::list<std::pair<const File*, std::shared_ptr<Volume>>> cache_;  // most recently used first
};

}  // namespace

std::string errors_by_cause(const std::vector<SkippedFile>& errors) {
  constexpr size_t kShown = 6;
  std::map<std::string, std::vector<const SkippedFile*>> by_cause;
  for (const SkippedFile& error : errors) {
    // Errors have the same cause if their messages are equal without the file's name and without numbers.
    std::string cause = error.reason;
    if (const size_t name = cause.find(error.name); name != cause.npos) cause.erase(name, error.name.size());
    std::erase_if(cause, [](unsigned char c) { return std::isdigit(c); });
    const bool each_gets_a_line = errors.size() <= kShown;
    by_cause[each_gets_a_line ? error.name : cause].push_back(&error);
  }
  std::vector<std::vector<const SkippedFile*>> causes;
  for (auto& [cause, files] : by_cause) causes.push_back(std::move(files));
  std::ranges::stable_sort(causes, std::greater(), [](const auto& files) { return files.size(); });
  std::string text;
  size_t rest = errors.size();
  for (const auto& files : std::span(causes).first(std::min(causes.size(), kShown))) {
    text +=
        fmt::format("\n  {}{}", files.size() > 1 ? fmt::format("{} like this: ", files.size()) : "", files[0]->reason);
    rest -= files.size();
  }
  return rest > 0 ? fmt::format("{}\n  and {} for other reasons", text, rest) : text;
}

Annotations annotations_of(const ImageFiles& files, std::span<const ImageFiles::Entry> entries,
                           const std::vector<int64_t>& frames) {
  Annotations annotations;
  std::vector<uint64_t> keys;
  bool has_groups = false, has_attributes = true;
  for (size_t i = 0; i < entries.size(); ++i) {
    const ImageFiles::Entry& entry = entries[i];
    has_groups |= entry.group != 0 || frames[i] > 1;
    has_attributes &= !entry.attributes.empty();
    if (entry.site >= 0) annotations.sites.insert(annotations.sites.end(), frames[i], entry.site);
    const uint64_t own_group = 1 + i;  // The key 0 would put each frame of the entry into a group of its own.
    keys.insert(keys.end(), frames[i], entry.group != 0 ? entry.group : own_group);
    for (int64_t frame = 0; frame < frames[i]; ++frame)
      annotations.attributes.insert(annotations.attributes.end(), entry.attributes.begin(), entry.attributes.end());
  }
  if (!annotations.sites.empty()) annotations.site_names = files.site_names;
  if (has_groups) annotations.groups = detail::number_groups(keys);
  annotations.groups_are_guessed = has_groups && !std::ranges::all_of(entries, &ImageFiles::Entry::group_is_stated);
  if (has_attributes)
    annotations.attribute_names = files.attribute_names;
  else
    annotations.attributes.clear();
  return annotations;
}

Findings shared_group_warnings(const std::set<uint64_t>& train, std::set<uint64_t> test) {
  test.erase(0);
  const auto shared = std::ranges::count_if(test, [&](uint64_t group) { return train.contains(group); });
  if (shared == 0) return {};
  return {{Finding::kSplitsOverlap, fmt::format("{} of the {} patients (groups) in the given test split are in both "
                                                "splits, so scores and audits are too optimistic",
                                                shared, test.size())}};
}

RawSource read_image_files(ImageFiles files, const ReadOptions& options) {
  const auto images = std::make_shared<ImageSet>(std::move(files), options);
  return images->read(images);
}

}  // namespace agon
