#include "datasets/standard/path_words.h"

#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr std::string_view kWordSeparators = "_-. ";
const Words kSplitWords = {"train",   "training", "trainval", "trainset", "test",
                           "testing", "testset",  "val",      "valid",    "validation"};
const Words kMaskWords = {"mask",        "masks", "label", "labels",       "annotation",    "annotations", "gt",
                          "groundtruth", "seg",   "segs",  "segmentation", "segmentations", "labelstr",    "labelsts"};
const Words kLooseMaskWords = {"ann",    "anno",  "annot", "gts", "lab",    "labeled",
                               "manual", "truth", "segm",  "msk", "trimap", "trimaps"};
const Words kImageWords = {"image",  "images", "img",     "imgs",  "imagestr",   "imagests", "scans",
                           "volume", "data",   "volumes", "input", "jpegimages", "original", "ground"};
const Words kImageSuffixes = {".png", ".jpg",    ".jpeg", ".jpe",  ".jfif", ".tif", ".tiff", ".webp",
                              ".bmp", ".pbm",    ".pgm",  ".ppm",  ".pnm",  ".gif", ".dcm",  ".dicom",
                              ".nii", ".nii.gz", ".avif", ".heic", ".heif", ".jp2", ".jxl",  ".tga"};

/// Returns `name` without the words for which `drops` holds, each with the separators before it.
std::string without_words(std::string_view name, const auto& drops) {
  std::string rest;
  const char* end = name.data();
  for (const std::string_view word : words_of(name)) {
    if (!drops(ascii_lower(word))) rest.append(rest.empty() ? word.data() : end, word.data() + word.size());
    end = word.data() + word.size();
  }
  return rest;
}

}  // namespace

Words words_of(std::string_view name) {
  const auto is_digit = [](char c) { return c >= '0' && c <= '9'; };
  const auto is_upper = [](char c) { return c >= 'A' && c <= 'Z'; };
  Words words;
  for (size_t start = 0, end; (start = name.find_first_not_of(kWordSeparators, start)) != name.npos; start = end) {
    end = std::min(name.find_first_of(kWordSeparators, start), name.size());
    std::vector<size_t> cuts;
    int runs = !is_digit(name[start]);  // of letters; a hash has several, and no words
    for (size_t i = start + 1; i < end; ++i) {
      runs += is_digit(name[i - 1]) && !is_digit(name[i]);
      if (is_digit(name[i - 1]) != is_digit(name[i]) || (is_upper(name[i]) && !is_upper(name[i - 1])))
        cuts.push_back(i);
    }
    if (runs > 1) cuts.clear();
    cuts.push_back(end);
    for (const size_t cut : cuts) words.push_back(name.substr(start, cut - start)), start = cut;
  }
  return words;
}

std::pair<std::string, std::string> without_split(std::string_view name) {
  if (is_among(ascii_lower(name), kSplitWords)) return {"", ascii_lower(name)};
  std::string split;
  std::string rest = without_words(name, [&](const std::string& word) {
    const bool is_short = name.size() > 2 && is_among(word, {"tr", "ts", "te"});
    if (!is_short && !is_among(word, kSplitWords)) return false;
    if (split.empty()) split = !is_short ? word : word == "tr" ? "train" : "test";
    return true;
  });
  return {rest, split};
}

RoleName::RoleName(std::string_view name, bool loosely) {
  bool has_role = false;
  rest = without_words(name, [&](const std::string& word) {
    const bool marks_masks = is_among(word, kMaskWords) || (loosely && is_among(word, kLooseMaskWords));
    const bool drops = marks_masks || is_among(word, kImageWords);
    is_mask |= marks_masks;
    has_role |= drops;
    return drops;
  });
  if (!has_role) rest = name;
  if (has_role && rest.size() == 2 && !split_word(name).empty()) rest = split_word(name);
}

PairKey::PairKey(std::string_view path, const std::string& masks, bool loosely) {
  if (masks.find('*') != masks.npos) {
    const std::vector<std::string> both = split_list(masks, '=');
    if (both.size() != 2 || std::ranges::count(both[0], '*') != 1 || std::ranges::count(both[1], '*') != 1)
      fail(ErrorCode::kUsage,
           "--masks is {}, expected two paths inside the dataset with one * in each, as in 'scans/*.png=truth/*_a.png'",
           masks);
    const auto matches = [&](std::string_view pattern) {
      return path.size() >= pattern.size() && path.starts_with(pattern.substr(0, pattern.find('*'))) &&
             path.ends_with(pattern.substr(pattern.find('*') + 1));
    };
    is_mask = matches(both[1]) && (!matches(both[0]) || both[1].size() > both[0].size());
    is_ignored = !is_mask && !matches(both[0]);
    if (!is_ignored) path = path.substr(both[is_mask].find('*'), path.size() - both[is_mask].size() + 1);
    folder = path.substr(0, path.rfind('/') + 1);
    stem = without_image_suffix(path.substr(folder.size()));
  } else {
    for (size_t slash; (slash = path.find('/')) != path.npos; path.remove_prefix(slash + 1)) {
      const RoleName name(path.substr(0, slash), loosely);
      if (name.rest.size() < slash) is_mask = name.is_mask;  // The innermost role counts.
      if (!name.rest.empty()) folder += name.rest + "/";
    }
    path = without_image_suffix(path);
    const RoleName name(path, loosely);
    stem = name.rest;
    is_mask |= name.is_mask;
    for (const std::string_view word : name.is_mask ? words_of(path) : Words())
      if (word.data() != path.data() && RoleName(word, loosely).is_mask) {
        short_stem = RoleName(path.substr(0, word.data() - path.data()), loosely).rest;
        short_stem.resize(short_stem.find_last_not_of(kWordSeparators) + 1);
        return;
      }
  }
  if (const size_t last = stem.find_last_of(kWordSeparators); last != stem.npos) short_stem = stem.substr(0, last);
}

std::string_view without_image_suffix(std::string_view path) {
  const std::string lower = ascii_lower(path.substr(path.size() - std::min<size_t>(path.size(), 8)));
  for (const std::string_view suffix : kImageSuffixes)
    if (lower.ends_with(suffix)) return path.substr(0, path.size() - suffix.size());
  return path;
}

}  // namespace agon
