// The commands convert, synth, info, preview and split.
#include "datasets/commands.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <filesystem>
#include <numeric>
#include <set>
#include <string_view>
#include <unordered_map>

#include "datasets/class_names.h"
#include "datasets/convert/list/inventory.h"
#include "datasets/convert/list/links.h"
#include "datasets/convert/list/listing.h"
#include "datasets/convert/report.h"
#include "datasets/float_samples.h"
#include "datasets/held_out.h"
#include "datasets/image/image.h"
#include "datasets/image/scatter_plot.h"
#include "datasets/masks.h"
#include "datasets/packed.h"
#include "datasets/warnings.h"
#include "engine/io/folder.h"
#include "engine/io/output_check.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

constexpr int64_t kMaxPreviewClasses = 64;

/// Writes the splits of a dataset to temporary packed files, which commit() renames to their destination.
class PackedDraft {
 public:
  PackedDraft(const std::string& destination, const std::string& source) : train_path_(destination), source_(source) {
    if (!destination.ends_with(".safetensors"))
      fail(ErrorCode::kUsage, "expected a destination that ends in .safetensors, got {}", destination);
  }

  /// Writes `splits`, a RawSource or a DataSource, in place of any earlier draft, and returns them memory-mapped. The
  /// results of earlier calls stay valid.
  DataSource write(const auto& splits) {
    check_ = {};
    if (splits.test)  // The user has not named this file, so it must not be a link to elsewhere.
      test_path_ = Folder::holding(train_path_) / test_sibling(fs::path(train_path_).filename());
    else
      check_ = OutputCheck(train_path_, [this] { check_no_test_split(train_path_, source_); });
    test_file_.reset();  // Release the test file's lock before waiting for the training file's, to avoid a deadlock.
    DataSource data{.train = write_and_map(train_file_.emplace(train_path_), splits.train, "train")};
    if (splits.test) data.test = write_and_map(test_file_.emplace(test_path_), *splits.test, "test");
    return data;
  }

  /// Commits the splits as a group, so that a training file is never read with the test split of other data. Returns
  /// the paths.
  std::vector<std::string> commit() {
    const fs::path folder = fs::absolute(train_file_->path()).parent_path();
    if (test_file_ && fs::absolute(test_file_->path()).parent_path() == folder) {
      AtomicFileGroup group(folder);
      for (AtomicFile* file : {&*train_file_, &*test_file_})
        file->commit_as(group.path(fs::path(file->path()).filename()));
      group.commit();
    } else {  // There is no test split, or a symbolic link has put the files into different folders.
      if (test_file_) test_file_->commit();
      train_file_->commit();
    }
    if (test_path_.empty()) return {train_path_};
    return {train_path_, test_path_};
  }

 private:
  /// Writes `split` to `file`, and returns it memory-mapped from there.
  static Dataset write_and_map(AtomicFile& file, const auto& split, const char* split_name) {
    write_packed(file, split, split_name);
    const auto mapped = std::make_shared<const SafetensorsFile>(SafetensorsFile::open(file.draft_path()));
    return read_packed(*mapped, mapped);
  }

  const std::string train_path_;
  std::string test_path_;  // empty without a test split
  const std::string source_;
  OutputCheck check_;
  std::optional<AtomicFile> train_file_;
  std::optional<AtomicFile> test_file_;
};

/// Returns a warning if over a quarter of the images are black or white throughout.
Findings blank_image_warnings(const Dataset& train) {
  int64_t blank = 0;
  for (int64_t i = 0; i < train.count() && !train.is_float(); ++i) {
    const std::span values(train.images() + i * train.values_per_item(), train.values_per_item());
    blank += std::ranges::all_of(values, [](uint8_t value) { return value < 8; }) ||
             std::ranges::all_of(values, [](uint8_t value) { return value == 255; });
  }
  if (4 * blank <= train.count()) return {};
  return {{Finding::kDoubtfulPixels, fmt::format("{} of the {} training images are black or white throughout; check "
                                                 "--window and --size, and whether masks are among the images",
                                                 blank, train.count())}};
}

