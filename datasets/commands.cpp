#include "datasets/commands.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <filesystem>
#include <numeric>
#include <string_view>
#include <unordered_map>
#include <utility>

#include "datasets/float_samples.h"
#include "datasets/image/image.h"
#include "datasets/image/scatter_plot.h"
#include "datasets/masks.h"
#include "datasets/packed.h"
#include "datasets/raw_split.h"
#include "datasets/warnings.h"
#include "engine/io/checksum.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

constexpr int64_t kUnlabeledPreviews = 256;

std::string shape_text(const Shape& shape) {
  return fmt::format("{} x {} x {}", shape.channels, shape.height, shape.width);
}

std::string shape_text(const Dataset& data) { return shape_text(Shape{data.height(), data.width(), data.channels()}); }

/// Returns the line of overview(), which begins with the `counts` of samples.
std::string overview_line(const std::string& counts, const Schema& schema, const std::vector<int32_t>& train_labels,
                          const std::vector<int32_t>& test_labels) {
  constexpr int64_t kMaxClasses = 50;
  std::string splits = fmt::format("{} samples of {}", counts, shape_text(schema.sample));
  if (!schema.annotations.mask_values.empty()) splits += " with masks";
  if (schema.conditions) splits += " with conditions of " + shape_text(*schema.conditions);
  if (schema.classes == 0) return splits + ", without labels";
  std::vector<std::string> classes;
  for (int32_t c = 0; c < std::min(schema.classes, kMaxClasses); ++c)
    classes.push_back(fmt::format("{} ({}{})",
                                  c < std::ssize(schema.class_names) ? schema.class_names[c] : std::to_string(c),
                                  std::ranges::count(train_labels, c),
                                  test_labels.empty() ? "" : fmt::format(" + {}", std::ranges::count(test_labels, c))));
  if (schema.classes > kMaxClasses) classes.push_back(fmt::format("{} more", schema.classes - kMaxClasses));
  return fmt::format("{} in {} class{}: {}", splits, schema.classes, schema.classes == 1 ? "" : "es",
                     format_list(classes));
}

/// Returns a line with the size, shape, type and checksum of `data`, which is the split called `split`.
std::string summary(const char* split, const Dataset& data) {
  const char* kind = data.is_float() ? "samples" : "images";
  if (data.is_points()) kind = "points";
  return fmt::format("{:<6} {:>8} {} of {} ({}), checksum {}\n", split, data.count(), kind, shape_text(data),
                     data.is_float() ? "F32" : "U8", checksum_text(data.checksum()));
}

/// Formats the number of samples of each class.
std::string class_summary(const DataSource& source) {
  if (source.train.classes() == 0) return "no labels\n";
  const auto train = source.train.class_counts();
  const auto test = source.test && source.test->classes() > 0 ? source.test->class_counts() : std::vector<int64_t>();
  const size_t classes = std::max(train.size(), test.size());
  std::string text = fmt::format("{} classes\n", classes);
  for (size_t c = 0; c < classes; ++c) {
    const int64_t count = c < train.size() ? train[c] : 0;
    text += fmt::format("  {:<20} {:>8}", source.train.class_name(static_cast<int64_t>(c)), count);
    text += c < test.size() ? fmt::format(" {:>8} test\n", test[c]) : "\n";
  }
  return text;
}

/// Describes the conditions, sites, masks, attributes and groups of `data`, as far as it has them.
std::string annotation_summary(const Dataset& data) {
  const Annotations& annotations = data.annotations();
  std::string text;
  if (data.conditions()) text += fmt::format("conditions of {}\n", shape_text(*data.conditions()));
  if (const std::vector<std::string>& names = annotations.site_names; !names.empty()) {
    text += fmt::format("{} sites\n", names.size());
    for (int32_t site = 0; site < std::ssize(names); ++site)
      text += fmt::format("  {:<20} {:>8}\n", names[site], std::ranges::count(annotations.sites, site));
  }
  if (annotations.masks) {
    text += fmt::format("masks with the values {}\n", fmt::join(annotations.mask_values, ", "));
    const std::array<int64_t, 256> areas = mask_areas(*annotations.masks);
    const auto add = [&](const auto& name, uint8_t value) {
      text += fmt::format("  {:<20} {:>7.3g}% of the pixels\n", name, 100. * areas[value] / annotations.masks->size());
    };
    for (const uint8_t value : annotations.mask_values) add(value, value);
    if (annotations.ignores(kIgnoredPixel) && areas[kIgnoredPixel] > 0) add("ignored", kIgnoredPixel);
  }
  if (const size_t count = annotations.attribute_names.size())
    text += fmt::format("{} attribute{}\n", count, count == 1 ? "" : "s");
  for (const AnnotationInfo::Attribute& attribute : AnnotationInfo::of(annotations, data.labels()).attributes)
    text += fmt::format("  {:<20} {}\n", attribute.name,
                        attribute.is_number
                            ? fmt::format("{:g} to {:g}, mean {:.4g}", attribute.low, attribute.high, attribute.mean)
                            : fmt::format("{:>8}", std::llround(attribute.mean * static_cast<double>(data.count()))));
  if (!annotations.groups.empty())
    text += fmt::format("{} groups (patients or volumes)\n", std::ranges::max(annotations.groups) + 1);
  return text;
}

