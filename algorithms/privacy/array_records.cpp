// The records of arrays with fixed names, each with one row for each image.
#include <algorithm>
#include <cmath>

#include "algorithms/privacy/records.h"
#include "datasets/class_names.h"
#include "datasets/formats/window.h"
#include "datasets/import/arrays/array_annotations.h"
#include "datasets/standard/attribute_column.h"
#include "datasets/standard/path_words.h"

namespace agon {
namespace {

/// Returns the axes of images [N, H, W], [N, C, H, W] or [N, H, W, C]. Throws Error(kData) if they do not suit
/// `request`.
SampleAxes image_axes(const NamedArray& images, const std::string& source, const Request& request) {
  const std::vector<int64_t>& shape = images.shape;
  const int64_t wanted = std::max(request.reading.channels, request.reading.depth);
  const auto fits = [&](int64_t channels) { return channels == wanted || channels * wanted == 3; };
  if (images.type.is_number() && images.size() >= 0 && shape.size() > 2) {
    const int64_t values = NamedArray{.shape = {shape.begin() + 1, shape.end()}}.size();
    at_most(1 << 26, "the number of values in an image", values);
    if (values > 0 && shape.size() == 3 && fits(1)) return {1, shape[1], shape[2]};
    if (values > 0 && shape.size() == 4 && fits(shape[1])) return {shape[1], shape[2], shape[3]};
    if (values > 0 && shape.size() == 4 && fits(shape[3]))
      return {shape[3], shape[1], shape[2], /*channels_last=*/true};
  }
  fail(ErrorCode::kData, "expected images of {} channels as [N, H, W], [N, C, H, W] or [N, H, W, C], found {} in {}",
       wanted, images.text(), source);
}

/// Reads one row at a time.
struct ArrayRows {
  const Request& request;
  std::string source;
  SampleAxes axes;
  Window window;
  SampleReader images;
  std::optional<SampleReader> masks = {}, attributes = {};
  std::function<std::string(int64_t row)> label = {};

  std::vector<Sample> operator()(int64_t row) const {
    const auto values_of = [&](const SampleReader& reader) {
      std::vector<double> values(reader.size());
      for (int64_t i = 0; i < reader.size(); ++i) values[i] = reader.value(row, i);
      return values;
    };
    ItemCells cells{fmt::format("row {} of {}", row, source)};
    if (label) cells.label = label(row);
    if (attributes) cells.attributes = values_of(*attributes);
    RawSplit item{cells.name, /*count=*/1, axes.channels, axes.height, axes.width};
    item.image = [&](int64_t, uint8_t* pixels) {
      for (int64_t i = 0; i < images.size(); ++i) pixels[i] = window_pixel(images.value(row, i), window);
    };
    if (masks)
      item.annotations.masks = std::make_shared<SampleBuffer>(
          MaskDecoder(request.reading).decode(values_of(*masks), axes.width, /*is_lossy=*/false, cells.name));
    return to_samples({fit_shape(std::move(item), request.reading)}, cells, request);
  }
};

/// Returns the class of each row. A number is an index into the request's classes, unless those are numbers too.
std::function<std::string(int64_t)> class_of_row(const NamedArray& labels, const std::string& source,
                                                 const std::vector<std::string>& classes) {
  const ArrayElements elements(labels, source);
  if (labels.type.is_string()) return std::bind_front(&ArrayElements::string, elements);
  return [elements, &classes, are_indices = !std::ranges::all_of(classes, is_numeric_class)](int64_t row) {
    const double label = elements.number(row);
    for (size_t k = 0; k < classes.size(); ++k)
      if (label == (are_indices ? static_cast<double>(k) : parse_double(classes[k]))) return classes[k];
    return fmt::format("the number {}", label);
  };
}

}  // namespace

Records array_records(const std::vector<NamedArray>& arrays, const std::string& source, const Request& request) {
  std::map<std::string, const NamedArray*> named;
  for (const NamedArray& array : arrays)
    if (!is_among(array.name, {"images", "labels", "masks", "attributes", "groups"}) ||
        !named.emplace(array.name, &array).second)
      fail(ErrorCode::kData,
           "expected only the arrays images, labels, masks, attributes and groups (the patients) in {}, found {}; "
           "rename or remove it. The names of the classes come from the request",
           source, array.text());
  if (!named["images"]) fail(ErrorCode::kData, "expected an array images in {}, found none", source);
  Records records = check_schema({!!named["labels"], !!named["masks"], !!named["groups"]}, source, request);
  const NamedArray& images = *named["images"];
  const SampleAxes axes = image_axes(images, source, request);
  const int64_t count = images.shape[0];
  const bool has_bytes = images.type.kind == ElementType::kUnsigned && images.type.bytes == 1;
  if (!has_bytes && !request.reading.window)
    fail(ErrorCode::kUsage, "expected data.window for {}; pass the values of black and white as --window LOW:HIGH",
         images.text());
  const auto column = [&](const char* name, int64_t width, bool may_be_text) -> const NamedArray& {
    const NamedArray* const array = named[name];
    if (!array || !(may_be_text || array->type.is_number()) ||
        (array->shape != std::vector{count, width} && (width > 1 || array->shape != std::vector{count})))
      fail(ErrorCode::kData, "expected an array {} [{}, {}] in {}, found {}", name, count, width, source,
           array ? array->text() : "none");
    return *array;
  };

  ArrayRows rows{request, source, axes, has_bytes ? Window{0, 255} : *request.reading.window, {images, axes, source}};
  if (request.features.mask_channels > 0) {
    check_mask_shape(*named["masks"], count, axes.height, axes.width, source);
    rows.masks.emplace(*named["masks"], SampleAxes(), source);
  }
  if (request.features.attributes > 0)
    rows.attributes.emplace(column("attributes", request.features.attributes, false), SampleAxes(), source);
  else if (named["attributes"])
    records.warnings.push_back("the attributes are not read; name their columns with --attributes");
  if (named["labels"] && !request.reading.classes.empty())
    rows.label = class_of_row(column("labels", 1, true), source, request.reading.classes);
  records.read = std::move(rows);

  if (!named["groups"]) {
    for (int64_t row = 0; row < count; ++row) records.items[std::to_string(row)] = {row};
    return records;
  }
  const ArrayElements groups(column("groups", 1, true), source);
  const ElementType& type = named["groups"]->type;
  const double exact_below = !type.is_float() ? INFINITY : type.bytes == 8 ? 0x1p53 : type.bytes == 4 ? 0x1p24 : 0x1p8;
  for (int64_t row = 0; row < count; ++row)
    if (type.is_string() ? cell_value(trimmed(groups.string(row))).empty()
                         : !(std::abs(groups.number(row)) < exact_below))
      records.left_out["have no patient, or an ID that is too long for a float"].push_back(fmt::format("row {}", row));
    else
      records.items[std::string(reinterpret_cast<const char*>(groups.at(row)), type.bytes)].push_back(row);
  return records;
}

}  // namespace agon
