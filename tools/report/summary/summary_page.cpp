#include "tools/report/summary/summary_page.h"

#include <algorithm>
#include <cmath>
#include <map>

#include "algorithms/summaries/summary_loss.h"
#include "datasets/image/image.h"
#include "engine/text.h"
#include "tools/app/format.h"
#include "tools/app/summarize/summarize.h"
#include "tools/report/chart.h"
#include "tools/report/report_page.h"

namespace agon::cli {
namespace {

using Statistic = SummaryLayout::Statistic;

uint8_t gray_level(double value) {
  return static_cast<uint8_t>(std::lround(127.5 * (std::clamp(value, -1.0, 1.0) + 1)));
}

std::string inline_image(const std::vector<uint8_t>& pixels, int64_t width, int64_t channels,
                         const std::string& attributes) {
  const std::string png = encode_png(pixels.data(), std::ssize(pixels) / width / channels, width, channels);
  return fmt::format("<img {} src=\"data:image/png;base64,{}\">", attributes, base64(png));
}

std::string summary_guarantee(const DataSummary& summary, const nlohmann::json& ledger) {
  const nlohmann::json guarantee = app::guarantee_of(summary);
  if (guarantee.is_null())
    return "<p><strong>None.</strong> This summary has no noise. Whoever knows the other images can recover one from "
           "it.</p>\n";
  const auto number = [](const nlohmann::json& from, const char* key) { return from[key].get<double>(); };
  const Request& request = summary.request;
  std::string html = fmt::format(
      "<p>Differential privacy with <strong>epsilon {:g}</strong> and delta {:g} if one <strong>{}</strong> is added "
      "or "
      "removed, with the noise multiplier {:g}. This holds for the sums below, and for every generator and sample that "
      "is computed from them alone.{} <strong>{}</strong></p>\n",
      request.epsilon, request.delta, request.unit == "group" ? "group (all images of a patient)" : "image",
      request.noise_multiplier, request.unit == "group" ? "" : " A person with several images is protected less.",
      kPrivacyCaveat);
  if (const auto& [sites, fingerprints, honest] = summary.aggregation; !sites.empty()) {
    html += fmt::format(
        "<p>The sums are masked, and can be read only as part of the total of these {} sites. This site takes "
        "<strong>{} of the others to be honest</strong>, and adds {:.0f}% of the noise's variance itself. If all of "
        "them "
        "collude with the server, or do not exist, <strong>epsilon is {:.3g}</strong>. Compare the fingerprints with "
        "the "
        "sites themselves, not through the server.</p>\n<table><tr><th>site<th>SHA-256 of its public key\n",
        sites.size(), honest, 100 * summary.own_variance(), number(guarantee, "epsilon_if_all_collude"));
    for (size_t i = 0; i < sites.size(); ++i)
      html += fmt::format("<tr><td>{}<td><code>{}</code>\n", escape_html(sites[i]), escape_html(fingerprints[i]));
    html += "</table>\n";
  }
  if (ledger.is_null()) return html;
  return html + fmt::format(
                    "<p>With all earlier releases, the ledger has spent epsilon {:.3g} of {:g}; {:.3g} if all sites "
                    "that it has "
                    "trusted collude. This is from the ledger, and not in the file.</p>\n",
                    number(ledger, "epsilon"), number(ledger, "max_epsilon"), number(ledger, "epsilon_if_all_collude"));
}

/// Shows the noisy count of each class, and its mean image.
std::string summary_classes(const DataSummary& summary, const SummaryLayout& layout) {
  constexpr int64_t kMaxImages = 100;
  const Statistic& counts = layout.statistics.front();
  const auto means = std::ranges::find(layout.statistics, "mean", &Statistic::name);
  const auto [H, W, C] = summary.request.features.sample;
  const int64_t shown = C - summary.request.features.mask_channels == 3 ? 3 : 1;
  std::string html = fmt::format("<table><tr><th>class<th>count, ± {:.0f}<th>mean, as far as it is sent\n",
                                 summary.sum_noise() / std::sqrt(counts.share));
  for (int64_t y = 0; y < counts.rows; ++y) {
    html +=
        fmt::format("<tr><td>{}<td>{:.0f}<td>",
                    summary.request.reading.classes.empty() ? "all" : escape_html(summary.request.reading.classes[y]),
                    summary.values[y] / std::sqrt(counts.share));
    if (means == layout.statistics.end() || y >= kMaxImages || H * W > 1 << 18) continue;
    const std::vector<float> image = mean_image(
        summary.request.features, std::span(summary.values).subspan(means->first + y * means->size, means->size));
    std::vector<uint8_t> pixels;
    for (int64_t at = 0; at < H * W * shown; ++at) pixels.push_back(gray_level(image[at / shown * C + at % shown]));
    html += inline_image(pixels, W, shown, "alt=\"the mean of the class\" width=96 height=96") + "\n";
  }
  return html + "</table>\n";
}

/// Draws every value of `statistic` as one pixel.
std::string statistic_section(const DataSummary& summary, const Statistic& statistic) {
  static const std::map<std::string, const char*> meanings = {
      {"counts", "the number of records in each class"},
      {"mean", "for each class, the sum of the images' lowest spatial frequencies, and of their attributes"},
      {"pooled_second_moment", "the sum over all classes of the products of each two of those"},
      {"second_moment", "the same for each class"},
      {"fourier_features", "for each class, the sum of random Fourier features"}};
  constexpr int64_t kWidth = 720;
  const int64_t size = statistic.rows * statistic.size;
  double squares = 1e-30;
  for (int64_t i = 0; summary.masked.empty() && i < size; ++i)
    squares += std::pow(summary.values[statistic.first + i], 2);
  std::vector<uint8_t> pixels((size + kWidth - 1) / kWidth * kWidth, 255);
  for (int64_t i = 0; i < size; ++i)
    pixels[i] =
        summary.masked.empty()
            ? gray_level(summary.values[statistic.first + i] / (3 * std::sqrt(squares / static_cast<double>(size))))
            : static_cast<uint8_t>(summary.masked[statistic.first + i] >> 56);
  return fmt::format("<h3>{}</h3>\n<p>{} × {} numbers, with {:.0f}% of the budget: {}.</p>\n{}\n", statistic.name,
                     statistic.rows, format_count(statistic.size), 100 * statistic.share, meanings.at(statistic.name),
                     inline_image(pixels, kWidth, 1, "alt=\"one pixel for each number\""));
}

}  // namespace

std::string summary_page(const DataSummary& summary, const nlohmann::json& ledger) {
  const SummaryLayout layout = summary.layout();
  std::string body = fmt::format(
      "<p>The file holds {} sums over about {} {}s, and the description below. It holds no image, and nothing else. "
      "The "
      "digest of its contents is <code>{}</code>.</p>\n<h2>Guarantee</h2>\n{}",
      format_count(layout.size()), format_count(summary.records), summary.request.unit, summary.digest(),
      summary_guarantee(summary, ledger));
  body += fmt::format(
      "<h2>Description</h2>\n<p>The request as this site has completed it, and the site's name. <code>source</code> is "
      "a "
      "hash of the name, or of the host and the path. Only <code>records</code>, which has noise, and "
      "<code>detail</code>, which follows from it, depend on the data.</p>\n"
      "<pre style=\"white-space:pre-wrap;overflow-wrap:anywhere\">{}</pre>\n",
      escape_html(json_text(summary.metadata(), 1)));
  if (summary.masked.empty())
    body += "<h2>What the server learns about each class</h2>\n" + summary_classes(summary, layout);
  body += fmt::format("<h2>All sums</h2>\n<p>Each pixel is one number{}.</p>\n",
                      summary.masked.empty() ? "" : ". The masks make all of them uniformly random");
  for (const Statistic& statistic : layout.statistics) body += statistic_section(summary, statistic);
  return html_page("Summary of " + summary.site, body);
}

}  // namespace agon::cli
