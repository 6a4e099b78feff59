#include "datasets/folders/mask_pairs.h"

#include <fmt/ranges.h>
#include <spdlog/spdlog.h>

#include <algorithm>
#include <set>

#include "datasets/formats/masks.h"
#include "datasets/formats/parallel.h"
#include "datasets/formats/per_record.h"
#include "datasets/formats/pixel_info.h"
#include "datasets/image/decode.h"
#include "engine/io/checksum.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr std::string_view kWordSeparators = "_-. ";

bool is_mask_word(std::string_view word) {
  static const std::set<std::string> kWords = {
      "mask", "masks", "label", "labels",       "labelstr",      "labelsts",    "annotation",   "annotations",
      "gt",   "seg",   "segs",  "segmentation", "segmentations", "groundtruth", "ground_truth", "segmentationclass"};
  return kWords.contains(ascii_lower(word));
}

bool is_role_word(std::string_view word) {
  static const std::set<std::string> kWords = {"image", "images", "img",    "imgs",    "imagestr",  "imagests",
                                               "scans", "data",   "volume", "volumes", "jpegimages"};
  return is_mask_word(word) || kWords.contains(ascii_lower(word));
}

/// Holds a name without its role.
struct RoleName {
  std::string_view rest;
  bool is_mask = false;

  explicit RoleName(std::string_view name) : rest(name) {
    const size_t first = name.find_first_of(kWordSeparators), last = name.find_last_of(kWordSeparators);
    const auto drop = [&](std::string_view word, std::string_view others) {
      if (!is_role_word(word)) return false;
      rest = others;
      is_mask = is_mask_word(word);
      return true;
    };
    if (drop(name, name.substr(0, 0)) || first == name.npos) return;
    if (!drop(name.substr(last + 1), name.substr(0, last))) drop(name.substr(0, first), name.substr(first + 1));
  }
};

/// Describes a file by what its image and its mask have in common.
struct PairKey {
  std::string folder;  ///< ends in "/"
  std::string stem;
  bool in_mask_folder = false;
  bool in_image_folder = false;
  bool is_mask = false;

  explicit PairKey(std::string_view path) {
    for (size_t slash; (slash = path.find('/')) != path.npos; path.remove_prefix(slash + 1)) {
      const RoleName name(path.substr(0, slash));
      if (name.rest.size() < slash) (name.is_mask ? in_mask_folder : in_image_folder) = true;
      if (!name.rest.empty()) folder += std::string(name.rest) + "/";
    }
    const RoleName name(without_image_suffix(path));
    stem = name.rest;
    is_mask = in_mask_folder || name.is_mask;
  }
};

/// Throws Error(kData) for `problems`, unless there are none or they may be skipped.
void report_unpaired(std::vector<std::string> problems, const std::string& source, const ReadOptions& options) {
  constexpr size_t kShown = 10;
  const size_t count = problems.size();
  std::ranges::sort(problems);
  problems.resize(std::min(count, kShown));
  if (count > kShown) problems.push_back(fmt::format("and {} more", count - kShown));
  if (count > 0 && options.skip_bad) return spdlog::warn("skipped: {}", fmt::join(problems, "; "));
  if (count > 0)
    fail(ErrorCode::kData,
         "expected one mask of the same size for each image in {}; fix these files, pass --skip-bad to leave them out, "
         "or --masks none to use the images alone:\n  {}",
         source, fmt::join(problems, "\n  "));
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
};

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
    const bool is_4d =
        std::ranges::any_of(image.remarks, [](const auto& text) { return text.find("4D") != text.npos; });
    if (is_4d && entry.contrasts.empty() && mask.frames > 0) shape.volumes = image.frames / mask.frames;
    if (image.height != mask.height || image.width != mask.width || image.frames != shape.volumes * mask.frames ||
        image.frames == 0)
      return {.problem = fmt::format("{} has {} x {} x {} pixels, but its mask {} x {} x {}", name, image.frames,
                                     image.height, image.width, mask.frames, mask.height, mask.width)};
    const auto own = image.properties.find("orientation"), other = mask.properties.find("orientation");
    if (own != image.properties.end() && other != mask.properties.end() && own->second != other->second)
      return {.problem = fmt::format("{} has the orientation {}, but its mask {}", name, own->second, other->second)};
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
    std::vector<std::string>& notes = source.train.notes;
    for (const std::string& note : more.train.notes)
      if (std::ranges::count(notes, note) == 0 && !is_pixel_note(note)) notes.push_back(note);
  }
  if (files.volumes > 1)
    source.train.notes.push_back(fmt::format("The {} volumes of each file are its channels.", count));
  return source;
}

}  // namespace

std::string_view without_role(std::string_view name) { return RoleName(name).rest; }

void pair_masks(FileTree& tree, const ReadOptions& options, Listing& listing) {
  struct Case {
    std::vector<std::string> masks;
    std::multimap<std::string, std::string> images;  // by the word that tells contrasts apart
  };
  std::map<std::string, Case> cases;
  std::set<std::string> mask_folders;
  for (const ListedImage& file : listing.images)
    if (const PairKey key(file.path); key.is_mask) {
      cases[key.folder + key.stem].masks.push_back(file.path);
      if (key.in_mask_folder) mask_folders.insert(key.folder);
    }
  std::map<std::string, std::string> case_of;  // by the path of an image
  bool has_both_folders = false;
  for (const ListedImage& file : listing.images) {
    const PairKey key(file.path);
    if (key.is_mask) continue;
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
  if (!has_both_folders && 2 * paired <= std::ssize(cases)) {
    if (paired > 0)
      listing.dependences.push_back(dependence_note("Some files look like masks", "other names for them"));
    return;
  }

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
    if (PairKey(image.path).is_mask) continue;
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
  if (usual.size() > 1) listing.notes.push_back("The channels are the files that end in " + format_list(usual));
  if (votes.size() > 1)
    listing.dependences.push_back(dependence_note("Most files decide the contrasts", "the same for all"));
  if (!listing.images.front().split.empty())
    std::erase_if(listing.other_files, [](const std::string& path) { return ("/" + path).ends_with("/dataset.json"); });
}

RawSource read_mask_pairs(ImageFiles files, const ReadOptions& options) {
  std::map<std::string, ImageHeader> headers;  // by the name of a mask
  std::vector<std::string> problems;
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

  RawSource source = read_contrasts(files, options);
  MaskDecoder decoder(options);
  for (RawSplit* split : source.splits()) {
    const std::vector<ImageFiles::Entry>& entries = split == &source.train ? files.train : files.test;
    std::vector<int64_t> first{0};
    for (const ImageFiles::Entry& entry : entries) first.push_back(first.back() + headers.at(entry.mask).frames);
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
        to = std::ranges::copy(resize_mask(mask, header.width, split->height, split->width, options.resize), to).out;
      });
    });
  }
  decoder.finish(source);
  return source;
}

}  // namespace agon
