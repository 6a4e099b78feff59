#pragma once

#include <map>

#include "datasets/formats/reader.h"

namespace agon {

/// Collects the findings while this thread reads data, and finally logs each once for all sources: the layout, the
/// files that were left out, all warnings and notes on pixels, and as many other notes as fit into five lines. Does
/// nothing inside another one, and logs nothing with ReadOptions::on_read.
class ReadingReport {
 public:
  explicit ReadingReport(const ReadOptions& options);
  ReadingReport(const ReadingReport&) = delete;
  ~ReadingReport();

  /// Adds the findings and the skipped files of `source` to the outermost report. Logs them at once if there is none.
  static void add(const std::string& source, const Findings& findings, const std::vector<SkippedFile>& skipped = {});

 private:
  struct Entry {
    Finding finding;
    std::vector<std::string> sources;
  };

  const bool is_silent_;
  std::vector<Entry> entries_;
  std::map<std::string, std::vector<std::string>> skipped_;  // by reason
};

/// Returns the warnings among `findings`.
Findings warnings_among(Findings findings);

}  // namespace agon
