#include "tools/reports/html.h"

#include <cstdint>

#include "engine/text.h"

namespace agon::cli {

std::string html_detail::escaped(const std::string& text) {
  std::string safe;
  for (const char c : utf8_text(text)) {
    if (c == '<')
      safe += "&lt;";
    else if (c == '>')
      safe += "&gt;";
    else if (c == '&')
      safe += "&amp;";
    else if (c == '"')
      safe += "&quot;";
    else
      safe += c;
  }
  return safe;
}

std::string_view html_detail::escaped(const Html& markup) { return markup.markup(); }

Html html_table(const Html& rows) { return html("<div class=scroll><table>{}</table></div>\n", rows); }

std::string html_page(const std::string& title, const Html& body) {
  // The Content-Security-Policy blocks network requests, and all scripts except the dashboard's. Its last rule keeps
  // that script from inserting strings as HTML, for example with innerHTML.
  const Html policy = html(
      "default-src 'none'; img-src data:; style-src 'unsafe-inline'; script-src 'sha256-{}'; base-uri 'none'; "
      "form-action 'none'; require-trusted-types-for 'script'",
      base64(std::string(kDashboardScriptHash)));
  const Html page = html(R"html(<!doctype html>
<html lang=en><head><meta charset=utf-8>
<meta http-equiv=Content-Security-Policy content="{0}">
<meta name=viewport content="width=device-width"><meta name=color-scheme content="light dark">
<title>{1} – agon</title><style>{2}</style></head><body>
<h1>{1}</h1>
{3}</body></html>
)html",
                         policy, title, kPageStyle, body);
  return page.markup();
}

std::string base64(const std::string& bytes) {
  static const char digits[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
  std::string text;
  text.reserve((bytes.size() + 2) / 3 * 4);
  for (size_t i = 0; i < bytes.size(); i += 3) {
    // Pack three bytes into 24 bits, and write those as four digits of 6 bits. "=" pads an incomplete last group.
    uint32_t group = 0;
    for (size_t j = 0; j < 3; ++j)
      group = group << 8 | (i + j < bytes.size() ? static_cast<uint8_t>(bytes[i + j]) : 0u);
    for (size_t j = 0; j < 4; ++j) text += i + j <= bytes.size() ? digits[group >> (18 - 6 * j) & 63] : '=';
  }
  return text;
}

}  // namespace agon::cli
