#pragma once

#include <map>

#include "datasets/convert/options.h"
#include "datasets/convert/source.h"
#include "datasets/finding.h"

namespace agon {

/// Collects the findings (notes and warnings about a dataset) while this thread reads data. Its destructor logs each
/// finding once, however many sources have it; notes on the layout are cut short to fit the report into five lines.
///
/// Reports may be nested, and only the outermost one logs. If ReadOptions::on_read is set, it logs only on errors.
class ReadingReport {
 public:
  explicit ReadingReport(const ReadOptions& options);
  ReadingReport(const ReadingReport&) = delete;
  ~ReadingReport();

  /// Adds the findings and the skipped files of `source` to the outermost report. Logs them at once if there is none.
  static void add(const std::string& source, const Findings& findings, const std::vector<SkippedFile>& skipped = {});
  /// Removes `finding` from the outermost report, because an error says the same.
  static void remove(const Finding& finding);

 private:
  struct Entry {
    Finding finding;
    std::vector<std::string> sources;
  };

  const bool is_silent_;
  std::vector<Entry> entries_;
  std::map<std::string, std::vector<std::string>> skipped_;  // by reason
};

}  // namespace agon
