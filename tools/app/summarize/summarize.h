// Runs the mechanism of algorithms/privacy for a site: as a command of its own, or before a private run.
#pragma once

#include <nlohmann/json.hpp>
#include <optional>

#include "algorithms/privacy/data_summary.h"
#include "tools/app/frontend.h"

namespace agon::app {

/// Holds the arguments of summarize(). AdminPolicy overrides those that are weaker.
struct SummarizeArguments {
  std::string request;                   ///< The server's TOML file, which is not trusted; may be empty.
  std::vector<std::string> assignments;  ///< The site's own key=value, which override it.
  std::string data;                      ///< CSV table, or file of arrays.
  std::string name;                      ///< By default that in the certificate, or else a hash.
  std::string out;                       ///< The summary's file.
  std::optional<double> max_epsilon;     ///< Limit of the ledger. Either this or `trust_server` is required.
  double delta = 1e-5;                   ///< Belongs to `max_epsilon`.
  std::string ledger;                    ///< Name of the ledger, or its folder if it has a "/".
  std::string unit;                      ///< "image" or "group"; required with `max_epsilon`.
  bool trust_server = false;             ///< Add no noise.
  std::string certificate, key;          ///< PEM files, with which the summary is signed.
  std::vector<std::string> peers;        ///< Certificates of the other sites, for secure aggregation.
  int64_t honest = 0;                    ///< How many of them are taken to be honest.
  bool allow_hopeless = false;           ///< Go on although the request expects too few records.
  bool check = false;                    ///< Only count the records: spend nothing, and write no summary.
  bool quiet = false;                    ///< Report only warnings.
};

/// Holds the result of summarize(). Only `summary` may leave the site.
struct SummarizeResult {
  DataSummary summary;  ///< Without values after a mere check.
  /// Holds {records, images, left_out}, which are exact; empty if the summary is repeated.
  nlohmann::json counts = nlohmann::json::object();
  /// Holds {max_epsilon, delta, epsilon, epsilon_if_all_collude}, over all that the ledger has paid for; null with
  /// `trust_server`.
  nlohmann::json ledger = {};
  bool is_repeated = false;  ///< The ledger had this summary already, so nothing was spent.
};

/// Pays the ledger and writes the site's summary. The same request gives the same file again, at no cost. Throws
/// Error(kUsage) if the site's policy refuses the request, Error(kData) if the data cannot be opened, and Error(kRun)
/// if a file cannot be written. It needs a process of its own, which can no longer open a socket afterwards.
SummarizeResult summarize(SummarizeArguments arguments, const Frontend& frontend);

/// Returns what a private run with `settings` asks of its data. Throws Error(kUsage) if that is incomplete.
Request request_of_run(const Settings& settings);

/// Returns one summary of data.path, or of each site in data.sites, for a private run. No ledger records them. Throws
/// like summarize(), and Error(kData) if no record fits.
std::vector<DataSummary> summarize_run_data(const Settings& settings, bool quiet, const Frontend& frontend);

/// Returns the guarantee of `summary` alone, as {unit, delta, noise_multiplier, epsilon, epsilon_if_all_collude}, or
/// null if it has no noise.
nlohmann::json guarantee_of(const DataSummary& summary);

}  // namespace agon::app
