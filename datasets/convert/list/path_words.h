// Recognizes splits, images and the like by the words in their paths.
#pragma once

#include <algorithm>
#include <string>
#include <string_view>
#include <vector>

namespace agon {

using Words = std::vector<std::string_view>;

/// Returns true if `word` is one of `words`.
inline bool is_among(std::string_view word, const Words& words) { return std::ranges::count(words, word) > 0; }

/// Returns true if `text`, in lowercase, contains one of `parts`.
bool mentions(std::string_view text, const Words& parts);

inline constexpr std::string_view kDigits = "0123456789";
/// Returns true if `text` contains a digit.
inline bool has_digit(std::string_view text) { return text.find_first_of(kDigits) != text.npos; }
/// Returns true if `text` is not empty and consists of digits.
inline bool is_digits(std::string_view text) { return !text.empty() && text.find_first_not_of(kDigits) == text.npos; }
/// Returns the part of `path` after its last slash.
inline std::string_view base_name(std::string_view path) { return path.substr(path.rfind('/') + 1); }
/// Returns the part of `path` up to and including its last slash.
inline std::string_view parent_of(std::string_view path) { return path.substr(0, path.rfind('/') + 1); }

/// Splits a name at separators, and a piece such as "gtFine2" also where its case changes or a number begins or ends.
Words words_of(std::string_view name);

/// Separates the split from a name. Returns the rest of the name and the split in lowercase, such as {"images",
/// "train"} for "Train_images" and for "imagesTr".
std::pair<std::string, std::string> without_split(std::string_view name);
/// Returns the word in `name` that stands for a split; empty if there is none.
inline std::string split_word(std::string_view name) { return without_split(name).second; }
/// Returns the split_word() of a `word` that is nothing else, such as "Train", "testset" or "ts"; empty for any other.
std::string split_of_word(std::string_view word);
/// Works like split_of_word() for the name of a folder, which may also have numbers and words such as "data".
std::string split_of_folder(std::string_view name);
/// Returns true if a split_word() stands for a test or validation split.
inline bool is_held_out(std::string_view word) { return !word.empty() && !word.starts_with("train"); }

/// Classifies a folder by its name: kContainer for "images", kSplit for "test_set2", kAuxiliary for "results", and
/// kOther for any other name, such as "cat_images". Only kOther may be a class.
enum class FolderName { kOther, kContainer, kSplit, kAuxiliary };
FolderName classify_folder(std::string_view name);

/// Returns true if `name` has a word that marks masks, such as "seg" or "gt".
bool names_masks(std::string_view name);

/// Returns `path` without its suffix if that is an image's, such as ".JPG" or ".nii.gz".
std::string_view without_image_suffix(std::string_view path);
/// Returns the name of a file without its folder and the suffix of an image.
inline std::string_view stem_of(std::string_view path) { return without_image_suffix(base_name(path)); }
/// Returns true if `path` has the suffix of an image.
inline bool has_image_suffix(std::string_view path) { return without_image_suffix(path).size() < path.size(); }

}  // namespace agon
