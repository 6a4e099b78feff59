#include "datasets/formats/report.h"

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
  std::vector<std::string> lines;  // always shown
  std::vector<std::string> notes;  // on the layout; shown as far as they fit into kMaxLines
  std::vector<std::string> reasons;
  for (const auto& [reason, names] : skipped_)
    reasons.push_back(fmt::format("{} {} ({}): {}", names.size(), names.size() == 1 ? "file" : "files", reason,
                                  first_names(names, 3)));
  if (!reasons.empty()) lines.push_back(fmt::format("Left out {}", fmt::join(reasons, "; ")));
  for (const auto& [finding, sources] : entries_)
    if (finding.kind == Finding::kLayoutName)
      log_info("{}: {}", first_names(sources, 1), finding.message());
    else if (finding.severity() == Severity::kWarning)
      lines.push_back(fmt::format("warning: {}: {}", format_list(sources), finding.message()));
    else if (finding.kind != Finding::kLayout)
      lines.push_back(fmt::format("{}: {}", first_names(sources, 1), finding.message()));
    else
      notes.push_back(fmt::format("{}: {}", first_names(sources, 1), finding.message()));
  if (const int64_t room = std::max<int64_t>(1, kMaxLines - std::ssize(lines)); std::ssize(notes) > room) {
    notes[room - 1] = fmt::format("{} more notes; agon data info, with the same flags, shows all for a dataset",
                                  std::ssize(notes) - room + 1);
    notes.resize(room);
  }
  lines.insert(lines.end(), notes.begin(), notes.end());
  for (const std::string& line : lines) log_warning("{}", line);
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

Findings warnings_among(Findings findings) {
  std::erase_if(findings, [](const Finding& finding) { return finding.severity() != Severity::kWarning; });
  return findings;
}

}  // namespace agon
