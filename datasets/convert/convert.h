// Turns what people have into a Dataset. This is the only header of datasets/convert that training includes.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "datasets/convert/doubt.h"
#include "datasets/convert/options.h"
#include "datasets/convert/reader.h"
#include "datasets/convert/report.h"
#include "datasets/convert/source.h"
#include "datasets/dataset.h"
#include "datasets/raw_split.h"
#include "datasets/sites.h"
#include "datasets/synthetic/synthetic.h"
#include "engine/config/settings.h"

namespace agon {

/// Returns the data.* keys that determine how a dataset is read. Each is also a flag: data.skip_bad is --skip-bad.
std::vector<Settings::Option> read_keys();

/// Returns true for the read_keys() that name tables and their columns. Only the commands that import data offer them
/// as flags.
bool is_table_key(std::string_view key);

/// Returns true for the read_keys() that take a PathPattern.
bool is_pattern_key(std::string_view key);

/// Declares and parses the read_keys(). Throws Error(kUsage) for an invalid value.
ReadOptions read_options(const Keys& keys);

/// Works like load_data(path_or_name, seed), but reads the data as `options` say. Calls that get the same `files`
/// list a folder only once.
DataSource load_data(const SourceFiles& files, uint64_t seed, const ReadOptions& options);

/// Loads data like load_data(), and applies hold_out() to images that have no test split.
DataSource load_with_test(const SourceFiles& files, uint64_t seed, const ReadOptions& options = {});

/// Returns the training split that a run with `options` would load, without keeping its images in memory. Returns
/// nullopt for a built-in dataset, a packed file of float samples, or one whose samples or classes `options` change.
std::optional<RawSplit> training_split(const SourceFiles& files, const ReadOptions& options = {});

/// Lists a dataset like read_raw(), and holds nothing out. Returns nullopt for a built-in dataset or a packed file,
/// which need no decoding.
std::optional<RawSource> read_unless_packed(const SourceFiles& files, const ReadOptions& options);

/// Loads the site at `path`: a dataset for one worker, or a folder with one packed file per worker, as `agon data
/// split` writes it. `name` defaults to the name of the file or folder. Throws Error(kData) like load_data().
Site load_site(const std::string& path, std::string name = "", ReadOptions options = {});

/// Returns the path of each site in `folder`, one for each file or subfolder. Throws Error(kData) if there is none.
std::vector<std::string> list_sites(const std::string& folder, const ReadOptions& options);

/// Loads one site from each file or subfolder in `folder`, all into this process. Throws Error(kData) if there is none.
std::vector<Site> load_sites(const std::string& folder, const ReadOptions& options = {});

/// Returns true if `path` is a packed dataset that agon wrote. Also accepts another program's .safetensors file that
/// holds only images or 2D points, and their labels, in the same layout, unless options.labels is set. Throws
/// Error(kData) if the file is malformed.
bool is_packed_file(const std::string& path, const ReadOptions& options);

/// Reads a dataset, applies `options`, and reports what was changed or left out. Throws Error(kData) for file system
/// errors, invalid labels, or splits that do not match.
RawSource read_raw(const Reader& reader, const SourceFiles& files, const ReadOptions& options);

/// Works like the overload above, in the format that detect_format() finds.
RawSource read_raw(const SourceFiles& files, const ReadOptions& options);

/// Converts the dataset at `source`, in the format `kind` (empty: detected), to the packed file `destination`
/// (.safetensors) and its "-test" sibling. Returns the paths written. Throws Error(kData) for bad data, Error(kUsage)
/// for an unknown format, and Error(kRun) if writing fails; no partial file is left behind.
std::vector<std::string> convert(const std::string& kind, const std::string& source, const std::string& destination,
                                 const ReadOptions& options = {});

/// Writes a CSV table with a row for each image of the folder or archive `source` to `destination`, even if the layout
/// is uncertain. Returns a report with warnings and counts of the unused files. Throws like make_index().
std::string write_index(const std::string& source, const std::string& destination, const ReadOptions& options = {});

/// Writes the built-in dataset `name` as packed files, like convert(). Returns the paths written.
std::vector<std::string> synth(const std::string& name, const std::string& destination,
                               const SyntheticOptions& options = {});

/// Writes one packed file per value of options.site_column (SITE.safetensors, and SITE-test.safetensors with its
/// held-out images) into `folder`. Writes nothing if `folder` is "". Returns a table of each site's class counts.
/// Throws like convert().
std::string split_sites(const std::string& source, const std::string& folder, ReadOptions options);

}  // namespace agon
