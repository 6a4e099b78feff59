#include "tools/reports/chart.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <map>
#include <optional>
#include <set>

#include "tools/app/format.h"

namespace agon::cli {
namespace {

constexpr double kWidth = 560, kHeight = 300, kLeft = 70, kRight = 32, kTop = 12, kBottom = 40;
constexpr double kCharWidth = 6.5;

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

/// Holds the shapes of one chart, which are empty if it has no finite value.
struct Drawing {
  Html shapes = {};
  double width = kWidth;
  double height = kHeight;
};

Html html_figure(const Drawing& drawing, const ChartOptions& options) {
  if (drawing.shapes.empty()) return {};
  return html(
      "<figure{}><figcaption>{}<span>{}</span></figcaption>\n<svg viewBox=\"0 0 {} {}\" "
      "role=\"img\">\n{}</svg></figure>\n",
      drawing.width > 1.2 * kWidth ? html(" class=wide") : Html(), options.title, options.note, drawing.width,
      drawing.height, drawing.shapes);
}

/// Returns the half length of the error bar at point `i`, or 0.
double error_bar(const Series& line, size_t i) { return line.stddevs.empty() ? 0 : line.stddevs[i]; }

/// Holds the lowest and the highest of some values.
struct Extent {
  double min = INFINITY;
  double max = -INFINITY;

  void include(double value) {
    if (!std::isfinite(value)) return;
    min = std::min(min, value);
    max = std::max(max, value);
  }
  bool empty() const { return max < min; }
  bool needs_logarithm() const { return min > 0 && max > 10 * min; }
};

/// Maps the values of one axis of a line chart to fractions of its length.
struct Scale {
  Extent extent;
  bool is_logarithmic = false;
  std::vector<std::pair<double, std::string>> ticks = {};  ///< values and labels

  double fraction(double value) const {
    if (!is_logarithmic) return (value - extent.min) / std::max(extent.max - extent.min, 1e-300);
    return std::log(std::max(value, extent.min) / extent.min) / std::log(extent.max / extent.min);
  }
};

/// Returns a linear scale over `extent`, which is widened to the next ticks if `ends_at_ticks`.
Scale linear_scale(const Extent& extent, bool bytes, bool ends_at_ticks) {
  const Axis axis(extent.min, extent.max, bytes);
  Scale scale{ends_at_ticks ? Extent{axis.low, axis.high} : extent};
  for (int i = 0; i <= std::lround((axis.high - axis.low) / axis.step); ++i)
    if (const double value = axis.low + i * axis.step; std::abs(scale.fraction(value) - 0.5) <= 0.5001)
      scale.ticks.emplace_back(value, axis.text(value));
  return scale;
}

/// Formats a tick of a logarithmic axis: 0.02, 500, 2e9, or 2 GB for `bytes`.
std::string power_text(int digit, int exponent, bool bytes) {
  constexpr std::array kUnits{"B", "kB", "MB", "GB", "TB", "PB"};
  if (bytes && exponent >= 0 && exponent < 3 * std::ssize(kUnits))
    return fmt::format("{:g} {}", digit * std::pow(10, exponent % 3), kUnits[exponent / 3]);
  if (std::abs(exponent) > 4) return fmt::format("{}e{}", digit, exponent);
  return fmt::format("{:g}", digit * std::pow(10, exponent));
}

/// Returns a logarithmic scale over the positive `extent`, with ticks at powers of ten and, if there is room, between.
Scale logarithmic_scale(const Extent& extent, bool bytes) {
  constexpr double kMargin = 1.1;
  Scale scale{{extent.min / kMargin, extent.max * kMargin}, /*is_logarithmic=*/true};
  const double low = std::log10(scale.extent.min);
  const double high = std::log10(scale.extent.max);
  const auto stride = static_cast<int>(std::ceil((high - low) / 7));
  for (auto exponent = static_cast<int>(std::floor(low)); exponent <= high; exponent += stride)
    for (const int digit : {1, 2, 5})
      if (const double at = exponent + std::log10(digit); at >= low && at <= high && (digit == 1 || high - low < 2.7))
        scale.ticks.emplace_back(digit * std::pow(10, exponent), power_text(digit, exponent, bytes));
  return scale;
}

/// Maps the values of a line chart to SVG coordinates.
struct PlotArea {
  Scale x_scale;
  Scale y_scale;

