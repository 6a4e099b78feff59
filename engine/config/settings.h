#pragma once

#include <cmath>
#include <cstddef>
#include <cstdint>
#include <initializer_list>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include <nlohmann/json_fwd.hpp>

namespace agon {

/// Bounds a numeric key, inclusively.
struct Range {
  double min = -INFINITY;  ///< lowest value
  double max = INFINITY;   ///< highest value
};

/// Pairs a string that a key accepts with the enumerator that it selects.
template <class Enum>
struct Choice {
  std::string_view name;  ///< as users write it
  Enum value;             ///< what it selects

  constexpr operator Enum() const { return value; }
};

/// Holds the value of a numeric key that also accepts words, such as run.iterations = "auto".
template <class Number>
struct OrWord {
  Number value = 0;  ///< 0 if there is a word
  std::string word;  ///< empty if there is a number
};

/// Holds the configuration of a run: every key that a user may set, with its default, description and current value.
///
/// Keys have the form "section.name" ("algorithm.kappa"). Values come from the declared defaults, then a TOML file or
/// preset, then `--set key=value`. Each value is checked when it is set: an unknown key, a wrong type, or a value
/// outside the key's range or choices throws Error(kUsage). Code declares and reads keys as typed structs; see Keys.
class Settings {
 public:
  /// Describes one key.
  struct Option {
    std::string key;
    std::string value;  ///< Default in TOML syntax (`10`, `2e-4`, `"iid"`, `true`, `[]`); determines the type.
    std::string description = "";  ///< One sentence for the reference, with the unit.
    /// Allowed strings, or empty for any. A numeric key with choices accepts a number or one of these strings.
    std::vector<std::string> choices = {};
    Range range = {};
    std::string trial_value = "";  ///< Value in the short trial runs of `agon check`; empty to keep the default.
    bool is_verbatim = false;      ///< The value is never a path, so a leading ~ is not the home folder.
  };

  Settings();
  Settings(const Settings&);
  Settings& operator=(const Settings&);
  Settings(Settings&&) noexcept;
  Settings& operator=(Settings&&) noexcept;
  ~Settings();

  /// Adds keys. Declaring a key again replaces its default, and its description if there is a new one. The key keeps
  /// its type and choices, and its range can only narrow.
  void declare(const std::vector<Option>& options);
  /// Adds the keys of other algorithms. Setting one throws Error(kUsage), unless read_toml() is told to skip them.
  void declare_ignored(const std::vector<Option>& options);
  /// Removes a key from options(), and freezes its value. A file or assignment that sets the key is then an error, and
  /// set_integer() and set_text() have no effect on it.
  void withdraw(const std::string& key);

  /// Reads values from a TOML text. `origin` (a file name) appears in error messages, with line numbers. If `quiet`,
  /// the keys of declare_ignored() are skipped.
  void read_toml(std::string_view text, const std::string& origin, bool quiet = false);
  /// Applies one `key=value` assignment. The value is in TOML syntax; strings need no quotes.
  void set(std::string_view assignment, const std::string& origin = "--set");
  /// Sets a numeric key.
  void set_integer(const std::string& key, int64_t value);
  /// Sets a string key.
  void set_text(const std::string& key, const std::string& value);

  /// Returns the values as a `Struct`, whose first member is a Keys. The struct is cached until a value changes. The
  /// reference stays valid as long as these settings, but does not reflect later changes. Thread-safe.
  template <class Struct>
  const Struct& get() const {
    return *static_cast<const Struct*>(
        parsed([](const Settings& settings) { return std::shared_ptr<const void>(new Struct{settings}); }));
  }

  // Access by name, for code that treats all keys alike.

  /// Returns the value of a boolean key.
  bool flag(const std::string& key) const;
  /// Returns the value of an integer key.
  int64_t integer(const std::string& key) const;
  /// Returns the value of a numeric key.
  double number(const std::string& key) const;
  /// Returns the value of a string key.
  std::string text(const std::string& key) const;
  /// Returns the value as JSON. Use it for lists and tables, such as generator.layers.
  const nlohmann::json& raw(const std::string& key) const;
  /// Returns where each entry of a list was written, such as "my.toml line 12". Empty unless the list came from TOML.
  const std::vector<std::string>& places(const std::string& key) const;
  /// Records that a settings file needs a permission that the user has not granted. `error` says how to grant it.
  void set_missing_right(std::string error);
  /// Returns the message of set_missing_right(), or "". Unless it is empty, do not read data with these settings.
  const std::string& missing_right() const;
  /// Returns true if the key is declared.
  bool has(const std::string& key) const;
  /// Returns true if a file, the command line or the program has set the key, even to its default.
  bool is_set(const std::string& key) const;
  /// Returns all declared keys, in the order of declaration.
  const std::vector<Option>& options() const;

