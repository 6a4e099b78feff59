// Dry runs: validate settings and estimate a run's cost by executing its algorithm on the counting device.
#pragma once

#include <set>

#include <cstdint>

#include <nlohmann/json_fwd.hpp>

#include "algorithms/core/context.h"
#include "algorithms/core/data_shape.h"

namespace agon {

/// Validates the settings against the shape of the data. Throws the Error that a Trainer would throw.
void check_settings(const Settings& settings, const DataShape& data);
/// Validates the settings against a dataset, and also checks the init_from files and the sites' shards.
void check_settings(const Settings& settings, const DataSource& data);

/// Runs `iterations` iterations on the counting device, which reveals errors in an algorithm's iterate(). Returns the
/// longest period of a periodic action such as a swap, in iterations, or 0 if there is none.
int64_t dry_run(const Settings& settings, const DataShape& data, int64_t iterations = 1);

/// Describes what a Program does in a run.
struct ProgramTrace {
  std::set<std::string> outgoing;  ///< each kind of tensor that leaves the workers
  std::string digest;              ///< differs between programs that declare, compute or send other things
};
/// Returns the ProgramTrace of a dry run of all planned iterations. Up to 10,000 iterations run one by one, and in the
/// rest, identical ones are skipped as in plan(). Throws like check_settings().
ProgramTrace trace_program(Settings settings, const DataShape& data);

/// Returns `settings` shortened to a few typical iterations, without scheduled failures or joins, for estimates.
Settings first_iterations(Settings settings);

/// Holds the FLOPs of all participants together.
struct FlopEstimate {
  double once;           ///< FLOPs that do not depend on the run's length, such as those that fill a cache
  double per_iteration;  ///< FLOPs of a mean iteration

  /// Returns the FLOPs of a run of `iterations`.
  double total(int64_t iterations) const { return once + per_iteration * static_cast<double>(iterations); }
};
/// Estimates the FLOPs of a run. Faster than plan(), because it ignores scheduled failures and looks only at the first
/// iterations. Throws like check_settings().
FlopEstimate extrapolate_flops(const Settings& settings, const DataShape& data);

/// Estimates the cost of a run by a dry run, and returns the output of `agon plan --json`:
///   parameters         ProgramNetworks::parameter_counts()
///   flops              flops_json(), and by network those of the forward pass of one sample
///   device             {flops, bytes, launches} of a mean iteration in a single process
///   seconds_simulated  time of the whole run on the simulated machines and links (sim.*)
///   memory             memory_json(), {per_worker, checkpoint_per_worker} for the models of a mean worker,
///                      and {results} for the trained weights that the run saves
///   traffic            {per_iteration, per_exchange: {kind: bytes per worker}, total: {kind: {bytes, messages}},
///                      server, worker}
///   estimated          true if the totals and seconds are not exact, for one of these two reasons
///   extrapolated       true for a long run with many messages
///   steered            true if the program reads values, by which it may decide what it computes and sends
/// A sequence of identical iterations is executed once and multiplied. `every_iteration` turns this off, for tests.
/// Throws like check_settings().
nlohmann::json plan(const Settings& settings, const DataShape& data, bool every_iteration = false);

/// Returns the FLOPs of a mean iteration: per_iteration for all participants together, server_per_iteration, and
/// worker_per_iteration and generator_at_worker_per_iteration for the busiest worker.
nlohmann::json flops_json(const CommStats& comm_stats, int64_t iterations);

/// Returns the memory in bytes of a context on which an algorithm has run: {weights, gradients, moments, activations,
/// data, total}.
nlohmann::json memory_json(const TrainContext& context, const DataShape& data);

/// Estimates the bytes that a run in one process requests on `device`, by a dry run. Adds to memory_json():
///   buffers     batches, feedback and messages
///   evaluation  sampling and scoring, as with eval.extractor = "random"
///   workspace   of a GPU's libraries; excludes the memory of the driver and of the libraries' code
///   cudnn       the limit of cuDNN's workspace, if a GPU may use it
///   streamed    the samples, if a GPU has no room for them; they are then not a part of data and total
/// Throws like check_settings().
nlohmann::json plan_memory(const Settings& settings, const DataShape& data, const DeviceProperties& device);

/// Returns a warning if plan_memory() exceeds the memory of the GPU or the host, with a batch size that fits if there
/// is one; or else "". Assumes that the `ranks` need equal shares of it.
std::string memory_warning(const Settings& settings, const DataShape& data, const DeviceProperties& device,
                           int ranks = 1);

/// Logs on rank 0 the memory_warning() for a run on the `processes`, if there is one.
void warn_about_memory(const Settings& settings, const DataShape& data, const Communicator& processes);

}  // namespace agon
