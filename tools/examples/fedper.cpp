// Personalized generators, after FedPer (Arivazhagan et al. 2019). The workers average the first layers of their
// generators. Each keeps the last layer and its discriminator, which never leave it.
#include "tools/program.h"

using namespace agon;

constexpr Shape kLatent{.channels = 32};
constexpr Shape kHidden{.channels = 128};

/// Returns the last layer of a generator of `image`.
std::shared_ptr<const Network> head_for(const Shape& image) {
  return sequential("head", kHidden,
                    {fmt::format("linear {}; tanh; reshape height={} width={} channels={}", image.size(), image.height,
                                 image.width, image.channels)});
}

class FedPer : public Program {
 public:
  using Program::Program;

  void iterate() override {
    const Value real = data.next().images;
    const Value fake = head(trunk(world.randn(real.batch(), kLatent, Place::kWorkers)));
    D.step(d_loss.add(bce_with_logits(D(real), 1) + bce_with_logits(D(fake.detach()), 0)));
    step({trunk, head}, g_loss.add(bce_with_logits(D(fake), 1)));
    if (world.every(5)) world.average(trunk);
  }

  std::vector<Model> generator_models() override { return {trunk, head}; }
  std::vector<Model> results() override { return {trunk, head}; }

 private:
  const DataLoader data = data_loader();
  const ModelOptions adam{.optimizer = {.learning_rate = 5e-4, .beta1 = 0.5}};
  const std::string hidden = fmt::format("linear {}; leaky_relu 0.2", kHidden.channels);
  const Model trunk = world.worker_model(sequential("trunk", kLatent, {hidden, hidden}), adam);
  const Model head = world.worker_model(head_for(data.shape()), adam);
  const Model D = world.worker_model(sequential("discriminator", data.shape(), {"flatten", hidden, "linear 1"}), adam);
  const Metric d_loss = world.add_metric(kDiscriminatorLoss), g_loss = world.add_metric(kGeneratorLoss);
};

int main(int argc, char** argv) {
  const std::vector<Settings::Option> keys{
      {"run.iterations", "5000"}, {"world.workers", "3"}, {"algorithm.batch_size", "32"}};
  return run_program<FedPer>(argc, argv,
                             {"fedper", "Train personalized generators that share their first layers.", keys});
}
