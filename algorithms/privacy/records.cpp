// What all items have in common, and the rows of arrays.
#include "algorithms/privacy/records.h"

#include <algorithm>
#include <cmath>
#include <filesystem>

#include "datasets/class_names.h"
#include "datasets/formats/packed.h"
#include "datasets/formats/window.h"
#include "datasets/held_out.h"
#include "datasets/import/arrays/array_annotations.h"
#include "datasets/import/arrays/arrays.h"

namespace agon {
namespace {

/// Returns the text of one cell of each row.
using Column = std::function<std::string(int64_t row)>;

/// Describes images that are stored as rows, and their columns. A column that does not exist is empty.
struct Rows {
  std::string source;
  int64_t count;
  SampleAxes axes;
  std::function<uint8_t(int64_t row, int64_t i)> pixel;  // in the order [channels, height, width]
  std::function<double(int64_t row, int64_t i)> mask = {};
  Column label = {}, group = {};
  std::map<std::string, Column> attributes = {};
};

/// Returns column `k` of `array` [count] or [count, columns].
Column column_of(const NamedArray& array, int64_t k, const Rows& rows) {
  if (array.shape.empty() || array.shape.size() > 2 || array.shape[0] != rows.count || k >= array.size() / rows.count)
    fail(ErrorCode::kData, "expected a value for each of {} images, found {} in {}", rows.count, array.text(),
         rows.source);
  return [elements = ArrayElements(array, rows.source), strides = array.strides(), k,
          is_text = array.type.is_string()](int64_t row) {
    const int64_t at = row * strides.front() + k * strides.back();
    if (is_text) return trimmed(elements.string(at));
    return std::isnan(elements.number(at)) ? "" : fmt::format("{}", elements.number(at) + 0.0);
  };
}

/// Returns the labels, which may be one-hot, by the names of their classes.
Column labels_of(const ChosenArrays& chosen, const Rows& rows) {
  const NamedArray& array = *chosen.labels;
  std::vector<Column> columns{column_of(array, chosen.column.value_or(0), rows)};
  for (int64_t k = 1; !chosen.column && k < array.size() / rows.count; ++k)
    columns.push_back(column_of(array, k, rows));
  std::map<std::string, std::string> names;  // by their index
  if (chosen.class_names && array.type.is_number() && !chosen.column)
    for (const std::string& name : read_class_names(*chosen.class_names, rows.source))
      names.emplace(std::to_string(names.size()), name);
  return [columns, names](int64_t row) {
    std::vector<std::string> set;
    for (size_t k = 0; k < columns.size(); ++k)
      if (columns[k](row) != "0") set.push_back(std::to_string(k));
    const std::string label = columns.size() == 1 ? columns[0](row) : set.size() == 1 ? set[0] : "";
    return names.contains(label) ? names.at(label) : label;
  };
}

Rows rows_of(const std::vector<NamedArray>& arrays, const std::string& source, const Request& request,
             const ReadOptions& site) {
  const ChosenArrays chosen = choose_arrays(arrays, source, site);
  const ElementType& type = chosen.samples->type;
  if (type.bytes > 1 && !request.reading.window)
    throw MissingFlag(fmt::format("expected data.window to be stated for {}", chosen.samples->text()));
  const Window window = type.bytes > 1 ? *request.reading.window : byte_range(type);
  Rows rows{source, chosen.samples->shape[0], chosen.axes,
            [images = SampleReader(*chosen.samples, chosen.axes, source), window](int64_t row, int64_t i) {
              return window_pixel(images.value(row, i), window);
            }};
  if (chosen.masks) {
    check_mask_shape(*chosen.masks, rows.count, rows.axes.height, rows.axes.width, source);
    rows.mask = std::bind_front(&SampleReader::value, SampleReader(*chosen.masks, {}, source));
  }
  if (chosen.labels && !request.reading.classes.empty()) rows.label = labels_of(chosen, rows);
  if (chosen.groups) rows.group = column_of(*chosen.groups, 0, rows);
  for (const NamedArray* array : chosen.attributes) rows.attributes[array->name] = column_of(*array, 0, rows);
  return rows;
}

/// Returns the rows of a packed file or a built-in dataset.
Rows rows_of(const Dataset& data, const std::string& source, const ReadOptions& site) {
  const Annotations& own = data.annotations();
  if (!site.group_column.empty() && (site.group_column != "groups" || own.groups.empty() || own.groups_are_guessed))
    fail(ErrorCode::kData,
         "expected patients that were named when {} was converted, as --group-column groups; found {}. Summarize the "
         "original files, or convert them again with --group-column",
         source, own.groups_are_guessed ? "groups that were guessed" : "no array " + site.group_column);
  const auto shared = std::make_shared<const Dataset>(data);
  const int64_t size = data.values_per_item(), area = data.height() * data.width();
  Rows rows{
      source, data.count(), {data.channels(), data.height(), data.width()}, [shared, size](int64_t row, int64_t i) {
        return shared->is_float() ? window_pixel(shared->floats()[row * size + i], {-1, 1})
                                  : shared->images()[row * size + i];
      }};
  if (own.masks) rows.mask = [masks = own.masks, area](int64_t row, int64_t i) { return (*masks)[row * area + i]; };
  if (data.classes() > 0) rows.label = [shared](int64_t row) { return shared->class_name(shared->labels()[row]); };
  if (!own.groups.empty()) rows.group = [groups = own.groups](int64_t row) { return std::to_string(groups[row]); };
  for (size_t a = 0, A = own.attribute_names.size(); a < A; ++a)
    rows.attributes[own.attribute_names[a]] = [shared, a, A](int64_t row) {
      return fmt::format("{}", shared->annotations().attributes[row * A + a]);
    };
  return rows;
}

std::vector<Sample> read_row(const Rows& rows, int64_t row, const Request& request, bool mask_is_last_channel) {
  ItemCells cells{fmt::format("row {} of {}", row, rows.source), rows.label ? rows.label(row) : ""};
  for (const auto& attribute : request.annotations.attributes)
    cells.attributes.push_back(rows.attributes.at(attribute.name)(row));
  const int64_t area = rows.axes.height * rows.axes.width, size = rows.axes.channels * area;
  RawSource item{{cells.name, /*count=*/1, rows.axes.channels, rows.axes.height, rows.axes.width}};
  item.train.image = [&](int64_t, uint8_t* pixels) {
    for (int64_t i = 0; i < size; ++i) pixels[i] = rows.pixel(row, i);
  };
  if (mask_is_last_channel) {
    split_off_masks(item, request.reading);
  } else if (request.features.mask_channels > 0) {
    std::vector<double> values;
    for (int64_t i = 0; i < area; ++i) values.push_back(rows.mask(row, i));
    item.train.annotations.masks = std::make_shared<SampleBuffer>(
        MaskDecoder(request.reading).decode(values, rows.axes.width, /*is_lossy=*/false, cells.name));
  }
  item.train = fit_shape(std::move(item.train), request.reading);
  return to_samples(std::move(item), cells, request);
}

Records records_of(Rows rows, const Request& request, const ReadOptions& site) {
  const bool has_masks = request.features.mask_channels > 0, is_last = site.masks == "last-channel";
  const auto require = [&](bool is_there, const std::string& what) {
    if (!is_there) throw MissingFlag(fmt::format("expected {} in {}, as the request needs", what, rows.source));
  };
  if (rows.axes.height == 1)
    fail(ErrorCode::kData, "expected images, found a table or signals in {}; summaries are of images", rows.source);
  const int64_t channels = rows.axes.channels - is_last,
                wanted = std::max(request.reading.channels, request.reading.depth);
  require(channels == wanted || channels * wanted == 3,
          fmt::format("images of {} channels, not {},", wanted, channels));
  require(!has_masks || is_last || rows.mask, "masks (--masks)");
  require(request.reading.classes.empty() || has_masks || rows.label, "labels (--labels)");
  require(request.unit == "image" || (rows.group && !site.group_column.empty()),
          "an array of patients that --group-column names");
  for (const auto& attribute : request.annotations.attributes)
    require(rows.attributes.contains(attribute.name), "the attribute " + attribute.name);

  Records result;
  if (rows.mask && !has_masks) result.left_out["are not asked for (data.mask_classes)"] = {"the masks"};
  if (rows.group && request.unit == "image")
    result.warning = "the data have groups, such as patients, but epsilon protects single images; see --group-column";
  for (int64_t row = 0; row < rows.count; ++row)
    if (request.unit == "group")
      result.add_to_patient(row, name_key(rows.group(row)), fmt::format("row {}", row));
    else
      result.records.push_back({row});
  result.read = [rows = std::move(rows), &request, is_last](int64_t row) {
    return read_row(rows, row, request, is_last);
  };
  return result;
}

}  // namespace

void Records::add_to_patient(int64_t item, const std::string& patient, const std::string& name) {
  if (patient.empty()) return left_out["have no patient"].push_back(name);
  const auto [found, is_new] = patients_.try_emplace(patient, records.size());
  if (is_new) records.emplace_back();
  records[found->second].push_back(item);
}

std::vector<Sample> to_samples(RawSource item, const ItemCells& cells, const Request& request) {
  const auto [H, W, C] = request.features.sample;
  const int64_t area = H * W, colors = C - request.features.mask_channels;
  RawSplit& images = item.train;
  if (images.channels != colors || images.height != H || images.width != W)
    fail(ErrorCode::kData, "expected {} channels in {}, found {}", colors, cells.name, images.channels);
  std::vector<float> attributes;
  for (size_t a = 0; const AnnotationInfo::Attribute& one : request.annotations.attributes) {
    const double value = parse_double(cells.attributes.at(a++));
    if (one.is_number ? std::isnan(value) : value != 0 && value != 1)
      fail(ErrorCode::kData, "expected {} as the attribute {} of {}, found \"{}\"",
           one.is_number ? "a number" : "0 or 1, or a range in privacy.attribute_ranges,", one.name, cells.name,
           cells.attributes[a - 1]);
    attributes.push_back(one.normalize(std::clamp(value, one.low, one.high)));
  }
  images.annotations.mask_values = request.annotations.mask_values;
  if (cells.label.empty()) label_by_foreground(item);

  std::vector<Sample> samples;
  std::vector<uint8_t> pixels(colors * area);
  const std::vector<std::string>& classes = request.reading.classes;
  for (int64_t n = 0; n < images.count; ++n) {
    const std::string label = images.labels.empty() ? cells.label : images.class_names[images.labels[n]];
    const auto listed = std::ranges::find(classes, normalized_name(label));
    if (!classes.empty() && listed == classes.end())
      fail(ErrorCode::kData, "expected one of data.classes for {}, found {}", cells.name,
           label.empty() ? "no class" : '"' + label + '"');
    Sample& sample = samples.emplace_back(Sample{{}, attributes, static_cast<int32_t>(listed - classes.begin())});
    images.image(n, pixels.data());
    sample.x.resize(area * C);
    for (int64_t p = 0; p < area; ++p) {
      for (int64_t c = 0; c < colors; ++c) sample.x[p * C + c] = static_cast<float>(pixels[c * area + p]) / 127.5f - 1;
      for (int64_t c = colors; c < C; ++c)
        sample.x[p * C + c] = (*images.annotations.masks)[n * area + p] == 1 + c - colors ? 1 : -1;
    }
  }
  return samples;
}

Records open_records(const std::vector<NamedArray>& arrays, const std::string& source, const Request& request,
                     const ReadOptions& site) {
  return records_of(rows_of(arrays, source, request, site), request, site);
}

Records open_records(const std::string& path, const Request& request, const ReadOptions& site) {
  if (std::optional<Records> files = open_image_records(path, request, site)) return std::move(*files);
  if (!std::filesystem::exists(path) || is_packed_file(path, site))
    return records_of(rows_of(load_data(path, /*seed=*/1, {.data_dependent = false}).train, path, site), request, site);
  ReadOptions options = site;
  const std::vector<NamedArray> arrays = list_array_files(path, options);
  return open_records(arrays, path, request, options);
}

}  // namespace agon
