#pragma once

#include <fmt/format.h>

#include <cstdint>
#include <cstdio>
#include <string>
#include <utility>
#include <vector>

// What people read: sentences on stderr, and numbers.

namespace agon::cli {

/// Prints to stderr. If nobody hears it, because the terminal is gone or a disk is full, the work goes on.
template <class... Values>
void print_stderr(fmt::format_string<Values...> message, Values&&... values) {
  std::fputs(fmt::format(message, std::forward<Values>(values)...).c_str(), stderr);
}

std::string shell_quote(const std::string& text);  ///< a b -> 'a b'

std::string elide_middle(const std::string& text);  ///< a long one without its middle

std::string format_count(int64_t number);     ///< 50000 -> "50,000"
std::string format_duration(double seconds);  ///< 372 -> "6:12", 3723 -> "1:02:03"
std::string format_bytes(double bytes);       ///< 241172 -> "0.23 MiB", 512 -> "512 B"
std::string format_number(double value);      ///< 3 to 4 significant digits: "0.0123", "8.91", "1,234"
/// A mean and its deviation to the digits that the latter lets stand: 1721.83, 6.671 -> "1,721.8", "6.7"
std::pair<std::string, std::string> format_mean_stddev(double mean, double stddev);
std::string format_flops(double flops);  ///< 2.1e9 -> "2.10 GFLOP"

/// Rows of cells (UTF-8) as columns of equal width: the first one to the left, numbers to the right; a line below the
/// first row.
std::string format_table(const std::vector<std::vector<std::string>>& rows);

}  // namespace agon::cli
