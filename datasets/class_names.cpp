// Compares names as people read them.
#include "datasets/class_names.h"

#include <fmt/ranges.h>
#include <utf8proc.h>

#include <cstdlib>
#include <map>
#include <memory>

#include "datasets/name_list.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Composes `text` and applies further options of utf8proc. Returns invalid UTF-8 unchanged.
std::string composed(std::string_view text, int options) {
  utf8proc_uint8_t* result = nullptr;
  const utf8proc_ssize_t size =
      utf8proc_map(reinterpret_cast<const utf8proc_uint8_t*>(text.data()), std::ssize(text), &result,
                   static_cast<utf8proc_option_t>(UTF8PROC_STABLE | UTF8PROC_COMPOSE | options));
  const std::unique_ptr<utf8proc_uint8_t, void (*)(void*)> owner(result, std::free);
  return size < 0 ? std::string(text) : std::string(reinterpret_cast<const char*>(result), size);
}

bool is_ascii(std::string_view text) {
  return std::ranges::all_of(text, [](unsigned char c) { return c < 0x80; });
}

/// Removes the zeros and the sign that do not change a decimal number. Works on text, to keep long IDs apart.
std::string without_padding(std::string number) {
  const bool negative = number.starts_with('-');
  if (negative || number.starts_with('+')) number.erase(0, 1);
  if (number.find('.') != number.npos) number.erase(number.find_last_not_of('0') + 1);
  if (number.ends_with('.')) number.pop_back();
  number.erase(0, number.find_first_not_of('0'));
  if (number.empty()) return "0";
  return negative ? "-" + number : number;
}

/// Works like name_key(), but also equates common Cyrillic letters with the Latin ones that they resemble in either
/// case, all dashes, and booleans with numbers.
std::string appearance_key(std::string_view name) {
  static const std::map<std::string_view, char> kLatin = {
      {"\u0430", 'a'}, {"\u0432", 'b'}, {"\u0441", 'c'}, {"\u0435", 'e'}, {"\u043d", 'h'},
      {"\u0456", 'i'}, {"\u0458", 'j'}, {"\u043a", 'k'}, {"\u043c", 'm'}, {"\u043e", 'o'},
      {"\u0440", 'p'}, {"\u0455", 's'}, {"\u0442", 't'}, {"\u0445", 'x'}, {"\u0443", 'y'},
      {"\u2010", '-'}, {"\u2013", '-'}, {"\u2014", '-'}, {"\u2212", '-'}};
  std::string key = name_key(name);
  if (key == "true" || key == "false") return key == "true" ? "1" : "0";
  if (is_ascii(key)) return key;
  for (const auto& [other, latin] : kLatin)
    for (size_t at = key.find(other); at != key.npos; at = key.find(other)) key.replace(at, other.size(), 1, latin);
  return name_key(key);
}

/// Quotes the first few `names`.
std::string quoted_names(const std::vector<std::string>& names) {
  constexpr size_t kShown = 5;
  std::vector<std::string> texts;
  for (size_t i = 0; i < std::min(names.size(), kShown); ++i) texts.push_back('"' + names[i] + '"');
  if (names.size() > kShown) texts.push_back(fmt::format("{} more", names.size() - kShown));
  return format_list(texts);
}

}  // namespace

int64_t utf8_length(std::string_view text) {
  return std::ranges::count_if(text, [](unsigned char c) { return (c & 0xc0) != 0x80; });
}

std::string normalized_name(std::string_view name) { return is_ascii(name) ? std::string(name) : composed(name, 0); }

std::string name_key(std::string_view name) {
  const std::string text =
      is_ascii(name) ? ascii_lower(name)
                     : composed(utf8_text(std::string(name)), UTF8PROC_COMPAT | UTF8PROC_CASEFOLD | UTF8PROC_IGNORE);
  // Replace each run of spaces, underscores and inner hyphens by a single space.
  std::string key;
  for (size_t i = 0; i < text.size(); ++i) {
    const bool is_hyphen = text[i] == '-' && !key.empty() && i + 1 < text.size();  // not a sign, as in -1 and HER2-
    if (!is_hyphen && text[i] != '_' && static_cast<unsigned char>(text[i]) > ' ')
      key += text[i];
    else if (!key.empty() && !key.ends_with(' '))
      key += ' ';
  }
  if (key.ends_with(' ')) key.pop_back();
  const bool is_decimal = key.find_first_not_of("+-.0123456789") == key.npos && is_numeric_class(key);
  return is_decimal ? without_padding(key) : key;
}

std::vector<std::string> look_alikes(const std::vector<std::string>& names) {
  std::map<std::string, const std::string*> by_key;
  std::vector<std::string> pairs;
  for (const std::string& name : names) {
    const auto [first, is_new] = by_key.try_emplace(appearance_key(name), &name);
    const bool are_letters = name.size() == 1 && first->second->size() == 1 && name != *first->second;  // as in EMNIST
    if (!is_new && !are_letters) pairs.push_back(quoted_names({*first->second, name}));
  }
  return pairs;
}