std::string shape_text(const Dataset& data) {
  return fmt::format("{} x {} x {}", data.channels(), data.height(), data.width());
}

/// Returns a line with the size, shape, type and checksum of `data`, which is the split called `split`.
std::string summary(const char* split, const Dataset& data) {
  const char* kind = data.is_float() ? "samples" : "images";
  if (data.is_points()) kind = "points";
  return fmt::format("{:<6} {:>8} {} of {} ({}), checksum {}\n", split, data.count(), kind, shape_text(data),
                     data.is_float() ? "F32" : "U8", checksum_text(data.checksum()));
}

std::string finding_lines(const Findings& findings) {
  std::string text;
  for (const Finding& finding : findings) text += fmt::format("{}: {}\n", name(finding.severity()), finding.message());
  return text;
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

/// Returns the first `per_class` samples of each class, or the first `unlabeled` ones if there are no classes.
std::vector<int32_t> shown_samples(const Dataset& data, int64_t per_class, int64_t unlabeled) {
  std::vector<int32_t> shown;
  std::vector<int64_t> taken(data.classes());
  for (int32_t i = 0; i < data.count(); ++i) {
    if (data.classes() == 0) {
      if (i < unlabeled) shown.push_back(i);
      continue;
    }
    int64_t& taken_of_class = taken[data.labels()[i]];
    if (taken_of_class < per_class) shown.push_back(i);
    ++taken_of_class;
  }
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

/// Returns the reader of the format `kind`, or detects it if `kind` is empty. Throws an Error if `source` does not
/// exist, or if --labels does not apply to the format.
const Reader& reader_for_conversion(const std::string& kind, const std::string& source, const ReadOptions& options) {
  const std::string expected = kind.empty() ? "a dataset" : reader(kind).expects;
  if (!fs::exists(source)) fail(ErrorCode::kData, "there is no file or folder {}; expected {}", source, expected);
  const Reader& format = kind.empty() ? detect_format(source, options) : reader(kind);
  const bool has_own_labels = is_among(format.kind, {"mnist", "idx", "cifar10", "cifar100"});
  if (has_own_labels && !options.labels.empty())
    fail(ErrorCode::kUsage, "--labels does not apply to the format {}, which has its own; leave it out", format.kind);
  return format;
}

/// Holds out a test split of `source` if it needs one, and writes both splits with their findings to `draft`. Reports
/// the warnings among these, and returns the splits memory-mapped.
DataSource write_with_held_out_split(RawSource source, const ReadOptions& options, PackedDraft& draft) {
  // hold_out() searches all pixels for near duplicates. To decode them only once, it first stores the splits through
  // this callback, and then reads them back. Its last call stores the final splits.
  DataSource written;
  const auto store_in_draft = [&](const RawSource& candidate) {
    written = draft.write(candidate);
    return written;
  };
  RawSource splits = hold_out(std::move(source), options, store_in_draft);

  Findings& findings = splits.train.findings;
  add_findings(findings, blank_image_warnings(written.train));
  ReadingReport::add(splits.train.name, warnings_among(findings));
  // The file stores its findings, but those about duplicates and blank images were made after it was written.
  const bool file_lacks_findings = findings.size() > written.train.findings().size();
  if (file_lacks_findings) draft.write(splits);
  return written;
}

/// Tells the user the splits, classes and sites of `data`, which was converted from the dataset `dataset_name`.
void report_converted_dataset(const std::string& dataset_name, const DataSource& data) {
  ReadingReport::add(dataset_name, {{Finding::kLayoutName, overview(data)}});
  const std::vector<std::string>& sites = data.train.annotations().site_names;
  if (sites.empty()) return;
  const std::string text =
      fmt::format("{} sites: {:.300}; with --site-column site, each is a worker", sites.size(), format_list(sites));
  ReadingReport::add(dataset_name, {{Finding::kLayoutName, text}});
}

/// Returns true if --images names .npy files or, without that option, if over two thirds of the files are such.
bool samples_are_npy_files(const FileTree& tree, const ReadOptions& options) {
  if (!options.images.empty()) return options.images.ends_with(".npy");
  const auto is_array = [](const FileTree::File& file) { return file.path.ends_with(".npy"); };
  return 3 * std::ranges::count_if(tree.files, is_array) > 2 * std::ssize(tree.files);
}

/// Says how an index table refers to its images. Its paths are relative to its own folder, unless it has a `root`.
struct ImageLocation {
  fs::path root;            ///< an archive, or a folder outside that of the table; else empty
  fs::path path_prefix;     ///< precedes each path, if the images are in a subfolder
  bool is_outside = false;  ///< the images are not below the table's folder
};

/// Returns how the table at the path `table` refers to the images in `source`, a folder or an archive.
ImageLocation locate_images_from_table(const std::string& source, const std::string& table) {
  const fs::path absolute_source = fs::canonical(source);
  const fs::path relative_source = absolute_source.lexically_relative(fs::canonical(fs::absolute(table).parent_path()));
  if (*relative_source.begin() == "..") return {.root = absolute_source, .is_outside = true};
  if (!fs::is_directory(source)) return {.root = relative_source};
  if (relative_source == ".") return {};
  return {.path_prefix = relative_source / ""};
}

/// Returns a line for each reason why files have no row in `index`, or why rows would be left out.
std::string unused_file_lines(const Index& index) {
  std::map<std::string, std::vector<std::string>> files_by_reason;
  for (const SkippedFile& file : index.tree.skipped)
    files_by_reason["files have no row (" + file.reason + ")"].push_back(file.name);
  const std::vector<Lack> omissions = index.omissions();
  for (size_t i = 0; i < index.rows.size(); ++i) {
    if (omissions[i] == Lack::kNothing) continue;
    const std::string reason = fmt::format("rows are left out unless you complete them ({})", lack_text(omissions[i]));
    files_by_reason[reason].push_back(index.rows[i].file);
  }
  std::string text;
  for (const auto& [reason, files] : files_by_reason)
    text += fmt::format("{} {}, such as {}\n", files.size(), reason, files[0]);
  return text;
}

/// Returns notes and warnings on what a person should check in the table of `index`.
std::string review_advice_lines(const Index& index) {
  std::string text;
  if (index.has(&IndexRow::guessed_group))
    text +=
        "note: The column guessed_group names no patients; if each of its values is one person, rename it to group\n";
  if (!index.flaws.empty())
    text += fmt::format("warning: {} files are incomplete; the first: {}\n", index.flaws.size(), index.flaws.front());
  for (const std::string& doubt : index.doubts) text += fmt::format("warning: check the table: {}\n", doubt);
  if (!index.doubts.empty()) text += inventory_text(index.tree) + "\n";
  const auto marked_rows = std::ranges::count_if(index.rows, [](const IndexRow& row) { return !row.doubt.empty(); });
  if (marked_rows > 0) text += fmt::format("note: The column doubt marks {} rows\n", marked_rows);
  return text;
}

using SplitsBySite = std::map<std::string, RawSplit>;

/// Formats a cell of a table of class counts, for the column of the class `name`.
std::string count_cell(int64_t count, const std::string& name) {
  const auto letters = std::ranges::count_if(name, [](unsigned char c) { return (c & 0xc0) != 0x80; });
  return fmt::format(" {:>{}}", count, std::max<int64_t>(8, letters));
}

/// Formats the split sizes and class counts of each site as a table. `all` holds the images of all sites together.
std::string site_count_table(const RawSource& all, const SplitsBySite& train_splits, const SplitsBySite& test_splits) {
  std::string table = fmt::format("{:<20} {:>8} {:>8}", "site", "test", "train");
  for (const std::string& name : all.train.class_names) table += fmt::format(" {:>8}", name);
  int64_t left_out = all.test ? all.test->count : 0;
  for (const auto& [site, train] : train_splits) {
    const int64_t test_count = test_splits.contains(site) ? test_splits.at(site).count : 0;
    left_out -= test_count;
    table += fmt::format("\n{:<20} {:>8} {:>8}", site, test_count, train.count);
    for (int32_t label = 0; label < std::ssize(train.class_names); ++label)
      table += count_cell(std::ranges::count(train.labels, label), train.class_names[label]);
  }
  if (left_out > 0) table += fmt::format("\nleft out {} test images that belong to none of these sites", left_out);
  return table + "\n";
}

/// Writes the splits of each site that has training images to packed files in `folder`, all or none. Throws
/// Error(kUsage) if the folder holds other packed files.
void write_site_files(const std::string& folder, const SplitsBySite& train_splits, const SplitsBySite& test_splits) {
  std::map<std::string, const RawSplit*> splits_by_file;
  for (const auto& [site, train] : train_splits) {
    splits_by_file[site + ".safetensors"] = &train;
    if (test_splits.contains(site)) splits_by_file[test_sibling(site + ".safetensors")] = &test_splits.at(site);
  }
  AtomicFileGroup draft(folder);  // Its lock keeps other splits out, so the check comes after it.
  std::error_code ignored;
  for (const fs::directory_entry& entry : fs::directory_iterator(folder, ignored))
    if (entry.path().extension() == ".safetensors" && !splits_by_file.contains(entry.path().filename()))
      fail(ErrorCode::kUsage, "{} would be mistaken for part of this split: remove it or choose another folder",
           entry.path().string());
  for (const auto& [name, split_of_file] : splits_by_file) {
    const RawSplit& images = *split_of_file;
    const bool is_train = train_splits.contains(fs::path(name).stem());
    write_atomically(draft.path(name),
                     [&](AtomicFile& file) { write_packed(file, images, is_train ? "train" : "test"); });
  }
  draft.commit();
}

}  // namespace

std::vector<std::string> convert(const std::string& kind, const std::string& source, const std::string& destination,
                                 const ReadOptions& options) {
  ReadingReport report(options);
  const Reader& format = reader_for_conversion(kind, source, options);
  PackedDraft draft(destination, source);
  RawSource raw = read_raw(format, source, options);
  const std::string dataset_name = raw.train.name;
  const DataSource written = write_with_held_out_split(std::move(raw), options, draft);
  report_converted_dataset(dataset_name, written);
  return draft.commit();
}

std::string write_index(const std::string& source, const std::string& destination, const ReadOptions& options) {
  if (!fs::is_directory(source) && !is_zip_or_tar(source))
    fail(ErrorCode::kData, "expected a folder, or a zip or tar archive of images, found none at {}", source);
  check_links_below(source, options);
  FileTree tree = open_file_tree(source);
  // An earlier version of the table itself is no part of the dataset.
  std::error_code ignored;
  std::erase_if(tree.files, [&](const auto& file) {
    return is_table_name(file.path) && fs::equivalent(tree.prefix + file.path, destination, ignored);
  });
  const bool has_arrays = samples_are_npy_files(tree, options);
  Index index = make_index(std::move(tree), options, has_arrays ? ".npy" : "");
  for (const std::string& path : index.unreadable) index.skip(path, "cannot be read");
  read_dicom_patients(index);
  mark_doubtful_rows(index);

  const ImageLocation location = locate_images_from_table(source, destination);
  write_atomically(destination, index_text(index, location.path_prefix, location.root));

  std::string text =
      fmt::format("wrote {} with {} rows, by the layout {}\n", destination, index.rows.size(), index.layout_name());
  text += unused_file_lines(index);
  text += finding_lines(index.findings);
  if (location.is_outside)
    text += fmt::format("note: Pass --root {} with the table, because the images are outside its folder\n",
                        shell_quote(source));
  return text + review_advice_lines(index);
}

std::vector<std::string> synth(const std::string& name, const std::string& destination,
                               const SyntheticOptions& options) {
  PackedDraft draft(destination, name);
  draft.write(synthesize(name, options));
  return draft.commit();
}

std::string overview(const DataSource& source) {
  constexpr int64_t kMaxClasses = 50;
  const Dataset& train = source.train;
  std::string splits = fmt::format("{} training and {} test samples of {}", train.count(),
                                   source.test ? source.test->count() : 0, shape_text(train));
  if (train.annotations().masks) splits += " with masks";
  if (train.conditions()) splits += " with conditions of " + shape_text(*train.conditions());
  if (train.classes() == 0) return splits + ", without labels";
  const std::vector<int64_t> counts = train.class_counts();
  const bool has_test_labels = source.test && source.test->classes() > 0;
  const std::vector<int64_t> tests = has_test_labels ? source.test->class_counts() : std::vector<int64_t>();
  std::vector<std::string> classes;
  for (int64_t c = 0; c < std::min(train.classes(), kMaxClasses); ++c)
    classes.push_back(fmt::format("{} ({}{})", train.class_name(c), counts[c],
                                  c < std::ssize(tests) ? fmt::format(" + {}", tests[c]) : ""));
  if (train.classes() > kMaxClasses) classes.push_back(fmt::format("{} more", train.classes() - kMaxClasses));
  return fmt::format("{} in {} class{}: {}", splits, train.classes(), train.classes() == 1 ? "" : "es",
                     format_list(classes));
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
  constexpr int64_t kUnlabeled = 256, kPoints = 2000;
  if (per_class < 1) fail(ErrorCode::kUsage, "expected at least one image to preview");
  if (!path.ends_with(".png")) fail(ErrorCode::kUsage, "expected a preview file name that ends in .png, got {}", path);
  // Pairs, masks, floats and multi-band images are first rendered as plain images, and then previewed as such.
  if (data.conditions()) {
    const int64_t pairs = std::clamp<int64_t>(kMaxGridSide / (4 * data.width()), 1, (per_class + 1) / 2);
    return preview(pairs_side_by_side(data, shown_samples(data, pairs, pairs * pairs)), path, pairs);
  }
  if (data.annotations().masks) return preview(overlay_masks(quantize(data)), path, per_class);
  if (data.is_points()) {
    write_png(path, scatter_plot(plane_coordinates(data, kPoints), data));
  } else if (data.is_float() || !data.pixel_info().is_color_or_gray(data.channels())) {
    preview(plot_samples(data, shown_samples(data, per_class, kUnlabeled)), path, per_class);
  } else if (data.classes() > 0) {
    preview_classes(data, path, per_class);
  } else {
    write_png(path, make_grid_planar(data.images(), std::min(data.count(), kUnlabeled), data.channels(), data.height(),
                                     data.width()));
  }
}

/// Formats each worker's class counts as a table.
static std::string class_table(const Dataset& data, const Partition& partition) {
  std::string text = fmt::format("{:>8} {:>8}", "worker", "samples");
  for (int64_t c = 0; c < data.classes(); ++c) text += fmt::format(" {:>8}", data.class_name(c));
  const auto counts = partition.class_counts(data.labels(), data.classes());
  for (size_t n = 0; n < partition.shards.size(); ++n) {
    text += fmt::format("\n{:>8} {:>8}", n, partition.shards[n].size());
    for (int64_t c = 0; c < data.classes(); ++c) text += count_cell(counts[n][c], data.class_name(c));
  }
  return text + "\n";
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

std::string split_sites(const std::string& source, const std::string& folder, ReadOptions options) {
  ReadingReport report(options);
  options.data_dependent = false;
  const RawSource raw = hold_out(read_raw(detect_format(source, options), source, options), options);
  const SplitsBySite train_splits = split_by_site(raw.train);
  const SplitsBySite test_splits = raw.test ? split_by_site(*raw.test) : SplitsBySite();
  if (train_splits.empty())
    fail(ErrorCode::kUsage, "expected sites in {}, from {{site}} in --images or from a table, found none", source);
  for (const auto& [site, train] : train_splits)
    if (train_splits.contains(site + "-test"))
      fail(ErrorCode::kData, "the file of site {0}-test would be taken for the test split of site {0}; rename it",
           site);
  const std::string table = site_count_table(raw, train_splits, test_splits);
  if (!folder.empty()) write_site_files(folder, train_splits, test_splits);
  return table;
}

}  // namespace agon
