// Formats numbers and tables for terminal output and reports.
#pragma once

#include <fmt/format.h>

#include <cstdint>
#include <string>
#include <utility>
#include <vector>

#include "engine/text.h"

namespace agon {

/// Replaces the middle of a UTF-8 string longer than 29 bytes with an ellipsis.
std::string elide_middle(const std::string& text);

/// Formats an integer with thousands separators: 50000 -> "50,000".
std::string format_count(int64_t number);

/// Formats seconds as [h:]mm:ss: 372 -> "6:12", 3723 -> "1:02:03". Returns "?" for negative, huge or NaN values.
std::string format_duration(double seconds);

/// Formats a size in binary units: 241172 -> "0.23 MiB", 512 -> "512 B".
std::string format_bytes(double bytes);

/// Formats a number with 3 to 4 significant digits: "0.0123", "8.91", "1,234".
std::string format_number(double value);

/// Rounds both values to two significant digits of the standard deviation: 1721.83, 6.671 -> "1,721.8", "6.7".
std::pair<std::string, std::string> format_mean_stddev(double mean, double stddev);

/// Formats a FLOP count with an SI prefix: 2.1e9 -> "2.10 GFLOP".
std::string format_flops(double flops);

/// Formats rows of UTF-8 cells as a text table. The first row is the header and gets a rule below it. The first column
/// is left-aligned, the others are right-aligned.
std::string format_table(const std::vector<std::vector<std::string>>& rows);

}  // namespace agon
