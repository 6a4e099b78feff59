#pragma once

#include "algorithms/coevolution/fitness.h"

namespace agon {

/// Returns the generator's loss for this epoch: in each cell, a random one of three (Toutouh, Hemberg & O'Reilly 2019).
Term::Loss draw_mustangs_loss(World& world, const FitnessEvaluator& fitness_evaluator);

}  // namespace agon