/// Counts the images that have one kind of flaw, and keeps the first few as examples.
struct Flaw {
  const char* description;
  int64_t count = 0;
  std::vector<std::string> examples;

  void add(std::string example) {
    if (++count <= 3) examples.push_back(std::move(example));
  }
};

/// Returns true if each channel of `image` is constant, which is when it equals itself shifted by one value.
bool has_constant_channels(std::string_view image, size_t plane_bytes, size_t value_bytes) {
  if (plane_bytes <= value_bytes) return false;  // A single pixel says nothing.
  for (size_t at = 0; at < image.size(); at += plane_bytes)
    if (image.substr(at, plane_bytes - value_bytes) != image.substr(at + value_bytes, plane_bytes - value_bytes))
      return false;
  return true;
}

/// Finds exact duplicates, images in both splits, and constant images.
class FlawFinder {
 public:
  /// Compares each image of `split` with all earlier ones. Keeps references to `split` and `name`.
  void scan(const Dataset& split, const char* name) {
    const size_t value_bytes = split.is_float() ? sizeof(float) : 1;
    const size_t plane_bytes = split.height() * split.width() * value_bytes;
    const size_t bytes = split.channels() * plane_bytes;
    const auto* images = split.is_float() ? reinterpret_cast<const char*>(split.floats())
                                          : reinterpret_cast<const char*>(split.images());
    for (int64_t i = 0; i < split.count(); ++i) {
      const std::string_view image(images + i * bytes, bytes);
      const Place here{&split, name, i};
      if (has_constant_channels(image, plane_bytes, value_bytes)) constant_.add(here.text());
      const auto [seen, is_new] = first_seen_.try_emplace(image, here);
      if (!is_new) add_duplicate(here, seen->second);
    }
  }

  /// Returns a line for each kind of flaw that was found.
  std::string warnings() const {
    std::string text;
    for (const Flaw& flaw : {duplicates_, relabeled_, leaked_, constant_})
      if (flaw.count > 0)
        text +=
            fmt::format("warning: {}: {}, {}{}\n", flaw.description, flaw.count,
                        flaw.count > std::ssize(flaw.examples) ? "such as " : "namely ", format_list(flaw.examples));
    return text;
  }

 private:
  /// Says where an image is.
  struct Place {
    const Dataset* split;
    const char* split_name;
    int64_t index;

    std::string text() const { return fmt::format("{}[{}]", split_name, index); }
  };

  /// Counts the image `here`, which equals the earlier one at `first`.
  void add_duplicate(const Place& here, const Place& first) {
    const std::string pair = here.text() + " = " + first.text();
    (first.split == here.split ? duplicates_ : leaked_).add(pair);
    const bool have_labels = here.split->classes() > 0 && first.split->classes() > 0;
    if (have_labels && here.split->labels()[here.index] != first.split->labels()[first.index]) relabeled_.add(pair);
  }

  Flaw duplicates_{"duplicates within a split"};
  Flaw relabeled_{"duplicates with different labels"};
  Flaw leaked_{"images in both splits, which make test scores too good"};
  Flaw constant_{"empty or constant images"};
  std::unordered_map<std::string_view, Place> first_seen_;  // by the bytes of the image
};

/// Returns warnings about exact duplicates, images in both splits, and constant images.
std::string flaw_warnings(const DataSource& source) {
  if (source.train.is_points()) return "";
  FlawFinder finder;
  finder.scan(source.train, "train");
  if (source.test) finder.scan(*source.test, "test");
  return finder.warnings();
}

