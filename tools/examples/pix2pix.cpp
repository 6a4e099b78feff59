// pix2pix (Isola et al. 2017) with a discriminator at each hospital, as in AsynDGAN (Chang et al. 2020). The server
// gets the conditions and gradients, but no images. This is no privacy guarantee: the gradient of the L1 loss tells
// much about them. The condition is the image's partner in a pair, or else its mask.
//   pix2pix train --data facades --paired right --size 64        See docs/how-to/own-binary.md.
#include "tools/program.h"

using namespace agon;

struct Options {
  Keys keys;
  int64_t width = keys.integer("algorithm.width", 16, {1, 1024}, "Channels of the networks' first layers.");
  double l1_weight = keys.number("algorithm.l1_weight", 10, {0}, "Weight of the L1 loss.");
};

// Returns a convolution that halves or doubles the size.
std::string conv(const char* type, int64_t channels) {
  return fmt::format("{} {} kernel_size=4 stride=2 padding=1 bias=false", type, channels);
}

std::shared_ptr<const Network> unet(const Shape& condition, int64_t channels, int64_t w) {
  std::vector<std::string> layers;
  for (const int level : {0, 1, 2})
    layers.push_back(conv("conv2d", w << level) + fmt::format("; batch_norm; leaky_relu 0.2 name=down{}", level));
  for (const int level : {1, 0})
    layers.push_back(conv("conv_transpose2d", w << level) +
                     fmt::format("; batch_norm; relu name=up{0}; cat inputs=up{0},down{0}", level));
  layers.push_back(conv("conv_transpose2d", w) +
                   fmt::format("; relu; conv2d {} kernel_size=3 padding=1; tanh", channels));
  return sequential("generator", condition, layers);
}

std::shared_ptr<const Network> patch_discriminator(const Shape& image, const Shape& condition, int64_t w) {
  return make_network("discriminator", {{"image", image}, {"condition", condition}},
                      {"cat inputs=image,condition", conv("conv2d", w), "leaky_relu 0.2", conv("conv2d", 2 * w),
                       "instance_norm; leaky_relu 0.2; conv2d 1 kernel_size=4 padding=1"});
}

class Pix2pix : public Program {
 public:
  using Program::Program;

  void iterate() override {
    const Samples real = data.next();
    const Value c = condition_of(real), fake = world.scatter(G(world.gather(c)));
    D.step((bce_with_logits(D(real.images, c), 1) + bce_with_logits(D(fake.detach(), c), 0)) / 2);
    G.step(bce_with_logits(D(fake, c), 1) + own.l1_weight * l1.add(l1_loss(fake, real.images)));
  }

  // Shows the first channel of each condition above its image.
  Value samples() override {
    const Value c = world.gather(condition_of(data.next()));
    return cat({c.narrow(Dim::kChannels, 0, 1).expand(c.batch(), image), G(c)}, Dim::kHeight);
  }

  std::vector<Model> results() override { return {G}; }

 private:
  static Value condition_of(const Samples& real) { return real.conditions.defined() ? real.conditions : real.masks; }

  Shape condition_shape() const {
    const Shape shape = data.condition_shape().value_or(Shape{image.height, image.width, data.mask_channels()});
    if (shape.channels == 0 || shape.height != image.height || shape.width != image.width)
      fail(ErrorCode::kData,
           "expected images with masks or conditions of their size; see --masks, --conditions and --paired");
    return shape;
  }

  const Options own = options<Options>();
  const DataLoader data = data_loader();
  const Shape image = data.shape(), condition = condition_shape();
  const ModelOptions adam{.optimizer = {.learning_rate = 5e-4}, .init = Init::kNormal};
  const Model G = world.server_model(unet(condition, image.channels, own.width), adam);
  const Model D = world.worker_model(patch_discriminator(image, condition, own.width), adam);
  const Metric l1 = world.add_metric("l1");
};

const AlgorithmKind kProgram{
    "pix2pix", "Train a GAN that turns masks or other conditions into images.",
    keys_of<Options>({{"run.iterations", "4000"}, {"world.workers", "4"}, {"algorithm.batch_size", "3"}}),
    make<Pix2pix>};

const AlgorithmRegistration registration{kProgram};  // This line lets the same file be a plugin.

int main(int argc, char** argv) { return run_program<Pix2pix>(argc, argv, kProgram); }
