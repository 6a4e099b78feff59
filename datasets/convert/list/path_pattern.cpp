#include "datasets/convert/list/path_pattern.h"

#include "datasets/class_names.h"
#include "datasets/convert/list/path_words.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

const std::vector<std::string> kPlaceholderNames = {"class", "split", "site", "group", "id", "channel", "subclass"};

/// Returns the position of the first `wanted` in `text` that no backslash escapes, or npos.
size_t find_unescaped(std::string_view text, char wanted) {
  for (size_t at = 0; at < text.size(); at += text[at] == '\\' ? 2 : 1)
    if (text[at] == wanted) return at;
  return text.npos;
}

/// Splits `text` at each `separator` that no backslash escapes.
Words split_unescaped(std::string_view text, char separator) {
  Words parts;
  for (size_t end = find_unescaped(text, separator); end != text.npos; end = find_unescaped(text, separator)) {
    parts.push_back(text.substr(0, end));
    text.remove_prefix(end + 1);
  }
  parts.push_back(text);
  return parts;
}

std::string without_escapes(std::string_view text) {
  std::string plain;
  for (size_t at = 0; at < text.size(); ++at) {
    if (text[at] == '\\' && at + 1 < text.size()) ++at;
    plain += text[at];
  }
  return plain;
}

/// Returns the split for which `names[index]` stands in {split=a,b}. If no name means training, the first name stands
/// for "train". Other unknown names stand for "test".
std::string listed_split(const std::vector<std::string>& names, size_t index) {
  const std::string named_split = split_word(names[index]);
  const bool names_training =
      std::ranges::any_of(names, [](const std::string& name) { return split_word(name).starts_with("train"); });
  if (index == 0 && !names_training && (names.size() > 1 || named_split.empty())) return "train";
  return named_split.empty() ? "test" : named_split;
}

PathPattern::Match with_subclass_appended(PathPattern::Match match) {
  std::string& label = match.values[PathPattern::kClass];
  const std::string subclass = std::exchange(match.values[PathPattern::kSubclass], "");
  if (!subclass.empty()) label += (label.empty() ? "" : "/") + subclass;
  return match;
}

}  // namespace

/// Finds by backtracking the ways in which one alternative of a pattern matches a path.
class PathPattern::Search {
 public:
  Search(const Tokens& tokens, std::string_view path) : tokens_(tokens), path_(path) { extend(0, 0); }

  std::optional<Match> first;
  std::optional<Match> rival;  ///< a further match with other values

 private:
  /// Matches tokens_[next...] against path_[at...] recursively, and records complete matches in `first` and `rival`.
  void extend(size_t next, size_t at) {
    constexpr int64_t kMaxSteps = 200'000;
    if (++steps_ > kMaxSteps)
      fail(ErrorCode::kUsage, "a path pattern has too many wildcards to be matched against {}; simplify it", path_);
    if (rival) return;
    if (next == tokens_.size()) {
      if (at < path_.size()) return;
      if (!first) first = current_;
      if (first->values != current_.values) rival = current_;
      return;
    }
    const Token& token = tokens_[next];
    for (size_t index = 0; index < token.texts.size(); ++index)
      if (path_.substr(at).starts_with(token.texts[index])) take_listed(next, at, index);
    if (!token.texts.empty()) return;

    // A wildcard or a free placeholder: try every length. Only ** may cross a slash.
    const size_t last = token.kind == Token::kFolders ? path_.size() : std::min(path_.find('/', at), path_.size());
    for (size_t end = at; end <= last; ++end) {
      if (!may_start_at(next + 1, end)) continue;
      if (token.kind == Token::kValue) {
        take_value(next, end, value_of(token, at, end));
      } else if (token.kind == Token::kWildcard || end == at || path_[end - 1] == '/') {
        current_.wildcards.emplace_back(path_.substr(at, end - at));
        extend(next + 1, end);
        current_.wildcards.pop_back();
      }
    }
  }

  /// Returns false if the token `next` obviously cannot begin at `at`.
  bool may_start_at(size_t next, size_t at) const {
    if (next == tokens_.size()) return at == path_.size();
    return tokens_[next].texts.size() != 1 || path_.substr(at).starts_with(tokens_[next].texts[0]);
  }

