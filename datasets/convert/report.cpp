#include "datasets/convert/report.h"

#include <fmt/ranges.h>

#include <algorithm>

#include "engine/text.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

thread_local ReadingReport* outermost_report = nullptr;

/// Lists the first `shown` names, and counts the others.
std::string first_names(const std::vector<std::string>& names, size_t shown) {
  std::vector<std::string> first(names.begin(), names.begin() + std::min(shown, names.size()));
  if (names.size() > shown) first.push_back(fmt::format("{} more", names.size() - shown));
  return format_list(first);
}

/// Returns one line that counts the skipped files, with a few names for each reason.
std::string left_out_line(const std::map<std::string, std::vector<std::string>>& names_by_reason) {
  std::vector<std::string> reasons;
  for (const auto& [reason, names] : names_by_reason)
    reasons.push_back(fmt::format("{} {} ({}): {}", names.size(), names.size() == 1 ? "file" : "files", reason,
                                  first_names(names, 3)));
  return fmt::format("Left out {}", fmt::join(reasons, "; "));
}

/// Shortens `notes` to `room` lines, the last of which then counts those that are not shown.
void shorten_notes(std::vector<std::string>& notes, int64_t room) {
  if (std::ssize(notes) <= room) return;
  const int64_t hidden = std::ssize(notes) - room + 1;
  notes.resize(room);
  notes.back() = fmt::format("{} more notes; agon data info, with the same flags, shows all for a dataset", hidden);
}

}  // namespace

ReadingReport::ReadingReport(const ReadOptions& options) : is_silent_(options.on_read) {
  if (!outermost_report) outermost_report = this;
}

ReadingReport::~ReadingReport() {
  constexpr int64_t kMaxLines = 5;
  if (outermost_report != this) return;
  outermost_report = nullptr;
  // Even a silent report is logged while an exception propagates, because a warning may explain the error.
  if (is_silent_ && std::uncaught_exceptions() == 0) return;
  std::vector<std::string> always_shown;
  std::vector<std::string> layout_notes;  // shown as far as they fit into kMaxLines
  if (!skipped_.empty()) always_shown.push_back(left_out_line(skipped_));
  for (const auto& [finding, sources] : entries_) {
    if (finding.kind == Finding::kLayoutName)
      log_info("{}: {}", first_names(sources, 1), finding.message());
    else if (finding.severity() == Severity::kWarning)
      always_shown.push_back(fmt::format("warning: {}: {}", format_list(sources), finding.message()));
    else if (finding.kind == Finding::kLayout)
      layout_notes.push_back(fmt::format("{}: {}", first_names(sources, 1), finding.message()));
    else
      always_shown.push_back(fmt::format("{}: {}", first_names(sources, 1), finding.message()));
  }
  shorten_notes(layout_notes, std::max<int64_t>(1, kMaxLines - std::ssize(always_shown)));
  for (const std::string& line : always_shown) log_warning("{}", line);
  for (const std::string& line : layout_notes) log_warning("{}", line);
}

void ReadingReport::add(const std::string& source, const Findings& findings, const std::vector<SkippedFile>& skipped) {
  ReadingReport fallback{ReadOptions()};  // becomes the outermost report if this thread has none
  ReadingReport& report = *outermost_report;
  for (const SkippedFile& file : skipped) report.skipped_[file.reason].push_back(file.name);
  for (const Finding& finding : findings) {
    auto entry = std::ranges::find(report.entries_, finding, &Entry::finding);
    if (entry == report.entries_.end()) entry = report.entries_.insert(entry, {finding});
    if (std::ranges::count(entry->sources, source) == 0) entry->sources.push_back(source);
  }
}

void ReadingReport::remove(const Finding& finding) {
  if (outermost_report)
    std::erase_if(outermost_report->entries_, [&](const Entry& entry) { return entry.finding == finding; });
}

}  // namespace agon
