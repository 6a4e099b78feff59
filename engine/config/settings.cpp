// The type of a key is the type of its default. Values are stored as JSON in a canonical form: the value of a
// floating-point key is always a double, so that a round trip through TOML is bitwise identical.
#include "engine/config/settings.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <mutex>
#include <nlohmann/json.hpp>
#include <set>

#include "engine/config/toml.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "kernels/runtime/home_folder.h"

namespace agon {
namespace {

using nlohmann::json;

/// Returns true for the top-level keys that describe a settings file itself (see algorithms/settings/presets.h).
bool is_preset_note(std::string_view key) { return key == "about" || key == "extends"; }

/// Formats a value as TOML, with one item per line if it is a long list.
std::string to_toml_lines(const json& value) {
  std::string line = to_toml(value);
  if (!value.is_array() || line.size() <= 90) return line;
  std::string lines = "[\n";
  for (const auto& item : value) lines += "  " + to_toml(item) + ",\n";
  return lines + "]";
}

/// Formats a value for an error message: one line of at most 60 bytes.
std::string shown(const json& value) {
  std::string text = to_toml(value);
  if (text.size() > 60) {
    const auto is_utf8_continuation = [](char c) { return (static_cast<unsigned char>(c) & 0xc0) == 0x80; };
    size_t end = 57;  // Leave room for "...", and do not cut within a UTF-8 character.
    while (end > 0 && is_utf8_continuation(text[end])) --end;
    text = text.substr(0, end) + "...";
  }
  return text;
}

std::string section_of(const std::string& key) {
  const auto dot = key.find('.');
  return dot == std::string::npos ? "" : key.substr(0, dot);
}

std::string name_of(const std::string& key) { return key.substr(key.rfind('.') + 1); }

/// Returns the value that `text` stands for in "key=text", for a key whose type is that of `fallback`. The text is
/// TOML, except that a string needs no quotes. `origin` names it in syntax errors.
json parse_assigned_text(const std::string& text, const json& fallback, bool is_verbatim, const std::string& origin) {
  const bool quoted = text.size() > 1 && text.front() == text.back() && (text[0] == '"' || text[0] == '\'');
  if (fallback.is_string() && !quoted) return text;
  try {
    const json table = parse_toml("value = " + text, origin);
    if (table.size() == 1) return table["value"];  // With a line break, the text could define further keys.
  } catch (const Error&) {
    const bool is_list_of_names = is_verbatim && text.find(',') != text.npos;  // such as "a, b","c"
    const bool must_be_toml = (quoted && !is_list_of_names) || fallback.is_array() || fallback.is_object();
    if (must_be_toml) throw;
    const double number = parse_double(text);  // ".5" is a number, but not valid TOML.
    if (fallback.is_number() && !std::isnan(number)) return number;
  }
  return text;  // It may be a word such as auto. Otherwise the check of its type rejects it.
}

/// Applies expand_home() to each string in `value`, and to each of the alternatives in a string such as "a.csv|b.csv".
void expand_paths(json& value) {
  if (value.is_structured())
    for (json& item : value) expand_paths(item);
  if (!value.is_string()) return;
  const auto text = value.get<std::string>();
  std::string expanded;
  for (size_t begin = 0, end = 0; end < text.size(); begin = end + 1) {
    end = std::min(text.find('|', begin), text.size());
    expanded += (begin > 0 ? "|" : "") + expand_home(text.substr(begin, end - begin));
  }
  value = expanded;
}

/// Holds the structs that were parsed from one Settings object. A copy starts empty.
struct ParsedStructs {
  ParsedStructs() = default;
  ParsedStructs(const ParsedStructs&) {}

  std::recursive_mutex mutex;
  std::map<std::shared_ptr<const void> (*)(const Settings&), const void*> current;  ///< By parser.
  std::vector<std::shared_ptr<const void>> all;  ///< Includes outdated ones, to which references may remain.
};

template <class Number>
OrWord<Number> number_or_word(const json& value) {
  if (value.is_string()) return {.word = value.get<std::string>()};
  return {.value = value.get<Number>()};
}

/// Checks one value against the declaration of its key. Each check throws Error(kUsage) if it fails.
class SettingValue {
 public:
  /// Takes a value from the place `where`, which is empty if the program itself sets it.
  SettingValue(const Settings::Option& option, json value, const std::string& where)
      : option_(option), value_(std::move(value)), where_(where) {}