  /// Returns the value of a placeholder that covers [at, end) of the path; empty if it cannot.
  std::string value_of(const Token& token, size_t at, size_t end) const {
    const std::string_view text = path_.substr(at, end - at);
    const std::string_view before = at > 0 ? path_.substr(at - 1, 1) : std::string_view();
    const std::string_view after = path_.substr(end, 1);
    if (token.is_number && (!is_digits(text) || has_digit(before) || has_digit(after))) return {};
    if (token.placeholder != kSplit) return std::string(text);
    const bool is_whole_folder = (at == 0 || before == "/") && after == "/";
    const auto is_lowercase = [](std::string_view letter) {
      return !letter.empty() && std::islower(static_cast<unsigned char>(letter[0]));
    };
    const bool is_inside_word = is_lowercase(after) || (is_lowercase(before) && is_lowercase(text));
    if (text.size() == 2 && is_inside_word) return {};  // The "te" of "test" is no abbreviation.
    return is_whole_folder ? split_of_folder(text) : split_of_word(text);
  }

  /// Consumes the text number `index` of token `next`, which occurs in the path at `at`, and continues the search.
  void take_listed(size_t next, size_t at, size_t index) {
    const Token& token = tokens_[next];
    const std::string& text = token.texts[index];
    current_.literals += text.size();
    if (token.kind == Token::kText)
      extend(next + 1, at + text.size());
    else if (token.placeholder == kSplit)
      take_value(next, at + text.size(), listed_split(token.texts, index));
    else if (token.placeholder == kChannel)
      take_value(next, at + text.size(), std::to_string(index));
    else
      take_value(next, at + text.size(), text);
    current_.literals -= text.size();
  }

  /// Assigns `value` to the placeholder of token `next`, and continues the search at position `end` of the path. A
  /// placeholder that occurs twice must have the same value both times.
  void take_value(size_t next, size_t end, const std::string& value) {
    std::string& slot = current_.values[tokens_[next].placeholder];
    if (value.empty() || (!slot.empty() && slot != value)) return;
    const std::string earlier = std::exchange(slot, value);
    extend(next + 1, end);
    slot = earlier;
  }

  const Tokens& tokens_;
  const std::string_view path_;
  Match current_;
  int64_t steps_ = 0;
};

PathPattern::PathPattern(const std::string& text) : text_(normalized_name(text)) {
  if (text.empty()) return;
  for (const std::string_view alternative : split_unescaped(text_, '|')) add_alternative(alternative);
  if (included_.empty()) add_alternative("**");
}

/// Tokenizes one of the "|"-separated alternatives of the pattern, and appends it to included_ or excluded_.
void PathPattern::add_alternative(std::string_view text) {
  constexpr size_t kMaxTokens = 100;
  const bool is_excluded = text.starts_with('!');
  text.remove_prefix(is_excluded);
  if (text.starts_with("./")) text.remove_prefix(2);
  if (text.ends_with("{id}.*") || text.ends_with("*.*")) text.remove_suffix(2);  // Dots in a name are not the suffix.
  Tokens& tokens = (is_excluded ? excluded_ : included_).emplace_back();
  const bool names_folder = text.ends_with('/');
  while (!text.empty()) {
    size_t length = 1;
    if (text.starts_with("**")) {
      tokens.push_back({Token::kFolders});
      length = text.starts_with("**/") ? 3 : 1;  // Otherwise the second star stands for the start of the file's name.
    } else if (text.starts_with('*')) {
      tokens.push_back({Token::kWildcard});
    } else if (text.starts_with('{')) {
      const size_t end = find_unescaped(text, '}');
      if (end == text.npos) fail(ErrorCode::kUsage, "a {{ in the pattern {} is never closed", shell_quote(text_));
      tokens.push_back(parse_braces(text.substr(1, end - 1)));
      length = end + 1;
    } else {
      length = std::min({find_unescaped(text, '*'), find_unescaped(text, '{'), text.size()});
      tokens.push_back({Token::kText, {without_escapes(text.substr(0, length))}});
    }
    text.remove_prefix(length);
  }
  if (names_folder) tokens.insert(tokens.end(), {{Token::kFolders}, {Token::kWildcard}});
  if (tokens.size() > kMaxTokens) fail(ErrorCode::kUsage, "expected at most {} parts in a path pattern", kMaxTokens);
}

