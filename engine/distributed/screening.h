#pragma once

#include <cstdint>
#include <map>
#include <nlohmann/json_fwd.hpp>
#include <string>
#include <utility>
#include <vector>

#include "engine/distributed/iteration_rng.h"
#include "engine/distributed/membership.h"
#include "engine/io/untrusted_json.h"

namespace agon {

/// Decides which messages of untrusted workers the server clips or drops, and which sites it removes.
///
/// Norms are bounded by a multiple of their median over sites (norm bounding: Sun et al. 2019; Shejwalkar et al. 2022).
/// Each site has one vote, the median of its workers' latest norms. All norms are root mean squares (RMS). A message is
/// *malformed* if it is invalid (NaN, for example) or far larger than honest training can explain; only those lead to
/// removal. World applies the decisions. All methods are for the server, unless they say otherwise.
class Screening {
 public:
  /// Configures the screening.
  struct Options {
    double clip_factor = 10;         ///< the bound, as a multiple of the median norm
    std::vector<std::string> sites;  ///< [N], the name of each worker's site
  };
  /// Keeps references to `membership` and `rng`, which must outlive it.
  Screening(Options options, const Membership& membership, const IterationRng& rng)
      : options_(std::move(options)), membership_(membership), rng_(rng) {}

  /// Gives the number of iterations between two calls of verdicts().
  static constexpr int64_t kReviewEvery = 10;
  /// Gives the number of iterations with malformed messages after which a site is removed.
  static constexpr int64_t kMaxStrikes = 5;
  /// Bounds the norm of any weights or gradients, whatever the median is.
  static constexpr double kMaxNorm = 1e4;

  /// Selects the bound on a message.
  enum class Bound {
    kGradient,  ///< feedback and gradients: clipped
    kUpdate,    ///< the difference between a model and the last average: clipped
    kMoments,   ///< optimizer state: clipped, at ten times the usual bound
    kWeights,   ///< a peer's model: dropped if it is too large or too small
    kAbsolute,  ///< values that have nothing to be compared with: dropped above kMaxNorm
  };
  /// Describes what a worker has sent.
  struct Message {
    int64_t worker;
    double norm;  ///< NaN or infinite if the message is invalid
  };
  /// Returns the factor to apply to each message: 1 to accept it, less to clip it, and 0 to drop it. `subject` names
  /// the messages, as in "feedback"; only those of one subject are compared.
  /// Sets divergence() if the latest messages of all workers are invalid.
  std::vector<double> screen(const std::string& subject, Bound bound, const std::vector<Message>& messages);
  /// Reports that the `subject` of `workers` was invalid and has been dropped. Unlike screen(), it has no effect on
  /// training, so it may depend on when the run logs or saves. Sets divergence() if these are all model owners.
  void reject(const std::string& subject, const std::vector<int64_t>& workers);
  /// Reports that `worker` has done `what`, without any effect on training. `kind` is as in Incident.
  void report(int64_t worker, const std::string& kind, const std::string& what);

  /// Returns the error message if training has diverged, and otherwise "".
  const std::string& divergence() const { return divergence_; }

  /// Records that `worker` now holds a model of `source`. If that model is from another site, a malformed message does
  /// not count against the worker's site, but restarts the worker.
  void record_transfer(int64_t source, int64_t worker);
  /// Returns whether `worker` has recently sent a malformed message, and so must not exchange models with its peers.
  bool is_quarantined(int64_t worker) const;

  /// Lists what happens to a worker at a review.
  enum Verdict : char { kKeep = 'k', kRestart = 's', kRemove = 'x' };
  /// Returns the Verdict of each of the N workers. Sites are not removed if they are the majority.
  std::string verdicts() const;
  /// Records that the models of `worker` were reinitialized.
  void record_restart(int64_t worker);
  /// Records that the site of `worker` was removed. Call it on every rank.
  void record_removal(int64_t worker) { sites_[site_of(worker)].removed = true; }
  /// Returns whether the site of `worker` was removed. All ranks agree on it.
  bool is_removed(int64_t worker) const;
  /// Returns why the site of `worker` is removed, continuing the sentence "this site ...".
  std::string removal_reason(int64_t worker) const;
  /// Returns the name of the site of `worker`.
  const std::string& site_of(int64_t worker) const { return options_.sites.at(worker); }
  /// Returns Options::clip_factor.
  double clip_factor() const { return options_.clip_factor; }

  /// Describes a decision to be reported.
  struct Incident {
    int64_t worker;
    std::string kind;    ///< "clipped", "dropped" or "restarted"
    std::string detail;  ///< continues the sentence "this site ..."
  };
  /// Returns the incidents since the last call: the 1st, 10th, 100th ... of each worker, kind and subject.
  std::vector<Incident> take_incidents() { return std::exchange(incidents_, {}); }

  /// Returns the state for a checkpoint.
  nlohmann::json to_json() const;
  /// Restores the result of to_json(). Throws InvalidState.
  void restore(const UntrustedJson& saved);

 private:
  struct Latest {
    double norm = -1;   // of the latest valid message; negative if there was none
    bool valid = true;  // whether the latest message was valid
  };
  struct Worker {
    std::string source = {};  // the site whose model it holds; empty if it is its own site's
    int64_t received_at = 0;
    int64_t quarantined_until = 0;
    int64_t restarts = 0;
    bool needs_restart = false;
  };
  struct Site {
    int64_t strikes = 0;
    int64_t last_strike = -1;  // iteration
    std::string offense = {};  // the latest
    bool removed = false;
  };

  /// Returns the sorted norms of the alive sites that have sent `subject`.
  std::vector<double> site_norms(const std::map<int64_t, Latest>& latest) const;
  /// Returns the number of sites with an alive worker.
  int64_t alive_sites() const;
  /// Counts a malformed message against the site of `worker`, or else schedules the worker's restart.
  void record_malformed(int64_t worker, const std::string& what);
  /// Sets divergence(), unless a model that was just received may be the cause.
  void record_divergence(const std::string& subject);

  const Options options_;
  const Membership& membership_;
  const IterationRng& rng_;
  std::map<std::string, std::map<int64_t, Latest>> latest_;  // by subject and worker
  std::map<int64_t, Worker> workers_;
  std::map<std::string, Site> sites_;
  std::map<std::string, int64_t> counts_;  // of incidents
  std::vector<Incident> incidents_;
  std::string divergence_;
};

}  // namespace agon
