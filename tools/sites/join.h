// A site of a federated run. It trains on local data, within the limits of its policy.
#pragma once

#include <nlohmann/json.hpp>

#include "algorithms/train/trainer.h"
#include "engine/comm/rendezvous.h"
#include "tools/sites/site_policy.h"

namespace agon::app {

/// Holds the arguments of join() and check_site(). AdminPolicy overrides those that are weaker.
struct JoinArguments {
  std::string server;                ///< HOST:PORT
  std::string data;                  ///< Dataset file or folder.
  std::vector<std::string> reading;  ///< key=value, for read_keys()
  std::string name;  ///< The site's name; by default from the certificate's file name, or the host name.
  std::string device = "auto";
  std::string out;      ///< Folder for the audit log, the checkpoints and the generator.
  std::string consent;  ///< The only settings_hash() to accept, or the value that confirm_names() asks for.
  std::string metrics;  ///< [HOST:]PORT for /healthz and /metrics; empty: none.
  Credentials credentials;
  SiteLimits limits;
  bool trust_server = false;  ///< Required: the server and the other sites can learn about the images.
  bool quiet = false;         ///< Report only warnings.
};

/// Holds the result of join().
struct JoinResult {
  std::string site;
  Summary summary;
  nlohmann::json traffic;  ///< See traffic_by_site().
  std::string generator;   ///< Path of this site's copy.

  /// Returns the result as `agon join --json` prints it.
  nlohmann::json to_json() const;
};

/// Takes part in a run. Waits for a server that is not up yet, and reconnects after failures. Throws Error(kUsage) if
/// the site's policy refuses the run or its names are not confirmed, Error(kData) for bad data or a faulty server, and
/// Error(kRun) if the run fails. It needs a process of its own: it sets the umask, and exits if it exceeds `limits`.
JoinResult join(const JoinArguments& arguments, const Frontend& frontend);

/// Returns the folder that the site with this name uses if JoinArguments::out is empty.
std::string default_site_folder(const std::string& site);

/// Holds what `agon join --check` shows: the server's offer, what the run would cost this site, and the site's limits.
struct SiteTerms {
  DatasetMetadata site;  ///< As sent to the server.
  RunOffer offer;
  Settings settings;  ///< Resolved as if the missing sites were like this one.
  SiteCost cost;
  SiteLimits limits;
};

/// Holds the result of check_site().
struct CheckResult {
  SiteTerms terms;

  /// Returns the value of JoinArguments::consent that admits only these settings.
  std::string consent() const;
  /// Returns the result as `agon join --check --json` prints it.
  nlohmann::json to_json() const;
};

/// Asks the server for its terms, without training. Throws what join() would throw for them, and likewise needs its
/// own process. `on_terms` may be empty; it also receives terms that the site then refuses.
CheckResult check_site(const JoinArguments& arguments, const Frontend& frontend,
                       const std::function<void(const SiteTerms&)>& on_terms = {});

}  // namespace agon::app