/// Parses the text between a pair of braces: a choice such as "a,b", or a placeholder such as "id:d" or "class=a,b".
PathPattern::Token PathPattern::parse_braces(std::string_view inside) const {
  const auto texts_of = [](std::string_view list) {
    std::vector<std::string> texts;
    std::ranges::transform(split_unescaped(list, ','), std::back_inserter(texts), without_escapes);
    return texts;
  };
  const size_t equals = find_unescaped(inside, '=');
  if (equals == inside.npos && find_unescaped(inside, ',') != inside.npos) return {Token::kText, texts_of(inside)};

  Token token{Token::kValue};
  std::string_view name = inside.substr(0, equals);
  if (equals != inside.npos) token.texts = texts_of(inside.substr(equals + 1));
  token.is_number = name.ends_with(":d");
  if (token.is_number) name.remove_suffix(2);
  const auto found = std::ranges::find(kPlaceholderNames, name == "label" ? "class" : name);  // as in the index
  if (found == kPlaceholderNames.end())
    fail(ErrorCode::kUsage,
         "the pattern {} has the unknown placeholder {{{}}}; expected {{class}}, {{subclass}}, {{split}}, {{site}}, "
         "{{group}} for a "
         "patient, {{id}} or {{channel}}, or * for a part that means nothing",
         shell_quote(text_), inside);
  token.placeholder = static_cast<Placeholder>(found - kPlaceholderNames.begin());
  return token;
}

std::optional<PathPattern::Match> PathPattern::match(const std::string& path) const {
  const bool is_ascii = std::ranges::all_of(path, [](unsigned char c) { return c < 0x80; });
  const std::string spelled = is_ascii ? path : normalized_name(path);
  const std::string_view without_suffix = without_image_suffix(spelled);
  const auto search = [&](const Tokens& tokens) {
    Search found(tokens, without_suffix);
    if (found.first || without_suffix.size() == spelled.size()) return found;
    return Search(tokens, spelled);
  };
  if (std::ranges::any_of(excluded_, [&](const Tokens& tokens) { return search(tokens).first.has_value(); })) return {};
  for (const Tokens& tokens : included_) {
    Search found = search(tokens);
    if (!found.first) continue;
    if (!found.rival) return with_subclass_appended(std::move(*found.first));
    const auto [first_value, rival_value] = std::ranges::mismatch(found.first->values, found.rival->values);
    fail(ErrorCode::kData,
         "the pattern {0} is ambiguous: in {1}, {{{2}}} may be \"{3}\" or \"{4}\"; spell out more of the name, write "
         "{{id:d}} for a number, or list the values as in {{{2}=a,b}}",
         shell_quote(text_), path, kPlaceholderNames[first_value - found.first->values.begin()], *first_value,
         *rival_value);
  }
  return {};
}

bool PathPattern::has(Placeholder placeholder) const {
  const auto is_it = [&](const Token& token) {
    return token.kind == Token::kValue && token.placeholder == placeholder;
  };
  return std::ranges::any_of(included_, [&](const Tokens& tokens) { return std::ranges::any_of(tokens, is_it); });
}

size_t PathPattern::wildcards() const {
  const auto is_wildcard = [](const Token& token) {
    return token.kind == Token::kWildcard || token.kind == Token::kFolders;
  };
  size_t fewest = SIZE_MAX;
  for (const Tokens& tokens : included_) fewest = std::min<size_t>(fewest, std::ranges::count_if(tokens, is_wildcard));
  return fewest;
}

std::string escaped_pattern(std::string_view path) {
  std::string pattern;
  for (const char c : path) {
    if (std::string_view("*{}|\\").find(c) != path.npos || (c == '!' && pattern.empty())) pattern += '\\';
    pattern += c;
  }
  return pattern;
}

}  // namespace agon