  /// Checks the value against the type of `model`, the key's default, and returns it converted to that type. Moves the
  /// value out, so call it only once.
  json take_as(const json& model) {
    check_encoding();
    if (is_choice()) return std::move(value_);
    if (model.is_string()) check_string();
    if (model.is_boolean() && !value_.is_boolean()) reject("true or false" + or_choices());
    if (model.is_array() && !value_.is_array()) reject("a list, [...]");
    if (model.is_object() && !value_.is_object()) reject("a table, {...}");
    if (model.is_number_integer()) convert_to_integer();
    if (model.is_number_float()) convert_to_double();
    if (value_.is_number()) check_range();
    return std::move(value_);
  }

 private:
  /// Rejects a user's string that is not UTF-8, because it could not be written to a TOML file. Strings that the
  /// program sets are not checked.
  void check_encoding() const {
    const bool is_users_string = value_.is_string() && !where_.empty();
    if (is_users_string && !is_utf8(value_.get<std::string>()))
      reject("a UTF-8 string", "; rename the file or use a symbolic link to it");
  }

  /// Returns whether the value is one of the key's choices.
  bool is_choice() const {
    return value_.is_string() && std::ranges::count(option_.choices, value_.get<std::string>()) > 0;
  }

  /// Checks a value that is not one of the choices for a key whose type is string.
  void check_string() const {
    const bool has_choices = !option_.choices.empty();
    if (!value_.is_string()) reject(has_choices ? quoted_choices() : "a quoted string");
    if (has_choices)
      reject(quoted_choices(),
             fmt::format("; did you mean \"{}\"?", nearest(value_.get<std::string>().substr(0, 200), option_.choices)));
  }

  /// Makes the value an integer. Accepts 5e4 for 50000.
  void convert_to_integer() {
    if (value_.is_number_float()) {
      const double number = value_.get<double>();
      const bool is_exact_integer = std::trunc(number) == number && std::abs(number) <= 0x1p53;
      const bool is_too_large = std::isfinite(number) && std::abs(number) > 0x1p53;
      if (is_too_large) reject("an integer of at most 9007199254740992" + or_choices());
      if (is_exact_integer) value_ = static_cast<int64_t>(number);
    }
    if (!value_.is_number_integer()) reject("an integer" + or_choices());
  }

  /// Makes the value a finite double.
  void convert_to_double() {
    if (!value_.is_number()) reject("a number" + or_choices());
    const double number = value_.get<double>();
    if (!std::isfinite(number)) reject("a finite number" + or_choices());
    value_ = number;
  }

  /// Rejects a number outside the key's range.
  void check_range() const {
    if (value_.get<double>() < option_.range.min) reject(fmt::format("at least {}", option_.range.min));
    if (value_.get<double>() > option_.range.max) reject(fmt::format("at most {}", option_.range.max));
  }

  /// Lists the choices for a message: "a", "b" or "c".
  std::string quoted_choices() const {
    std::vector<std::string> words;
    for (const std::string& choice : option_.choices) words.push_back('"' + choice + '"');
    return format_list(words, "or");
  }

  /// Lists the choices, if there are any, as alternatives to the type that a message has just named.
  std::string or_choices() const { return option_.choices.empty() ? "" : " or " + quoted_choices(); }

  /// Throws the error that says what was `expected` instead of the value.
  [[noreturn]] void reject(const std::string& expected, const std::string& hint = "") const {
    const std::string place = where_.empty() ? "" : " (" + where_ + ")";
    fail(ErrorCode::kUsage, "{} is {}, expected {}{}{}", option_.key, shown(value_), expected, place, hint);
  }

  const Settings::Option& option_;
  json value_;
  const std::string& where_;
};

}  // namespace

struct Settings::Impl {
  struct Value {
    json fallback;  ///< The first default, which determines the type.
    json current;
    bool set = false;                      ///< True once a file, the command line or the program has set the key.
    std::vector<std::string> places = {};  ///< For a list from TOML, the file and line of each entry.
  };

  std::vector<Option> options;
  std::map<std::string, Value> values;
  std::set<std::string> ignored;  ///< Keys of other algorithms; see declare_ignored().
  std::set<std::string> withdrawn;
  ParsedStructs structs;
  std::string missing_right;

  const Option& option(const std::string& key) const {
    return *std::find_if(options.begin(), options.end(), [&](const Option& option) { return option.key == key; });
  }

  bool is_verbatim(const std::string& key) const { return !withdrawn.contains(key) && option(key).is_verbatim; }

