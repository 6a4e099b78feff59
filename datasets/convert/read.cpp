// Takes a source through the stages of reading.
#include <algorithm>
#include <filesystem>
#include <map>

#include "datasets/convert/check/identifiers.h"
#include "datasets/convert/check/mixed_folder.h"
#include "datasets/convert/check/source_checks.h"
#include "datasets/convert/convert.h"
#include "datasets/convert/decode/window.h"
#include "datasets/convert/list/layouts.h"
#include "datasets/convert/list/links.h"
#include "datasets/convert/options.h"
#include "datasets/convert/reader.h"
#include "datasets/convert/report.h"
#include "datasets/convert/source.h"
#include "datasets/convert/transform/labels.h"
#include "datasets/convert/transform/samples.h"
#include "datasets/finding.h"
#include "datasets/held_out.h"
#include "datasets/pixel_info.h"
#include "datasets/raw_split.h"
#include "engine/io/files.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Returns the options to pass to the reader. They equal `options` unless each file holds a pair side by side: such
/// files are read at their full size, because their halves are resized separately later.
ReadOptions options_for_whole_images(const ReadOptions& options) {
  ReadOptions whole = options;
  if (options.splits_halves()) {
    whole.default_height = options.size > 0 ? options.size : 64;
    whole.default_width = 2 * (options.width > 0 ? options.width : whole.default_height);
    whole.size = whole.width = 0;
    whole.resize = Resize::kStretch;
  }
  return whole;
}

/// Adds a finding that names the dataset's layout, unless the reader has added one, and another if `files` also hold
/// data that the reader has not read. Throws Error(kUsage) if --images is given for a standard dataset.
void note_layout_and_other_data(const Reader& reader, const SourceFiles& files, const ReadOptions& options,
                                Findings& findings) {
  const bool is_standard =
      !reader.kind.empty() && std::ranges::count(findings, Finding::kLayoutName, &Finding::kind) == 0;
  if (is_standard) {
    if (!options.images.empty())
      fail(ErrorCode::kUsage, "--images applies to folders of images, not to {}; remove it", files.path().string());
    findings.insert(findings.begin(), {Finding::kLayoutName,
                                       fmt::format("Layout: {} ({})", kLayoutNames[Layout::kStandard], reader.kind)});
  }
  const OtherData other =
      options.images.empty() ? readable([&] { return find_other_data(files, reader.kind); }) : OtherData();
  if (!other.message.empty()) findings.push_back({Finding::kOtherData, other.message});
}

/// Adds a finding for each reason for which files were left out.
void note_left_out_files(RawSource& source) {
  std::map<std::string, int64_t> counts;  // no names, which may identify patients
  for (const SkippedFile& file : source.skipped) ++counts[file.reason];
  for (const auto& [reason, count] : counts)
    source.train.findings.push_back(
        {Finding::kLeftOut, fmt::format("Left out {} {} ({}).", count, count == 1 ? "file" : "files", reason)});
}

}  // namespace

RawSource read_raw(const Reader& reader, const SourceFiles& files, const ReadOptions& options) {
  for (const int64_t side : {options.size, options.width})
    if (side < 0 || side > kMaxImageSide)
      fail(ErrorCode::kUsage, "expected a size from 1 to {} pixels, got {}", kMaxImageSide, side);
  ReadingReport report(options);
  const std::filesystem::path& path = files.path();
  finish_replacing(path);
  if (std::error_code ignored; std::filesystem::is_directory(path, ignored))
    readable([&] { check_links(files.tree(), options); });
  const ReadOptions whole = options_for_whole_images(options);
  RawSource source = readable([&] { return reader.read(files, whole); });
  note_layout_and_other_data(reader, files, options, source.train.findings);
  // Hash the images as they are now, so that --size and similar options do not change which ones are held out.
  for (RawSplit* split : source.splits())
    if (!split->keys) split->keys = [original = *split] { return split_keys(original); };

  select_annotations(source, options);
  check_requested_annotations(source, options);
  convert_channels_and_size(source, options);
  if (options.depth > 0 && source.train.pixel_info.depth == 0)
    fail(ErrorCode::kUsage, "--depth applies to image files without masks, not to {}; remove it", source.train.name);
  add_flips_and_conditions(source, options);
  note_copies(options, source.train.findings);
  label_by_foreground(source);

  check_and_order_classes(source, options);
  if (source.test) check_alike(source.train, source.train.name, *source.test, source.test->name);
  if (!options.classes.empty() && source.train.labels.empty())
    fail(ErrorCode::kData, "--classes lists classes, but {} has no labels; remove it", source.train.name);
  check_window_allowed(source.train.pixel_info, options, path);
  check_for_identifiers(source.train, options);
  check_classes(source);
  stop_for_doubts(source, options);

  if (options.on_read)
    options.on_read(source);
  else
    ReadingReport::add(source.train.name, source.train.findings, source.skipped);
  note_left_out_files(source);
  if (source.test) {  // All steps above record these only in the training split.
    source.test->findings = source.train.findings;
    source.test->pixel_info = source.train.pixel_info;
  }
  return source;
}

RawSource read_raw(const SourceFiles& files, const ReadOptions& options) {
  return read_raw(detect_format(files, options), files, options);
}

}  // namespace agon
