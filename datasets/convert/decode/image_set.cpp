#include "datasets/convert/decode/image_set.h"

#include <algorithm>
#include <span>
#include <utility>

#include "datasets/convert/codecs/codec.h"
#include "datasets/convert/doubt.h"
#include "datasets/convert/list/links.h"
#include "datasets/parallel.h"
#include "engine/text.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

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

/// Rewrites the header of `file` so that several frames count as the channels of one image. This applies to the
/// slices of a volume with --depth, and to the channels of an ImageJ stack.
void stack_frames(const ImageSet& set, ImageFile& file) {
  ImageHeader& header = file.header;
  if (header.frames == 0 || (set.options.depth == 0 && header.stacked == 1)) return;
  if (set.options.depth > 0) {
    if (header.frames == 1 || header.channels * header.stacked > 1 || header.volumes > 1)
      fail(ErrorCode::kData, "expected one gray volume in {} for --depth, found {}; convert it to a 3D NIfTI file",
           file.entry->name, header.frames == 1 ? "a single image" : "several channels or volumes");
    if (header.frames != set.options.depth)
      header.note = "the number of slices differs from --depth, so slices are left out or repeated";
    header.stacked = header.frames;
  }
  header.frames /= header.stacked;
  header.channels = set.options.depth > 0 ? set.options.depth : header.stacked;
  header.has_bands = true;
  if (header.height * header.width * header.channels > kMaxStackValues)
    fail(ErrorCode::kData, "expected at most {} values in an image of {}, found {} x {} x {}; resize it first",
         kMaxStackValues, file.entry->name, header.channels, header.height, header.width);
}

/// Decodes `file`, and calls take(index, frame) for each frame of the selected volume. Slices that stack_frames() has
/// declared to be channels are first merged into one frame. Each side shrinks by the factor `reduction`.
void decode_file(const ImageSet& set, const ImageFile& file, const std::function<void(int64_t, Frame&)>& take,
                 int reduction = 1) {
  const std::string& name = file.entry->name;
  const ImageHeader& header = file.header;
  const auto check = [&](bool as_in_header) {
    if (!as_in_header) fail(ErrorCode::kData, "{} does not match its header, or changed while it was read", name);
  };
  const FileBytes contents = set.listing.read(name);
  const int64_t first_of_volume = set.listing.volume * header.frames;
  const int64_t total_frames = set.listing.volumes * header.frames;
  const int64_t frame_size = reduced(header.height, reduction) * reduced(header.width, reduction) * header.channels;
  int64_t frames_seen = 0;
  SliceStacker stacker(header);
  decode_frames(contents.bytes, name, {.slice_axis = set.options.slice_axis, .reduction = reduction},
                [&](Frame& frame) {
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

/// Works like for_each_file(), but records bad data in ImageFile::error and goes on.
void try_each_file(ImageSet& set, const char* action, const std::function<void(ImageFile&)>& inspect) {
  for_each_file(set, action, [&](ImageFile& file) {
    try {
      if (!file.is_bad()) inspect(file);
    } catch (const Error& error) {
      if (error.code() != ErrorCode::kData) throw;
      file.error = error.what();
    }
  });
}

/// Decodes all files, because some damage does not show in a header.
void find_bad_files(ImageSet& set) {
  std::call_once(set.checked, [&] {
    try_each_file(set, "checking the files in",
                  [&](ImageFile& file) { decode_file(set, file, [](int64_t, Frame&) {}); });
  });
}

}  // namespace

bool is_reducible(const ImageHeader& header) {
  return header.reducible_from > 0 && std::min(header.height, header.width) > kDefaultSide;
}

int64_t reduced(int64_t pixels, int reduction) { return (pixels + reduction - 1) / reduction; }

bool is_padding(const Frame& frame, float value) {
  return frame.padding && value >= frame.padding->low && value <= frame.padding->high;
}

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

bool has_training_files(const ImageSet& set) { return !set.files.empty() && !set.files.front().is_test; }

bool has_test_files(const ImageSet& set) { return !set.files.empty() && set.files.back().is_test; }

int64_t samples_of(const ImageSet& set, const ImageFile& file) {
  return file.header.frames * set.shape.crops_of(file.header.height, file.header.width);
}

void for_each_file(ImageSet& set, const char* action, const std::function<void(ImageFile&)>& inspect) {
  ParallelPass(fmt::format("{} {}", action, set.listing.name), std::ssize(set.files))
      .run(std::ssize(set.files), [&](int64_t i) { inspect(set.files[i]); });
}

void read_headers(ImageSet& set) {
  try_each_file(set, "reading the headers in", [&](ImageFile& file) {
    const FileBytes contents = set.listing.read(file.entry->name);
    if (is_lfs_pointer(contents.bytes))
      fail(ErrorCode::kData, "{} is a Git LFS pointer, and not the file itself; {}", file.entry->name, kLfsAdvice);
    file.header = read_image_header(contents.bytes, file.entry->name, {.slice_axis = set.options.slice_axis});
    // If the volumes of a 4D file are channels, only one of them is read here, so the header describes that one.
    file.header.frames /= set.listing.volumes;
    if (set.listing.volumes > 1) file.header.volumes = 1;
    stack_frames(set, file);
  });
}

void drop_bad_files(ImageSet& set) {
  find_bad_files(set);
  if (std::ranges::all_of(set.files, &ImageFile::is_bad)) fail_for_bad_files(set);
  if (const auto first = std::ranges::find_if(set.files, &ImageFile::is_bad); first != set.files.end())
    log_warning("skipped: {}", first->error);
  for (const ImageFile& file : set.files)
    if (file.is_bad()) set.listing.skipped.push_back({file.entry->name, "cannot be decoded"});
  std::erase_if(set.files, [](const ImageFile& file) { return file.is_bad(); });
}

void fail_for_bad_files(ImageSet& set) {
  find_bad_files(set);
  std::vector<SkippedFile> bad;
  for (const ImageFile& file : set.files)
    if (file.is_bad()) bad.push_back({file.entry->name, file.error});
  if (bad.empty()) return;
  const std::string problem = bad.size() == 1
                                  ? bad.front().reason
                                  : fmt::format("{} of the {} image files in {} cannot be decoded:{}", bad.size(),
                                                set.files.size(), set.listing.name, errors_by_cause(bad));
  if (bad.size() == set.files.size()) throw Error(ErrorCode::kData, problem);
  throw DoubtError(problem, "Fix or remove such files, or pass --skip-bad.", "leave out such files", {"--skip-bad"});
}

void decode_or_fail(ImageSet& set, const ImageFile& file, const std::function<void(int64_t, Frame&)>& take,
                    int reduction) {
  try {
    decode_file(set, file, take, reduction);
  } catch (const Error& error) {
    if (error.code() == ErrorCode::kData) fail_for_bad_files(set);
    throw;
  }
}

}  // namespace agon