/// Writes a grid with one row per class. Rows of small classes are padded with white.
void preview_classes(const Dataset& data, const std::string& path, int64_t per_class) {
  if (const int64_t max = kMaxGridSide / data.width(); per_class > max)
    fail(ErrorCode::kUsage, "expected 1 to {} preview images per class, got {}", max, per_class);
  const int64_t rows = std::min(data.classes(), kMaxPreviewClasses);
  const auto image_bytes = static_cast<size_t>(data.values_per_item());
  std::vector<uint8_t> images(static_cast<size_t>(rows * per_class) * image_bytes, 255);
  std::vector<int64_t> filled(data.classes());
  for (int64_t i = 0; i < data.count(); ++i) {
    const int64_t label = data.labels()[i];
    if (label >= rows || filled[label] == per_class) continue;
    const int64_t place = label * per_class + filled[label]++;
    std::copy_n(data.images() + static_cast<size_t>(i) * image_bytes, image_bytes,
                images.data() + static_cast<size_t>(place) * image_bytes);
  }
  write_png(path, make_grid_planar(images.data(), rows * per_class, data.channels(), data.height(), data.width(),
                                   {.columns = per_class}));
}

/// Returns the first `per_class` of `count` samples of each class that a preview has a row for, or the first
/// `unlabeled` ones if there are no `labels`.
std::vector<int32_t> shown_samples(const std::vector<int32_t>& labels, int64_t count, int64_t per_class,
                                   int64_t unlabeled) {
  std::vector<int32_t> shown;
  std::array<int64_t, kMaxPreviewClasses> taken{};
  for (int32_t i = 0; i < count; ++i)
    if (labels.empty() ? i < unlabeled : labels[i] < kMaxPreviewClasses && taken[labels[i]]++ < per_class)
      shown.push_back(i);
  return shown;
}

/// Returns the `shown` samples of `data` in RGB, each with its condition to its left.
Dataset pairs_side_by_side(const Dataset& data, const std::vector<int32_t>& shown) {
  const int64_t H = data.height(), W = data.width();
  const RawSplit selected = subset(unpacked(data), shown);
  RawSplit pairs{.name = selected.name,
                 .count = selected.count,
                 .channels = 3,
                 .height = H,
                 .width = 2 * W,
                 .labels = selected.labels,
                 .class_names = selected.class_names};
  // A condition of another size is resized by nearest neighbors, and a gray half is repeated in all three colors.
  pairs.image = [&](int64_t index, uint8_t* pixel) {
    for (int64_t c = 0; c < 3; ++c)
      for (int64_t y = 0; y < H; ++y)
        for (const Dataset* half : {data.conditions(), &data}) {
          const int64_t plane = shown[index] * half->channels() + (half->channels() < 3 ? 0 : c);
          const uint8_t* const row = half->images() + (plane * half->height() + y * half->height() / H) * half->width();
          for (int64_t x = 0; x < W; ++x) *pixel++ = row[x * half->width() / W];
        }
  };
  return in_memory(pairs);
}

/// Partitions `data` so that each group stays together. A group counts as one sample of its first image's class.
Partition partition_groups(const Dataset& data, int64_t workers, const PartitionOptions& options) {
  if (data.annotations().groups.empty())
    return partition(data.labels(), data.count(), data.classes(), workers, options);
  std::vector<int32_t> all(data.count());
  std::iota(all.begin(), all.end(), 0);
  const std::vector<std::vector<int32_t>> groups = data.annotations().positions_by_group(all);
  std::vector<int32_t> labels;
  for (size_t g = 0; data.classes() > 0 && g < groups.size(); ++g) labels.push_back(data.labels()[groups[g].front()]);
  Partition parts = partition(labels, std::ssize(groups), data.classes(), workers, options);
  // Replace the groups in each shard by their samples.
  for (std::vector<int32_t>& shard : parts.shards)
    for (const int32_t group : std::exchange(shard, {})) std::ranges::copy(groups[group], std::back_inserter(shard));
  return parts;
}

/// Formats each worker's class counts as a table.
std::string class_table(const Dataset& data, const Partition& partition) {
  std::string text = fmt::format("{:>8} {:>8}", "worker", "samples");
  for (int64_t c = 0; c < data.classes(); ++c) text += fmt::format(" {:>8}", data.class_name(c));
  const auto counts = partition.class_counts(data.labels(), data.classes());
  for (size_t n = 0; n < partition.shards.size(); ++n) {
    text += fmt::format("\n{:>8} {:>8}", n, partition.shards[n].size());
    for (int64_t c = 0; c < data.classes(); ++c) text += count_cell(counts[n][c], data.class_name(c));
  }
  return text + "\n";
}

}  // namespace

