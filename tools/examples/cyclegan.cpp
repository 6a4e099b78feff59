// CycleGAN (Zhu et al. 2017) between two folders of images, at 64 x 64 pixels and without the pool of earlier samples.
#include "datasets/data_loader.h"

using namespace agon;

constexpr Shape kImage{64, 64, 3};
constexpr double kCycle = 10, kIdentity = 5;  // weights of the losses

// Returns a convolution, followed by instance norm.
std::string block(const char* type, int64_t channels, const char* options) {
  return fmt::format("{} {} {} bias=false; instance_norm", type, channels, options);
}

std::shared_ptr<const Network> generator(const std::string& name, int64_t w) {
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
  layers.push_back("reflection_pad2d 1; conv2d 3 kernel_size=3; tanh");
  return sequential(name, kImage, layers);
}

std::shared_ptr<const Network> patch_discriminator(const std::string& name, int64_t w) {
  const char *const down = "kernel_size=4 stride=2 padding=1", *const relu = "leaky_relu 0.2";
  return sequential(name, kImage,
                    {fmt::format("conv2d {} {}", w, down), relu, block("conv2d", 2 * w, down), relu,
                     block("conv2d", 4 * w, down), relu, "conv2d 1 kernel_size=3 padding=1"});
}

int main(int argc, char** argv) try {
  if (argc < 3) fail(ErrorCode::kUsage, "usage: cyclegan X Y [DEVICE [ITERATIONS [WIDTH]]]");
  World world(open_device(argc > 3 ? argv[3] : "auto"), /*workers=*/1, /*seed=*/1);
  const int64_t iterations = argc > 4 ? std::atoll(argv[4]) : 4000, w = argc > 5 ? std::atoll(argv[5]) : 16;
  const LoaderOptions reading{.batch_size = 1, .size = kImage.height, .channels = kImage.channels};
  DataLoader X(world, argv[1], reading), Y(world, argv[2], reading);

  const LrSchedule decay{LrSchedule::Kind::kLinear, iterations};
  const ModelOptions options{.optimizer = {.learning_rate = 4e-4, .schedule = decay}, .init = Init::kNormal};
  Model G = world.worker_model(generator("G", w), options);  // X to Y
  Model F = world.worker_model(generator("F", w), options);  // Y to X
  Model D_X = world.worker_model(patch_discriminator("D_X", w), options);
  Model D_Y = world.worker_model(patch_discriminator("D_Y", w), options);

  while (world.next_iteration(iterations)) {
    const Value x = X.next().images, y = Y.next().images, fake_y = G(x), fake_x = F(y);
    const Value adversarial = mse_loss(D_Y(fake_y), 1) + mse_loss(D_X(fake_x), 1);
    const Value cycle = l1_loss(F(fake_y), x) + l1_loss(G(fake_x), y);
    step({G, F}, adversarial + kCycle * cycle + kIdentity * (l1_loss(G(y), y) + l1_loss(F(x), x)));
    D_X.step((mse_loss(D_X(x), 1) + mse_loss(D_X(fake_x.detach()), 0)) / 2);
    D_Y.step((mse_loss(D_Y(y), 1) + mse_loss(D_Y(fake_y.detach()), 0)) / 2);
    if (world.iteration() % 200 == 0) world.print("iteration {}: cycle loss {:.3f}\n", world.iteration(), cycle.item());
  }

  std::vector<Value> pairs;  // each image above its translation
  for (int i = 0; i < 12; ++i) {
    const Value image = (i < 6 ? X : Y).next().images;
    pairs.push_back(cat({image, (i < 6 ? G : F)(image).detach()}, Dim::kHeight));
  }
  save_image(world, cat(pairs, Dim::kBatch), "samples.png", /*columns=*/12);
  for (const Model& model : {G, F, D_X, D_Y}) model.save(model.batched().network().name() + ".safetensors");
} catch (const Error& error) {
  fmt::print(stderr, "{}\n", error.what());
  return error.exit_code();
}
