// The one message in which a site summarizes its data, and its file (docs/reference/summary-file.md).
#pragma once

#include <cstdint>
#include <span>
#include <string>
#include <vector>

#include "algorithms/privacy/request.h"

namespace agon {

/// Lays out a summary as a list of statistics, each a sum of one block of features over all records.
///
/// A record's features in a block have at most the norm sqrt(share), and the shares add up to 1. One record therefore
/// changes all sums together by at most 1 in the L2 norm, and a share is the part of the budget that a statistic gets.
struct SummaryLayout {
  /// Limits size(), so that a file has less than 20 MB.
  static constexpr int64_t kMaxValues = 2'400'000;

  /// Describes one statistic.
  struct Statistic {
    std::string name;
    int64_t feature;  ///< where its block begins among the features of a sample
    int64_t rows;     ///< one for each class, or 1 if all classes are pooled
    int64_t size;     ///< of a row
    double share;
    int64_t first;  ///< where it begins in the summary

    /// Returns where the row for the class `label` begins in the summary.
    int64_t row_of(int64_t label) const { return first + (rows > 1 ? label : 0) * size; }
  };

  /// Lays out the features of `spec` for `classes` >= 1. `detail`, from 0 to 1, moves the budget from the class means
  /// to the class covariances, and changes nothing but the shares.
  SummaryLayout(const FeatureSpec& spec, int64_t classes, double detail);

  /// Returns the number of values.
  int64_t size() const { return statistics.back().first + statistics.back().rows * statistics.back().size; }

  std::vector<Statistic> statistics;  ///< the first is "counts"
};

/// Holds a summary of one site's data, or the sum of those of several. Only `records` and the sums depend on the data.
struct DataSummary {
  /// Gives the part of the budget that pays for `records`. The sums get the rest.
  static constexpr double kCountShare = 0.01;

  /// Describes a site's part in secure aggregation; see secure_aggregation.h.
  struct Aggregation {
    std::vector<std::string> sites;         ///< names of all participants; empty without secure aggregation
    std::vector<std::string> fingerprints;  ///< of their keys, ascending
    int64_t honest = 0;                     ///< how many of the others this site takes to be honest
  };

  Request request;
  std::string site;    ///< its name
  std::string source;  ///< is equal in all summaries of one site
  Aggregation aggregation;
  int64_t records = 1;           ///< their number with noise, but at least 1
  double detail = 0;             ///< see SummaryLayout; follows from the request and `records`
  std::vector<float> values;     ///< [layout().size()]; empty in secure aggregation
  std::vector<uint64_t> masked;  ///< in their place: multiples of step(), plus the masks, modulo 2^64
  std::string certificate;       ///< PEM; empty if the summary is not signed
  std::string signature;         ///< of digest(), in hexadecimal

  // Set by the server, and not stored.
  double noise = 0;   ///< standard deviation of the noise in `values`
  double weight = 1;  ///< in the sum of all summaries

  /// Returns the layout of the values.
  SummaryLayout layout() const { return {request.features, request.classes(), detail}; }
  /// Returns the standard deviation of the noise in `records`.
  double count_noise() const { return request.noise_multiplier / std::sqrt(kCountShare); }
  /// Returns the standard deviation of the noise in each sum, with that of the sites that are taken to be honest.
  double sum_noise() const { return request.noise_multiplier / std::sqrt(1 - kCountShare); }
  /// Returns the fraction of the variance of that noise that this site adds. Each of N sites adds at least 1 / N, and
  /// the others count on no more, so sites need not agree on Aggregation::honest.
  double own_variance() const;
  /// Returns the noise multiplier of the guarantee that holds if all other sites collude.
  double own_noise_multiplier() const { return request.noise_multiplier * std::sqrt(own_variance()); }
  /// Returns the unit of `masked`.
  double step() const;
  /// Returns the SHA-256 of the whole request and of all participants, on which the masks depend.
  std::string session() const;
  /// Returns the SHA-256 of all that is stored, except the signature.
  std::string digest() const;
  /// Returns the stored metadata, except the signature, as JSON.
  nlohmann::json metadata() const;

  /// Writes a safetensors file, atomically. Throws Error(kRun) on failure.
  void save(const std::string& path) const;
  /// Reads an untrusted file. Throws Error(kData) if it is damaged, is no summary, or has values that are not finite.
  static DataSummary load(const std::string& path);
};

/// Returns the SHA-256 of a JSON value, as 64 hexadecimal digits.
std::string sha256_of_json(const nlohmann::json& value);

/// Throws Error(kUsage) unless `name` is fit for messages and file names.
void check_site_name(const std::string& name);

}  // namespace agon
