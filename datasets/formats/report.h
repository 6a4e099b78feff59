#pragma once

#include <map>

#include "datasets/formats/reader.h"

namespace agon {

/// Collects this thread's warnings while data are read, and finally logs at most five lines: the files that were left
/// out, the warnings, and the notes, each once for all sources. Does nothing inside another one, or with
/// ReadOptions::on_read.
class ReadingReport {
 public:
  explicit ReadingReport(const ReadOptions& options);
  ReadingReport(const ReadingReport&) = delete;
  ~ReadingReport();

  /// Adds the notes and the skipped files of `source` to the outermost report, which must exist.
  static void add(const RawSource& source);

 private:
  std::vector<std::string> warnings_, notes_;
  std::map<std::string, std::vector<std::string>> sources_;  // by note
  std::map<std::string, std::vector<std::string>> skipped_;  // by reason
};

}  // namespace agon
