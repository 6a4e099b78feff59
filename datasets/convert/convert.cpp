// Converts a source to packed files.
#include "datasets/convert/convert.h"

#include <algorithm>
#include <filesystem>
#include <map>
#include <memory>

#include "datasets/commands.h"
#include "datasets/convert/check/source_checks.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/convert/report.h"
#include "datasets/convert/split/hold_out.h"
#include "datasets/packed.h"
#include "engine/io/files.h"
#include "engine/io/folder.h"
#include "engine/io/output_check.h"
#include "engine/io/safetensors.h"
#include "engine/text.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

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

/// Returns the reader of the format `kind`, or detects it if `kind` is empty. Throws an Error if the source does not
/// exist, or if --labels does not apply to the format.
const Reader& reader_for_conversion(const std::string& kind, const SourceFiles& files, const ReadOptions& options) {
  const std::string source = files.path();
  const std::string expected = kind.empty() ? "a dataset" : reader(kind).expects;
  if (!fs::exists(source)) fail(ErrorCode::kData, "there is no file or folder {}; expected {}", source, expected);
  const Reader& format = kind.empty() ? detect_format(files, options) : reader(kind);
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

using SplitsBySite = std::map<std::string, RawSplit>;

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
  const SourceFiles files(source);
  const Reader& format = reader_for_conversion(kind, files, options);
  PackedDraft draft(destination, source);
  RawSource raw = read_raw(format, files, options);
  const std::string dataset_name = raw.train.name;
  const DataSource written = write_with_held_out_split(std::move(raw), options, draft);
  report_converted_dataset(dataset_name, written);
  return draft.commit();
}

std::vector<std::string> synth(const std::string& name, const std::string& destination,
                               const SyntheticOptions& options) {
  PackedDraft draft(destination, name);
  draft.write(synthesize(name, options));
  return draft.commit();
}

std::string split_sites(const std::string& source, const std::string& folder, ReadOptions options) {
  ReadingReport report(options);
  options.data_dependent = false;
  const RawSource raw = hold_out(read_raw(source, options), options);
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