  /// Returns all keys and values as TOML. Reading the text back gives bitwise identical values.
  std::string to_toml(bool with_descriptions = false) const;

 private:
  using Parser = std::shared_ptr<const void> (*)(const Settings&);
  const void* parsed(Parser parse) const;

  struct Impl;
  std::unique_ptr<Impl> impl_;
};

/// Declares keys as the members of a struct. One initializer gives a member's key, default, range and description:
///
///   struct MyOptions {
///     Keys keys;
///     double temperature = keys.number("algorithm.temperature", 0.5, {0, 10}, "Temperature of the softmax.");
///     SwapOptions swaps{keys};  // includes the keys of a part
///   };
///
/// keys_of<MyOptions>() returns the declarations, and settings.get<MyOptions>() the values. A key that the settings do
/// not declare has its default. A Keys is valid only while its struct is constructed.
class Keys {
 public:
  /// Reads values from `settings`.
  Keys(const Settings& settings) : settings_(&settings) {}
  /// Appends declarations to `options`, and gives every key its default.
  explicit Keys(std::vector<Settings::Option>& options) : options_(&options) {}
  /// Returns a Keys that prefixes names with "`name`.", for a struct that serves several sections.
  Keys section(const char* name) const;

  /// Declares a boolean.
  bool flag(const char* key, bool fallback, const char* description) const;
  /// Declares an integer. `trial_value`, if not empty, replaces the default in the short runs of `agon check`.
  int64_t integer(const char* key, int64_t fallback, Range range, const char* description,
                  const char* trial_value = "") const;
  /// Declares a finite floating-point number.
  double number(const char* key, double fallback, Range range, const char* description,
                const char* trial_value = "") const;
  /// Declares an integer that may also be one of `words`. Without a `fallback`, the default is the first word.
  OrWord<int64_t> integer_or(std::initializer_list<const char*> words, const char* key, std::optional<int64_t> fallback,
                             Range range, const char* description) const;
  /// Declares a floating-point number that may also be one of `words`.
  OrWord<double> number_or(std::initializer_list<const char*> words, const char* key, double fallback, Range range,
                           const char* description, const char* trial_value = "") const;
  /// Declares a string. It may be a path, so a leading ~ becomes the home folder.
  std::string text(const char* key, const char* fallback, const char* description) const;
  /// Declares a string that is never a path, such as the name of a class, and that stays as it is.
  std::string verbatim(const char* key, const char* fallback, const char* description) const;
  /// Declares a list, which is empty by default.
  nlohmann::json list(const char* key, const char* description) const;
  /// Declares a string that is one of `words`.
  std::string choice(const char* key, const char* fallback, const std::vector<std::string>& words,
                     const char* description) const;
  /// Declares a string that is one of the names in `table`, and returns its row.
  template <class Enum, size_t N>
  Choice<Enum> choice(const char* key, const char* fallback, const Choice<Enum> (&table)[N],
                      const char* description) const {
    std::string_view names[N];
    for (size_t i = 0; i < N; ++i) names[i] = table[i].name;
    return table[index(key, fallback, names, N, description)];
  }

 private:
  /// Returns the key's value when reading settings. When declaring keys, appends `option` and returns `fallback`.
  nlohmann::json value(Settings::Option option, const nlohmann::json& fallback) const;
  size_t index(const char* key, const char* fallback, const std::string_view* names, size_t count,
               const char* description) const;

  const Settings* settings_ = nullptr;
  std::vector<Settings::Option>* options_ = nullptr;
  const char* section_ = nullptr;
};

namespace detail {

/// Appends each of `defaults` to `options`. An existing key is updated as in Settings::declare().
void merge_options(std::vector<Settings::Option>& options, const std::vector<Settings::Option>& defaults);

}  // namespace detail

/// Returns the declarations of `Struct`, merged with `defaults`: new defaults for its keys or for shared ones.
template <class Struct>
std::vector<Settings::Option> keys_of(const std::vector<Settings::Option>& defaults = {}) {
  std::vector<Settings::Option> options;
  [[maybe_unused]] const Struct declared{Keys(options)};
  detail::merge_options(options, defaults);
  return options;
}

/// Returns `value`, or throws Error(kUsage) if it exceeds `max`. Use it for a bound that depends on other keys.
int64_t at_most(int64_t max, std::string_view key, int64_t value);

}  // namespace agon
