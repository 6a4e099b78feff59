#include "datasets/import/masks/mask_pairs.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <numbers>
#include <set>

#include "datasets/formats/parallel.h"
#include "datasets/image/decode.h"
#include "datasets/import/masks/mask_decoder.h"
#include "engine/io/checksum.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

constexpr const char* kPatternAdvice = "say which files are pairs, as in --masks 'scans/*.png=truth/*_a.png'";

/// Holds the paths of `--masks IMAGES=MASKS`, in each of which one * stands for what a pair has in common.
class PairPatterns {
 public:
  /// Returns nothing if `text` has no *. Throws Error(kUsage) if it is malformed.
  static std::optional<PairPatterns> parse(const std::string& text) {
    if (text.find('*') == text.npos) return std::nullopt;
    const std::vector<std::string> both = split_list(text, '=');
    if (both.size() != 2 || std::ranges::count(both[0], '*') != 1 || std::ranges::count(both[1], '*') != 1)
      fail(ErrorCode::kUsage, "--masks is {}, expected two paths inside the dataset with one * in each; {}", text,
           kPatternAdvice);
    return PairPatterns(both[0], both[1]);
  }

  /// Returns the key of a file. If it matches both patterns, the longer one decides.
  PairKey key_of(std::string_view path) const {
    const std::optional<std::string_view> image = match(images_, path), mask = match(masks_, path);
    const bool is_mask = mask && (!image || masks_.size() > images_.size());
    const std::string_view common = is_mask ? *mask : image.value_or("");
    const size_t name = common.rfind('/') + 1;
    return {.folder = std::string(common.substr(0, name)),
            .stem = std::string(without_image_suffix(common.substr(name))),
            .is_mask = is_mask,
            .is_ignored = !image && !mask};
  }
  /// Returns the length of the folders that all images have in common.
  size_t root() const { return images_.rfind('/', images_.find('*')) + 1; }

 private:
  PairPatterns(std::string images, std::string masks) : images_(std::move(images)), masks_(std::move(masks)) {}

  /// Returns what the * of `pattern` stands for in `path`.
  static std::optional<std::string_view> match(std::string_view pattern, std::string_view path) {
    const size_t star = pattern.find('*');
    if (path.size() < pattern.size() || !path.starts_with(pattern.substr(0, star)) ||
        !path.ends_with(pattern.substr(star + 1)))
      return std::nullopt;
    return path.substr(star, path.size() - pattern.size() + 1);
  }

  std::string images_, masks_;
};

/// Returns the key of each of `files`, by its path.
std::map<std::string, PairKey> pair_keys(const std::vector<ListedImage>& files,
                                         const std::optional<PairPatterns>& patterns) {
  std::map<std::string, PairKey> keys;
  std::set<std::string> masks;
  for (const ListedImage& file : files)
    if (const PairKey& key = keys[file.path] = patterns ? patterns->key_of(file.path) : PairKey::by_words(file.path);
        key.is_mask)
      masks.insert(key.folder + key.stem);
  for (auto& [path, key] : keys) {  // 1_mask_2.png beside 1_mask.png is a further mask.
    const std::string shorter = key.stem.substr(0, key.stem.find_last_of(kWordSeparators));
    if (const RoleName name(shorter);
        !patterns && !key.is_mask && name.is_mask && masks.contains(key.folder + std::string(name.rest)))
      key.stem = name.rest, key.is_mask = true;
  }
  return keys;
}

