#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>
#include <string_view>
#include <vector>

#include <nlohmann/json_fwd.hpp>

namespace agon {

/// Pairs a string that a key accepts with the enumerator that it selects. One table of these serves both the key's
/// declaration (choice_names()) and its reading (Settings::choice()), so the order of the enumerators is irrelevant.
template <class Enum>
struct Choice {
  std::string_view name;
  Enum value;
};

/// Returns the names in a table of choices, for Settings::Option::choices.
template <class Enum, size_t N>
std::vector<std::string> choice_names(const Choice<Enum> (&table)[N]) {
  std::vector<std::string> names;
  for (const Choice<Enum>& row : table) names.emplace_back(row.name);
  return names;
}

/// Holds the configuration of a run: every key that a user may set, with its default, description and current value.
///
/// Keys have the form "section.name" ("algorithm.kappa") and must be declared before use. Values come from the declared
/// defaults, then a TOML file or preset, then `--set key=value`. An unknown key or an invalid value throws
/// Error(kUsage).
class Settings {
 public:
  /// Describes one key.
  struct Option {
    std::string key;
    std::string value;        ///< Default in TOML syntax (`10`, `2e-4`, `"iid"`, `true`, `[]`); determines the type.
    std::string description;  ///< One sentence for the reference, with the unit.
    /// Allowed strings, or empty for any. A numeric key with choices accepts a number or one of these strings.
    std::vector<std::string> choices = {};
    std::string trial_value = "";  ///< Value in the short trial runs of `agon check`; empty to keep the default.
  };

  Settings();
  Settings(const Settings&);
  Settings& operator=(const Settings&);
  Settings(Settings&&) noexcept;
  Settings& operator=(Settings&&) noexcept;
  ~Settings();

  /// Adds keys. Declaring a key again replaces its default and description, and its choices if new ones are given; an
  /// algorithm uses this to change a default.
  void declare(const std::vector<Option>& options);
  /// Adds keys that are accepted with a warning but have no effect, such as those of another algorithm.
  void declare_ignored(const std::vector<Option>& options);

  /// Reads values from a TOML text. `origin` (a file name) appears in error messages, with line numbers. If `quiet`,
  /// ignored keys cause no warning.
  void read_toml(std::string_view text, const std::string& origin, bool quiet = false);
  /// Applies one `key=value` assignment. The value is in TOML syntax; strings need no quotes.
  void set(std::string_view assignment, const std::string& origin = "--set");
  /// Sets a numeric key.
  void set_integer(const std::string& key, int64_t value);
  /// Sets a string key.
  void set_text(const std::string& key, const std::string& value);

  /// Returns the value of a boolean key.
  bool flag(const std::string& key) const;
  /// Returns the value of an integer key. Throws Error(kUsage) if it is outside [min, max].
  int64_t integer(const std::string& key, int64_t min = INT64_MIN, int64_t max = INT64_MAX) const;
  /// Returns the value of a numeric key. Throws Error(kUsage) if it is outside [min, max].
  double number(const std::string& key, double min = -1e300, double max = 1e300) const;
  /// Returns the value of a string key.
  std::string text(const std::string& key) const;
  /// Returns the enumerator that `table` pairs with the key's value. Throws Error(kUsage) if there is none.
  template <class Enum, size_t N>
  Enum choice(const std::string& key, const Choice<Enum> (&table)[N]) const {
    const std::string name = text(key);
    for (const Choice<Enum>& row : table)
      if (row.name == name) return row.value;
    fail_choice(key, choice_names(table));
  }
  /// Returns true if the value is a string, as in `algorithm.kappa = "log"`.
  bool is_text(const std::string& key) const;
  /// Returns the value as JSON. Use it for lists and tables, such as generator.layers.
  const nlohmann::json& raw(const std::string& key) const;
  /// Returns true if the key is declared.
  bool has(const std::string& key) const;
  /// Returns true if a file, the command line or the program has set the key, even to its default.
  bool is_set(const std::string& key) const;
  /// Returns all declared keys, in the order of declaration.
  const std::vector<Option>& options() const;

  /// Returns all keys and values as TOML. Reading the text back gives bitwise identical values.
  std::string to_toml(bool with_descriptions = false) const;

 private:
  [[noreturn]] void fail_choice(const std::string& key, const std::vector<std::string>& names) const;

  struct Impl;
  std::unique_ptr<Impl> impl_;
};

}  // namespace agon
