// Loads a built-in dataset, a packed file, or any format that a reader recognizes.
#include <algorithm>
#include <filesystem>
#include <optional>

#include "datasets/convert/convert.h"
#include "datasets/convert/decode/window.h"
#include "datasets/convert/load_packed.h"
#include "datasets/convert/options.h"
#include "datasets/convert/report.h"
#include "datasets/convert/source.h"
#include "datasets/convert/split/hold_out.h"
#include "datasets/dataset.h"
#include "datasets/packed.h"
#include "datasets/raw_split.h"
#include "datasets/sites.h"
#include "datasets/synthetic/synthetic.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

enum class SourceKind { kBuiltIn, kPacked, kRaw };

/// Tells how the dataset `path` is stored, after it has completed an interrupted replacement of its files.
SourceKind kind_of(const std::string& path, const ReadOptions& options) {
  const std::vector<std::string> names = synthetic_names();
  if (std::ranges::contains(names, path)) return SourceKind::kBuiltIn;
  finish_replacing(path);
  std::error_code ignored;
  if (!fs::exists(path, ignored))
    fail(ErrorCode::kData, "there is no file or folder {}, and it is not a built-in dataset ({}); did you mean \"{}\"?",
         path, format_list(names), nearest(path, names));
  return is_packed_file(path, options) ? SourceKind::kPacked : SourceKind::kRaw;
}

/// Loads a built-in dataset, a packed file or a dataset in any other format. With --site-column, divides it into sites.
DataSource read_source(const SourceFiles& files, uint64_t seed, const ReadOptions& options, bool with_test) {
  const std::string path = files.path().string();
  const SourceKind kind = kind_of(path, options);
  if (kind == SourceKind::kBuiltIn) return with_options(synthesize(path, {.seed = seed}), path, options);
  DataSource source;
  if (kind == SourceKind::kPacked) {
    source = with_options(load_packed(path, options, with_test), path, options);
  } else {
    RawSource raw = read_raw(files, options);
    source = with_test ? in_memory_with_test(raw, options) : in_memory(raw);
  }
  if (options.site_column.empty() || source.train.annotations().sites.empty()) return source;
  std::vector<Site> sites;
  for (const auto& [name, split] : split_by_site(unpacked(source.train)))
    sites.push_back(make_site(name, {in_memory(split)}));
  return sites_data_source(std::move(sites), &source);
}

DataSource load(const SourceFiles& files, uint64_t seed, const ReadOptions& options, bool with_test) {
  ReadingReport report(options);
  DataSource source = read_source(files, seed, options, with_test);
  ReadingReport::add(source.train.name(), warnings_among(source.train.findings()));
  return source;
}

}  // namespace

std::optional<RawSplit> training_split(const SourceFiles& files, const ReadOptions& options) {
  const std::string path = files.path().string();
  ReadingReport report(options);
  const SourceKind kind = kind_of(path, options);
  if (kind == SourceKind::kBuiltIn) return std::nullopt;
  if (kind == SourceKind::kRaw) return hold_out(read_raw(files, options), options).train;
  const Dataset packed = read_packed(path);
  const bool changes_labels = !options.classes.empty() || options.labels == "none";
  if (packed.is_float() || changes_samples(packed, options) || changes_labels) return std::nullopt;
  check_raw_file_flags(packed, path, options);
  check_window_allowed(packed.pixel_info(), options, path);
  ReadingReport::add(packed.name(), warnings_among(packed.findings()));
  return fs::exists(test_sibling(path)) ? unpacked(packed) : hold_out({.train = unpacked(packed)}, options).train;
}

std::optional<RawSource> read_unless_packed(const SourceFiles& files, const ReadOptions& options) {
  if (kind_of(files.path().string(), options) != SourceKind::kRaw) return std::nullopt;
  return read_raw(files, options);
}

DataSource load_data(const std::string& path_or_name, uint64_t seed) { return load_data(path_or_name, seed, {}); }

DataSource load_data(const SourceFiles& files, uint64_t seed, const ReadOptions& options) {
  return load(files, seed, options, /*with_test=*/false);
}

DataSource load_with_test(const SourceFiles& files, uint64_t seed, const ReadOptions& options) {
  return load(files, seed, options, /*with_test=*/true);
}

}  // namespace agon