/// Records the names that the dataset.json of nnU-Net or of the Medical Segmentation Decathlon gives to the contrasts
/// and to the values of the masks.
void read_declared_names(const FileTree& tree, const std::string& path, const ReadOptions& options,
                         PixelInfo& info) try {
  const FileBytes file = tree.read(path, SIZE_MAX);
  const nlohmann::json table =
      parse_untrusted_json(std::string(reinterpret_cast<const char*>(file.bytes.data()), file.bytes.size()));
  const auto names_in = [&](const char* key) {  // {"1": "liver"}, or {"liver": 1}
    std::map<std::string, std::string> names;
    if (const auto entries = table.find(key); entries != table.end() && entries->is_object())
      for (const auto& [name, value] : entries->items())
        value.is_string() ? names[name] = value.get<std::string>() : names[json_text(value)] = name;
    return names;
  };
  std::vector<std::string> contrasts, classes;
  for (const char* key : {"channel_names", "modality"})
    for (const auto& [index, name] : names_in(key)) contrasts.push_back(name);
  for (const auto& [value, name] : names_in("labels"))
    if (value != "0") classes.push_back(value + ":" + name);
  if (!contrasts.empty()) info.contrasts = names_text(contrasts);
  if (!classes.empty() && options.mask_classes.empty() && !options.mask_threshold)
    info.mask_classes = names_text(classes);
} catch (const Error&) {
  log_warning("warning: {}{} cannot be read as JSON, and is ignored", tree.prefix, path);
}

/// Throws Error(kData) for `problems`, unless there are none or they may be skipped.
void report_unpaired(std::vector<std::string> problems, const std::string& source, const ReadOptions& options) {
  constexpr size_t kShown = 10;
  const size_t count = problems.size();
  std::ranges::sort(problems);
  problems.resize(std::min(count, kShown));
  if (count > kShown) problems.push_back(fmt::format("and {} more", count - kShown));
  if (count > 0 && options.skip_bad) return log_warning("skipped: {}", fmt::join(problems, "; "));
  if (count > 0)
    fail(ErrorCode::kData,
         "expected one mask of the same size for each image in {}; fix these files, pass --skip-bad to leave them out, "
         "--masks none to use the images alone, or {}:\n  {}",
         source, kPatternAdvice, fmt::join(problems, "\n  "));
}

/// Passes the values [height, width] of each frame of a mask to `take`, as numbers or mask_color()s.
void decode_mask_values(const ImageFiles& files, const std::string& name, const ImageHeader& header,
                        const ReadOptions& options, const std::function<void(std::span<const double>)>& take) {
  const int64_t step = header.channels;
  std::vector<double> values(header.height * header.width);
  int64_t frames = 0;
  const auto check = [&](bool as_in_header) {
    if (!as_in_header) fail(ErrorCode::kData, "{} does not match its header, or changed while it was read", name);
  };
  decode_frames(files.read(name).bytes, name, {.slice_axis = options.slice_axis}, [&](Frame& frame) {
    check(++frames <= header.frames &&
          (header.deep ? std::ssize(frame.values) : std::ssize(frame.pixels)) == std::ssize(values) * step);
    if (header.deep && step > 1)
      fail(ErrorCode::kData, "expected one channel in the mask {}, which has more than 8 bits, found {}", name, step);
    if (header.deep) std::ranges::copy(frame.values, values.begin());
    for (int64_t p = 0; !header.deep && p < std::ssize(values); ++p) {
      const uint8_t* const pixel = &frame.pixels[p * step];
      values[p] = step < 3 ? pixel[0] : mask_color(pixel[0], pixel[1], pixel[2]);
      if (step % 2 == 0 && pixel[step - 1] < 255)
        fail(ErrorCode::kData, "the mask {} has transparent pixels, whose class is not obvious; save it without alpha",
             name);
    }
    take(values);
  });
  check(frames == header.frames);
}

/// Holds the header of an entry's mask, and what the entry's files have in common with it.
struct PairShape {
  ImageHeader mask;
  int64_t volumes = 1;  ///< frames of the image for each frame of the mask
  std::string problem;
  bool is_displaced = false;  ///< the files put the same voxel at different places in the patient
};

/// Returns true if two volumes count their slices in opposite directions.
bool have_opposite_slices(const ImageHeader& image, const ImageHeader& mask, int axis) {
  double product = 0;
  for (size_t row = 0; image.affine && mask.affine && row < 3; ++row)
    product += (*image.affine)[row][axis] * (*mask.affine)[row][axis];
  return product < 0 && mask.frames > 1;
}

