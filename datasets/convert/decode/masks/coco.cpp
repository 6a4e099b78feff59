#include "datasets/convert/decode/masks/coco.h"

#include <cmath>
#include <nlohmann/json.hpp>
#include <numeric>

#include "datasets/class_names.h"
#include "datasets/convert/codecs/decode.h"
#include "datasets/convert/list/attribute_column.h"
#include "datasets/convert/list/file_finder.h"
#include "datasets/convert/list/image_list.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/convert/options.h"
#include "datasets/image/image.h"
#include "datasets/pixel_text.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace coco {
namespace {

using nlohmann::json;
/// Holds the ascending places, in column-major order, at which a mask changes between outside and inside.
using Changes = std::vector<int64_t>;

/// Limits the steps along outlines and the painted pixels of one mask, since a few bytes can describe any number.
class Budget {
 public:
  explicit Budget(int64_t pixels) : left_((1 << 20) + 16 * pixels) {}
  void spend(int64_t steps) {
    left_ -= steps;
    if (left_ < 0) fail(ErrorCode::kData, "its shapes are far longer or larger than the image");
  }

 private:
  int64_t left_;
};

/// Rasterizes the polygon `xy` (x0, y0, x1, y1, ...) in an image of H x W pixels, with the rounding of pycocotools. The
/// outline is traced on a grid that is five times as fine, and each crossing of a column's center is a change.
Changes polygon_changes(const std::vector<double>& xy, int64_t H, int64_t W, Budget& budget) {
  using Point = std::array<int64_t, 2>;
  if (!std::ranges::all_of(xy, [&](double value) { return std::abs(value) < 8. * (H + W); }))
    fail(ErrorCode::kData, "a polygon lies far outside the image");
  const size_t corners = xy.size() / 2;
  const auto corner = [&](size_t i) {
    return Point{static_cast<int64_t>(5 * xy[2 * i] + 0.5), static_cast<int64_t>(5 * xy[2 * i + 1] + 0.5)};
  };
  Changes changes;
  for (size_t i = 0; i < corners; ++i) {
    Point from = corner(i);
    Point to = corner((i + 1) % corners);
    Point last{};
    // Step along the axis (0: x, 1: y) in which the edge is longer, and interpolate the other coordinate.
    const int along = std::abs(to[0] - from[0]) < std::abs(to[1] - from[1]) ? 1 : 0;
    const int across = 1 - along;
    if (from[along] > to[along]) std::swap(from, to);
    const int64_t steps = to[along] - from[along];
    budget.spend(4 * steps);  // A step takes longer than a pixel.
    for (int64_t t = 0; t <= steps && steps > 0; ++t) {
      Point at;
      at[along] = from[along] + t;
      at[across] =
          static_cast<int64_t>(from[across] + static_cast<double>(to[across] - from[across]) / steps * t + 0.5);
      const int64_t x = std::min(at[0], last[0]);
      const bool crosses_column_center = t > 0 && at[0] != last[0] && x % 5 == 2;
      if (crosses_column_center && x / 5 < W)
        changes.push_back(x / 5 * H + std::clamp<int64_t>((std::min(at[1], last[1]) + 2) / 5, 0, H));
      last = at;
    }
    if (changes.size() > 1 << 24) fail(ErrorCode::kData, "a polygon is too long");
  }
  std::ranges::sort(changes);
  return changes;
}

/// Decodes COCO's run-length encoding of a mask [H, W], whose "counts" are a list of numbers or a compressed string. In
/// the string, each run is a signed number in base 32, lowest digit first. From the fourth run on, that number is the
/// difference to the run two places earlier.
Changes run_changes(const json& rle, int64_t H, int64_t W) {
  Changes runs;
  const auto add = [&](double run) {
    if (run < 0 || run > H * W) fail(ErrorCode::kData, "a run length is out of range");
    runs.push_back(static_cast<int64_t>(run));
  };
  if (const json& counts = rle.at("counts"); counts.is_string()) {
    double value = 0, unit = 1;
    for (const char c : counts.get_ref<const std::string&>()) {
      const int digit = c - '0';
      if (digit < 0 || digit > 63 || unit > 1e12) fail(ErrorCode::kData, "the run lengths are corrupt");
      value += unit * (digit & 31);
      unit *= 32;
      const bool has_more_digits = digit & 32;
      if (has_more_digits) continue;
      const bool is_negative = digit & 16;
      const int64_t base = runs.size() > 2 ? runs[runs.size() - 2] : 0;
      add(value - (is_negative ? unit : 0) + base);
      value = 0;
      unit = 1;
    }
  } else {
    for (const json& run : counts) add(run.get<double>());
  }
  std::partial_sum(runs.begin(), runs.end(), runs.begin());
  if (rle.at("size") != json{H, W} || (!runs.empty() && runs.back() > H * W))
    fail(ErrorCode::kData, "the run lengths are for another size");
  return runs;
}

/// Sets the pixels of `mask` [H, W] that are inside `shape` to `value`. `shape` is a polygon, a run-length encoding, or
/// a list of shapes.
void draw(const json& shape, char value, int64_t H, int64_t W, char* mask, Budget& budget) {
  if (shape.is_array() && (shape.empty() || shape[0].is_structured())) {
    for (const json& part : shape) draw(part, value, H, W, mask, budget);
    return;
  }
  const Changes changes =
      shape.is_object() ? run_changes(shape, H, W) : polygon_changes(shape.get<std::vector<double>>(), H, W, budget);
  for (size_t i = 0; i + 1 < changes.size(); i += 2) {
    budget.spend(changes[i + 1] - changes[i]);
    for (int64_t p = changes[i], y = p % H, x = p / H; p < changes[i + 1]; ++p) {
      mask[y * W + x] = value;
      if (++y == H) {  // The runs are in column-major order.
        y = 0;
        ++x;
      }
    }
  }
}

/// Holds one annotation file. Its constructor throws json::exception or Error(kData) if that is malformed.
struct File {
  struct Image {
    std::string path;  ///< as listed, with a leading slash
    double height = 0, width = 0;
    std::vector<std::pair<std::string, json>> shapes;  ///< with the names of their categories
  };
  std::multimap<std::string, Image, std::less<>> images;  ///< by their reversed paths
  std::map<std::string, double> categories;               ///< IDs of those that have shapes, by name
  int64_t annotations = 0;
  int64_t unused = 0;  ///< annotations without a shape or an image