  const Value& find(const std::string& key) const {
    const auto found = values.find(key);
    if (found == values.end()) unknown(key, "");
    return found->second;
  }

  /// Returns the key that the user most likely meant, or "" if none is close. The same name in another section is
  /// preferred to the nearest spelling.
  std::string nearest_key(const std::string& key) const {
    std::vector<std::string> keys;
    std::vector<std::string> same_name;
    for (const auto& option : options) {
      keys.push_back(option.key);
      if (name_of(option.key) == name_of(key)) same_name.push_back(option.key);
    }
    if (!same_name.empty()) return nearest(key, same_name);
    const std::string best = nearest(key, keys);
    const bool is_close = 2 * edit_distance(key, best) <= static_cast<int64_t>(key.size());
    return is_close ? best : "";
  }

  /// Throws Error(kUsage) for an undeclared key. `where` is the place that sets it, or empty if the code uses it.
  [[noreturn]] void unknown(const std::string& key, const std::string& where) const {
    const std::string best = nearest_key(key.size() > 200 ? key.substr(0, 200) : key);
    if (where.empty())
      fail(ErrorCode::kUsage,
           "the code reads the undeclared key {}{}; declare it in the options of the algorithm's registration",
           shown(key), best.empty() ? "" : fmt::format(" (did you mean \"{}\"?)", best));
    fail(ErrorCode::kUsage, "unknown key {} in {}; {}", shown(key), where,
         best.empty() ? "`agon presets NAME --all` prints every key" : fmt::format("did you mean \"{}\"?", best));
  }

  /// Returns the value in the canonical form of its key. Throws Error(kUsage) if it has the wrong type.
  json checked(const std::string& key, json value, const std::string& where) const {
    const json& model = find(key).fallback;
    if (!is_verbatim(key)) expand_paths(value);
    return SettingValue(option(key), std::move(value), where).take_as(model);
  }

