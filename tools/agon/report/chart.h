#pragma once

#include <string>
#include <utility>
#include <vector>

namespace agon::cli {

/// One line of a chart. `color` is its number in the legend: after eight colors the same come again, dashed.
struct Series {
  std::string name;
  std::vector<std::pair<double, double>> points;  ///< in order of x; values that are no numbers are left out
  int color = 0;
  bool dashed = false;
  std::vector<double> stddevs;  ///< of the points, as bars; or none
};

struct ChartOptions {
  std::string title, note;  ///< note: "higher is better"
  std::string x_title;
  bool bytes = false;    ///< x is in bytes
  bool y_bytes = false;  ///< y is in bytes
};

/// A line chart as inline SVG, in the colors of the page it stands on. Empty when there is nothing to draw.
std::string line_chart(const std::vector<Series>& series, const ChartOptions& options);

/// The names of lines of colors 0, 1, 2, ..., as HTML.
std::string legend(const std::vector<std::string>& names);

/// The values that something took, one for each seed.
struct Spread {
  std::string name;
  std::vector<double> values;
  double mean = 0, stddev = 0;
};
/// A row for each: its values as dots, and a bar for mean and deviation.
std::string spread_chart(const std::vector<Spread>& rows, const ChartOptions& options);

std::string escaped(const std::string& text);  ///< for HTML

}  // namespace agon::cli