  /// Parses the images, categories and annotations of a COCO file, and attaches each annotation's shape to its image.
  explicit File(const FileBytes& file) {
    json document =
        parse_untrusted_json(std::string(reinterpret_cast<const char*>(file.bytes.data()), file.bytes.size()));
    const auto as_text = [](const json& id) {
      return id.is_string() ? id.get<std::string>() : cell_value(json_text(id));
    };
    std::map<std::string, Image*> by_id;
    for (const json& entry : document.at("images")) {
      std::string path = "/" + normalized_name(entry.at("file_name").get<std::string>());
      std::ranges::replace(path, '\\', '/');
      Image& image =
          images
              .emplace(std::string(path.rbegin(), path.rend()),
                       Image{path, parse_double(as_text(entry.at("height"))), parse_double(as_text(entry.at("width")))})
              ->second;
      if (!by_id.emplace(as_text(entry.at("id")), &image).second)
        fail(ErrorCode::kData, "two images have the ID {:.50}", as_text(entry.at("id")));
    }
    std::map<std::string, std::string> names;
    for (const json& entry : document.value("categories", json::array()))
      names[as_text(entry.at("id"))] = as_text(entry.at("name"));
    for (json& entry : document.at("annotations")) {
      const std::string id = as_text(entry.at("category_id"));
      const std::string& name = names.emplace(id, id).first->second;  // An unlisted category is named by its ID.
      json& shape = entry["segmentation"];
      const auto is_too_short = [](const json& part) { return part.is_array() && part.size() < 6; };
      const auto image = by_id.find(as_text(entry.at("image_id")));
      ++annotations;
      if (image == by_id.end() || shape.empty() ||
          (shape.is_array() && std::all_of(shape.begin(), shape.end(), is_too_short))) {
        ++unused;
      } else {
        image->second->shapes.emplace_back(name, std::move(shape));
        categories.emplace(name, parse_double(id));
      }
    }
  }

