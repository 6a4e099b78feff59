#pragma once

#include <nlohmann/json_fwd.hpp>

#include "algorithms/core/context.h"

namespace agon {

/// Throws Error as the Trainer would for settings that do not fit, as far as the data's shape tells. With the data it
/// also checks generator.init_from and what sites have.
void check(const Settings& settings, const DataShape& data);
void check(const Settings& settings, const DataSource& data);
/// Makes some iterations on a device that only counts, for errors that show only there. Returns the longest interval,
/// in iterations, at which something happened in them; 0: nothing did.
int64_t try_some(const Settings& settings, const DataShape& data, int64_t iterations = 1);

/// Forecasts what a run needs and sends: makes its iterations on a device that only counts.
///   parameters {generator, embedding, discriminator}
///   flops {generator, discriminator: forward pass of one sample; and work_json()}
///   device {flops, bytes, launches}: all operations of a mean iteration, for the time that it takes in one process
///   privacy {epsilon, delta}, of a private run
///   seconds_simulated: of the whole run, on the machines and links of the keys network.*
///   memory {kind: bytes} of weights, gradients, moments, activations, data, total
///   traffic {per_iteration: {kind: bytes per worker}, per_exchange: {...}, total: {kind: {bytes, messages}}, server,
///   worker}
/// Iterations between two exchanges are alike, so that one of them is made and counts for all. Of a long run with many
/// messages only a part is made: totals and seconds are then estimates, and "estimated" is true.
/// With `all` every iteration is made, for comparison.
/// Throws Error as the Trainer would for settings that do not fit.
nlohmann::json plan(const Settings& settings, const DataShape& data, bool all = false);

/// Floating-point operations of a mean iteration {per_iteration: of all participants; server_per_iteration,
/// worker_per_iteration, generator_at_worker_per_iteration: of the worker that does most}.
nlohmann::json work_json(const CommStats& comm_stats, int64_t iterations);

/// The memory of a stage on which an algorithm has run.
nlohmann::json memory_json(const TrainContext& context, const DataShape& data);

}  // namespace agon