/// Returns true if two volumes differ by more than 1% in their axes, or by more than half a voxel in their origins.
bool are_displaced(const ImageHeader& image, const ImageHeader& mask) {
  if (!image.affine || !mask.affine) return false;
  const auto &a = *image.affine, &b = *mask.affine;
  const auto length = [&](int i) { return std::hypot(a[0][i], a[1][i], a[2][i]); };
  const auto distance = [&](int i) { return std::hypot(a[0][i] - b[0][i], a[1][i] - b[1][i], a[2][i] - b[2][i]); };
  return std::ranges::any_of(std::array{0, 1, 2}, [&](int i) { return distance(i) > 0.01 * length(i); }) ||
         distance(3) > 0.5 * std::max({length(0), length(1), length(2)});
}

PairShape inspect_pair(const ImageFiles& files, const ImageFiles::Entry& entry, const ReadOptions& options) try {
  const auto header_of = [&](const std::string& name) {
    const FileBytes file = files.read(name);
    if (options.skip_bad) decode_frames(file.bytes, name, {.slice_axis = options.slice_axis}, [](Frame&) {});
    return read_image_header(file.bytes, name, {.slice_axis = options.slice_axis});
  };
  if (entry.mask.empty()) return {.problem = (files.read(entry.name), entry.name + " has no mask")};
  PairShape shape{header_of(entry.mask)};
  const ImageHeader& mask = shape.mask;
  std::vector<std::string> names = entry.contrasts;
  names.push_back(entry.name);
  for (const std::string& name : names) {
    const ImageHeader image = header_of(name);
    if (image.volumes > 1 && entry.contrasts.empty() && mask.frames > 0) shape.volumes = image.frames / mask.frames;
    if (image.height != mask.height || image.width != mask.width || image.frames != shape.volumes * mask.frames ||
        image.frames == 0)
      return {.problem = fmt::format("{} has {} x {} x {} pixels, but its mask {} x {} x {}", name, image.frames,
                                     image.height, image.width, mask.frames, mask.height, mask.width)};
    const std::string &own = image.declared.orientation, &other = mask.declared.orientation;
    if (!own.empty() && !other.empty() && own != other)
      return {.problem = fmt::format("{} has the orientation {}, but its mask {}", name, own, other)};
    if (have_opposite_slices(image, mask, options.slice_axis))
      return {.problem = name + " has its slices in the opposite order of its mask"};
    shape.is_displaced |= are_displaced(image, mask);
  }
  return shape;
} catch (const Error& error) {
  if (error.code() != ErrorCode::kData) throw;
  return {.problem = error.what()};
}

/// Appends the channels of `more` to those of `split`.
void append_channels(RawSplit& split, const RawSplit& more) {
  split.image = [first = std::move(split.image), second = more.image, bytes = split.image_bytes()](int64_t index,
                                                                                                   uint8_t* to) {
    first(index, to);
    second(index, to + bytes);
  };
  split.channels += more.channels;
}

/// Reads each contrast like a dataset of its own, and stacks them.
RawSource read_contrasts(const ImageFiles& files, const ReadOptions& options) {
  const int64_t count = files.volumes + std::ssize(files.train.front().contrasts);
  RawSource source = read_image_files(files, options);
  for (int64_t c = 1; c < count; ++c) {
    ImageFiles other = files;
    if (files.volumes > 1)
      other.volume = c;
    else
      for (auto* entries : {&other.train, &other.test})
        for (ImageFiles::Entry& entry : *entries) entry.name = entry.contrasts[c - 1];
    const RawSource more = read_image_files(std::move(other), options);
    append_channels(source.train, more.train);
    if (source.test) append_channels(*source.test, *more.test);
    PixelInfo& info = source.train.pixel_info;
    const PixelInfo& own = more.train.pixel_info;
    info.window_is_from_data |= own.window_is_from_data;
    info.has_several_windows |= own.has_several_windows || own.window != info.window;
    if (info.has_several_windows) info.window.reset();
    const auto merge = [](const std::vector<std::string>& notes, std::vector<std::string>& all) {
      for (const std::string& note : notes)
        if (std::ranges::count(all, note) == 0) all.push_back(note);
    };
    merge(more.train.notes, source.train.notes);
    merge(more.partly_read, source.partly_read);
  }
  if (files.volumes > 1)
    source.train.notes.push_back(fmt::format("The {} volumes of each file are its channels.", count));
  return source;
}

}  // namespace

