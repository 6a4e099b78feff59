#pragma once

#include <functional>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "datasets/sites.h"
#include "engine/comm/communicator.h"
#include "engine/config/settings.h"

namespace agon::app {

/// Returns `settings` with the class count of all label-conditioned layers raised to at least `classes`. Settings from
/// an earlier run need this if a site has brought a new class.
Settings with_class_count(Settings settings, int64_t classes);

/// Checks that a run with `settings` can train on `sites`. Throws Error(kData) if their datasets are incompatible with
/// each other, with `eval_data` or with the networks.
void check_usable(const Settings& settings, const std::vector<DatasetMetadata>& sites,
                  const std::optional<DataSource>& eval_data);

/// Holds what the server sends to every site. A site can set up the run from it at any time, also when it rejoins.
struct RunManifest {
  std::vector<DatasetMetadata> sites;  ///< all sites, in worker order
  std::string settings;  ///< shared_toml() of the resolved settings; world.ranks places each worker on its site
  bool resumes = false;  ///< resume from the latest checkpoint
  bool pretrained_generator = false;      ///< the server has generator.init_from
  bool pretrained_discriminator = false;  ///< the server has discriminator.init_from
  std::string program = {};               ///< ProgramTrace::digest; empty for a built-in algorithm
  std::string server_settings = {};       ///< all resolved settings as TOML; never sent

  /// Serializes the manifest. Bump VERSION_CURRENT in protocol.proto if the format changes.
  std::string to_json() const;
  /// Parses untrusted output of to_json(). Throws Error(kData) if it is malformed.
  static RunManifest from_json(const std::string& text);
};

/// Resolves all automatic values in `settings` for `sites`, which are listed in rank order from rank 1. The result is
/// deterministic, except for the conversion of run.minutes, so that a site can verify the server's result. Throws like
/// auto_config().
Settings resolve_for_sites(const Settings& settings, const std::vector<DatasetMetadata>& sites);

/// Builds the manifest for `sites`, which are listed in rank order from rank 1. Throws Error if the algorithm cannot
/// run with these settings and data.
RunManifest make_manifest(const std::vector<DatasetMetadata>& sites, const Settings& settings, bool resumes);

/// Returns the sites in rank order, which is the order of their names.
std::vector<DatasetMetadata> in_rank_order(std::vector<DatasetMetadata> sites);
/// Returns the rank of `site`, or 0 if the manifest does not list it.
int rank_in(const RunManifest& manifest, const std::string& site);

/// Holds the server's answer to a join request: what the site is asked to agree to.
struct RunOffer {
  std::string run_id;                   ///< hexadecimal
  Settings settings;                    ///< as the operator gave them; `auto` is resolved when all sites have joined
  std::vector<DatasetMetadata> others;  ///< for a check before the start: the other sites so far
  int64_t missing_sites = 0;            ///< for a check before the start: how many more there will be
  std::optional<RunManifest> manifest;  ///< once the run has started

  /// Serializes the offer. Bump VERSION_CURRENT in protocol.proto if the format changes.
  std::string to_json() const;
  /// Parses untrusted output of to_json(). Throws Error(kData) if it is malformed, and Error(kUsage) for invalid
  /// settings.
  static RunOffer from_json(const std::string& text);
};

/// Holds a site's request for one chunk of a pinned pretrained model, which is one whose hash agon knows. The site
/// sends it in a check request, in place of its dataset metadata. The server answers with up to kModelPartBytes of the
/// file.
struct ModelRequest {
  std::string hash;  ///< SHA-256 of the file
  int64_t part = 0;

  /// Serializes the request.
  std::string to_json() const;
  /// Parses untrusted output of to_json(), and returns nothing for other JSON. Throws Error(kData) if it is malformed.
  static std::optional<ModelRequest> from_json(const std::string& text);
};

/// Returns the manifest that `offer` would lead to if the missing sites were like `own`. Throws like make_manifest().
RunManifest provisional_manifest(const RunOffer& offer, const DatasetMetadata& own);

/// Broadcasts the result of `make` from the server and returns it. Collective: the sites call receive_manifest(). If
/// `make` throws, broadcasts the error instead and rethrows it.
RunManifest broadcast_manifest(Communicator& processes, const std::function<RunManifest()>& make);
/// Receives the manifest on a site. If the server sends an error instead, waits for the server to abort the run, and
/// throws that error. Throws Error(kData) if the message is malformed.
RunManifest receive_manifest(Communicator& processes);

/// Holds what one process needs to construct its Trainer in a run over sites.
struct RunSetup {
  Settings settings;                    ///< the server's settings, with this process's overrides
  DataSource data;                      ///< metadata of all sites, and the samples in this process
  bool resumes = false;                 ///< resume from the latest checkpoint
  std::set<std::string> outgoing = {};  ///< at the site of a program, ProgramTrace::outgoing
};

/// Builds the server's setup from the result of make_manifest().
RunSetup make_run_setup(const RunManifest& manifest, const std::optional<DataSource>& eval_data);
/// Builds the setup of the site `own`, which has `rank` and trains on `device`. The manifest is untrusted. Throws
/// Error(kData) if it misstates the site's dataset or workers, or lists an incompatible dataset.
RunSetup make_run_setup(const RunManifest& manifest, const Site& own, int rank, const std::string& device);

}  // namespace agon::app
