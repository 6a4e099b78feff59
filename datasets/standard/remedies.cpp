// Turns doubts into an error whose flags have been tried.
#include <fmt/ranges.h>
#include <fnmatch.h>

#include <cstring>

#include "datasets/formats/doubt.h"
#include "datasets/standard/doubts.h"

namespace agon {
namespace {

/// Returns the splits and classes that `index` would give, with their counts.
std::string guess_text(const Index& index) {
  const std::vector<Lack> omissions = index.omissions();
  size_t counts[2] = {};
  std::map<std::string, size_t> labels;
  for (size_t i = 0; i < omissions.size(); ++i)
    if (omissions[i] == Lack::kNothing) ++counts[is_held_out(index.rows[i].split)], ++labels[index.rows[i].label];
  labels.erase("");
  Paths classes;
  for (const auto& [name, count] : labels)
    if (classes.size() < 5)
      classes.push_back(classes.size() < 4 || labels.size() == 5 ? fmt::format("{} ({})", name, count)
                                                                 : fmt::format("{} more", labels.size() - 4));
  return fmt::format("{}{} images{} {}", counts[0],
                     counts[1] > 0 ? fmt::format(" training and {} test", counts[1]) : "",
                     index.has(&IndexRow::mask) ? " with masks," : "",
                     classes.empty() ? "without labels" : "of the classes " + format_list(classes));
}

/// Returns the flags that turn the options `from` into `to`, as far as they choose the rows.
Paths flags_between(const ReadOptions& from, const ReadOptions& to) {
  Paths flags;
  for (const auto& [flag, value] : {std::pair{"--exclude", &ReadOptions::exclude},
                                    {"--masks", &ReadOptions::masks},
                                    {"--labels", &ReadOptions::labels},
                                    {"--attributes", &ReadOptions::attributes},
                                    {"--group-column", &ReadOptions::group_column},
                                    {"--site-column", &ReadOptions::site_column}})
    if (to.*value != from.*value) flags.insert(flags.end(), {flag, to.*value});
  if (to.follow_links && !from.follow_links) flags.push_back("--follow-links");
  return flags;
}

/// Applies the first remedy that is a new flag with which the files can be listed, and sets `settled` to its doubt.
/// Returns false if there is none.
bool try_remedy(Index& index, ReadOptions& options, const std::function<Index(const ReadOptions&)>& guess,
                std::string& settled) {
  std::ranges::stable_sort(index.doubts, {}, &Doubt::remedy);
  for (const Doubt& doubt : std::span(index.doubts).first(std::min<size_t>(index.doubts.size(), 4))) try {
      ReadOptions next = options;
      if (doubt.remedy == Doubt::kExclude && doubt.value.size() < 500)
        next.exclude += (next.exclude.empty() ? "" : ",") + doubt.value;
      else if (doubt.remedy == Doubt::kMasks && next.masks.empty())
        next.masks = doubt.value;
      else if (doubt.remedy == Doubt::kLabels && next.labels.empty())
        next.labels = doubt.value;
      else
        continue;
      Index tried = guess(next);
      if (!tried.error.empty() ||
          (doubt.remedy == Doubt::kExclude && tried.tree.files.size() == index.tree.files.size()))
        continue;
      settled = doubt.text;
      index = std::move(tried);
      options = next;
      return true;
    } catch (const Error&) {  // The next remedy may work.
    }
  return false;
}

}  // namespace

Doubt keep_one_of(Paths files, const std::string& text, const std::string& spared) {
  std::ranges::stable_sort(files, {}, [](const std::string& file) {
    return std::pair(mentions(file, {"color", "instance", "visual"}) -
                         mentions(file, {"orig", "raw", "rgb", "visible", "clean", "class", "label", "manual"}),
                     file.size());
  });
  std::set<std::string> patterns;
  for (const std::string& file : std::span(files).subspan(1)) {
    // Tells a file from the first by one of its folders, or else by the end or the start of its name.
    Paths candidates;
    for (const std::string& folder : split_list(std::string(parent_of(file)), '/'))
      candidates.push_back((candidates.empty() ? "" : "*/") + as_pattern(folder));
    const std::string name = as_pattern(std::string(base_name(file)));
    for (const size_t start : {stem_of(name).find_last_of("_- "), name.find_last_of(kDigits) + 1, name.rfind('.')})
      if (start > 0 && start < name.size() && !is_digits(stem_of(name.substr(start + 1))))
        candidates.push_back("*" + name.substr(start));
    candidates.push_back("*" + name.substr(0, name.find_first_of(kDigits)) + "*");
    const auto pattern = std::ranges::find_if(candidates, [&](const std::string& one) {
      return fnmatch(one.c_str(), files[0].c_str(), FNM_LEADING_DIR) != 0 &&
             fnmatch(one.c_str(), spared.c_str(), FNM_LEADING_DIR) != 0;
    });
    patterns.insert(pattern == candidates.end() ? "" : *pattern);
  }
  return {fmt::format("{}, such as {:.300}", text, format_list(files)),
          patterns.contains("") ? Doubt::kEdit : Doubt::kExclude, fmt::format("{}", fmt::join(patterns, ","))};
}

void settle_doubts(Index& index, const ReadOptions& options, const std::function<Index(const ReadOptions&)>& guess) {
  constexpr size_t kMaxShown = 4, kMaxRemedies = 4;
  const std::string edit =
      "To write the guess as a table, which you can correct and pass instead of the folder, run:\n  ";
  if (!index.error.empty()) throw DoubtError(index.error, edit + index_command(index.tree.name, options), "", {});
  if (options.accept_layout)
    for (const Doubt& doubt : std::exchange(index.doubts, {}))
      index.findings.push_back({Finding::kLayout, "Accepted by --accept-layout", doubt.text});
  if (index.doubts.empty()) return;

  Index advised = index;
  ReadOptions remedies = options;
  Paths lines;  // the doubts that the advised flags settle, and then those that remain
  for (std::string settled; lines.size() < kMaxRemedies && try_remedy(advised, remedies, guess, settled);)
    lines.push_back(settled);
  for (const Doubt& doubt : advised.doubts) lines.push_back(doubt.text);
  if (lines.size() > kMaxShown)
    lines[kMaxShown - 1] += fmt::format("; and {} more, which agon data index shows", lines.size() - kMaxShown);
  std::string problem =
      fmt::format("the layout of {} is in doubt. The closest is \"{}\", but:", index.tree.name, index.layout_name());
  for (size_t i = 0; i < std::min(lines.size(), kMaxShown); ++i) problem += "\n  - " + lines[i];
  Paths flags = flags_between(options, remedies);
  const std::vector<Lack> omissions = advised.omissions();
  const bool works =
      std::ranges::all_of(advised.doubts, [](const Doubt& one) { return one.remedy == Doubt::kAccept; }) &&
      std::ranges::any_of(advised.rows, [&](const IndexRow& row) {
        return !is_held_out(row.split) && omissions[&row - advised.rows.data()] == Lack::kNothing;
      });
  problem += works && flags.empty() ? fmt::format("\nYou can also correct the guess in a table: {}",
                                                  index_command(index.tree.name, options))
                                    : fmt::format("\n--accept-layout would read {}.", guess_text(index));
  if (!advised.doubts.empty()) flags.push_back("--accept-layout");
  throw DoubtError(problem, edit + index_command(index.tree.name, remedies), "read " + guess_text(advised),
                   works ? flags : Paths());
}

std::string index_command(const std::string& source, const ReadOptions& options) {
  std::string command = "agon data index " + shell_quote(source.starts_with('-') ? "./" + source : source),
              out = "index.csv";
  for (const std::string& word : flags_between({}, options)) command += " " + shell_quote(word);
  std::error_code ignored;
  for (int number = 2; std::filesystem::exists(out, ignored); ++number) out = fmt::format("index-{}.csv", number);
  return command + " --out " + out;
}

std::string as_pattern(std::string path) {
  const bool is_text = one_line(path) == path;
  for (char& c : path)
    if (std::strchr("*[\\,", c) || (!is_text && !std::isprint(static_cast<unsigned char>(c)))) c = '?';
  return path;
}

}  // namespace agon