  /// Returns the image whose listed path has the longest end in common with `path`; null if there is none, or several.
  const Image* find(std::string path) const {
    path = "/" + normalized_name(path);
    std::ranges::reverse(path);
    // The keys are reversed paths, so a common end is a common prefix. Drop leading folders until some key matches.
    while (!path.empty()) {
      const auto first = images.lower_bound(path);
      const auto last = images.lower_bound(path + '\xff');
      if (first != last) {
        const auto second = std::next(first);
        const bool is_unique = second == last || (first->first == path && second->first != path);
        return is_unique ? &first->second : nullptr;
      }
      path.pop_back();
      path.resize(path.rfind('/') + 1);
    }
    return nullptr;
  }
};

/// Returns the pixel value of each category in `files`, by name. That is the category's ID if IDs and names correspond
/// one to one and all IDs are from 1 to 254. Otherwise the categories are numbered from 1 in the order of their names.
std::map<std::string, int> number_categories(const std::map<std::string, File>& files) {
  constexpr int kUnusableId = 0;
  std::map<std::string, int> values;
  std::set<int> ids;
  std::set<std::pair<int, std::string>> named_ids;
  for (const auto& [path, file] : files)
    for (const auto& [name, listed_id] : file.categories) {
      const int id = listed_id >= 1 && listed_id < kIgnoredPixel ? static_cast<int>(listed_id) : kUnusableId;
      values[name] = id;
      ids.insert(id);
      named_ids.emplace(id, name);
    }
  const bool are_one_to_one = ids.size() == named_ids.size() && values.size() == named_ids.size();
  if (are_one_to_one && !ids.contains(kUnusableId)) return values;
  int next = 1;
  for (auto& [name, value] : values) value = next++;
  return values;
}

/// Returns the mask of `image` as a PGM file.
FileBytes mask_file(const File::Image& image, const std::map<std::string, int>& values) {
  if (!(image.height >= 1 && image.width >= 1 && image.height * image.width <= 1 << 28))
    fail(ErrorCode::kData, "its size is out of range");
  const auto H = static_cast<int64_t>(image.height), W = static_cast<int64_t>(image.width);
  const auto file = std::make_shared<std::string>(fmt::format("P5 {} {} 255\n", W, H));
  file->append(H * W, 0);
  Budget budget(H * W);
  for (const auto& [name, shape] : image.shapes)
    if (values.contains(name)) draw(shape, static_cast<char>(values.at(name)), H, W, &file->end()[-H * W], budget);
  return {std::as_bytes(std::span(*file)), file};
}

/// Names the image whose mask is to be drawn.
struct MaskSource {
  const File::Image* image = nullptr;  ///< null if the COCO file does not list it exactly once
  std::string path;                    ///< of the image file
};

/// Parses the COCO files that the entries of `files` name as masks into `parsed`, and gives each such entry a mask name
/// of its own. Returns the sources by these names; they point into `parsed`.
std::map<std::string, MaskSource> find_mask_sources(ImageFiles& files, std::map<std::string, File>& parsed) {
  std::map<std::string, MaskSource> sources;
  for (auto* entries : {&files.train, &files.test})
    for (ImageFiles::Entry& entry : *entries) {
      if (!entry.mask.ends_with(".json")) continue;
      try {
        if (!parsed.contains(entry.mask)) parsed.emplace(entry.mask, files.read(entry.mask));
        const File::Image* image = parsed.at(entry.mask).find(entry.name);
        entry.mask = fmt::format("the mask of {} in {}", entry.name, entry.mask);
        sources[entry.mask] = {image, entry.name};
      } catch (const std::exception& error) {
        fail(ErrorCode::kData, "cannot read COCO annotations from {}: {:.200}", entry.mask, error.what());
      }
    }
  return sources;
}

/// Records the categories in `files` as "VALUE:NAME", sorted by value. `values` maps each category's name to its pixel
/// value in the masks. Throws Error(kData) if there are too many categories.
void record_categories(const std::map<std::string, int>& values, const DecodeOptions& options, ImageFiles& files) {
  using Category = std::pair<std::string, int>;  // name, pixel value
  std::vector<Category> categories(values.begin(), values.end());
  std::ranges::sort(categories, {}, &Category::second);
  std::vector<std::string> names;
  for (const auto& [name, value] : categories) names.push_back(fmt::format("{}:{}", value, name));
  const bool has_too_high_value = !categories.empty() && categories.back().second >= kIgnoredPixel;
  const bool has_too_many = std::ssize(names) >= kMaxMaskClasses && !options.mask_threshold;
  if (has_too_high_value || has_too_many)
    fail(ErrorCode::kData,
         "expected at most {} categories in {}, found {}: {:.600}; choose some as in --mask-classes 0,{}, or merge all "
         "with --mask-threshold 1",
         kMaxMaskClasses - 1, files.name, names.size(), format_list(names), categories.front().second);
  if (!options.mask_threshold) files.pixel_info.mask_classes = names_text(names);
  files.findings.push_back(
      {Finding::kMasks, fmt::format("The masks are drawn from COCO annotations of {:.1000}", format_list(names))});
}

/// Returns the mask of `source` as a PGM file, after checking its listed size against the image that `read` yields.
FileBytes checked_mask_file(const MaskSource& source, const std::map<std::string, int>& values,
                            const std::function<FileBytes(const std::string&)>& read) {
  if (!source.image) fail(ErrorCode::kData, "the image is not listed exactly once");
  const double listed_pixels = source.image->height * source.image->width;
  if (listed_pixels > 1 << 16) {  // Drawing takes long, so the size must be true.
    const ImageHeader header = read_image_header(read(source.path).bytes, source.path);
    if (16. * header.height * header.width < listed_pixels)
      fail(ErrorCode::kData, "the image is far smaller than its listed size");
  }
  return mask_file(*source.image, values);
}

/// Returns the first two letters of the split that `path` mentions, so that "val" and "validation" compare equal.
std::string split_mentioned_in(std::string path) {
  std::ranges::replace(path, '/', ' ');
  return split_word(path).substr(0, 2);
}

/// Holds the result of assign_to_rows().
struct Assignment {
  size_t paired = 0;  ///< number of images that were found
  std::string rival;  ///< another COCO file that has already claimed one of these images
};

/// Makes the COCO `file`, which is at `path`, the mask of each row of `index` that it lists unambiguously. Such a row
/// also gets `split`, unless it has one.
Assignment assign_to_rows(const File& file, const std::string& path, const std::string& split, Index& index) {
  const Paths paths = index.files();
  const FileFinder finder(paths, path, index.tree.encoding);
  const auto is_of_other_split = [&](int32_t i) { return split_mentioned_in(paths[i]) != split_mentioned_in(path); };
  Assignment result;
  for (const auto& [reversed, image] : file.images) {
    FileFinder::Found found = finder.files(image.path.substr(1));
    if (found.empty()) found = finder.files(std::string(base_name(image.path)));
    if (found.size() > 1) std::erase_if(found, is_of_other_split);
    // Drawing the mask later looks the image up by its file, which must lead back to this entry.
    const bool is_unambiguous = found.size() == 1 && file.find(paths[found[0]]) == &image;
    if (!is_unambiguous) continue;
    ++result.paired;
    IndexRow& row = index.rows[found[0]];
    if (!row.mask.empty()) result.rival = row.mask;
    row.mask = path;
    if (row.split.empty()) row.split = split;
  }
  return result;
}

}  // namespace
}  // namespace coco