MaskRole mask_role(const std::string& path, const ReadOptions& options) {
  const std::optional<PairPatterns> patterns = PairPatterns::parse(options.masks);
  const PairKey key = patterns ? patterns->key_of(path) : PairKey::by_words(path);
  return {key.folder + key.stem, key.is_mask, key.is_ignored};
}

void pair_masks(FileTree& tree, const ReadOptions& options, Listing& listing) {
  struct Case {
    std::vector<std::string> masks;
    std::multimap<std::string, std::string> images;  // by the word that tells contrasts apart
  };
  const std::optional<PairPatterns> patterns = PairPatterns::parse(options.masks);
  const std::map<std::string, PairKey> keys = pair_keys(listing.images, patterns);
  std::map<std::string, Case> cases;
  std::set<std::string> mask_folders;
  for (const ListedImage& file : listing.images)
    if (const PairKey& key = keys.at(file.path); key.is_mask) {
      cases[key.folder + key.stem].masks.push_back(file.path);
      if (key.in_mask_folder) mask_folders.insert(key.folder);
    }
  std::map<std::string, std::string> case_of;  // by the path of an image
  bool has_both_folders = false;
  for (const ListedImage& file : listing.images) {
    const PairKey& key = keys.at(file.path);
    if (key.is_mask || key.is_ignored) continue;
    has_both_folders |= key.in_image_folder && mask_folders.contains(key.folder);
    const size_t last = key.stem.find_last_of(kWordSeparators);
    std::string name = key.folder + key.stem, contrast;
    if (!cases.contains(name)) {
      name = key.folder + (last == key.stem.npos ? "" : key.stem.substr(0, last));
      contrast = key.stem.substr(last + 1);
    }
    if (const auto found = cases.find(name); found != cases.end()) {
      found->second.images.emplace(contrast, file.path);
      case_of[file.path] = name;
    }
  }
  // Classes may be called "mask" too, as in a dataset of faces.
  const auto paired = std::ranges::count_if(cases, [](const auto& one) { return !one.second.images.empty(); });
  if (options.labels.starts_with("folders") && !has_both_folders && !mask_folders.empty() && options.masks.empty())
    return;
  if (!patterns && !has_both_folders && 2 * paired <= std::ssize(cases)) return;

  const auto contrasts_of = [](const Case& one) {
    std::vector<std::string> words;
    for (const auto& [word, path] : one.images) words.push_back(word);
    return words;
  };
  std::map<std::vector<std::string>, int64_t> votes;
  for (const auto& [name, one] : cases)
    if (!one.images.empty()) ++votes[one.images.size() > 1 ? contrasts_of(one) : std::vector<std::string>(1)];
  const std::vector<std::string> usual =
      votes.empty() ? std::vector<std::string>(1)
                    : std::ranges::max_element(votes, {}, [](auto& vote) { return vote.second; })->first;
  const bool uses_masks = options.masks != "none";
  std::vector<std::string> problems;
  std::vector<ListedImage> images;
  const auto skip = [&](const std::string& path, const char* reason, const std::string& problem = "") {
    tree.skipped.push_back({tree.prefix + path, reason});
    if (!problem.empty() && uses_masks) problems.push_back(tree.prefix + path + " " + problem);
  };
  for (const auto& [name, one] : cases)
    for (const std::string& path : one.masks)
      if (!uses_masks)
        skip(path, "a mask");
      else if (one.images.empty())
        skip(path, "a mask without an image", "has no image");
  for (ListedImage& image : listing.images) {
    const PairKey& key = keys.at(image.path);
    if (key.is_ignored) skip(image.path, "matched by neither pattern of --masks");
    if (key.is_mask || key.is_ignored) continue;
    const std::string path = "/" + ascii_lower(image.path);
    const bool is_test = path.find("/imagests/") != path.npos;  // nnU-Net's, which need no masks
    if (is_test || path.find("/imagestr/") != path.npos) image.split = is_test ? "test" : "train";
    const Case* const one = case_of.contains(image.path) ? &cases.at(case_of.at(image.path)) : nullptr;
    if (!uses_masks) {
      image.mask = "none";  // so that the folders are interpreted alike
    } else if (!one) {
      skip(image.path, "without a mask", is_test ? "" : "has no mask");
      continue;
    } else if (one->masks.size() > 1) {
      skip(image.path, "with several masks", "has several masks: " + format_list(one->masks));
      continue;
    } else if (one->images.size() != usual.size() ||
               (usual.size() > 1 && (contrasts_of(*one) != usual || usual[0] == usual[1]))) {
      skip(image.path, "with other contrasts",
           fmt::format("is one of {} files for the mask {}, expected {}", one->images.size(), one->masks.front(),
                       usual.size() > 1 && usual[0] != usual[1] ? "those ending in " + format_list(usual) : "one"));
      continue;
    } else if (image.path != one->images.begin()->second) {
      continue;
    } else {
      image.mask = one->masks.front();
      for (const auto& [word, other] : one->images)
        if (other != image.path) image.contrasts.push_back(other);
    }
    images.push_back(std::move(image));
  }
  if (images.empty() && problems.empty()) problems.push_back("no image has a mask");
  report_unpaired(std::move(problems), tree.name, images.empty() ? ReadOptions() : options);
  listing.images = std::move(images);
  if (!uses_masks) return;
  listing.notes.push_back("Each image has its mask in a file of the same name");
  if (patterns) listing.root = patterns->root();
  if (usual.size() > 1) {
    listing.notes.push_back("The channels are the files that end in " + format_list(usual));
    listing.pixel_info.contrasts = names_text(usual);
  }
  if (listing.images.front().split.empty()) return;
  const auto is_description = [](const std::string& path) { return ("/" + path).ends_with("/dataset.json"); };
  if (const auto found = std::ranges::find_if(listing.other_files, is_description); found != listing.other_files.end())
    read_declared_names(tree, *found, options, listing.pixel_info);
  std::erase_if(listing.other_files, is_description);
}