std::map<std::string, std::string> respelled_labels(const std::map<std::string, int64_t>& counts, Findings& findings) {
  std::map<std::string, std::vector<std::string>> spellings;  // by name_key()
  for (const auto& [label, count] : counts)
    if (const std::string key = name_key(label); utf8_length(key) > 1 && !is_numeric_class(key))
      spellings[key].push_back(label);
  std::map<std::string, std::string> respelled;
  for (const auto& [key, labels] : spellings) {
    const std::string usual = std::ranges::max(labels, {}, [&](const std::string& label) { return counts.at(label); });
    for (const std::string& label : labels)
      if (label != usual) respelled[label] = usual;
  }
  if (respelled.empty()) return respelled;
  const auto& [first, usual] = *respelled.begin();
  findings.push_back(
      {Finding::kLayout,
       fmt::format("Labels that differ only in case or spacing are one class, such as {}; --classes keeps them apart",
                   quoted_names({usual, first}))});
  return respelled;
}

void check_no_missing_mark(const std::vector<std::string>& labels, const std::string& source) {
  const auto is_negative = [](const std::string& label) { return parse_double(label) < 0; };
  if (labels.size() > 2 && std::ranges::all_of(labels, is_numeric_class) && std::ranges::contains(labels, "-1") &&
      std::ranges::count_if(labels, is_negative) == 1)
    fail(ErrorCode::kData,
         "the label -1 in {} may mark samples without a label; remove these samples, or if it is a class, pass "
         "--classes={:.300}",
         source, fmt::format("{}", fmt::join(labels, ",")));
}

std::vector<std::string> class_doubts(const std::vector<std::string>& names) {
  static const std::set<std::string> kMissing = {"",     "-",   "?",    "na",   "n/a",       "#n/a",
                                                 "<na>", "nan", "none", "null", "unlabeled", "unlabelled"};
  std::vector<std::string> doubts;
  if (const std::vector<std::string> pairs = look_alikes(names); !pairs.empty())
    doubts.push_back(fmt::format(
        "the classes {} look alike, but are trained as two{}; spell them alike if they are one", pairs.front(),
        pairs.size() > 1 ? fmt::format(", and so are {} more pairs", pairs.size() - 1) : ""));
  std::vector<std::string> missing;
  std::vector<std::string> negative;
  for (const std::string& name : names) {
    if (kMissing.contains(name_key(name))) missing.push_back(name);
    if (parse_double(name) < 0) negative.push_back(name);
  }
  if (negative.size() == 1 && names.size() > 2) missing.push_back(negative.front());  // -1 and 1 alone are classes
  if (!missing.empty())
    doubts.push_back(fmt::format("{} is trained as a class; if it stands for a missing label, remove those samples",
                                 quoted_names(missing)));
  return doubts;
}

void add_class_notes(const std::vector<std::string>& names, Findings& findings) {
  std::vector<std::string> notes = class_doubts(names);
  const auto is_list = [](const std::string& name) { return name.contains('|') || name.starts_with('['); };
  if (const auto list = std::ranges::find_if(names, is_list); list != names.end())
    notes.push_back(
        fmt::format("labels such as {} look like lists, but each combination is trained as a class of its own",
                    quoted_names({*list})));
  // Many numeric classes with large values suggest a quantity, such as an age.
  if (names.size() > 20 && std::ranges::all_of(names, is_numeric_class) &&
      parse_double(names.back()) > std::ssize(names))
    notes.emplace_back(
        "each number is trained as a class of its own; if they are quantities, pass their column or array as "
        "--attributes");
  for (const std::string& note : notes)
    if (!std::ranges::contains(findings, note, &Finding::text)) findings.push_back({Finding::kLabels, note});
}

std::string class_difference(const std::vector<std::string>& one, const std::string& one_place,
                             const std::vector<std::string>& other, const std::string& other_place,
                             bool subset_is_fine) {
  std::vector<std::string> texts;
  const auto note_extra_classes = [&](const auto& names, const std::string& place, const auto& others) {
    std::set<std::string> known;
    for (const std::string& name : others) known.insert(utf8_text(name));
    std::vector<std::string> missing_in_others = names;
    std::erase_if(missing_in_others, [&](const std::string& name) { return known.contains(utf8_text(name)); });
    if (!missing_in_others.empty())
      texts.push_back(fmt::format("only {} has {}", place, quoted_names(missing_in_others)));
  };
  note_extra_classes(one, one_place, other);
  note_extra_classes(other, other_place, one);
  const bool is_one_unlabeled = one.empty() || other.empty();
  const bool one_is_subset = texts.size() == 1;
  if (is_one_unlabeled || texts.empty() || (one_is_subset && subset_is_fine)) return {};
  return fmt::format(
      "the classes of {} and {} differ: {}; classes are matched by name, so rename those that are the same", one_place,
      other_place, format_list(texts));
}

void apply_classes(const std::vector<std::string>& classes, const std::string& source, std::vector<int32_t>& labels,
                   std::vector<std::string>& names) {
  std::map<std::string, int32_t> numbers;
  for (const std::string& name : classes) numbers.emplace(name, numbers.size());
  for (int32_t& label : labels) {
    const std::string name = names.empty() ? std::to_string(label) : names[label];
    const auto found = numbers.find(name);
    if (found == numbers.end())
      fail(ErrorCode::kData,
           "expected only the classes {:.300} (--classes), found \"{}\" in {}; list it{}, or remove it",
           format_list(classes), name, source,
           quoted_name(name) == name ? "" : " as " + shell_quote(quoted_name(name)));
    label = found->second;
  }
  if (!labels.empty()) names = classes;
}

}  // namespace agon
