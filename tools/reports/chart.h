// Draws charts as SVG: inline, with the colors of assets/page.css, or as a file.
#pragma once

#include <string>
#include <utility>
#include <vector>

#include "tools/reports/html.h"

namespace agon::cli {

/// Describes one line of a chart.
struct Series {
  std::string name;
  std::vector<std::pair<double, double>> points;  ///< (x, y), sorted by x. Non-finite points are skipped.
  int color = 0;                                  ///< Index in the legend. From 8 on, lines are dashed or dotted.
  bool dashed = false;
  std::vector<double> stddevs;  ///< Error bar of each point, or empty.
  bool has_band = false;        ///< Draws `stddevs` as a band, unless there is only one point.
};

/// Describes the labels and units of a chart.
struct ChartOptions {
  std::string title;
  std::string note;  ///< Shown beside the title: "higher is better".
  std::string x_title;
  bool bytes = false;    ///< The x axis is in bytes.
  bool y_bytes = false;  ///< The y axis is in bytes.
  /// Fits the axes to the values, without 0, and makes one logarithmic if they span more than a factor of ten.
  bool is_tight = false;
};

/// Returns a line chart as an HTML figure, or nothing if there are no finite points.
Html line_chart(const std::vector<Series>& series, const ChartOptions& options);

/// Returns an HTML legend in which names[i] has color i.
Html legend(const std::vector<std::string>& names);

/// Describes one row of a dot plot.
struct DotRow {
  std::string name;
  std::vector<double> values;  ///< One value per seed.
  double mean = 0;
  double stddev = 0;
};

/// Returns a dot plot as an HTML figure, with a bar for mean ± standard deviation in each row.
Html dot_plot(const std::vector<DotRow>& rows, const ChartOptions& options);

/// Holds one chart of a figure: lines, or else a dot plot.
struct Panel {
  ChartOptions options;
  std::vector<Series> series = {};
  std::vector<DotRow> rows = {};
};

/// Returns an SVG file with the `panels`, two in a row, above a legend of their named lines. Returns "" if no panel has
/// a finite value.
std::string svg_figure(const std::vector<Panel>& panels);

/// Arranges `charts` side by side, or returns nothing if there are none.
Html chart_grid(const Html& charts);

}  // namespace agon::cli
