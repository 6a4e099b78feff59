// Registers a layer with a kernel of its own, checks its gradients, counts a dry run, and fits a curve with it.
//   own_kernel [DEVICE]
#include <sine.h>

#include "engine/engine.h"
#include "engine/nn/graph/layer.h"
#include "engine/sim/comm_stats.h"

using namespace agon;

class Sine final : public Layer {
 public:
  explicit Sine(const LayerSpec& spec) : omega_(static_cast<float>(spec.number("omega", 1))) {}
  Shape output(const Shape& in) const override { return in; }
  void forward(const LayerContext& c) const override {
    c.launch(SineKernel{c.x.size_per_replica(), omega_, c.x.block(), {}, c.y.block()});
  }
  void backward(const LayerContext& c) const override {
    c.launch(SineKernel{c.x.size_per_replica(), omega_, c.x.block(), c.dy.block(), c.dx.block()});
  }

 private:
  float omega_;
};

const LayerRegistration registration{{"sine", {"omega"}, "Applies sin(omega x).", make_layer<Sine>}};

int main(int argc, char** argv) try {
  const auto device = open_device(argc > 1 ? argv[1] : "auto");
  const auto siren = sequential("siren", {.channels = 1}, {"linear 16; sine 3; linear 1"});
  gradcheck(device, siren);

  for (const auto& where : {meta_device(), device}) {
    World world(where, /*workers=*/2, /*seed=*/1);
    Model f = world.worker_model(siren, {.optimizer = {.learning_rate = 0.01}, .init = Init::kTorch});
    Value loss;
    while (world.next_iteration(200)) {
      const Value x = 2 * world.rand(16, {}, Place::kWorkers) - 1;
      f.step(loss = mse_loss(f(x), x.square()));
    }
    world.print("{} FLOPs, loss {:.5f}\n", world.comm_stats().flops(), loss.item());
  }
} catch (const Error& error) {
  fmt::print(stderr, "{}\n", error.what());
  return error.exit_code();
}
