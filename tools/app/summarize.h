// A site that takes part with one file, and without a network.
#pragma once

#include <nlohmann/json.hpp>

#include "algorithms/mean_embedding/data_summary.h"
#include "tools/app/site_policy.h"

namespace agon::app {

/// Holds the arguments of summarize(). AdminPolicy overrides those that are weaker.
struct SummarizeArguments : BudgetArguments {
  std::string request;                   ///< The server's TOML file, which is not trusted; may be empty.
  std::vector<std::string> assignments;  ///< The site's own key=value, which override it.
  std::string data;                      ///< Dataset file or folder.
  std::vector<std::string> reading;      ///< key=value, for read_keys()
  std::string name;                      ///< By default that in the certificate, or that of the dataset.
  std::string out;                       ///< The summary's file.
  std::string certificate, key;          ///< PEM files, with which the summary is signed.
  std::vector<std::string> peers;        ///< Certificates of the other sites, for secure aggregation.
  int64_t honest = 0;                    ///< How many of them are taken to be honest.
  std::string device = "auto";
  bool quiet = false;  ///< Report only warnings.
};

/// Holds the result of summarize().
struct SummarizeResult {
  DataSummary summary;
  /// Holds {max_epsilon, delta, epsilon, epsilon_replace, epsilon_if_all_collude}, over all that the ledger has
  /// recorded; null with `trust_server`.
  nlohmann::json ledger;
  bool is_repeated = false;  ///< The ledger had this summary already, so nothing was spent.
};

/// Pays the ledger and writes the site's summary. The same request on the same data gives the same file again, at no
/// cost. Throws Error(kUsage) if the site's policy refuses the request, Error(kData) for bad data, and Error(kRun) if a
/// file cannot be written. It needs a process of its own, which can no longer open a socket afterwards.
SummarizeResult summarize(SummarizeArguments arguments, const Frontend& frontend);

/// Returns the guarantee of `summary` alone, as {unit, delta, noise_multiplier, epsilon, epsilon_replace,
/// epsilon_if_all_collude}, or null if it has no noise.
nlohmann::json guarantee_of(const DataSummary& summary);

}  // namespace agon::app
