#include "tools/reports/chart.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <set>

#include "tools/app/format.h"

namespace agon::cli {
namespace {

constexpr double kWidth = 560, kHeight = 300, kLeft = 70, kRight = 32, kTop = 12, kBottom = 40;

/// Describes an axis with round limits and about `ticks` ticks.
struct Axis {
  double low, high, step, unit = 1;
  std::string unit_name;  // Suffix of the tick labels: " KiB", "e9".

  /// Chooses limits and ticks that cover the values from `min` to `max`. If `bytes` is true, the ticks are round
  /// numbers of KiB, MiB and so on.
  Axis(double min, double max, bool bytes, int ticks = 5) {
    if (!(max - min > 1e-9 * std::max(std::abs(min), std::abs(max)))) {  // All values are equal, so widen the range.
      const double margin = std::abs(min) * 0.1;
      min -= margin;
      max += min == 0 ? 1 : margin;
    }
    const double size = std::max(std::abs(min), std::abs(max));
    if (bytes) {
      const char* names[] = {" B", " KiB", " MiB", " GiB", " TiB", " PiB"};
      size_t power = 0;
      while (size >= 1024 * unit && power + 1 < std::size(names)) {
        unit *= 1024;
        ++power;
      }
      unit_name = names[power];
    } else if (size >= 1e6 || size < 1e-5) {
      const int power = 3 * static_cast<int>(std::floor(std::log10(size) / 3));
      unit = std::pow(10, power);
      unit_name = fmt::format("e{}", power);
    }
    // Round the distance between ticks up to 1, 2, 5 or 10 times a power of ten.
    const double raw = (max - min) / ticks;
    const double magnitude = unit * std::pow(10, std::floor(std::log10(raw / unit)));
    const auto round_up = [](double leading) {
      for (const int factor : {1, 2, 5})
        if (leading <= factor) return factor;
      return 10;
    };
    step = magnitude * round_up(raw / magnitude);
    low = std::floor(min / step) * step;
    high = std::ceil(max / step) * step;
  }
  double fraction(double value) const { return (value - low) / (high - low); }
  std::string text(double value) const {
    if (std::abs(value) < step * 1e-6) return "0";
    const int digits = std::max(0, static_cast<int>(-std::floor(std::log10(step / unit) + 1e-9)));
    return (digits ? fmt::format("{:.{}f}", value / unit, digits) : format_count(std::llround(value / unit))) +
           unit_name;
  }
};

/// Returns the CSS classes of a line and its legend entry.
std::string css_classes(int color, bool dashed = false) {
  const int style = dashed ? 1 : color / 8 % 3;
  return fmt::format("c{}{}", color % 8, style == 0 ? "" : style == 1 ? " dashed" : " dotted");
}

Html figure_header(const ChartOptions& options, double width, double height) {
  return html("<figure{}><figcaption>{}<span>{}</span></figcaption>\n<svg viewBox=\"0 0 {} {}\" role=\"img\">\n",
              width > 1.2 * kWidth ? html(" class=wide") : Html(), options.title, options.note, width, height);
}

/// Returns the half length of the error bar at point `i`, or 0.
double error_bar(const Series& line, size_t i) { return line.stddevs.empty() ? 0 : line.stddevs[i]; }

/// Holds the range of a line chart's values. It includes x = 0, and y_min is at most 0.
struct ChartBounds {
  static constexpr double kNoValue = -1e300;
  double x_min = 0;
  double x_max = 0;
  double y_min = 0;
  double y_max = kNoValue;
};

/// Returns the range of the finite points of `series` and of their error bars.
ChartBounds chart_bounds(const std::vector<Series>& series) {
  ChartBounds bounds;
  for (const Series& line : series) {
    for (size_t i = 0; i < line.points.size(); ++i) {
      const auto [x, y] = line.points[i];
      if (!std::isfinite(x) || !std::isfinite(y)) continue;
      const double bar = error_bar(line, i);
      bounds.x_min = std::min(bounds.x_min, x);
      bounds.x_max = std::max(bounds.x_max, x);
      bounds.y_min = std::min(bounds.y_min, y - bar);
      bounds.y_max = std::max(bounds.y_max, y + bar);
    }
  }
  return bounds;
}

/// Maps the values of a line chart to SVG coordinates.
struct PlotArea {
  ChartBounds bounds;
  Axis x_axis;
  Axis y_axis;

