// The one message in which a site summarizes its data, and its file (docs/reference/summary-file.md).
#pragma once

#include <cstdint>
#include <span>
#include <string>
#include <vector>

#include "algorithms/mean_embedding/features.h"
#include "datasets/sites.h"

namespace agon {

/// Lays out a summary as a list of statistics, each a sum of one block of features over all records.
///
/// A record's features in a block have at most the norm sqrt(share), and the shares add up to 1. One record therefore
/// changes the whole summary by at most 1 in the L2 norm, and a share is the part of the budget that a statistic gets.
struct SummaryLayout {
  /// Describes one statistic.
  struct Statistic {
    std::string name;
    int64_t feature;  ///< where its block begins among a 1 and the features of all FeatureMaps
    int64_t rows;     ///< one for each class, or 1 if all classes are pooled
    int64_t size;     ///< of a row
    double share;
    bool is_signed;     ///< two records' blocks can have a negative inner product
    int64_t first = 0;  ///< where it begins in the summary
  };

  /// Lays out the features of `spec` for `classes` >= 1. `detail`, from 0 to 1, moves the budget from the class means
  /// to the class covariances. Throws Error(kUsage) if the summary would be too large.
  SummaryLayout(const FeatureSpec& spec, int64_t classes, double detail);
  /// Returns the detail that suits `records` at all sites together, if the sum of their summaries has the `noise`.
  static double detail_for(double records, int64_t classes, double noise);

  /// Returns the number of values.
  int64_t size() const { return statistics.back().first + statistics.back().rows * statistics.back().size; }
  /// Returns GaussianMechanism::replace_sensitivity.
  double replace_sensitivity() const;
  /// Returns by which factor `values` [size()] exceed what `records` and noise with the standard deviation `noise` can
  /// explain. For an honest summary, that is above 1 with a probability of less than 1e-10.
  double excess(std::span<const float> values, double records, double noise) const;

  std::vector<Statistic> statistics;  ///< the first is "counts"
};

/// Holds a summary of one site's data, or the sum of those of several.
struct DataSummary {
  /// Describes a site's part in secure aggregation; see secure_aggregation.h.
  struct Aggregation {
    std::vector<std::string> sites;         ///< names of all participants; empty without secure aggregation
    std::vector<std::string> fingerprints;  ///< of their keys, ascending
    int64_t honest = 0;                     ///< how many of the others this site takes to be honest
  };

  DatasetMetadata site;  ///< with one worker, whose counts are evenly spread
  std::string source;    ///< is equal in all summaries of one site
  std::string request;   ///< algorithm.request
  FeatureSpec features;
  std::string backbone;  ///< name of the model in `features`
  double detail = 0;     ///< see SummaryLayout
  /// Gives the noise multiplier of the guarantee, which in secure aggregation includes honest sites' noise; 0 for none.
  double noise_multiplier = 0;
  double delta = 0;
  Aggregation aggregation;
  std::vector<float> values;     ///< [layout().size()]; empty in secure aggregation
  std::vector<uint64_t> masked;  ///< in their place: multiples of step(), plus the masks, modulo 2^64
  std::string certificate;       ///< PEM; empty if the summary is not signed
  std::string signature;         ///< of digest(), in hexadecimal

  // Set by the server, and not stored.
  double noise = 0;   ///< standard deviation of the noise in `values`
  double weight = 1;  ///< in the sum of all summaries
  int64_t worker = 0;

  /// Returns the layout of the values.
  SummaryLayout layout() const { return {features, std::max<int64_t>(1, std::ssize(site.classes)), detail}; }
  /// Returns the number of records: of groups, or else of samples.
  int64_t records() const;
  /// Returns "group" or "image".
  std::string unit() const { return site.groups.at(0) > 0 ? "group" : "image"; }
  /// Returns the fraction of the variance of the noise that this site has added.
  double own_variance() const;
  /// Returns the unit of `masked`.
  double step() const;
  /// Returns the SHA-256 of all that the participants of one secure aggregation must agree on.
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

/// Returns DataSummary::source for a site that goes by `name`.
std::string summary_source(const std::string& name);

/// Returns the file name for the summary of `worker`: that of its site, with a number if that has several.
std::string summary_file_name(const Sites& sites, int64_t worker);

}  // namespace agon
