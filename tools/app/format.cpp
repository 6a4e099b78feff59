#include "tools/app/format.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

namespace agon {

std::string format_count(int64_t number) {
  std::string digits = fmt::format("{}", number);
  const size_t sign_length = number < 0 ? 1 : 0;
  for (size_t group_end = digits.size(); group_end > sign_length + 3; group_end -= 3)
    digits.insert(group_end - 3, 1, ',');
  return digits;
}

std::string format_duration(double seconds) {
  if (!(seconds >= 0 && seconds < 1e9)) return "?";
  const auto total = static_cast<int64_t>(std::llround(seconds));
  const int64_t hours = total / 3600;
  const int64_t minutes = total / 60 % 60;
  return hours ? fmt::format("{}:{:02}:{:02}", hours, minutes, total % 60)
               : fmt::format("{}:{:02}", minutes, total % 60);
}

std::string format_bytes(double bytes) {
  constexpr double kMiB = 1024.0 * 1024.0;
  if (bytes < 1000) return fmt::format("{} B", static_cast<int64_t>(bytes));
  if (bytes < 0.01 * kMiB) return fmt::format("{:.2f} KiB", bytes / 1024);
  if (bytes < 1024 * kMiB) return fmt::format("{:.2f} MiB", bytes / kMiB);
  return fmt::format("{:.2f} GiB", bytes / kMiB / 1024);
}

std::string elide_middle(const std::string& text) {
  constexpr size_t kKeptBytes = 13;
  if (text.size() <= 2 * kKeptBytes + 3) return text;
  const auto character_start = [&](size_t at) {  // Moves back to the start of a UTF-8 character.
    while (at > 0 && (text[at] & 0xc0) == 0x80) --at;
    return at;
  };
  return text.substr(0, character_start(kKeptBytes)) + "…" + text.substr(character_start(text.size() - kKeptBytes));
}

std::string format_number(double value) {
  if (!std::isfinite(value)) return fmt::format("{}", value);
  const double size = std::abs(value);
  if (size >= 1e15) return fmt::format("{:.3g}", value);
  if (size >= 1000) return format_count(std::llround(value));
  if (size >= 100) return fmt::format("{:.1f}", value);
  if (size >= 1) return fmt::format("{:.2f}", value);
  return fmt::format("{:.3g}", value);
}

std::pair<std::string, std::string> format_mean_stddev(double mean, double stddev) {
  const double decimals = 1 - std::floor(std::log10(stddev));            // Decimals for two significant digits.
  const bool fits_fixed_point = std::abs(mean) < 1e15 && decimals <= 6;  // false for NaN, and for a stddev of 0
  if (!fits_fixed_point) return {format_number(mean), format_number(stddev)};
  const auto rounded = [&](double value) {
    const std::string text = fmt::format("{:.{}f}", std::abs(value), std::max(0, static_cast<int>(decimals)));
    const size_t point = std::min(text.find('.'), text.size());
    return (value < 0 ? "-" : "") + format_count(std::stoll(text.substr(0, point))) + text.substr(point);
  };
  return {rounded(mean), rounded(stddev)};
}

std::string format_flops(double flops) {
  const char* units[] = {"FLOP", "KFLOP", "MFLOP", "GFLOP", "TFLOP", "PFLOP"};
  size_t unit = 0;
  while (flops >= 1000 && unit + 1 < std::size(units)) {
    flops /= 1000;
    ++unit;
  }
  return fmt::format("{:.2f} {}", flops, units[unit]);
}

std::string format_table(const std::vector<std::vector<std::string>>& rows) {
  const auto length = [](const std::string& cell) {  // Counts UTF-8 characters, not bytes.
    return static_cast<size_t>(std::count_if(cell.begin(), cell.end(), [](char c) { return (c & 0xc0) != 0x80; }));
  };
  std::vector<size_t> widths(rows.front().size());
  for (const auto& row : rows)
    for (size_t c = 0; c < row.size(); ++c) widths[c] = std::max(widths[c], length(row[c]));
  std::string text;
  for (size_t r = 0; r < rows.size(); ++r) {
    std::string line;
    std::string rule;
    for (size_t c = 0; c < rows[r].size(); ++c) {
      const std::string pad(widths[c] - length(rows[r][c]), ' ');
      const char* gap = c == 0 ? "" : "  ";
      line += gap;
      line += c == 0 ? rows[r][c] + pad : pad + rows[r][c];
      rule += gap;
      rule.append(widths[c], '-');
    }
    text += line + "\n";
    if (r == 0) text += rule + "\n";
  }
  return text;
}

}  // namespace agon