  /// Returns the length of the x axis, which ends at the last value, not at a tick.
  double x_length() const { return std::max(bounds.x_max - bounds.x_min, 1e-300); }
  double px(double x) const { return kLeft + (x - bounds.x_min) / x_length() * (kWidth - kLeft - kRight); }
  double py(double y) const { return kHeight - kBottom - y_axis.fraction(y) * (kHeight - kTop - kBottom); }
};

/// Draws the grid lines, the tick labels and the title of the x axis.
Html draw_axes(const PlotArea& area, const std::string& x_title) {
  const auto& [bounds, x_axis, y_axis] = area;
  Html svg;
  for (double y = y_axis.low; y <= y_axis.high + y_axis.step / 2; y += y_axis.step)
    svg += html(
        "<path class=\"grid\" d=\"M{:.1f} {:.1f}H{:.1f}\"/><text class=\"y\" x=\"{:.1f}\" y=\"{:.1f}\">{}</text>\n",
        kLeft, area.py(y), kWidth - kRight, kLeft - 8, area.py(y) + 4, y_axis.text(y));
  for (double x = x_axis.low; x <= bounds.x_max + area.x_length() * 1e-4; x += x_axis.step) {
    if (x < bounds.x_min - area.x_length() * 1e-4) continue;
    svg += html("<text class=\"x\" x=\"{:.1f}\" y=\"{:.1f}\">{}</text>\n", area.px(x), kHeight - kBottom + 18,
                x_axis.text(x));
  }
  return svg + html("<text class=\"x title\" x=\"{:.1f}\" y=\"{:.1f}\">{}</text>\n", (kLeft + kWidth - kRight) / 2,
                    kHeight - 4.0, x_title);
}

/// Formats the x value of a point for its tooltip.
std::string tooltip_x(double x, bool is_bytes) {
  if (is_bytes) return format_bytes(x);
  return x == std::round(x) ? format_count(std::llround(x)) : format_number(x);
}

/// Draws a line with its error bars and, if it has few points, a dot with a tooltip for each.
Html draw_series(const Series& line, const PlotArea& area, const ChartOptions& options) {
  const bool has_dots = line.points.size() <= 120;
  const int radius = line.points.size() == 1 ? 4 : 2;
  std::string path;
  std::string bars;
  Html dots;
  for (size_t i = 0; i < line.points.size(); ++i) {
    const auto [x, y] = line.points[i];
    if (!std::isfinite(x) || !std::isfinite(y)) continue;
    if (const double bar = error_bar(line, i); bar > 0)
      bars += fmt::format("M{:.1f} {:.1f}V{:.1f}", area.px(x), area.py(y - bar), area.py(y + bar));
    path += fmt::format("{}{:.1f} {:.1f}", path.empty() ? "M" : "L", area.px(x), area.py(y));
    if (has_dots)
      dots += html("<circle cx=\"{:.1f}\" cy=\"{:.1f}\" r=\"{}\"><title>{}: {} at {}</title></circle>", area.px(x),
                   area.py(y), radius, line.name, format_number(y), tooltip_x(x, options.bytes));
  }
  if (path.empty()) return {};
  return html("<g class=\"{}\"><path d=\"{}{}\"/>{}</g>\n", css_classes(line.color, line.dashed), path, bars, dots);
}

/// Returns the label of each row of a dot plot. Long names are shortened, unless two labels would then be equal.
std::vector<std::string> dot_row_labels(const std::vector<DotRow>& rows) {
  std::set<std::string> short_names;
  for (const DotRow& row : rows) short_names.insert(elide_middle(row.name));
  const bool stay_distinct = short_names.size() == rows.size();
  std::vector<std::string> labels;
  for (const DotRow& row : rows) labels.push_back(stay_distinct ? elide_middle(row.name) : row.name);
  return labels;
}

/// Returns the minimum and the maximum of the finite values and bars of `rows`. Without any, the minimum is larger.
std::pair<double, double> dot_plot_range(const std::vector<DotRow>& rows) {
  double min = 1e300, max = -1e300;
  const auto include = [&](double value) {
    if (!std::isfinite(value)) return;
    min = std::min(min, value);
    max = std::max(max, value);
  };
  for (const DotRow& row : rows) {
    include(row.mean - row.stddev);
    include(row.mean + row.stddev);
    for (const double value : row.values) include(value);
  }
  return {min, max};
}

}  // namespace

Html line_chart(const std::vector<Series>& series, const ChartOptions& options) {
  const ChartBounds bounds = chart_bounds(series);
  if (bounds.y_max == ChartBounds::kNoValue) return {};
  const PlotArea area{.bounds = bounds,
                      .x_axis = Axis(bounds.x_min, bounds.x_max, options.bytes),
                      .y_axis = Axis(bounds.y_min, bounds.y_max, options.y_bytes)};
  Html svg = figure_header(options, kWidth, kHeight) + draw_axes(area, options.x_title);
  for (const Series& line : series) svg += draw_series(line, area, options);
  return svg + html("</svg></figure>\n");
}

Html legend(const std::vector<std::string>& names) {
  Html entries;
  for (int color = 0; const std::string& name : names)
    entries += html("<span class=\"{}\"><b>{}</b></span>", css_classes(color++), name);
  return html("<div class=legend>{}</div>\n", entries);
}

Html dot_plot(const std::vector<DotRow>& rows, const ChartOptions& options) {
  constexpr double kRow = 24, kCharWidth = 6.5, kPlot = 324;
  const auto [min, max] = dot_plot_range(rows);
  if (max < min) return {};
  const std::vector<std::string> labels = dot_row_labels(rows);
  size_t longest = 0;
  for (const std::string& label : labels) longest = std::max(longest, label.size());
  const Axis axis(min, max, options.bytes, /*ticks=*/4);
  const double bottom = kTop + kRow * static_cast<double>(rows.size());
  const double names_width = 20 + kCharWidth * static_cast<double>(longest);
  const auto px = [&](double x) { return names_width + axis.fraction(x) * kPlot; };

  Html svg = figure_header(options, names_width + kPlot + kRight, bottom + 24);
  for (double x = axis.low; x <= axis.high + axis.step / 2; x += axis.step)
    svg += html(
        "<path class=\"grid\" d=\"M{0:.1f} {1}V{2:.1f}\"/><text class=\"x\" x=\"{0:.1f}\" y=\"{3:.1f}\">{4}</text>\n",
        px(x), kTop, bottom, bottom + 16, axis.text(x));
  for (size_t i = 0; i < rows.size(); ++i) {
    const DotRow& row = rows[i];
    const double y = kTop + kRow * (static_cast<double>(i) + 0.5);
    svg += html("<text class=\"y\" x=\"{}\" y=\"{:.1f}\"><title>{}</title>{}</text>", names_width - 10, y + 4, row.name,
                labels[i]);
    if (!std::isfinite(row.mean)) continue;
    // Draw a bar over mean +- standard deviation with a tick at the mean, and then a dot for each value.
    svg += html("<g class=\"c{}\"><path d=\"M{:.1f} {:.1f}H{:.1f}M{:.1f} {:.1f}v10\"/>", i % 8,
                px(row.mean - row.stddev), y, px(row.mean + row.stddev), px(row.mean), y - 5);
    for (const double value : row.values)
      svg += html("<circle cx=\"{:.1f}\" cy=\"{:.1f}\" r=\"2.5\"><title>{}</title></circle>", px(value), y,
                  format_number(value));
    svg += html("</g>\n");
  }
  return svg + html("</svg></figure>\n");
}

Html chart_grid(const Html& charts) { return charts.empty() ? charts : html("<div class=charts>\n{}</div>\n", charts); }

}  // namespace agon::cli
