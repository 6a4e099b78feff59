// Tells from a run's cost trace which workers have trained, and how much. The trace is the same on every rank.
#pragma once

#include "algorithms/core/program.h"
#include "algorithms/generator/generator.h"
#include "algorithms/train/observer.h"

namespace agon {

/// Fills in Summary::worker_steps, site_steps, left_out and min_iterations. Steps of the teacher do not count.
///
/// A worker's data have reached the result once it has computed something and, for a built-in generator, either holds
/// that generator or has sent a model, gradients or feedback.
void add_participation(const TrainContext& context, const Program& program, const DataSource& data, Summary& summary);

/// Tells `generator` which images, sites and classes have reached it so far; see Generator::set_trained_on().
void record_participation(const TrainContext& context, const DataSource& data, Generator& generator);

}  // namespace agon
