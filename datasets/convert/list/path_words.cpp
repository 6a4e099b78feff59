#include "datasets/convert/list/path_words.h"

#include "engine/text.h"

namespace agon {
namespace {

constexpr std::string_view kWordSeparators = "_-. ";
const Words kSplitWords = {"train", "training", "trainval",   "test", "testing",    "tests",  "val",
                           "valid", "validate", "validation", "eval", "evaluation", "holdout"};
const Words kContainerWords = {"bmp",     "data",  "database", "dataset",   "datasets",  "dev",  "dicom",
                               "gallery", "image", "images",   "img",       "imgs",      "jpeg", "jpegimages",
                               "jpg",     "pics",  "png",      "query",     "set",       "sets", "split",
                               "src",     "tif",   "tiff",     "unlabeled", "unlabelled"};
const Words kAuxiliaryWords = {"assets",     "aug",        "augmented",   "backup",        "cropped",       "demo",
                               "doc",        "docs",       "example",     "examples",      "figs",          "figures",
                               "logs",       "output",     "outputs",     "overlay",       "overlays",      "plots",
                               "pred",       "prediction", "predictions", "preprocessed",  "preview",       "previews",
                               "readme",     "resized",    "result",      "results",       "runs",          "samples",
                               "thumbnails", "tmp",        "vis",         "visualization", "visualizations"};

/// Returns the one of kSplitWords that a lowercase `word` is, also as in "testset"; empty if none.
std::string as_split(std::string_view word) {
  for (const std::string_view split : kSplitWords)
    if (word.starts_with(split) && (word == split || is_among(word.substr(split.size()), kContainerWords)))
      return std::string(split);
  return {};
}

const Words kMaskWords = {"mask",         "masks",         "label", "labels",      "annotation", "annotations", "ann",
                          "anno",         "annot",         "gt",    "groundtruth", "seg",        "segs",        "segm",
                          "segmentation", "segmentations", "truth"};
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

/// Returns the positions at which the words of `piece` end, which is not empty and has no separators. A word ends
/// before a capital, and where a number begins or ends.
std::vector<size_t> word_ends_in(std::string_view piece) {
  const auto is_digit = [](char c) { return c >= '0' && c <= '9'; };
  const auto is_upper = [](char c) { return c >= 'A' && c <= 'Z'; };
  std::vector<size_t> ends;
  int letter_runs = is_digit(piece[0]) ? 0 : 1;
  for (size_t i = 1; i < piece.size(); ++i) {
    letter_runs += is_digit(piece[i - 1]) && !is_digit(piece[i]);
    const bool borders_number = is_digit(piece[i - 1]) != is_digit(piece[i]);
    const bool is_camel_hump = is_upper(piece[i]) && !is_upper(piece[i - 1]);
    if (borders_number || is_camel_hump) ends.push_back(i);
  }
  if (letter_runs > 1) ends.clear();                             // A piece such as "a3f9c" is a hash, and stays whole.
  for (const std::string_view split : {"train", "test", "val"})  // as in "trainmasks"
    if (piece.starts_with(split) && is_among(piece.substr(split.size()), kMaskWords)) ends.push_back(split.size());
  ends.push_back(piece.size());
  return ends;
}

}  // namespace

bool mentions(std::string_view text, const Words& parts) {
  const std::string lower = ascii_lower(text);
  return std::ranges::any_of(parts, [&](std::string_view part) { return lower.find(part) != lower.npos; });
}

Words words_of(std::string_view name) {
  Words words;
  size_t start = name.find_first_not_of(kWordSeparators);
  while (start != name.npos) {
    const size_t end = std::min(name.find_first_of(kWordSeparators, start), name.size());
    const std::string_view piece = name.substr(start, end - start);
    size_t word_start = 0;
    for (const size_t word_end : word_ends_in(piece)) {
      words.push_back(piece.substr(word_start, word_end - word_start));
      word_start = word_end;
    }
    start = name.find_first_not_of(kWordSeparators, end);
  }
  return words;
}

std::string split_of_word(std::string_view word) {
  const std::string lower = ascii_lower(word);
  if (is_among(lower, {"tr", "trn"})) return "train";
  return is_among(lower, {"ts", "te", "tst"}) ? "test" : as_split(lower);
}

std::pair<std::string, std::string> without_split(std::string_view name) {
  std::string split = as_split(ascii_lower(name));
  if (!split.empty()) return {"", split};
  if (name.size() <= 2) return {std::string(name), ""};  // On its own, "tr" or "te" may as well be a class.
  std::string rest = without_words(name, [&](const std::string& word) {
    const std::string named_split = split_of_word(word);
    if (split.empty()) split = named_split;
    return !named_split.empty();
  });
  return {rest, split};
}

std::string split_of_folder(std::string_view name) {
  auto [rest, split] = without_split(name);
  const auto adds_nothing = [](std::string_view word) {
    return is_digits(word) || is_among(ascii_lower(word), kContainerWords);
  };
  return std::ranges::all_of(words_of(rest), adds_nothing) ? split : "";
}

FolderName classify_folder(std::string_view name) {
  FolderName kind = FolderName::kOther;
  for (const std::string_view original : words_of(name)) {
    const std::string word = ascii_lower(original);
    const bool is_numbered_series =
        has_digit(name) && is_among(word, {"group", "scene", "seq", "sequence", "session", "video"});
    if (is_among(word, kAuxiliaryWords))
      kind = FolderName::kAuxiliary;
    else if (!as_split(word).empty())
      kind = std::max(kind, FolderName::kSplit);
    else if (is_among(word, kContainerWords) || is_numbered_series)
      kind = std::max(kind, FolderName::kContainer);
    else if (word.size() > 1 && !is_digits(word) && word != "all")
      return FolderName::kOther;
  }
  return kind;
}

bool names_masks(std::string_view name) {
  return std::ranges::any_of(words_of(name),
                             [](std::string_view word) { return is_among(ascii_lower(word), kMaskWords); });
}

std::string_view without_image_suffix(std::string_view path) {
  const std::string lower = ascii_lower(path.substr(path.size() - std::min<size_t>(path.size(), 8)));
  for (const std::string_view suffix : kImageSuffixes)
    if (lower.ends_with(suffix)) return path.substr(0, path.size() - suffix.size());
  return path;
}

}  // namespace agon