bool pair_coco_masks(Index& index, const std::string& path, const std::string& split) try {
  const coco::File file(index.tree.read(path, SIZE_MAX));
  if (file.categories.empty()) return false;
  const auto [paired, rival] = coco::assign_to_rows(file, path, split, index);
  if (!rival.empty()) index.doubts.push_back(fmt::format("the COCO files {} and {} list the same images", rival, path));
  if (paired == 0) return false;
  if (paired < file.images.size())
    index.findings.push_back({Finding::kLeftOut,
                              fmt::format("{} of the {} images of a COCO file were not found, or not uniquely",
                                          file.images.size() - paired, file.images.size()),
                              path});
  const bool is_named_by_user = index.layouts.contains(Layout::kPatterns);
  if (20 * file.unused > file.annotations && !is_named_by_user)
    index.doubts.push_back(
        fmt::format("{} of the {} annotations in {} have no shape or no image, and would count as background",
                    file.unused, file.annotations, path));
  return true;
} catch (const std::exception& error) {
  index.doubts.push_back(fmt::format("{} is no valid COCO file: {:.200}", path, error.what()));
  return false;
}

void draw_coco_masks(ImageFiles& files, const DecodeOptions& options) {
  const auto parsed = std::make_shared<std::map<std::string, coco::File>>();
  const std::map<std::string, coco::MaskSource> sources = coco::find_mask_sources(files, *parsed);
  if (sources.empty()) return;
  std::map<std::string, int> values = coco::number_categories(*parsed);
  if (!options.mask_classes.empty())
    std::erase_if(values, [&](const auto& category) {
      return std::ranges::count(options.mask_classes, category.second) == 0 &&
             std::ranges::count(options.mask_ignore, category.second) == 0;
    });
  coco::record_categories(values, options, files);
  for (const auto& [path, file] : *parsed)
    if (file.unused > 0)
      files.findings.push_back(
          {Finding::kMasks,
           fmt::format("{} COCO annotations have no shape or no image, and count as background", file.unused), path});
  // `parsed` is captured because `sources` points into it.
  files.read = [read = std::move(files.read), parsed, sources, values](const std::string& name) {
    if (!sources.contains(name)) return read(name);
    try {
      return coco::checked_mask_file(sources.at(name), values, read);
    } catch (const std::exception& error) {
      fail(ErrorCode::kData, "cannot draw {}: {:.200}", name, error.what());
    }
  };
}

}  // namespace agon
