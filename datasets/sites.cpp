// Datasets that belong to sites: loading, metadata, and compatibility checks.
#include "datasets/sites.h"

#include <algorithm>
#include <filesystem>
#include <nlohmann/json.hpp>
#include <numeric>

#include "datasets/formats/packed.h"
#include "datasets/held_out.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

bool natural_less(const std::string& a, const std::string& b) { return strverscmp(a.c_str(), b.c_str()) < 0; }

bool is_packed(const std::string& path) { return path.ends_with(".safetensors"); }

/// Lists `folder` in natural order, without hidden files and the test splits of packed datasets.
std::vector<std::string> list_data_paths(const fs::path& folder) {
  std::vector<std::string> paths;
  std::error_code error;
  for (const auto& entry : fs::directory_iterator(folder, error))
    if (entry.path().filename().string().front() != '.') paths.push_back(entry.path().string());
  if (error) fail(ErrorCode::kData, "cannot read the folder {}: {}", folder.string(), error.message());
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
  return utf8_text((is_packed(path) ? last.stem() : last).string());
}

/// Concatenates datasets. A single dataset is returned without copying.
Dataset concatenate(const std::vector<Dataset>& parts) {
  if (parts.size() == 1) return parts.front();
  const Dataset& first = parts.front();
  DatasetContents all{.name = first.name(),
                      .channels = first.channels(),
                      .height = first.height(),
                      .width = first.width(),
                      .checksum = 0};  // DatasetMetadata keeps the checksums of the parts
  for (const Dataset& part : parts) {
    all.count += part.count();
    all.labels.insert(all.labels.end(), part.labels().begin(), part.labels().end());
    for (int64_t label = std::ssize(all.class_names); label < part.classes(); ++label)
      all.class_names.push_back(part.class_name(label));
  }
  const auto append = [&](auto& all_values, auto values_of) {
    const auto memory = std::make_shared<std::vector<std::decay_t<decltype(*values_of(first))>>>();
    memory->reserve(all.count * first.values_per_item());
    for (const Dataset& part : parts)
      memory->insert(memory->end(), values_of(part), values_of(part) + part.count() * part.values_per_item());
    all_values = memory->data();
    all.storage = memory;
  };
  if (first.is_points())
    append(all.floats, [](const Dataset& part) { return part.floats(); });
  else
    append(all.images, [](const Dataset& part) { return part.images(); });
  return Dataset(std::move(all));
}

std::string shape_text(const DatasetMetadata& site) {
  return fmt::format("{}{} of {} x {} x {}", site.classes.empty() ? "unlabeled " : "labeled ",
                     site.points ? "points" : "images", site.channels, site.height, site.width);
}

/// Throws Error(kData) if two datasets differ in sample shape, type or class names.
void check_compatible(const DatasetMetadata& known, const std::string& known_place, const DatasetMetadata& found,
                      const std::string& place) {
  if (shape_text(found) != shape_text(known))
    fail(ErrorCode::kData, "expected {} as in {}, found {} in {}", shape_text(known), known_place, shape_text(found),
         place);
  for (size_t label = 0; label < std::min(known.classes.size(), found.classes.size()); ++label)
    if (found.classes[label] != known.classes[label])
      fail(ErrorCode::kData,
           "expected class {} to be \"{}\" as in {}, found \"{}\" in {}; all sites need the same class folders, so add "
           "an empty folder for each class without images",
           label, known.classes[label], known_place, found.classes[label], place);
}

DatasetMetadata metadata_of(const Dataset& data) {
  DatasetMetadata one{.channels = data.channels(),
                      .height = data.height(),
                      .width = data.width(),
                      .points = data.is_points(),
                      .workers = {data.classes() > 0 ? data.class_counts() : std::vector{data.count()}},
                      .checksum = data.checksum(),
                      .checksums = {data.checksum()}};
  for (int64_t label = 0; label < data.classes(); ++label) one.classes.push_back(utf8_text(data.class_name(label)));
  return one;
}

/// Appends the workers of `more`, and pads all class counts to the longest class list.
void add_workers(DatasetMetadata& all, const DatasetMetadata& more) {
  if (more.classes.size() > all.classes.size()) all.classes = more.classes;
  all.workers.insert(all.workers.end(), more.workers.begin(), more.workers.end());
  all.checksums.insert(all.checksums.end(), more.checksums.begin(), more.checksums.end());
  for (std::vector<int64_t>& counts : all.workers) counts.resize(std::max<size_t>(1, all.classes.size()));
  const uint64_t both[] = {all.checksum, more.checksum};
  all.checksum = checksum64(both, sizeof(both));
}

/// Checks that a site's metadata describes its local datasets, if it has any.
void check_metadata(const Site& site) {
  if (site.data.empty()) return;
  const DatasetMetadata& metadata = site.metadata;
  if (site.data.size() != metadata.workers.size())
    fail(ErrorCode::kData, "expected {} workers, got {} in the metadata of site {}; create the site with load_site()",
         site.data.size(), metadata.workers.size(), metadata.site);
  for (const Dataset& data : site.data)
    check_compatible(metadata_of(data), data.name(), metadata, "the metadata of site " + metadata.site);
}

}  // namespace

std::string DatasetMetadata::to_json() const {
  return json_text({{"site", site},
                    {"shape", {channels, height, width}},
                    {"points", points},
                    {"classes", classes},
                    {"workers", workers},
                    {"checksum", checksum},
                    {"checksums", checksums}});
}

