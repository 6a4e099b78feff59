// Finds and loads the datasets of sites.
#include <algorithm>
#include <filesystem>

#include "datasets/class_names.h"
#include "datasets/convert/check/mixed_folder.h"
#include "datasets/convert/convert.h"
#include "datasets/convert/list/links.h"
#include "datasets/convert/options.h"
#include "datasets/convert/report.h"
#include "datasets/dataset.h"
#include "datasets/finding.h"
#include "datasets/io/signature.h"
#include "datasets/packed.h"
#include "datasets/sites.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

bool is_packed(const std::string& path) { return path.ends_with(".safetensors"); }

/// Lists `folder` in natural order, without hidden files and the test splits of packed datasets.
std::vector<std::string> list_data_paths(const fs::path& folder, const ReadOptions& options) {
  std::vector<std::string> paths;
  std::error_code error;
  for (const auto& entry : fs::directory_iterator(folder, error))
    if (entry.path().filename().string().front() != '.') paths.push_back(entry.path().string());
  if (error) fail(ErrorCode::kData, "cannot read the folder {}: {}", folder.string(), error.message());
  for (const std::string& path : paths) check_link(path, folder, options);
  std::vector<std::string> tests;
  for (const std::string& path : paths)
    if (is_packed(path)) tests.push_back(test_sibling(path));
  std::erase_if(paths, [&](const std::string& path) { return std::count(tests.begin(), tests.end(), path) > 0; });
  std::sort(paths.begin(), paths.end(), natural_less);
  return paths;
}

std::string name_of(const std::string& path) {
  const fs::path file = fs::absolute(path).lexically_normal();
  const fs::path last = file.has_filename() ? file.filename() : file.parent_path().filename();
  return utf8_text(normalized_name((is_packed(path) ? last.stem() : last).string()));
}

/// Returns the packed files in the folder `path`, one per worker. Returns none if `path` is another kind of dataset.
std::vector<std::string> packed_worker_files(const std::string& path, const ReadOptions& options) {
  std::error_code ignored;
  if (!fs::is_directory(path, ignored)) return {};
  const std::vector<std::string> entries = list_data_paths(path, options);
  std::vector<std::string> packed;
  std::copy_if(entries.begin(), entries.end(), std::back_inserter(packed), is_packed);
  // Generated samples that were saved beside raw data do not make the folder one of packed files.
  const bool holds_raw_data = std::ranges::all_of(packed, is_generated) && packed.size() < entries.size();
  if (holds_raw_data) return {};
  erase_generated(packed);
  for (const std::string& entry : entries)
    if (fs::is_directory(entry, ignored))
      fail(ErrorCode::kData,
           "expected only packed files (one per worker) in {}, found the folder {} as well; move it out", path,
           fs::path(entry).filename().string());
  return packed;
}

}  // namespace

Site load_site(const std::string& path, std::string name, ReadOptions options) {
  ReadingReport report(options);
  options.data_dependent = false;
  std::vector<std::string> files = packed_worker_files(path, options);
  Findings warnings;
  if (files.empty())
    files = {path};  // The whole path is the dataset of a single worker.
  else if (const OtherData other = find_other_data(path, "packed"); !other.message.empty())
    warnings.push_back({Finding::kOtherData, other.message});
  ReadingReport::add(path, warnings);
  std::vector<Dataset> data;
  for (const std::string& file : files)
    data.push_back(options.hold_out.value_or(false) ? load_with_test(file, /*seed=*/1, options).train
                                                    : load_data(file, /*seed=*/1, options).train);
  data.front().add_findings(warnings);
  if (name.empty()) name = name_of(path);
  Site site = make_site(name, std::move(data));
  if (files.size() > 1) warn_about_differences(site.data, files);
  return site;
}

std::vector<std::string> list_sites(const std::string& folder, const ReadOptions& options) {
  finish_replacing(folder);
  std::vector<std::string> paths = list_data_paths(folder, options);
  erase_generated(paths);
  if (paths.empty()) fail(ErrorCode::kData, "expected a file or folder for each site in {}, found none", folder);
  return paths;
}

std::vector<Site> load_sites(const std::string& folder, const ReadOptions& options) {
  ReadingReport report(options);
  std::vector<Site> sites;
  for (const std::string& path : list_sites(folder, options)) sites.push_back(load_site(path, "", options));
  return sites;
}

}  // namespace agon
