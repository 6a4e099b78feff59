// CycleGAN (Zhu et al. 2017) between two classes of images, without the pool of earlier samples. Several workers
// average their models, as in FedAvg.
//   cyclegan train --data DIR        where DIR has a folder for each of the two classes
#include "tools/program.h"

using namespace agon;

constexpr double kCycle = 10, kIdentity = 5;  // weights of the losses

struct Options {
  Keys keys;
  int64_t width = keys.integer("algorithm.width", 16, {1, 1024}, "Channels of the networks' first layers.");
  int64_t period = keys.integer("algorithm.round_iterations", 10, {1}, "Iterations between averages.", "2");
};

// Returns a convolution, followed by instance norm.
std::string block(const char* type, int64_t channels, const char* options) {
  return fmt::format("{} {} {} bias=false; instance_norm", type, channels, options);
}

std::shared_ptr<const Network> generator(const std::string& name, const Shape& image, int64_t w) {
  const char *const down = "kernel_size=3 stride=2 padding=1", *const up = "kernel_size=4 stride=2 padding=1";
  std::vector<std::string> layers{"reflection_pad2d 3",
                                  block("conv2d", w, "kernel_size=7"),
                                  "relu",
                                  block("conv2d", 2 * w, down),
                                  "relu",
                                  block("conv2d", 4 * w, down),
                                  "relu name=x0"};
  const std::string conv = "reflection_pad2d 1; " + block("conv2d", 4 * w, "kernel_size=3");
  for (int i = 0; i < 3; ++i)  // residual blocks
    layers.push_back(fmt::format("{0}; relu; {0} name=f{1}; add inputs=x{1},f{1} name=x{2}", conv, i, i + 1));
  for (const int64_t channels : {2 * w, w}) layers.push_back(block("conv_transpose2d", channels, up) + "; relu");
  layers.push_back(fmt::format("reflection_pad2d 1; conv2d {} kernel_size=3; tanh", image.channels));
  return sequential(name, image, layers);
}

std::shared_ptr<const Network> patch_discriminator(const std::string& name, const Shape& image, int64_t w) {
  const char *const down = "kernel_size=4 stride=2 padding=1", *const relu = "leaky_relu 0.2";
  return sequential(name, image,
                    {fmt::format("conv2d {} {}", w, down), relu, block("conv2d", 2 * w, down), relu,
                     block("conv2d", 4 * w, down), relu, "conv2d 1 kernel_size=3 padding=1"});
}

class CycleGan : public Program {
 public:
  using Program::Program;

  void iterate() override {
    const Value x = X.next().images, y = Y.next().images, fake_y = G(x), fake_x = F(y);
    const Value adversarial = mse_loss(D_Y(fake_y), 1) + mse_loss(D_X(fake_x), 1);
    const Value cycle = cycle_loss.add(l1_loss(F(fake_y), x) + l1_loss(G(fake_x), y));
    step({G, F}, adversarial + kCycle * cycle + kIdentity * (l1_loss(G(y), y) + l1_loss(F(x), x)));
    D_X.step((mse_loss(D_X(x), 1) + mse_loss(D_X(fake_x.detach()), 0)) / 2);
    D_Y.step((mse_loss(D_Y(y), 1) + mse_loss(D_Y(fake_y.detach()), 0)) / 2);
    if (world.every(own.period))
      for (const Model& model : {G, F, D_X, D_Y}) world.average(model);
  }

  // Shows images above their translations, unless they would leave their sites for that.
  Value samples() override {
    if (has_sites()) return {};
    std::vector<Value> pairs;
    for (int i = 0; i < 8; ++i) {
      const Value image = (i < 4 ? X : Y).next().images;
      pairs.push_back(cat({image, (i < 4 ? G : F)(image)}, Dim::kHeight));
    }
    return cat(pairs, Dim::kBatch);
  }

  std::vector<Model> results() override { return {G, F}; }

 private:
  const Options own = options<Options>();
  const DataLoader X = data_loader(0), Y = data_loader(1);
  const LrSchedule decay{LrSchedule::Kind::kLinear, iterations()};
  const ModelOptions adam{.optimizer = {.learning_rate = 4e-4, .schedule = decay}, .init = Init::kNormal};
  const Model G = world.worker_model(generator("G", X.shape(), own.width), adam);  // X to Y
  const Model F = world.worker_model(generator("F", X.shape(), own.width), adam);  // Y to X
  const Model D_X = world.worker_model(patch_discriminator("D_X", X.shape(), own.width), adam);
  const Model D_Y = world.worker_model(patch_discriminator("D_Y", X.shape(), own.width), adam);
  const Metric cycle_loss = world.add_metric("cycle");
};

const AlgorithmKind kProgram{
    "cyclegan", "Train a GAN that translates between two classes.",
    keys_of<Options>(
        {{"run.iterations", "4000"}, {"world.workers", "1"}, {"algorithm.batch_size", "1"}, {"data.size", "\"64\""}}),
    make<CycleGan>};

const AlgorithmRegistration registration{kProgram};  // This line lets the same file be a plugin.

int main(int argc, char** argv) { return run_program<CycleGan>(argc, argv, kProgram); }