std::string finding_lines(const Findings& findings) {
  std::string text;
  for (const Finding& finding : findings) text += fmt::format("{}: {}\n", name(finding.severity()), finding.message());
  return text;
}

std::string count_cell(int64_t count, const std::string& name) {
  const auto letters = std::ranges::count_if(name, [](unsigned char c) { return (c & 0xc0) != 0x80; });
  return fmt::format(" {:>{}}", count, std::max<int64_t>(8, letters));
}

std::string overview(const DataSource& source) {
  const std::string counts =
      fmt::format("{} training and {} test", source.train.count(), source.test ? source.test->count() : 0);
  const std::vector<int32_t> none;
  return overview_line(counts, source.train.schema(), source.train.labels(),
                       source.test ? source.test->labels() : none);
}

std::string overview(const RawSplit& train, const std::optional<RawSplit>& test) {
  if (!test) return overview_line(std::to_string(train.count), train.schema(), train.labels, {});
  return overview_line(fmt::format("{} training and {} test", train.count, test->count), train.schema(), train.labels,
                       test->labels);
}

std::string describe(const DataSource& source) {
  std::string text = fmt::format("source {}\n", source.train.name()) + summary("train", source.train);
  if (source.test) text += summary("test", *source.test);
  text += class_summary(source) + annotation_summary(source.train);
  text += finding_lines(source.train.findings());
  if (const std::string pixels = source.train.pixel_info().text(); !pixels.empty())
    text += fmt::format("note: {}\n", pixels);
  return text + flaw_warnings(source);
}

void preview(const Dataset& data, const std::string& path, int64_t per_class) {
  constexpr int64_t kPoints = 2000;
  if (per_class < 1) fail(ErrorCode::kUsage, "expected at least one image to preview");
  if (!path.ends_with(".png")) fail(ErrorCode::kUsage, "expected a preview file name that ends in .png, got {}", path);
  // Pairs, masks, floats and multi-band images are first rendered as plain images, and then previewed as such.
  if (data.conditions()) {
    const int64_t pairs = std::clamp<int64_t>(kMaxGridSide / (4 * data.width()), 1, (per_class + 1) / 2);
    return preview(pairs_side_by_side(data, shown_samples(data.labels(), data.count(), pairs, pairs * pairs)), path,
                   pairs);
  }
  if (data.annotations().masks) return preview(overlay_masks(quantize(data)), path, per_class);
  if (data.is_points()) {
    write_png(path, scatter_plot(plane_coordinates(data, kPoints), data));
  } else if (data.is_float() || !data.pixel_info().is_color_or_gray(data.channels())) {
    preview(plot_samples(data, shown_samples(data.labels(), data.count(), per_class, kUnlabeledPreviews)), path,
            per_class);
  } else if (data.classes() > 0) {
    preview_classes(data, path, per_class);
  } else {
    write_png(path, make_grid_planar(data.images(), std::min(data.count(), kUnlabeledPreviews), data.channels(),
                                     data.height(), data.width()));
  }
}

void preview(const RawSplit& split, const std::string& path, int64_t per_class) {
  const bool may_be_points = split.is_float() && split.shape().flat();
  if (may_be_points) return preview(in_memory(split), path, per_class);
  preview(in_memory(subset(split, shown_samples(split.labels, split.count, per_class, kUnlabeledPreviews))), path,
          per_class);
}

std::string split(const Dataset& data, const std::string& folder, int64_t workers, const PartitionOptions& options) {
  const Partition parts = partition_groups(data, workers, options);
  if (folder.empty()) return class_table(data, parts);
  const auto name = [](int64_t worker) { return fmt::format("worker-{}.safetensors", worker); };
  AtomicFileGroup draft(folder);  // Its lock keeps other splits out, so the check comes after it.
  // A leftover shard of an earlier, larger split would be mistaken for part of this one.
  std::error_code ignored;
  if (fs::exists(fs::path(folder) / name(workers), ignored))
    fail(ErrorCode::kUsage, "{} holds the shards of more than {} workers: remove them or choose another folder", folder,
         workers);
  for (int64_t n = 0; n < workers; ++n)
    write_packed(draft.path(name(n)), data, fmt::format("train, worker {} of {}", n, workers), &parts.shards[n]);
  draft.commit();
  return class_table(data, parts);
}

}  // namespace agon
