// The result of a run.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "algorithms/core/context.h"
#include "algorithms/core/faults.h"
#include "algorithms/metrics/evaluation.h"

namespace agon {

/// Holds the result of a run: the contents of summary.json (docs/reference/run-folder.md).
/// `scores`, `best` and `weights_hash` are meaningful on rank 0 only.
struct Summary {
  int64_t iterations = 0;                ///< Iterations completed.
  int64_t planned_iterations = 0;        ///< run.iterations.
  double seconds_training = 0;           ///< Wall time, excluding setup, evaluation and checkpoints.
  double iterations_per_second = 0;      ///< Mean throughput over seconds_training.
  double seconds_evaluating = 0;         ///< Wall time of evaluations, including the training of a feature extractor.
  double seconds_simulated = 0;          ///< Time on the simulated machines and links (sim.*).
  int64_t workers = 0;                   ///< N, including workers that have failed.
  int64_t generator_parameters = 0;      ///< Parameters of one generator, excluding its label embedding.
  int64_t embedding_parameters = 0;      ///< Parameters of that embedding.
  int64_t discriminator_parameters = 0;  ///< Parameters of one discriminator.
  CommStats comm_stats;                  ///< Bytes, messages and FLOPs of all participants.
  /// Iteration of the workers' first exchange if it is still to come; 0 if it has happened or never will.
  int64_t first_exchange = 0;
  std::optional<Scores> scores;                       ///< Latest evaluation by this process.
  std::shared_ptr<const nlohmann::json> scores_json;  ///< Latest evaluation, even if it preceded a resume.
  std::shared_ptr<const nlohmann::json>
      best;                   ///< {"iteration", "scores"} of the best generator; null if not evaluated.
  std::string weights_hash;   ///< Hash of the first generator; equal for bitwise identical runs.
  std::string device;         ///< Device name and description.
  std::string transport;      ///< Transport::name(): "local", "mpi", "grpc" or "nccl".
  std::vector<Event> events;  ///< Worker failures and joins, in order.
  std::shared_ptr<const nlohmann::json> privacy;  ///< Provenance::privacy; null without a guarantee.
  std::string collapse;      ///< Why the final generator is unusable; empty if nothing suggests that it is.
  bool interrupted = false;  ///< Whether the run stopped early and can be resumed.

  /// Returns the JSON object that is stored as summary.json.
  nlohmann::json to_json() const;
};

/// Returns a summary with the fields that follow from the context and the first generator's weights. Wall times,
/// scores, events and privacy are left for the caller to fill in.
Summary summarize(TrainContext& context, const GeneratorWeights& generator);

}  // namespace agon