  double px(double x) const { return kLeft + x_scale.fraction(x) * (kWidth - kLeft - kRight); }
  double py(double y) const { return kHeight - kBottom - y_scale.fraction(y) * (kHeight - kTop - kBottom); }
};

/// Returns the area for the finite points of `series` and their error bars, or nothing if there are none.
std::optional<PlotArea> plot_area(const std::vector<Series>& series, const ChartOptions& options) {
  Extent xs;
  Extent ys;
  Extent bars;
  for (const Series& line : series)
    for (size_t i = 0; i < line.points.size(); ++i) {
      const auto [x, y] = line.points[i];
      if (!std::isfinite(x) || !std::isfinite(y)) continue;
      xs.include(x);
      ys.include(y);
      for (const double sign : {-1, 1}) bars.include(y + sign * error_bar(line, i));
    }
  if (bars.empty()) return std::nullopt;
  const bool has_log_x = options.is_tight && options.x_title != "iteration" && xs.needs_logarithm();
  const bool has_log_y = options.is_tight && ys.needs_logarithm();
  if (!has_log_x) xs.include(0);
  if (!options.is_tight) bars.min = std::min(bars.min, 0.);
  if (has_log_y) bars.min = std::max(bars.min, ys.min / 2);  // One collapsed seed takes its band below zero.
  return PlotArea{
      has_log_x ? logarithmic_scale(xs, options.bytes) : linear_scale(xs, options.bytes, /*ends_at_ticks=*/false),
      has_log_y ? logarithmic_scale(bars, options.y_bytes)
                : linear_scale(bars, options.y_bytes, /*ends_at_ticks=*/true)};
}

/// Draws the grid lines, the tick labels and the title of the x axis.
Html draw_axes(const PlotArea& area, const std::string& x_title) {
  Html svg;
  for (const auto& [y, label] : area.y_scale.ticks)
    svg += html(
        "<path class=\"grid\" d=\"M{:.1f} {:.1f}H{:.1f}\"/><text class=\"y\" x=\"{:.1f}\" y=\"{:.1f}\">{}</text>\n",
        kLeft, area.py(y), kWidth - kRight, kLeft - 8, area.py(y) + 4, label);
  for (const auto& [x, label] : area.x_scale.ticks)
    svg += html("<text class=\"x\" x=\"{:.1f}\" y=\"{:.1f}\">{}</text>\n", area.px(x), kHeight - kBottom + 18, label);
  return svg + html("<text class=\"x title\" x=\"{:.1f}\" y=\"{:.1f}\">{}</text>\n", (kLeft + kWidth - kRight) / 2,
                    kHeight - 4.0, x_title);
}

/// Formats the x value of a point for its tooltip.
std::string tooltip_x(double x, bool is_bytes) {
  if (is_bytes) return format_bytes(x);
  return x == std::round(x) ? format_count(std::llround(x)) : format_number(x);
}

/// Draws a line with its error bars or its band and, if it has few points, a dot with a tooltip for each.
Html draw_series(const Series& line, const PlotArea& area, const ChartOptions& options) {
  const bool has_band = line.has_band && line.points.size() > 1;
  const bool has_dots = line.points.size() <= (has_band ? 20 : 120);
  const int radius = line.points.size() == 1 ? 4 : 2;
  std::string path;
  std::string bars;
  std::string upper;  // edges of the band, from left to right and back
  std::string lower;
  Html dots;
  for (size_t i = 0; i < line.points.size(); ++i) {
    const auto [x, y] = line.points[i];
    if (!std::isfinite(x) || !std::isfinite(y)) continue;
    if (const double bar = error_bar(line, i); has_band) {
      upper += fmt::format("{:.1f},{:.1f} ", area.px(x), area.py(y + bar));
      lower.insert(0, fmt::format("{:.1f},{:.1f} ", area.px(x), area.py(y - bar)));
    } else if (bar > 0) {
      bars += fmt::format("M{:.1f} {:.1f}V{:.1f}", area.px(x), area.py(y - bar), area.py(y + bar));
    }
    path += fmt::format("{}{:.1f} {:.1f}", path.empty() ? "M" : "L", area.px(x), area.py(y));
    if (has_dots)
      dots += html("<circle cx=\"{:.1f}\" cy=\"{:.1f}\" r=\"{}\"><title>{}: {} at {}</title></circle>", area.px(x),
                   area.py(y), radius, line.name, format_number(y), tooltip_x(x, options.bytes));
  }
  if (path.empty()) return {};
  const Html band = has_band ? html("<polygon points=\"{}{}\"/>", upper, lower) : Html();
  return html("<g class=\"{}\">{}<path d=\"{}{}\"/>{}</g>\n", css_classes(line.color, line.dashed), band, path, bars,
              dots);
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

Drawing draw_lines(const std::vector<Series>& series, const ChartOptions& options) {
  const std::optional<PlotArea> area = plot_area(series, options);
  if (!area) return {};
  Html svg = draw_axes(*area, options.x_title);
  for (const Series& line : series) svg += draw_series(line, *area, options);
  return {svg};
}

Drawing draw_dots(const std::vector<DotRow>& rows, const ChartOptions& options) {
  constexpr double kRow = 24, kPlot = 324;
  Extent extent;
  for (const DotRow& row : rows) {
    for (const double sign : {-1, 1}) extent.include(row.mean + sign * row.stddev);
    for (const double value : row.values) extent.include(value);
  }
  if (extent.empty()) return {};
  const std::vector<std::string> labels = dot_row_labels(rows);
  size_t longest = 0;
  for (const std::string& label : labels) longest = std::max(longest, label.size());
  const Axis axis(extent.min, extent.max, options.bytes, /*ticks=*/4);
  const double bottom = kTop + kRow * static_cast<double>(rows.size());
  const double names_width = 20 + kCharWidth * static_cast<double>(longest);
  const auto px = [&](double x) { return names_width + axis.fraction(x) * kPlot; };

  Html svg;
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
  return {svg, names_width + kPlot + kRight, bottom + 24};
}

/// Draws a legend of the named lines of `panels`, in as many columns as fit into `width`.
Drawing draw_legend(const std::vector<Panel>& panels, double width) {
  constexpr double kRow = 20;
  constexpr double kSample = 24;     // length of the piece of a line
  std::map<int, std::string> names;  // by color
  double column = 0;
  for (const Panel& panel : panels)
    for (const Series& line : panel.series) {
      if (line.name.empty()) continue;
      names.emplace(line.color, line.name);
      column = std::max(column, 2 * kSample + kCharWidth * static_cast<double>(line.name.size()));
    }
  Drawing legend{.width = std::max(width, kLeft + column), .height = 0};
  for (double x = INFINITY; const auto& [color, name] : names) {
    if (x + column > legend.width) {
      x = kLeft;
      legend.height += kRow;
    }
    legend.shapes += html("<g class=\"{}\"><path d=\"M{:.1f} {}h{}\"/></g><text x=\"{:.1f}\" y=\"{}\">{}</text>\n",
                          css_classes(color), x, legend.height - 4, kSample, x + kSample + 6, legend.height, name);
    x += column;
  }
  return legend;
}

/// Returns the style of a figure for print, with the light colors of assets/page.css.
Html figure_style() {
  return html(
      "<style>text {{ font: 12px sans-serif; fill: #333 }} .x {{ text-anchor: middle }} .y {{ text-anchor: end }}\n"
      ".grid {{ stroke: #ddd; fill: none }} circle {{ fill: currentColor }}\n"
      "g g path {{ fill: none; stroke: currentColor; stroke-width: 1.8 }} polygon {{ fill: currentColor; opacity: 0.2 "
      "}}\n"
      ".dashed path {{ stroke-dasharray: 5 4 }} .dotted path {{ stroke-dasharray: 1.5 3.5 }}\n"
      ".c0 {{ color: #2563c9 }} .c1 {{ color: #d9541e }} .c2 {{ color: #12876f }} .c3 {{ color: #8a3fc0 }}\n"
      ".c4 {{ color: #b8860b }} .c5 {{ color: #c2255c }} .c6 {{ color: #4a6b8a }} .c7 {{ color: #5f8f1f }}</style>\n");
}

}  // namespace

Html line_chart(const std::vector<Series>& series, const ChartOptions& options) {
  return html_figure(draw_lines(series, options), options);
}

Html legend(const std::vector<std::string>& names) {
  Html entries;
  for (int color = 0; const std::string& name : names)
    entries += html("<span class=\"{}\"><b>{}</b></span>", css_classes(color++), name);
  return html("<div class=legend>{}</div>\n", entries);
}

Html dot_plot(const std::vector<DotRow>& rows, const ChartOptions& options) {
  return html_figure(draw_dots(rows, options), options);
}

std::string svg_figure(const std::vector<Panel>& panels) {
  constexpr double kTitle = 26;  // height
  Html body;
  double width = 0;
  double height = 0;
  double x = 0;
  double y = 0;
  for (bool is_left = true; const auto& [options, series, rows] : panels) {
    const Drawing drawing = series.empty() ? draw_dots(rows, options) : draw_lines(series, options);
    if (drawing.shapes.empty()) continue;
    if (is_left) {
      x = 0;
      y = height;
    }
    body += html("<g transform=\"translate({} {})\"><text x=\"{}\" y=\"-4\">{} ({})</text>\n{}</g>\n", x, y + kTitle,
                 10, options.title, options.note, drawing.shapes);
    x += drawing.width;
    width = std::max(width, x);
    height = std::max(height, y + kTitle + drawing.height);
    is_left = !is_left;
  }
  if (body.empty()) return "";
  const Drawing legend = draw_legend(panels, width);
  return html(
             "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{0}\" height=\"{1}\" viewBox=\"0 0 {0} {1}\">\n"
             "<!-- Written by agon. -->\n{2}<rect width=\"{0}\" height=\"{1}\" fill=\"white\"/>\n{3}"
             "<g transform=\"translate(0 {4})\">\n{5}</g>\n</svg>\n",
             legend.width, height + legend.height + 10, figure_style(), body, height, legend.shapes)
      .markup();
}

Html chart_grid(const Html& charts) { return charts.empty() ? charts : html("<div class=charts>\n{}</div>\n", charts); }

}  // namespace agon::cli
