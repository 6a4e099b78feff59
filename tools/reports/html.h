// Builds HTML that is escaped by default: markup comes only from string literals, and every other string is text.
#pragma once

#include <fmt/format.h>

#include <stdexcept>
#include <string>
#include <string_view>
#include <type_traits>
#include <utility>

#include "tools/reports/assets.h"

namespace agon::cli {

class Html;

namespace html_detail {

/// Converts an argument of html() to what is printed. Escapes text, and replaces its invalid UTF-8.
std::string escaped(const std::string& text);
std::string_view escaped(const Html& markup);
inline std::string_view escaped(const Asset& asset) { return asset.text(); }
template <class Number>
requires(std::is_arithmetic_v<Number> && sizeof(Number) > 1)  // A char would be printed as it is.
    Number escaped(Number number) {
  return number;
}

/// Holds a format string that is known at compile time. Fails to compile if an HTML attribute has a single-quoted value
/// or an unquoted {}, because escaping protects only values in double quotes.
template <class... Args>
struct Format {
  consteval Format(const char* literal) : text(literal) {
    const std::string_view markup = literal;
    if (markup.find("={") != markup.npos || markup.find("='") != markup.npos)
      throw std::invalid_argument("put the attribute's value in double quotes");
  }
  fmt::format_string<decltype(escaped(std::declval<const Args&>()))...> text;
};

}  // namespace html_detail

/// Holds a fragment of HTML that is safe to insert into a page. Only html() can create one from a string.
class Html {
 public:
  Html() = default;

  bool empty() const { return markup_.empty(); }
  const std::string& markup() const { return markup_; }

  Html& operator+=(const Html& other) {
    markup_ += other.markup_;
    return *this;
  }
  friend Html operator+(Html left, const Html& right) { return std::move(left += right); }

 private:
  explicit Html(std::string markup) : markup_(std::move(markup)) {}

  template <class... Args>
  friend Html html(html_detail::Format<std::type_identity_t<Args>...> format, const Args&... args);

  std::string markup_;
};

/// Formats like fmt::format(), but escapes strings: html("<b>{}</b>", "1 < 2") is "<b>1 &lt; 2</b>". Inserts numbers,
/// Html and Assets unchanged. Escaping protects text and quoted attributes, but not a script, a style or a whole URL.
template <class... Args>
Html html(html_detail::Format<std::type_identity_t<Args>...> format, const Args&... args) {
  return Html(fmt::format(format.text, html_detail::escaped(args)...));
}

/// Returns a table row with one cell for each argument, which is treated as in html().
template <class... Cells>
Html html_row(const Cells&... cells) {
  return (html("<tr>") + ... + html("<td>{}", cells)) + html("\n");
}

/// Wraps `rows` in a table that scrolls if it is too wide.
Html html_table(const Html& rows);

/// Wraps `body` in a page with agon's style sheet.
/// Its Content-Security-Policy blocks all network requests, and all JavaScript except kDashboardScript.
std::string html_page(const std::string& title, const Html& body);

/// Encodes `bytes` in Base64, for embedding an image in a page.
std::string base64(const std::string& bytes);

}  // namespace agon::cli
