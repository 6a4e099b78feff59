#include "datasets/convert/list/file_kinds.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <cstring>
#include <filesystem>
#include <span>

#include "datasets/convert/codecs/decode.h"
#include "datasets/convert/list/links.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/convert/list/table.h"
#include "datasets/image/encode.h"
#include "datasets/io/encoding.h"
#include "datasets/io/signature.h"
#include "engine/text.h"

namespace agon {
namespace {

constexpr const char *kArchives = "packed archive", *kRecords = "TFRecord files",
                     *kWebDatasetLabels = "WebDataset files";

/// Returns the name of the annotation format of a file that begins with `text`, or "" if it is unknown.
std::string annotation_format(const std::string& text) {
  constexpr std::pair<const char*, const char*> kFormats[] = {{"<bndbox>", "Pascal VOC boxes"},
                                                              {"\"shapes\"", "LabelMe annotations"},
                                                              {"shape_attributes", "VIA annotations"},
                                                              {"<annotations>", "CVAT annotations"},
                                                              {"\"from_name\"", "Label Studio annotations"},
                                                              {"\"classTitle\"", "Supervisely annotations"},
                                                              {"\"FeatureCollection\"", "GeoJSON shapes"},
                                                              {"\"category_id\"", "COCO annotations"}};
  const auto format =
      std::ranges::find_if(kFormats, [&](const auto& entry) { return text.find(entry.first) != text.npos; });
  // A line of YOLO annotations is a class number followed by at least four normalized coordinates.
  const Paths fields = split_list(text.substr(0, text.find('\n')), ' ');
  const auto is_normalized = [](const std::string& field) { return parse_double(field) <= 1; };
  if (fields.size() >= 5 && is_digits(fields[0]) && std::all_of(fields.begin() + 1, fields.end(), is_normalized))
    return "YOLO annotations";
  return format == std::end(kFormats) ? "" : format->second;
}

}  // namespace

std::string suffix_of(std::string_view path) { return ascii_lower(std::filesystem::path(path).extension().string()); }

std::string text_start(const FileTree& tree, const std::string& path) try {
  constexpr size_t kBytes = 1 << 20;
  std::string text = tree.first_bytes(path, kBytes);
  if (text.starts_with("\xff\xfe") || text.starts_with("\xfe\xff")) text = convert_text(text, "UTF-16", "UTF-8").text;
  return text.find('\0') == text.npos ? text : "";
} catch (const Error&) {
  return {};
}

bool is_tfrecord_name(const std::string& path) { return mentions(base_name(path), {".tfrec", ".record"}); }

bool is_harmless(const std::string& path) {
  return mentions(base_name(path),
                  {"readme", "licen", "copyright", "copying", "credit", "attribution", "citation", "changelog", "md5",
                   "sha1", "sha256", "checksum", "submission", "requirements", "gitattributes", "dicomdir"}) ||
         path == "index.csv" ||
         is_among(suffix_of(path),
                  {".md",  ".rst",   ".pdf", ".tex", ".html",        ".htm", ".css",  ".js",   ".ts",  ".py",
                   ".pyc", ".ipynb", ".m",   ".r",   ".jl",          ".lua", ".sh",   ".bat",  ".c",   ".cc",
                   ".cpp", ".cu",    ".h",   ".hpp", ".java",        ".cs",  ".go",   ".rs",   ".log", ".ini",
                   ".db",  ".xmp",   ".aae", ".svg", ".safetensors", ".pth", ".ckpt", ".cache"});
}

bool is_archive_name(const std::string& path) {
  return is_among(suffix_of(path), {".zip", ".tar", ".tgz", ".7z", ".rar"}) ||
         mentions(base_name(path), {".tar.", ".zip.", ".7z."});
}

std::string file_description(const FileTree& tree, const std::string& path) {
  const std::string text = text_start(tree, path);
  if (is_lfs_pointer(std::as_bytes(std::span(text)))) return kLfsPointers;
  if (is_tfrecord_name(path)) return kRecords;
  if (path.ends_with(".cls")) return kWebDatasetLabels;
  if (is_archive_name(path)) return kArchives;
  if (suffix_of(path) == ".parquet") return "Parquet, which is read only if it holds the images";
  if (is_among(suffix_of(path), {".npz", ".h5", ".hdf5"}))
    return "arrays, which are read if you pass their file or folder";
  if (const std::string format = annotation_format(text); !format.empty()) return format;
  if (text.empty()) return "in a format that agon does not read";
  std::string line = trimmed(text.substr(0, text.find('\n')));
  std::ranges::replace(line, '\t', ' ');
  return fmt::format("text that begins with: {:.120}", one_line(line));
}

std::string unreadable_file_advice(const std::string& descriptions) {
  Paths lines;
  const auto has_format_name = [&](const std::string& format) {
    return descriptions.find(format) != descriptions.npos;
  };
  if (has_format_name(kLfsPointers))
    lines.push_back(fmt::format("{} are not the files themselves; {}.", kLfsPointers, kLfsAdvice));
  if (has_format_name(kArchives))
    lines.push_back("An archive inside a dataset is not opened; unpack it, or pass it alone.");
  if (has_format_name(kRecords))
    lines.push_back(
        "TFRecord files are not read; write their images to a folder for each class with tf.data.TFRecordDataset.");
  if (has_format_name(kWebDatasetLabels))
    lines.push_back(
        "The classes of .cls files are read only from WebDataset shards; pass the folder of the .tar files.");
  if (has_format_name("COCO annotations"))
    lines.push_back("--masks FILE.json draws masks from the shapes of COCO annotations; boxes are not read.");
  return fmt::format("{}", fmt::join(lines, "\n"));
}

bool is_coco_file(const FileTree& tree, const std::string& path) try {
  if (!path.ends_with(".json")) return false;
  const FileBytes file = tree.read(path, SIZE_MAX);
  return std::ranges::all_of(Words{"\"images\"", "\"annotations\"", "\"category_id\""}, [&](std::string_view key) {
    return !file.bytes.empty() && memmem(file.bytes.data(), file.bytes.size(), key.data(), key.size());
  });
} catch (const Error&) {
  return false;
}

bool is_image_file(const FileTree& tree, const FileTree::File& file) {
  if (has_image_suffix(file.path)) return true;
  if (!file.error.empty() || is_table_name(file.path) || ("/" + file.path).ends_with("/DICOMDIR")) return false;
  const FileBytes start = tree.read(file.path, kFormatPrefix);
  return !image_format(start.bytes.first(std::min(start.bytes.size(), kFormatPrefix))).empty();
}

bool is_generated_file(const FileTree& tree, const std::string& path) try {
  const auto has_suffix = [&](auto... suffixes) { return (path.ends_with(suffixes) || ...); };
  if (has_suffix("dataset.json")) return describes_samples(tree.read(path, SIZE_MAX).bytes);
  if (has_suffix(".npy")) return has_signature(tree.read(path, kSignatureBytes).bytes, kNpySignature);
  const bool signed_at_end = has_suffix(".tif", ".tiff", ".webp");
  if (!signed_at_end && !has_suffix(".png", ".nii", ".nii.gz")) return false;
  const FileBytes file = tree.read(path, signed_at_end ? SIZE_MAX : kSignatureBytes);
  return has_signature(file.bytes, kGeneratedSignature) || has_signature(file.bytes, kPlotSignature);
} catch (const Error&) {  // Reading the images reports it.
  return false;
}

}  // namespace agon