  /// Checks `value` and assigns it to `key`. `where` names its origin in messages, and is empty if the program sets it.
  void put(const std::string& key, json value, const std::string& where) {
    if (withdrawn.contains(key)) {
      if (where.empty()) return;
      fail(ErrorCode::kUsage, "{} does not apply to this program ({}); remove it", key, where);
    }
    if (ignored.contains(key))
      fail(ErrorCode::kUsage,
           "{} belongs to another algorithm, and would have no effect ({}); remove it, or set algorithm.name to an "
           "algorithm that has it",
           key, where);
    if (!values.contains(key)) unknown(key, where);
    json good = checked(key, std::move(value), where);
    Value& entry = values[key];
    entry.current = std::move(good);
    entry.set = true;
    entry.places.clear();
    structs.current.clear();
  }
};

Settings::Settings() : impl_(std::make_unique<Impl>()) {}
Settings::Settings(const Settings& other) : impl_(std::make_unique<Impl>(*other.impl_)) {}
Settings& Settings::operator=(const Settings& other) {
  if (this != &other) impl_ = std::make_unique<Impl>(*other.impl_);
  return *this;
}
Settings::Settings(Settings&&) noexcept = default;
Settings& Settings::operator=(Settings&&) noexcept = default;
Settings::~Settings() = default;

void detail::merge_options(std::vector<Settings::Option>& options, const std::vector<Settings::Option>& defaults) {
  for (const Settings::Option& option : defaults) {
    const auto known = std::ranges::find(options, option.key, &Settings::Option::key);
    if (known == options.end()) {
      options.push_back(option);
      continue;
    }
    known->value = option.value;
    if (!option.description.empty()) known->description = option.description;
    known->range = {std::max(known->range.min, option.range.min), std::min(known->range.max, option.range.max)};
  }
}

void Settings::declare(const std::vector<Option>& options) {
  impl_->structs.current.clear();
  for (const Option& option : options) {
    const json fallback = parse_toml(
        "value = " + option.value, "the default of " + option.key + " (TOML, in which a string needs quotes)")["value"];
    detail::merge_options(impl_->options, {option});
    // A numeric key may have a word such as "auto" as its default (see Keys::integer_or()). Its type is then integer.
    const bool is_word = fallback.is_string() && std::isfinite(option.range.min);
    const auto [entry, is_new] = impl_->values.try_emplace(
        option.key, Impl::Value{.fallback = is_word ? json(0) : fallback, .current = fallback});
    if (is_new && !option.is_verbatim) expand_paths(entry->second.current);
    if (is_new) continue;
    // The key is declared again. Keep a value that was set, and otherwise take the new default.
    Impl::Value& value = entry->second;
    value.current = impl_->checked(option.key, value.set ? value.current : fallback, /*where=*/"");
  }
}

void Settings::declare_ignored(const std::vector<Option>& options) {
  for (const Option& option : options)
    if (!has(option.key)) impl_->ignored.insert(option.key);
}

void Settings::withdraw(const std::string& key) {
  std::erase_if(impl_->options, [&](const Option& option) { return option.key == key; });
  impl_->withdrawn.insert(key);
}

void Settings::read_toml(std::string_view text, const std::string& origin, bool quiet) {
  std::map<std::string, int> lines;
  const json table = parse_toml(text, origin, &lines);
  std::vector<std::string> sections;
  for (const auto& option : options()) sections.push_back(section_of(option.key));
  for (const auto& [section, keys] : table.items()) {
    const auto place = [&](const std::string& key) { return fmt::format("{} line {}", origin, lines[key]); };
    if (is_preset_note(section)) {
      if (!keys.is_string())
        fail(ErrorCode::kUsage, "{} is {}, expected a quoted string ({})", section, shown(keys), place(section));
      continue;
    }
    const bool is_top_level_key = impl_->values.contains(section) || !keys.is_object();  // as opposed to a [section]
    if (is_top_level_key) {
      impl_->put(section, keys, place(section));
      continue;
    }
    if (keys.empty() && std::find(sections.begin(), sections.end(), section) == sections.end())
      fail(ErrorCode::kUsage, "unknown section [{}] in {}; did you mean [{}]?", toml_key(section), place(section),
           nearest(section.substr(0, 200), sections));
    for (const auto& [name, value] : keys.items()) {
      const std::string key = section + "." + name;
      if (quiet && impl_->ignored.contains(key)) continue;
      impl_->put(key, value, place(key));
      if (!value.is_array() || !has(key)) continue;
      for (size_t i = 0; i < value.size(); ++i)  // Remember the line of each entry, for error messages.
        impl_->values[key].places.push_back(place(fmt::format("{}[{}]", key, i)));
    }
  }
}

const std::vector<std::string>& Settings::places(const std::string& key) const { return impl_->find(key).places; }

void Settings::set_missing_right(std::string error) { impl_->missing_right = std::move(error); }
const std::string& Settings::missing_right() const { return impl_->missing_right; }

void Settings::set(std::string_view assignment, const std::string& origin) {
  const auto equals = assignment.find('=');
  const std::string key = trimmed(assignment.substr(0, equals));
  if (equals == std::string_view::npos || key.empty())
    fail(ErrorCode::kUsage, "{} expects key=value, got {}", origin, shown(std::string(assignment)));
  const std::string text = trimmed(assignment.substr(equals + 1));
  if (!has(key)) return impl_->put(key, text, origin);  // Unknown or ignored.

  impl_->put(key, parse_assigned_text(text, impl_->find(key).fallback, impl_->is_verbatim(key), origin + " " + key),
             origin);
}

void Settings::set_integer(const std::string& key, int64_t value) { impl_->put(key, value, ""); }
void Settings::set_text(const std::string& key, const std::string& value) { impl_->put(key, value, ""); }

const void* Settings::parsed(Parser parse) const {
  ParsedStructs& structs = impl_->structs;
  const std::lock_guard lock(structs.mutex);
  const void*& current = structs.current[parse];
  if (!current) current = structs.all.emplace_back(parse(*this)).get();
  return current;
}

bool Settings::flag(const std::string& key) const {
  const json& value = raw(key);
  if (!value.is_boolean()) fail(ErrorCode::kUsage, "{} is {}, expected true or false", key, shown(value));
  return value.get<bool>();
}

int64_t Settings::integer(const std::string& key) const {
  const json& value = raw(key);
  if (!value.is_number_integer()) fail(ErrorCode::kUsage, "{} is {}, expected an integer", key, shown(value));
  return value.get<int64_t>();
}

double Settings::number(const std::string& key) const {
  const json& value = raw(key);
  if (!value.is_number()) fail(ErrorCode::kUsage, "{} is {}, expected a number", key, shown(value));
  return value.get<double>();
}

std::string Settings::text(const std::string& key) const {
  const json& value = raw(key);
  if (!value.is_string()) fail(ErrorCode::kUsage, "{} is {}, expected a string", key, shown(value));
  return value.get<std::string>();
}

const json& Settings::raw(const std::string& key) const { return impl_->find(key).current; }
bool Settings::has(const std::string& key) const {
  return impl_->values.contains(key) && !impl_->withdrawn.contains(key);
}
bool Settings::is_set(const std::string& key) const { return impl_->find(key).set; }

const std::vector<Settings::Option>& Settings::options() const { return impl_->options; }

std::string Settings::to_toml(bool with_descriptions) const {
  std::vector<std::string> sections;
  for (const auto& option : options()) {
    const std::string section = section_of(option.key);
    if (std::find(sections.begin(), sections.end(), section) == sections.end()) sections.push_back(section);
  }
  // TOML requires the keys without a section to come first.
  std::stable_partition(sections.begin(), sections.end(), [](const std::string& s) { return s.empty(); });
  std::string text;
  for (const auto& section : sections) {
    if (!text.empty()) text += '\n';
    if (!section.empty()) text += fmt::format("[{}]\n", toml_key(section));
    for (const auto& option : options()) {
      if (section_of(option.key) != section) continue;
      if (with_descriptions) {
        text += "# " + option.description;
        if (!option.choices.empty()) text += " (" + format_list(option.choices, "or") + ")";
        text += '\n';
      }
      text += toml_key(name_of(option.key)) + " = " + to_toml_lines(raw(option.key)) + "\n";
    }
  }
  return text;
}

json Keys::value(Settings::Option option, const json& fallback) const {
  if (section_) option.key = fmt::format("{}.{}", section_, option.key);
  if (settings_) return settings_->has(option.key) ? settings_->raw(option.key) : fallback;
  option.value = to_toml(fallback);
  if (fallback.is_number_float() && fallback > 1e6) {  // Write a large default as 1e+12, if that is exact.
    const std::string brief = fmt::format("{:g}", fallback.get<double>());
    if (parse_double(brief) == fallback.get<double>()) option.value = brief;
  }
  if (options_) options_->push_back(std::move(option));
  return fallback;
}

Keys Keys::section(const char* name) const {
  Keys keys = *this;
  keys.section_ = name;
  return keys;
}

bool Keys::flag(const char* key, bool fallback, const char* description) const {
  return value({key, "", description}, fallback);
}

int64_t Keys::integer(const char* key, int64_t fallback, Range range, const char* description,
                      const char* trial_value) const {
  return value({key, "", description, {}, range, trial_value}, fallback);
}

double Keys::number(const char* key, double fallback, Range range, const char* description,
                    const char* trial_value) const {
  return value({key, "", description, {}, range, trial_value}, fallback);
}

OrWord<int64_t> Keys::integer_or(std::initializer_list<const char*> words, const char* key,
                                 std::optional<int64_t> fallback, Range range, const char* description) const {
  return number_or_word<int64_t>(
      value({key, "", description, std::vector<std::string>(words.begin(), words.end()), range},
            fallback ? json(*fallback) : json(*words.begin())));
}

OrWord<double> Keys::number_or(std::initializer_list<const char*> words, const char* key, double fallback, Range range,
                               const char* description, const char* trial_value) const {
  return number_or_word<double>(value(
      {key, "", description, std::vector<std::string>(words.begin(), words.end()), range, trial_value}, fallback));
}

std::string Keys::text(const char* key, const char* fallback, const char* description) const {
  return choice(key, fallback, {}, description);
}

std::string Keys::verbatim(const char* key, const char* fallback, const char* description) const {
  return value({.key = key, .value = "", .description = description, .is_verbatim = true}, fallback);
}

json Keys::list(const char* key, const char* description) const { return value({key, "", description}, json::array()); }

std::string Keys::choice(const char* key, const char* fallback, const std::vector<std::string>& words,
                         const char* description) const {
  return value({key, "", description, words}, fallback);
}

size_t Keys::index(const char* key, const char* fallback, const std::string_view* names, size_t count,
                   const char* description) const {
  const std::vector<std::string> words(names, names + count);
  const std::string word = choice(key, fallback, words, description);
  const auto found = std::ranges::find(words, word);
  if (found == words.end()) fail(ErrorCode::kUsage, "{} is \"{}\", expected {}", key, word, format_list(words, "or"));
  return found - words.begin();
}

int64_t at_most(int64_t max, std::string_view key, int64_t value) {
  if (value > max) fail(ErrorCode::kUsage, "{} is {}, expected at most {}", key, value, max);
  return value;
}

}  // namespace agon
