#include "algorithms/privacy/mechanism.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <mutex>
#include <set>

#include "algorithms/privacy/features.h"
#include "algorithms/privacy/secure_random.h"
#include "datasets/formats/parallel.h"

namespace agon {
namespace {

/// Adds up the features of the samples of one record.
class RecordTerm {
 public:
  explicit RecordTerm(const SummaryLayout& layout) : layout_(layout), rows_(layout.statistics.size()) {}

  void add(std::span<const double> features, int32_t label) {
    for (size_t s = 0; const SummaryLayout::Statistic& one : layout_.statistics) {
      const auto block = Eigen::VectorXd::Map(&features[one.feature], one.size);
      if (const auto [row, is_new] = rows_[s++].try_emplace(one.row_of(label), block); !is_new) row->second += block;
    }
  }

  /// Scales the term so that no statistic has an L2 norm above 1, and adds it to `sums`. It is rounded toward zero and
  /// added in integers, so that neither the order nor the other records affect any rounding.
  void add_bounded_to(std::vector<int64_t>& sums) const {
    double largest = 1;
    for (const auto& statistic : rows_) {
      double squares = 0;
      for (const auto& [first, row] : statistic) squares += row.squaredNorm();
      if (!std::isfinite(squares)) return;
      largest = std::max(largest, std::sqrt(squares));
    }
    const double scale = 1 / largest / RecordSums::kUnit;
    for (const auto& statistic : rows_)
      for (const auto& [first, row] : statistic)
        Eigen::VectorX<int64_t>::Map(&sums[first], row.size()) += (scale * row).cast<int64_t>();
  }

 private:
  const SummaryLayout& layout_;
  std::vector<std::map<int64_t, Eigen::VectorXd>> rows_;  // [statistics], by their place in the summary
};

/// Returns the SummaryLayout's detail that suits the records of all sites and the noise in their sum.
double choose_detail(const DataSummary& summary) {
  const Request& request = summary.request;
  const bool is_masked = !summary.aggregation.sites.empty();
  if (request.noise_multiplier == 0) return 1;
  if (is_masked && request.expected_records == 0) return 0.5;  // All participants need the same layout.
  const int64_t sites = is_masked ? 1 : std::max<int64_t>(1, request.expected_sites);
  const int64_t records = request.expected_records > 0 ? request.expected_records : sites * summary.records;
  const double signal_to_noise = static_cast<double>(records) / static_cast<double>(request.classes()) /
                                 (request.noise_multiplier * std::sqrt(static_cast<double>(sites)));
  return std::round(100 * std::clamp(std::log(signal_to_noise / 200) / std::log(5), 0.0, 1.0)) / 100;
}

}  // namespace

RecordSums sum_records(const Request& request, const Records& records) {
  const SummaryLayout layout(request.features, request.classes(), 0);
  const Embedding embedding(request.features);
  RecordSums sums{.values = std::vector<int64_t>(layout.size()), .left_out = records.left_out};
  std::mutex mutex;
  std::set<uint64_t> all_patients;
  std::vector<std::span<const int64_t>> items;
  for (const auto& [id, own] : records.items) items.emplace_back(own);
  const int64_t count = std::ssize(items);
  ParallelPass("summarizing", count).run(count, [&](int64_t r) {
    RecordTerm term(layout);
    std::vector<double> features(request.features.size());
    int64_t images = 0, uniform = 0;
    std::set<uint64_t> patients;
    for (const int64_t item : items[r]) try {
        for (const Sample& sample : records.read(item)) {
          embedding.embed(sample.x, sample.attributes, features);
          term.add(features, sample.label);
          ++images;
          if (sample.patient != 0) patients.insert(sample.patient);
          uniform += std::ranges::max(sample.x) - std::ranges::min(sample.x) < 2.f / 12;
        }
      } catch (const std::exception& error) {  // If it ended the run, the missing file would reveal this record.
        const std::lock_guard lock(mutex);
        sums.left_out["do not fit the request"].push_back(error.what());
      }
    const std::lock_guard lock(mutex);
    term.add_bounded_to(sums.values);
    sums.records += images > 0;
    sums.images += images;
    sums.uniform_images += uniform;
    for (const uint64_t patient : patients) sums.splits_patients |= !all_patients.insert(patient).second;
  });
  return sums;
}

DataSummary add_noise(DataSummary summary, const RecordSums& sums) {
  const bool has_noise = summary.request.noise_multiplier > 0;
  SecureRandom random;
  auto count = static_cast<double>(sums.records);
  if (has_noise) random.add_noise({&count, 1}, summary.count_noise());
  summary.records = std::clamp<int64_t>(std::llround(count), 1, INT32_MAX);

  summary.detail = choose_detail(summary);
  std::vector<double> values;
  for (const SummaryLayout::Statistic& one : summary.layout().statistics)
    for (int64_t i = 0; i < one.rows * one.size; ++i)
      values.push_back(std::sqrt(one.share) * RecordSums::kUnit * static_cast<double>(sums.values.at(one.first + i)));
  if (summary.aggregation.sites.empty()) {
    if (has_noise) random.add_noise(values, summary.sum_noise());
    summary.values.assign(values.begin(), values.end());
    return summary;
  }
  const double step = summary.step();
  random.add_noise(values, summary.sum_noise() * std::sqrt(summary.own_variance()), step);
  for (const double value : values) summary.masked.push_back(static_cast<uint64_t>(std::llround(value / step)));
  return summary;
}

}  // namespace agon
