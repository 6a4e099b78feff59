// pix2pix (Isola et al. 2017) with a discriminator at each hospital, as in AsynDGAN (Chang et al. 2020). The server
// gets masks and gradients, but no images. This is no privacy guarantee: the gradient of the L1 loss tells much about
// them.
#include <filesystem>

#include "datasets/data_loader.h"

using namespace agon;

constexpr int64_t b = 3;  // samples for each hospital
constexpr double kL1 = 10;

// Returns a convolution that halves or doubles the size.
std::string conv(const char* type, int64_t channels) {
  return fmt::format("{} {} kernel_size=4 stride=2 padding=1 bias=false", type, channels);
}

std::shared_ptr<const Network> unet(const Shape& mask, int64_t channels, int64_t w) {
  std::vector<std::string> layers;
  for (const int level : {0, 1, 2})
    layers.push_back(conv("conv2d", w << level) + fmt::format("; batch_norm; leaky_relu 0.2 name=down{}", level));
  for (const int level : {1, 0})
    layers.push_back(conv("conv_transpose2d", w << level) +
                     fmt::format("; batch_norm; relu name=up{0}; cat inputs=up{0},down{0}", level));
  layers.push_back(conv("conv_transpose2d", w) +
                   fmt::format("; relu; conv2d {} kernel_size=3 padding=1; tanh", channels));
  return sequential("generator", mask, layers);
}

std::shared_ptr<const Network> patch_discriminator(const Shape& image, const Shape& mask, int64_t w) {
  return make_network("discriminator", {{"image", image}, {"mask", mask}},
                      {"cat inputs=image,mask", conv("conv2d", w), "leaky_relu 0.2", conv("conv2d", 2 * w),
                       "instance_norm; leaky_relu 0.2; conv2d 1 kernel_size=4 padding=1"});
}

int main(int argc, char** argv) try {
  if (argc < 2 || !std::filesystem::is_directory(argv[1]))
    fail(ErrorCode::kUsage, "usage: pix2pix SITES [DEVICE [ITERATIONS [WIDTH]]], for a folder of datasets with masks");
  std::vector<std::string> sites;
  for (const auto& entry : std::filesystem::directory_iterator(argv[1])) sites.push_back(entry.path());
  std::ranges::sort(sites);
  World world(open_device(argc > 2 ? argv[2] : "auto"), std::ssize(sites), /*seed=*/1);
  const int64_t iterations = argc > 3 ? std::atoll(argv[3]) : 4000, w = argc > 4 ? std::atoll(argv[4]) : 16;
  DataLoader data = DataLoader::of_sites(world, sites, {.batch_size = b});
  const Samples preview = data.next();

  const Shape image = preview.images.shape(), mask = preview.masks.shape();
  const ModelOptions options{.optimizer = {.learning_rate = 5e-4}, .init = Init::kNormal};
  Model G = world.server_model(unet(mask, image.channels, w), options);
  Model D = world.worker_model(patch_discriminator(image, mask, w), options);

  while (world.next_iteration(iterations)) {
    const Samples real = data.next();
    const Value fake = world.scatter(G(world.gather(real.masks)));
    D.step((bce_with_logits(D(real.images, real.masks), 1) + bce_with_logits(D(fake.detach(), real.masks), 0)) / 2);
    const Value l1 = l1_loss(fake, real.images);
    G.step(bce_with_logits(D(fake, real.masks), 1) + kL1 * l1);
    if (world.iteration() % 200 == 0) world.print("iteration {}: L1 loss {:.3f}\n", world.iteration(), l1.item());
  }

  G.eval();
  const Value masks = world.gather(preview.masks);
  const Value first_class = masks.narrow(Dim::kChannels, 0, 1).expand(masks.batch(), image);
  save_image(world, cat({first_class, G(masks)}, Dim::kBatch), "samples.png", /*columns=*/masks.batch());
  G.save("generator.safetensors");
  D.save("discriminator.safetensors");
} catch (const Error& error) {
  fmt::print(stderr, "{}\n", error.what());
  return error.exit_code();
}
