// Path patterns, with which a user says what the files of a dataset are, as in "{split}/{class}/*.png".
#pragma once

#include <array>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace agon {

/// Matches paths inside a dataset, and reads the values of its placeholders from them.
///   *                any text without a slash
///   **               any number of folders
///   {a,b}            one of these texts
///   {class}          like *, but not empty; also {site}, {group}, {id} and {channel}
///   {subclass}       like {class}, to whose value it is appended after a slash
///   {split}          a name such as train, val or test
///   {class=a,b}      only these values;  {id:d}: only a whole number
///   one|other|!not   the first pattern that matches, unless one with a "!" does
/// A backslash escapes the next character. The suffix of an image may be left out.
class PathPattern {
 public:
  enum Placeholder { kClass, kSplit, kSite, kGroup, kId, kChannel, kSubclass, kPlaceholders };

  /// Holds what a pattern has read from one path.
  struct Match {
    /// The text that each Placeholder has matched; empty if the pattern lacks it. A split is stored as its
    /// split_word(), and a channel from a list such as {channel=t1,t2} as its position in the list.
    std::array<std::string, kPlaceholders> values;
    std::vector<std::string> wildcards;  ///< the text of each * and **
    size_t literals = 0;                 ///< the number of characters that the pattern spells out
  };

  /// Parses `text`; an empty one matches nothing. Throws Error(kUsage) if it is malformed.
  explicit PathPattern(const std::string& text);

  /// Returns the values in `path`, or nullopt if it does not match. Throws Error(kData) if it matches in two ways that
  /// give a placeholder different values.
  std::optional<Match> match(const std::string& path) const;
  /// Returns true if the pattern contains `placeholder`.
  bool has(Placeholder placeholder) const;
  /// Returns the number of wildcards that every match has at least.
  size_t wildcards() const;

 private:
  struct Token {
    enum Kind { kText, kWildcard, kFolders, kValue };
    Kind kind;
    std::vector<std::string> texts = {};  // of which one must occur; empty: any text
    Placeholder placeholder = kId;        // of a kValue
    bool is_number = false;
  };
  using Tokens = std::vector<Token>;
  class Search;

  void add_alternative(std::string_view text);
  Token parse_braces(std::string_view inside) const;

  std::string text_;
  std::vector<Tokens> included_, excluded_;
};

/// Returns a pattern that matches only `path`.
std::string escaped_pattern(std::string_view path);

}  // namespace agon