void warn_about_unpaired_masks(const ImageFiles& files, const ReadOptions& options) {
  constexpr size_t kFiles = 16, kMaxBytes = 64 << 20, kMaxMaskValues = 8, kMinImageValues = 32;
  if (files.train.size() < 8) return;
  std::set<size_t> sample;  // The golden ratio avoids the period of alternating images and masks.
  for (size_t i = 0; i < kFiles; ++i)
    sample.insert(static_cast<size_t>(std::fmod(i * std::numbers::phi, 1) * static_cast<double>(files.train.size())));
  std::vector<std::string> masks;
  size_t images = 0;
  for (const size_t i : sample) try {
      const std::string& name = files.train[i].name;
      const FileBytes file = files.read(name);
      const std::string format = image_format(file.bytes.first(std::min(file.bytes.size(), kFormatPrefix)));
      if (format == "JPEG" || format == "DICOM" || file.bytes.size() > kMaxBytes) {
        ++images;
        continue;
      }
      std::set<float> values;
      const auto add = [&](const auto& all) {
        for (size_t p = 0; p < all.size() && values.size() < kMinImageValues; ++p)
          if (const auto value = static_cast<float>(all[p]); !std::isnan(value)) values.insert(value);
      };
      decode_frames(file.bytes, name, {.slice_axis = options.slice_axis},
                    [&](Frame& frame) { add(frame.pixels), add(frame.values); });
      images += values.size() == kMinImageValues;
      if (values.size() > 1 && values.size() <= kMaxMaskValues) masks.push_back(name);
    } catch (const Error&) {  // Reading the images reports it.
    }
  if (4 * std::min(images, masks.size()) >= sample.size())
    log_warning(
        "warning: many files look like segmentation masks, such as {}, but are read as images; {}, or pass --masks "
        "none if they are images",
        masks.front(), kPatternAdvice);
}

