// A conditional GAN for program_tools_test.py, whose losses choose the workers and weight the average. Its generator is
// a trunk on the server and a head on each worker, and its two kinds of discriminator live on some workers only.
#include "tools/program.h"

using namespace agon;

constexpr Shape kLatent{.channels = 4};
constexpr Shape kHidden{.channels = 6};

class Steered : public Program {
 public:
  using Program::Program;

  void iterate() override {
    const Samples real = data.next();
    const Value features = world.broadcast(trunk(world.randn(real.images.batch(), kLatent))).detach();
    const auto loss_of = [&](const Model& D, int64_t parity) {
      std::vector<int64_t> holders = workers().owners();
      std::erase_if(holders, [&](int64_t worker) { return worker % 2 != parity; });
      return world.on(holders, [&] {
        const Value fake = head(features, real.labels);
        const Value loss = bce_with_logits(D(real.images), 1) + bce_with_logits(D(fake.detach()), 0);
        D.step(loss);
        head.step(bce_with_logits(D(fake), 1));
        return loss;
      });
    };
    const Value even_loss = loss_of(even, 0);
    const std::vector<float> losses = (even_loss + loss_of(odd, 1)).to_host();
    if (std::getenv("CHOOSES_NOBODY")) Mixing::average(1, {losses.front() - 1});
    // The workers with losses above the first one's count by their losses, and the others send nothing. In a dry
    // run, all weights are 0.
    std::vector<double> weights;
    for (const float loss : losses) weights.push_back(loss >= losses.front() ? std::abs(loss - 1) : 0);
    const Value mean = world.average(head.weights().detach(), weights, {.name = "heads"});
    head.set_weights((head.weights().detach() + world.broadcast(mean, {.name = "means"})) / 2);
  }

  std::vector<Model> generator_models() override {
    return std::getenv("WRONG_ORDER") ? std::vector{head, trunk} : std::vector{trunk, head};
  }
  std::vector<Model> results() override { return {trunk, head, even, odd}; }

 private:
  /// Returns a discriminator on the workers whose number has this `parity`.
  Model discriminator(const char* name, int64_t parity, const char* hidden) {
    std::vector<int64_t> holders;
    for (int64_t worker = parity; worker < workers().workers(); worker += 2) holders.push_back(worker);
    return world.worker_model(sequential(name, data.shape(), {hidden, "relu; linear 1"}), {}, holders);
  }

  const DataLoader data = data_loader();
  const Model trunk = world.server_model(sequential("trunk", kLatent, {"linear 6 name=h; tanh name=t; add inputs=h,t"}),
                                         {.trains = false});
  const Model head = world.worker_model(
      sequential("head", kHidden, {"concatenate_class 8; linear 6 name=h; add inputs=h,input; linear 2"}));
  const Model even = discriminator("even", 0, "linear 16"), odd = discriminator("odd", 1, "linear 400");
};

int main(int argc, char** argv) {
  const std::vector<Settings::Option> keys{
      {"run.iterations", "12"}, {"data.path", "\"ring\""}, {"world.workers", "4"}, {"run.threads", "1"}};
  return run_program<Steered>(argc, argv, {"steered", "Let losses steer.", keys});
}
