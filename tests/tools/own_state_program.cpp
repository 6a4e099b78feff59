// A program whose state can be read off its results, for own_state_test.py. Each worker's model "head" has weights of
// 1000.25 + its number, which no step changes, and the model "count" holds how often that worker has iterated, from a
// buffer that starts at 100. Only the model "trunk" is sent.
#include "tools/program.h"

using namespace agon;

struct Options {
  Keys keys;
  bool shares_head = keys.flag("algorithm.shares_head", false, "Whether the head is averaged, too.");
};

class OwnStateProgram : public Program {
 public:
  using Program::Program;

  void iterate() override {
    const auto marks = [&](int64_t worker) { return std::vector(kWeights, 1000.25f + static_cast<float>(worker)); };
    if (world.iteration() == 1) head.set_weights(world.from_workers(1, head.weights().shape(), marks));
    trace().mark_change_at(2);
    iterations_done.set(iterations_done.get() + 1);
    count.set_weights(full_like(count.weights(), 0) + iterations_done.get());
    const Value real = data.next().images;
    step({trunk, adapter}, mse_loss(adapter(trunk(real)), real));
    world.average(trunk);
    if (own.shares_head) world.average(head);
  }

  std::vector<Model> results() override { return {trunk, head, count, adapter}; }

 private:
  static constexpr int64_t kWeights = 64;

  Model constant(const std::string& name) {
    return world.worker_model(sequential(name, {}, {fmt::format("linear {} bias=false", kWeights)}), {.trains = false});
  }

  const Options own = options<Options>();
  const DataLoader data = data_loader();
  const Model trunk = world.worker_model(sequential("trunk", data.shape(), {"linear 2"}));
  const Model adapter = world.worker_model(sequential("adapter", data.shape(), {"linear 4; batch_norm; linear 2"}));
  const Model head = constant("head"), count = constant("count");
  const Variable iterations_done = world.register_buffer("iterations", world.full(1, {}, 100, Place::kWorkers));
};

int main(int argc, char** argv) {
  const auto keys = keys_of<Options>(
      {{"run.iterations", "20"}, {"data.path", "\"ring\""}, {"run.threads", "1"}, {"world.workers", "3"}});
  return run_program<OwnStateProgram>(argc, argv, {"own-state", "Keep state on each worker.", keys});
}