RawSource read_mask_pairs(ImageFiles files, const ReadOptions& options) {
  if (options.depth > 0)
    fail(ErrorCode::kUsage, "volumes cannot have masks, but {} has; remove --depth, or pass --masks none", files.name);
  std::map<std::string, ImageHeader> headers;  // by the name of a mask
  std::vector<std::string> problems, displaced;
  for (auto* entries : {&files.train, &files.test}) {
    std::vector<PairShape> shapes(entries->size());
    ParallelPass("reading the headers of the masks in " + files.name, std::ssize(shapes))
        .run(std::ssize(shapes), [&](int64_t i) { shapes[i] = inspect_pair(files, (*entries)[i], options); });
    std::vector<ImageFiles::Entry> kept;
    for (size_t i = 0; i < shapes.size(); ++i) {
      ImageFiles::Entry& entry = (*entries)[i];
      if (headers.empty()) files.volumes = shapes[i].volumes;
      if (shapes[i].problem.empty() && shapes[i].volumes != files.volumes)
        fail(ErrorCode::kData, "expected {} volumes in {} as in the files before it, found {}; remove one kind",
             files.volumes, entry.name, shapes[i].volumes);
      if (!shapes[i].problem.empty()) {
        problems.push_back(shapes[i].problem);
        files.skipped.push_back({entry.name, "does not fit its mask"});
        continue;
      }
      headers[entry.mask] = shapes[i].mask;
      if (shapes[i].is_displaced) displaced.push_back(entry.mask);
      // Each contrast's window must leave out the same held-out images.
      if (entry.group == 0 && (files.volumes > 1 || !entry.contrasts.empty())) {
        const FileBytes file = files.read(entry.name);
        entry.group = checksum64(file.bytes.data(), file.bytes.size());
      }
      kept.push_back(std::move(entry));
    }
    *entries = std::move(kept);
  }
  report_unpaired(std::move(problems), files.name, files.train.empty() ? ReadOptions() : options);

  if (!displaced.empty())
    log_warning(
        "warning: {} masks, such as {}, have another spacing or origin than their images; they are matched voxel by "
        "voxel, so check them with agon data preview",
        displaced.size(), displaced.front());

  RawSource source = read_contrasts(files, options);
  MaskDecoder decoder(options);
  for (RawSplit* split : source.splits()) {
    const std::vector<ImageFiles::Entry>& entries = split == &source.train ? files.train : files.test;
    std::vector<int64_t> first{0};
    for (const ImageFiles::Entry& entry : entries) {
      const ImageHeader& header = headers.at(entry.mask);
      first.push_back(first.back() + header.frames * options.crops_of(header.height, header.width));
    }
    if (first.back() != split->count)
      fail(ErrorCode::kData, "the files of {} changed while they were read", files.name);
    const int64_t area = split->height * split->width;
    const auto masks = split->annotations.masks = std::make_shared<std::vector<uint8_t>>(split->count * area);
    ParallelPass("decoding the masks of " + files.name, std::ssize(entries)).run(std::ssize(entries), [&](int64_t i) {
      const std::string& name = entries[i].mask;
      const ImageHeader& header = headers.at(name);
      auto to = masks->begin() + first[i] * area;
      decode_mask_values(files, name, header, options, [&](std::span<const double> values) {
        const std::vector<uint8_t> mask = decoder.decode(values, header.width, header.format == "JPEG", name);
        for (int64_t crop = options.crops_of(header.height, header.width); crop > 0; --crop)
          to = std::ranges::copy(options.resize == Resize::kRandomCrop
                                     ? random_crop({header.height, header.width, 1, mask}, split->height, split->width,
                                                   (to - masks->begin()) / area)
                                           .pixels
                                     : resize_mask(mask, header.width, split->height, split->width, options.resize),
                                 to)
                   .out;
      });
    });
  }
  decoder.finish(source);
  return source;
}

}  // namespace agon
