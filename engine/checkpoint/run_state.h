#pragma once

#include <cstdint>
#include <vector>

#include "engine/distributed/state_registry.h"
#include "engine/io/untrusted_json.h"

namespace agon {

/// Holds the state that all ranks share between two iterations, apart from the models. It is what a rank takes over
/// from rank 0 on a resume, a rejoin or a failure, and the only way for a server to change a site's membership.
///
/// The constructor validates the state against the rank's own settings: the workers that hold a model must be alive,
/// and there must be no more of them than the algorithm has models.
class RunState {
 public:
  /// Returns the state of `world` as JSON, whose keys are part of the checkpoint format.
  static nlohmann::json save(World& world);
  /// Parses the output of save(). Throws InvalidState if it contradicts the settings of `world`. Set `is_site` if this
  /// process is a site, which does not trust the server.
  RunState(const UntrustedJson& saved, World& world, bool is_site);
  /// Returns the state of rank 0. Collective. Throws like the constructor.
  static RunState broadcast(World& world, bool is_site);

  /// Returns the number of completed iterations.
  int64_t iteration() const { return iteration_; }
  /// Returns the alive workers, in ascending order.
  const std::vector<int64_t>& alive() const { return alive_; }
  /// Returns the workers that hold a model; see Membership::owners().
  const std::vector<int64_t>& owners() const { return owners_; }

  /// Restores the iteration, the cost trace and the algorithm's registered values. Throws InvalidState, or on rank 0
  /// Error(kUsage) for values that were saved with other settings.
  void restore() const;
  /// Throws InvalidState, saying that the list of alive workers is not what was `expected`.
  [[noreturn]] void reject_workers(const std::string& expected) const;

 private:
  const UntrustedJson saved_;
  World& world_;
  const bool is_site_;
  const int64_t iteration_;
  const std::vector<int64_t> alive_;
  const std::vector<int64_t> owners_;
};

}  // namespace agon