DatasetMetadata DatasetMetadata::from_json(const std::string& text) {
  DatasetMetadata parsed;
  int64_t total = 0;
  bool valid = true;
  const auto in_range = [](int64_t number, int64_t min) { return number >= min && number <= INT32_MAX; };
  try {
    const nlohmann::json json = nlohmann::json::parse(text);
    json.at("site").get_to(parsed.site);
    const auto shape = json.at("shape").get<std::array<int64_t, 3>>();
    parsed.channels = shape[0];
    parsed.height = shape[1];
    parsed.width = shape[2];
    json.at("points").get_to(parsed.points);
    json.at("classes").get_to(parsed.classes);
    json.at("workers").get_to(parsed.workers);
    json.at("checksum").get_to(parsed.checksum);
    json.at("checksums").get_to(parsed.checksums);
    valid = parsed.checksums.size() == parsed.workers.size();
    for (const int64_t side : shape) valid = valid && in_range(side, 1);
  } catch (const nlohmann::json::exception&) {
    valid = false;
  }
  for (const std::vector<int64_t>& counts : parsed.workers) {
    valid = valid && counts.size() == std::max<size_t>(1, parsed.classes.size());
    for (const int64_t count : counts) valid = valid && in_range(count, 0) && in_range(total += count, 0);
  }
  // Names end up in messages and file names.
  const auto printable = [](const std::string& name) { return name.find_first_of("\n\r\x1b") == std::string::npos; };
  valid = valid && !parsed.site.empty() && parsed.site.size() <= 100 && parsed.site.find('/') == std::string::npos &&
          printable(parsed.site) && std::all_of(parsed.classes.begin(), parsed.classes.end(), printable);
  if (!valid || total == 0)
    fail(ErrorCode::kData,
         "invalid dataset metadata for a site: expected at least one sample, printable class names, and a site name of "
         "1 to 100 characters without \"/\"; check the names, and that all machines run the same agon release");
  return parsed;
}

Site load_site(const std::string& path, std::string name, ReadOptions options) {
  options.data_dependent = false;
  std::error_code ignored;
  std::vector<std::string> files;
  if (fs::is_directory(path, ignored)) {
    const std::vector<std::string> all = list_data_paths(path);
    std::copy_if(all.begin(), all.end(), std::back_inserter(files), is_packed);
    for (const std::string& other : all)
      if (!files.empty() && fs::is_directory(other, ignored))
        fail(ErrorCode::kData,
             "expected only packed files (one per worker) in {}, found the folder {} as well; move it out", path,
             fs::path(other).filename().string());
  }
  if (files.empty()) files = {path};
  Site site;
  for (const std::string& file : files) {
    site.data.push_back(load_data(file, /*seed=*/1, options).train);
    const DatasetMetadata worker = metadata_of(site.data.back());
    if (site.data.size() == 1) {
      site.metadata = worker;
    } else {
      check_compatible(site.metadata, files.front(), worker, file);
      add_workers(site.metadata, worker);
    }
  }
  site.metadata.site = name.empty() ? name_of(path) : name;
  return site;
}

std::vector<Site> load_sites(const std::string& folder, const ReadOptions& options) {
  std::vector<Site> sites;
  for (const std::string& path : list_data_paths(folder)) sites.push_back(load_site(path, "", options));
  if (sites.empty()) fail(ErrorCode::kData, "expected a file or folder for each site in {}, found none", folder);
  return sites;
}

Sites::Sites(std::vector<Site> sites) {
  std::sort(sites.begin(), sites.end(),
            [](const Site& a, const Site& b) { return natural_less(a.metadata.site, b.metadata.site); });
  std::vector<Dataset> local;
  int32_t next = 0;
  for (const Site& site : sites) {
    check_metadata(site);
    const DatasetMetadata& metadata = site.metadata;
    if (metadata_.empty()) {
      all_ = metadata;
    } else {
      if (metadata_.back().site == metadata.site)
        fail(ErrorCode::kData, "two sites are named {}; give each site a unique name", metadata.site);
      check_compatible(all_, metadata_.size() > 1 ? "the other sites" : "site " + metadata_.front().site, metadata,
                       "site " + metadata.site);
      add_workers(all_, metadata);
    }
    metadata_.push_back(metadata);
    for (size_t worker = 0; worker < metadata.workers.size(); ++worker) {
      std::vector<int32_t>& shard = partition_.shards.emplace_back();
      if (site.data.empty()) continue;
      shard.resize(site.data[worker].count());
      std::iota(shard.begin(), shard.end(), next);
      next += static_cast<int32_t>(shard.size());
    }
    local.insert(local.end(), site.data.begin(), site.data.end());
  }
  if (!local.empty()) local_dataset_ = concatenate(local);
}

const std::string& Sites::site_of(int64_t worker) const {
  auto site = metadata_.begin();
  for (; worker >= std::ssize(site->workers); ++site) worker -= std::ssize(site->workers);
  return site->site;
}

DataSource sites_data_source(std::vector<Site> sites, const DataSource* eval_data) {
  const auto all = std::make_shared<const Sites>(std::move(sites));
  const DatasetMetadata& common = all->all();
  DataSource source;
  if (eval_data) {
    DatasetMetadata evaluation = metadata_of(eval_data->train);
    if (evaluation.classes.empty() || common.classes.empty())
      evaluation.classes = common.classes;  // evaluation needs no labels
    const std::string place = fmt::format("the evaluation data {} (--set data.path= on the server disables evaluation)",
                                          eval_data->train.name());
    check_compatible(evaluation, place, common, "site " + all->metadata().front().site);
    source = *eval_data;
  } else {
    source.train = Dataset::placeholder(fmt::format("{} sites", all->metadata().size()), common.channels, common.height,
                                        common.width, common.points);
  }
  source.sites = all;
  return source;
}

}  // namespace agon
