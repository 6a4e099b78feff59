#include "tools/audit/release/audit_data.h"

#include <algorithm>
#include <filesystem>
#include <set>
#include <string_view>
#include <unordered_set>

#include "algorithms/core/options.h"
#include "algorithms/train/run_folder.h"
#include "datasets/class_names.h"
#include "datasets/convert/check/mixed_folder.h"
#include "datasets/convert/convert.h"
#include "datasets/convert/formats/folder.h"
#include "datasets/float_samples.h"
#include "datasets/io/signature.h"
#include "datasets/packed.h"
#include "datasets/raw_split.h"
#include "datasets/site_metadata.h"
#include "datasets/sites.h"
#include "engine/io/checksum.h"
#include "engine/io/files.h"
#include "tools/app/sample_files.h"
#include "tools/app/samples.h"
#include "tools/app/sources.h"

namespace agon::app {
namespace {

namespace fs = std::filesystem;

/// Returns `test`. If most of its images also occur in `train`, which shows that it was not held out as a whole,
/// returns only the others, or nothing if there are none.
std::optional<Dataset> held_out_part(const Dataset& test, const Dataset& train) {
  if (test.is_points() || train.is_points()) return test;
  const auto image = [](const Dataset& data, int64_t i) {
    return std::string_view(reinterpret_cast<const char*>(data.images()) + i * data.values_per_item(),
                            data.values_per_item());
  };
  const Dataset test_pixels = quantize(test), train_pixels = quantize(train);
  std::unordered_set<std::string_view> known;
  for (int64_t i = 0; i < train.count(); ++i) known.insert(image(train_pixels, i));
  std::vector<int32_t> others;
  for (int32_t i = 0; i < test.count(); ++i)
    if (!known.contains(image(test_pixels, i))) others.push_back(i);
  if (2 * std::ssize(others) >= test.count()) return test;
  if (others.empty()) return std::nullopt;
  return in_memory(subset(unpacked(test), std::move(others)));
}

/// Returns `data` with its labels numbered as those of `other`, if `other` has all of its classes.
Dataset with_classes_of(const Dataset& other, const Dataset& data) {
  const auto is_known = [&](const std::string& name) { return std::ranges::count(other.class_names(), name) > 0; };
  if (data.class_names().empty() || !std::ranges::all_of(data.class_names(), is_known)) return data;
  DatasetContents contents = data.contents();
  apply_classes(other.class_names(), data.name(), contents.labels, contents.class_names);
  return Dataset(std::move(contents));
}

/// Returns the datasets of the site at `path`: its packed files without their test splits, or else `path` itself.
std::vector<std::string> datasets_of_site(const std::string& path) {
  std::set<std::string> files;
  std::error_code ignored;
  for (const fs::directory_entry& entry : fs::directory_iterator(path, ignored))
    if (entry.path().extension() == ".safetensors" && !is_generated(entry.path().string()))
      files.insert(entry.path().string());
  for (const std::string& file : std::set(files)) files.erase(test_sibling(file));
  return files.empty() ? std::vector{path} : std::vector(files.begin(), files.end());
}

/// Returns the images that were left out of the sites at `paths`, as one dataset like `train`: their test splits, or
/// what options.hold_out has set aside. Returns nothing if there are none.
std::optional<Dataset> held_out_by_sites(const std::vector<std::string>& paths, ReadOptions options,
                                         const Dataset& train) {
  options.data_dependent = false;  // as in load_site()
  std::vector<Dataset> splits;
  for (const std::string& path : paths)
    for (const std::string& file : datasets_of_site(path)) {
      const bool holds_out = options.hold_out.value_or(false);
      const DataSource data =
          holds_out ? load_with_test(file, /*seed=*/1, options) : load_data(file, /*seed=*/1, options);
      if (data.test) splits.push_back(*data.test);
    }
  if (splits.empty()) return std::nullopt;
  if (splits.size() == 1) return with_classes_of(train, splits.front());
  return with_classes_of(train, Sites({make_site("the held-out images", std::move(splits))}).local_dataset());
}

/// Returns the images of all `sites` as one training set. With several workers, also records their shards and names.
AuditData pooled_data(const Sites& sites) {
  AuditData data{.train = sites.local_dataset()};
  if (sites.partition().workers() < 2) return data;
  data.workers = sites.partition();
  for (const DatasetMetadata& site : sites.metadata())
    for (size_t n = 0; n < site.workers.size(); ++n)
      data.worker_names.push_back(site.workers.size() == 1 ? site.site : fmt::format("{}, worker {}", site.site, n));
  return data;
}

/// Describes the data of each worker of `sites`, which must all be in this process.
std::vector<Provenance::Part> parts_of(const Sites& sites) {
  std::vector<Provenance::Part> parts;
  for (size_t n = 0; n < sites.all().checksums.size(); ++n)
    parts.push_back({std::ssize(sites.partition().shards[n]), checksum_text(sites.all().checksums[n])});
  return parts;
}

/// Opens the data of one site as `agon join` does.
AuditSource site_data(const std::string& name, ReadOptions options) {
  options.data_dependent = false;
  const std::string path = require_data_path(name);
  if (datasets_of_site(path).front() != path)
    if (const OtherData other = find_other_data(path, "packed"); !other.message.empty()) fail_mixed_folder(path, other);
  const Site site = load_site(path, "", options);
  const Sites sites({site});
  AuditSource source{.data = pooled_data(sites), .name = name, .parts = parts_of(sites)};
  source.data.test = held_out_by_sites({path}, options, source.data.train);
  return source;
}

AuditSource single_dataset(const DataSource& data, const std::string& name) {
  return {.data = {.train = data.train, .test = data.test}, .name = name, .parts = {Provenance::Part::of(data.train)}};
}

/// Returns true if each of `parts` matches a distinct entry of `trained`, the data that a generator was trained on.
bool are_among(const std::vector<Provenance::Part>& parts, std::vector<Provenance::Part> trained) {
  for (const Provenance::Part& part : parts) {
    const auto found =
        std::ranges::find_if(trained, [&](const Provenance::Part& candidate) { return candidate.fits(part); });
    if (found == trained.end()) return false;
    trained.erase(found);
  }
  return true;
}

/// Opens the data of a generator or of samples that are not in a run folder.
AuditSource data_without_run(const std::optional<Provenance>& provenance, const std::string& path,
                             const ReadOptions& options, const Frontend& frontend) {
  if (path == kInMemory) return single_dataset(open_dataset(path, options, /*seed=*/1, frontend), path);
  const std::string found = require_data_path(path);
  if ((provenance && provenance->sites > 0) || datasets_of_site(found).front() != found)
    return site_data(path, options);
  // Training had a test split. Split the data in the same way, if that reproduces the recorded training images.
  if (provenance && provenance->test_split)
    if (AuditSource split = single_dataset(load_with_test(found, /*seed=*/1, options), path);
        are_among(split.parts, provenance->data))
      return split;
  return single_dataset(load_data(found, /*seed=*/1, options), path);
}

/// Opens the data of a run with data.sites. `path` or data.path supplies the held-out images, as in training; if it
/// has none, the sites do.
AuditSource all_sites_data(const Settings& settings, const std::string& path, const Frontend& frontend) {
  const ReadOptions options = data_options(settings);
  const uint64_t seed = config_of(settings).run.seed;
  const std::string folder = config_of(settings).data.sites;
  std::error_code ignored;
  const bool uses_run_data = path.empty() || fs::equivalent(path, folder, ignored);
  const std::optional<DataSource> eval_data = uses_run_data
                                                  ? find_dataset(config_of(settings).data.path, options, seed, frontend)
                                                  : open_dataset(path, options, seed, frontend);
  const DataSource pooled = sites_data_source(open_sites(folder, options, frontend), eval_data ? &*eval_data : nullptr);
  AuditSource source{.data = pooled_data(*pooled.sites), .name = folder, .parts = parts_of(*pooled.sites)};
  if (pooled.test) source.data.test = held_out_part(*pooled.test, source.data.train);
  if (!source.data.test && folder != kInMemory)
    source.data.test = held_out_by_sites(list_sites(folder, options), options, source.data.train);
  if (!source.data.test)
    source.notes.push_back(
        "With data.sites, the held-out images come from --data, data.path or the sites' test splits.");
  return source;
}

/// Opens the data of a run that partitioned one dataset over its workers.
AuditSource partitioned_data(const Settings& settings, const Provenance& provenance, const std::string& path,
                             ReadOptions options, const Frontend& frontend) {
  options.data_dependent = data_options(settings).data_dependent;
  const std::string name = path.empty() ? config_of(settings).data.path : path;
  const DataSource data = open_dataset(name, options, config_of(settings).run.seed, frontend);
  const Dataset& train = data.train;
  AuditSource source = single_dataset(data, name);
  if (data.sites) source.parts = parts_of(*data.sites);  // from data.site_column
  if (!are_among(source.parts, provenance.data)) return source;
  // These are the images that were trained on, so the workers' shards can be reconstructed. The partition "diet" draws
  // a subset even for a single worker.
  if (data.sites) {
    source.data = pooled_data(*data.sites);
    source.data.test = data.test;
  } else if (config_of(settings).world.workers > 1 || config_of(settings).data.partition.kind == "diet") {
    source.data.workers = detail::partition_of_run(settings, train);
  }
  return source;
}

/// Opens the data of a run of `agon train`: from `path` if it is not empty, and else from the paths in `settings`.
AuditSource data_of_local_run(const Settings& settings, const std::optional<Provenance>& provenance,
                              const std::string& path, const ReadOptions& options, const Frontend& frontend) {
  const std::string sites = config_of(settings).data.sites;
  if (sites.empty()) return partitioned_data(settings, provenance.value_or(Provenance()), path, options, frontend);
  const bool reads_all_sites = path.empty() || fs::exists(sites);
  return reads_all_sites ? all_sites_data(settings, path, frontend) : site_data(path, options);
}

/// Loads the held-out images at `path` (--unseen) in the same format as `train`, which was read with `options`. Drops
/// the options that describe the layout of the training data, unless they fit these files too.
Dataset load_unseen(const std::string& path, ReadOptions options, const Dataset& train) {
  options.labels = options.site_column = options.group_column = "";  // These describe the tables of the training data.
  if (!matches_images(path, options.images)) {
    if (!options.images.empty() && options.has_mask_files()) options.masks = "";
    options.images = options.conditions = "";
  }
  if (is_packed_file(path, options)) {  // Its masks are already converted.
    if (options.has_mask_files()) options.masks = "";
    options.mask_classes = options.mask_ignore = {};
    options.mask_threshold.reset();
  }
  options.attributes = "none";
  options.keeps_rgb = train.channels() > 1;
  if (!options.keeps_rgb && options.depth == 0) options.channels = 1;
  return with_classes_of(train, load_data(require_data_path(path), /*seed=*/1, options).train);
}

/// Throws Error(kUsage) that asks for --data, and says why `source` does not tell which images were trained on. `run`
/// is its run folder, or "".
[[noreturn]] void fail_without_audit_data(const std::string& source, const std::string& run, bool was_served,
                                          bool is_foreign) {
  if (is_foreign)
    fail(ErrorCode::kUsage, "{} is the run of another program; pass the images that it trained on with --data", run);
  if (was_served)
    fail(ErrorCode::kUsage,
         "the training images stay at the sites; pass the images that this site trained on with --data");
  fail(ErrorCode::kUsage,
       "{} is not part of a run folder; pass the images that the generator was trained on with --data", source);
}

/// Compares `real` with the data that the generator in `folder` was trained on. Sets AuditData::unknown if it is
/// unclear which images were trained on, and AuditData::incomplete if some training images may be missing.
void check_provenance(AuditSource& real, const Provenance& provenance, const std::string& folder, bool has_unseen) {
  const std::vector<Provenance::Part> noted = read_site_note(folder);
  AuditData& data = real.data;
  if (!are_among(real.parts, provenance.data) || (!noted.empty() && !are_among(real.parts, noted))) {
    data.unknown = "It is not known which of these images were trained on.";
    data.incomplete =
        "The real images are not exactly those that the generator was trained on, so copies of others would not be "
        "found. Audit with the unchanged training data, read with the same options.";
    return;
  }
  data.is_given_to_training = true;
  if (!provenance.all_used && data.workers.workers() == 0)
    data.unknown = "Only some of these images were trained on, and only the run folder tells which.";
  if (!provenance.pretrained) return;
  data.incomplete =
      "Training began with the weights of another model. Copies of the images that it was trained on would not be "
      "found, so audit these samples against those images too.";
  if (!has_unseen)
    data.unknown = "The initial weights may have been trained on the held-out images; pass other images with --unseen.";
}

}  // namespace

AuditSource open_audit_data(const std::string& source, const std::optional<Provenance>& provenance,
                            const std::string& path, const std::string& unseen, const std::vector<std::string>& reading,
                            const Frontend& frontend) {
  const std::string run = run_folder_of(source);
  const bool was_served = !run.empty() && !RunFolder::sites_of(run).empty();
  const bool is_foreign = !run.empty() && is_foreign_run(run);
  const bool run_knows_data = !run.empty() && !was_served && !is_foreign;
  if (path.empty() && !run_knows_data) fail_without_audit_data(source, run, was_served, is_foreign);
  ReadOptions options = data_options(read_like_run(source, path, reading));
  if (run_knows_data) options.condition_channels = config_of(settings_of_run(run, reading)).gan.condition_channels;
  AuditSource real = run_knows_data
                         ? data_of_local_run(settings_of_run(run, reading), provenance, path, options, frontend)
                         : data_without_run(provenance, path, options, frontend);
  if (fs::is_directory(real.name) && warning_kinds(real.data.train.findings()).contains(Finding::kOtherData))
    fail_mixed_folder(real.name, {"it holds two, and copies of what is left out would not be found"});
  if (!unseen.empty()) real.data.test = load_unseen(unseen, options, real.data.train);
  // A small site may have no training image of some classes.
  if (real.data.test && real.data.test->classes() > real.data.train.classes())
    real.data.train = with_classes_of(*real.data.test, real.data.train);
  if (provenance)
    check_provenance(real, *provenance, fs::is_directory(source) ? source : fs::absolute(source).parent_path().string(),
                     !unseen.empty());
  else if (holds_generator(source))
    real.data.unknown = real.data.incomplete = "The generator does not record which images it was trained on.";
  return real;
}

}  // namespace agon::app
