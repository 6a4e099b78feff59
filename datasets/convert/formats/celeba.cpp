// CelebA (Liu et al. 2015): face images, center-cropped and resized, optionally labeled by one of the 40 attributes in
// list_attr_celeba.txt.
#include <algorithm>
#include <map>
#include <sstream>

#include "datasets/convert/decode/image_files.h"
#include "datasets/convert/formats/folder.h"
#include "datasets/convert/list/image_list.h"
#include "datasets/convert/list/layouts.h"
#include "datasets/convert/reader.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

constexpr int64_t kDefaultSize = 128;  // MD-GAN's CelebA experiment

/// Reads the value (0 or 1) of `attribute` for each image from the list at `path`. The keys are file names without
/// extension, since some copies of the dataset use PNG.
///
/// The official list has a count, the column names, and then rows like "000001.jpg -1 1 ...". A common CSV copy has no
/// count and usually names the image column.
std::map<std::string, int32_t> read_attribute(const std::string& path, const std::string& attribute) {
  std::istringstream lines(read_text(path));
  std::string line;
  std::getline(lines, line);
  if (line.find_first_not_of("0123456789 \r") == std::string::npos) std::getline(lines, line);
  const bool is_csv = line.find(',') != std::string::npos;
  const auto fields_of = [&](std::string text) {
    std::vector<std::string> fields;
    std::istringstream parts(std::move(text));
    for (std::string field; is_csv ? bool(std::getline(parts, field, ',')) : bool(parts >> field);)
      fields.push_back(trimmed(field));
    return fields;
  };

  std::vector<std::string> names = fields_of(line);
  const auto first_row_position = lines.tellg();
  std::getline(lines, line);
  const bool header_has_image_column =
      is_csv ? names.size() + 1 != fields_of(line).size() : !names.empty() && names[0] == "image_id";
  if (header_has_image_column) names.erase(names.begin());
  lines.clear();
  lines.seekg(first_row_position);
  const auto found = std::find(names.begin(), names.end(), attribute);
  if (found == names.end())
    fail(ErrorCode::kData, "there is no attribute \"{}\" in {}; did you mean \"{}\"?", attribute, path,
         nearest(attribute, names));

  const auto column = static_cast<size_t>(found - names.begin());
  std::map<std::string, int32_t> labels;
  while (std::getline(lines, line)) {
    const std::vector<std::string> fields = fields_of(line);
    if (fields.empty() || fields[0].empty()) continue;
    const std::string value = column + 1 < fields.size() ? fields[column + 1] : "";
    if (value != "1" && value != "-1" && value != "0")
      fail(ErrorCode::kData, "expected 1 or -1 as {} of {} in {}", attribute, fields[0], path);
    labels[fs::path(fields[0]).stem()] = value == "1" ? 1 : 0;
  }
  return labels;
}

fs::path image_folder(const fs::path& path) {
  fs::path folder = path;
  while (fs::is_directory(folder / "img_align_celeba")) folder /= "img_align_celeba";
  return folder;
}

bool is_image_folder(const fs::path& path) {
  return fs::absolute(path / "").lexically_normal().parent_path().filename() == "img_align_celeba";
}

/// Returns the attribute list in `path`; empty if there is none.
std::string attribute_list(const fs::path& path) {
  for (const char* name : {"list_attr_celeba.txt", "list_attr_celeba.csv"})
    if (fs::is_regular_file(path / name)) return path / name;
  return {};
}

/// Gives `images` two classes: without and with `attribute`, according to the list in the folder `path`.
void label_by_celeba_attribute(const fs::path& path, const std::string& attribute, ImageFiles& images) {
  const std::string list = attribute_list(path);
  if (list.empty())
    fail(ErrorCode::kData, "expected list_attr_celeba.txt in {} to label by \"{}\", found none", path.string(),
         attribute);
  const auto values = read_attribute(list, attribute);
  for (auto* split : {&images.train, &images.test})
    for (ImageFiles::Entry& entry : *split) {
      const fs::path file = entry.name;
      const auto value = values.find(file.stem());
      if (value == values.end())
        fail(ErrorCode::kData, "there is no line for {} in {}", file.filename().string(), list);
      entry.label = value->second;
    }
  images.class_names = {"not " + attribute, attribute};
}

/// Reads CelebA's images. If options.labels names an attribute, such as "Smiling", that attribute gives two classes.
RawSource read_celeba(const SourceFiles& source, const ReadOptions& options) {
  const fs::path& path = source.path();
  const fs::path folder = image_folder(path);
  if (!fs::is_directory(folder))
    fail(ErrorCode::kData, "expected a folder with CelebA's images, found none at {}", path.string());
  // With a dot or a colon, as in labels.csv:dx, the option names a table instead.
  const bool names_attribute = options.labels != "none" && options.labels.find_first_of(".:") == std::string::npos;
  const std::string attribute = names_attribute ? options.labels : "";
  ReadOptions listing = options;
  if (!attribute.empty()) listing.labels = "none";
  ImageFiles images = list_image_files(folder == path ? source : SourceFiles(folder), listing);
  Finding& layout_name = images.findings.front();  // image_files_of() puts it first.
  layout_name.text = fmt::format("Layout: {} (celeba)", kLayoutNames[Layout::kStandard]);
  if (!attribute.empty()) label_by_celeba_attribute(path, attribute, images);

  TransformOptions sized = options;
  if (sized.size == 0) sized.size = kDefaultSize;
  return read_image_files(std::move(images), sized, options);
}

const RegisterReader kCeleba({.kind = "celeba",
                              .expects = "a folder img_align_celeba, or the one above it with list_attr_celeba.txt",
                              .recognizes =
                                  [](const SourceFiles& source) {
                                    const fs::path& path = source.path();
                                    return image_folder(path) != path || is_image_folder(path) ||
                                           !attribute_list(path).empty();
                                  },
                              .read = read_celeba,
                              .rank = 40});

}  // namespace
}  // namespace agon
