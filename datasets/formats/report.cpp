#include "datasets/formats/report.h"

#include <fmt/ranges.h>

#include <algorithm>

#include "engine/text.h"
#include "kernels/runtime/log.h"
#include "kernels/runtime/log_capture.h"

namespace agon {
namespace {

thread_local ReadingReport* outermost_report = nullptr;

/// Lists the first `shown` names, and counts the others.
std::string first_names(const std::vector<std::string>& names, size_t shown) {
  std::vector<std::string> first(names.begin(), names.begin() + std::min(shown, names.size()));
  if (names.size() > shown) first.push_back(fmt::format("{} more", names.size() - shown));
  return format_list(first);
}

}  // namespace

ReadingReport::ReadingReport(const ReadOptions& options) {
  if (outermost_report || options.on_read) return;
  outermost_report = this;
  captured_warnings() = &warnings_;
}

ReadingReport::~ReadingReport() {
  constexpr size_t kMaxLines = 5;
  if (outermost_report != this) return;
  outermost_report = nullptr;
  captured_warnings() = nullptr;
  std::vector<std::string> lines, reasons;
  for (const auto& [reason, names] : skipped_)
    reasons.push_back(fmt::format("{} {} ({}): {}", names.size(), names.size() == 1 ? "file" : "files", reason,
                                  first_names(names, 3)));
  if (!reasons.empty()) lines.push_back(fmt::format("Left out {}", fmt::join(reasons, "; ")));
  for (const std::string& warning : warnings_)
    if (std::ranges::count(lines, warning) == 0) lines.push_back(warning);
  for (const std::string& note : notes_) lines.push_back(first_names(sources_[note], 1) + ": " + note);
  const size_t shown = lines.size() > kMaxLines ? kMaxLines - 1 : lines.size();
  for (size_t i = 0; i < shown; ++i) log_warning("{}", lines[i]);
  if (shown < lines.size())
    log_warning("{} more messages; agon data info, with the same flags, shows all for a dataset", lines.size() - shown);
}

void ReadingReport::add(const RawSource& source) {
  ReadingReport& report = *outermost_report;
  for (const SkippedFile& file : source.skipped) report.skipped_[file.reason].push_back(file.name);
  for (const std::string& note : source.train.notes) {
    if (report.sources_[note].empty()) report.notes_.push_back(note);
    report.sources_[note].push_back(source.train.name);
  }
}

}  // namespace agon
