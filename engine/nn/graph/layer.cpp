#include "engine/nn/graph/layer.h"

namespace agon {

LayerContext LayerContext::at_primal() const {
  LayerContext c = *primal;
  c.dy = dy;
  c.dinputs = dinputs;
  c.dx = dx;
  return c;
}

}  // namespace agon
