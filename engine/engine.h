// The header to include in a training loop of one's own. See docs/how-to/own-binary.md.
#pragma once

#include "engine/autograd/inference.h"
#include "engine/autograd/losses.h"
#include "engine/distributed/world.h"
#include "engine/nn/graph/gradcheck.h"
