// StyleGAN2 (Karras et al. 2020a) with adaptive discriminator augmentation (Karras et al. 2020b), data-parallel or as
// MD-GAN. The layers have the names of the authors' modules, so that their state_dicts load.
//   stylegan2 train --data DIR --size 64        See tools/examples/stylegan2.md.
#include <bit>
#include <cmath>
#include <numbers>

#include "tools/program.h"

using namespace agon;

// The defaults are the authors' for 256 pixels.
struct Options {
  Keys keys;
  int64_t channel_base =
      keys.integer("algorithm.channel_base", 16384, {4, 1 << 20}, "Channels of a level, times its side in pixels.");
  int64_t channel_max = keys.integer("algorithm.channel_max", 512, {1, 4096}, "Channels of a level at most.");
  int64_t latent_dim = keys.integer("algorithm.latent_dim", 512, {2, 4096}, "Size of the latents z and w.");
  int64_t mapping_layers = keys.integer("algorithm.mapping_layers", 8, {1, 32}, "Layers of the mapping network.");
  int64_t group_size = keys.integer("algorithm.group_size", 8, {2, 4096}, "Samples of a minibatch standard deviation.");
  double learning_rate = keys.number("algorithm.learning_rate", 0.0025, {0, 1}, "Learning rate of both networks.");
  double gamma = keys.number("algorithm.gamma", 1, {0}, "Weight of the R1 penalty.");
  double ada_kimg = keys.number("algorithm.ada_kimg", 500, {0},
                                "Thousands of images in which ADA's p can go from 0 to 1; 0 turns ADA off.");
  bool md_gan = keys.flag("algorithm.md_gan", false, "Whether the generator is on the server, as in MD-GAN.");
  int64_t swap_every = keys.integer("algorithm.swap_every", 16, {0}, "Iterations between MD-GAN's swaps; 0 for none.");

  int64_t channels(int64_t side) const { return std::clamp<int64_t>(channel_base / side, 1, channel_max); }
};

constexpr int64_t kPathLengthEvery = 4, kR1Every = 16, kAdaEvery = 4;  // iterations
constexpr double kMixingProbability = 0.9, kPathLengthWeight = 2, kPathLengthDecay = 0.01, kAdaTarget = 0.6;
constexpr double kEmaDecay = 0.998;

// Ends a layer with the leaky ReLU, whose gain of sqrt(2) the layer itself applies.
const std::string kActivation = fmt::format("gain={}; leaky_relu 0.2", std::numbers::sqrt2);

// Returns the number of latents w that the generator takes: two for each level.
int64_t count_latents(int64_t side) { return 2 * (std::countr_zero(static_cast<uint64_t>(side)) - 1); }

// Returns the mapping network from "noise" to "ws", which repeats w for each layer, and the synthesis network from
// there to "image".
std::shared_ptr<const Network> generator(const Shape& image, const Options& o) {
  std::vector<std::string> layers{"pixel_norm"};
  for (int64_t i = 0; i < o.mapping_layers; ++i)
    layers.push_back(
        fmt::format("equalized_linear {} lr_multiplier=0.01 name=mapping.fc{} {}", o.latent_dim, i, kActivation));
  layers.push_back(fmt::format("truncation name=mapping; interpolate size=1,{} name=ws", count_latents(image.width)));
  layers.push_back(fmt::format("constant {} name=synthesis.b4", o.channels(4)));

  std::string features = "synthesis.b4", rgb;  // names of the latest ones
  int64_t latent = 0;
  for (int64_t side = 4; side <= image.width; side *= 2) {
    const std::string block = fmt::format("synthesis.b{}", side);
    for (const int i : {0, 1}) {
      if (side == 4 && i == 0) continue;
      const std::string name = fmt::format("{}.conv{}", block, i);
      layers.push_back(fmt::format("modulated_conv2d {} inputs={},ws latent={} upsample={} noise=true name={} {}",
                                   o.channels(side), features, latent++, i == 0, name, kActivation));
      features = name + ".output";
      layers.back() += " name=" + features;
    }
    layers.push_back(
        fmt::format("modulated_conv2d {} inputs={},ws latent={} kernel_size=1 demodulate=false name={}.torgb",
                    image.channels, features, latent, block));
    const std::string sum = side == image.width ? "image" : block + ".image";
    if (side > 4)
      layers.push_back(
          fmt::format("blur up=2 inputs={1} name={0}.skip; add inputs={0}.torgb,{0}.skip name={2}", block, rgb, sum));
    rgb = side > 4 ? sum : block + ".torgb";
  }
  return make_network("generator", {{"noise", {.channels = o.latent_dim}}}, layers, {.twice_differentiable = true});
}

// Returns the residual discriminator. Each block's sum has the factor 1 / sqrt(2), which its two last layers apply.
std::shared_ptr<const Network> discriminator(const Shape& image, const Options& o) {
  const auto conv = [](int64_t channels, int kernel, const std::string& rest) {
    return fmt::format("equalized_conv2d {} kernel_size={} {}", channels, kernel, rest);
  };
  std::vector<std::string> layers{
      conv(o.channels(image.width), 1, fmt::format("name=b{0}.fromrgb {1} name=b{0}.input", image.width, kActivation))};
  for (int64_t side = image.width; side > 4; side /= 2) {
    const int64_t in = o.channels(side), out = o.channels(side / 2);
    layers.insert(
        layers.end(),
        {"blur down=2", conv(out, 1, fmt::format("bias=false gain={} name=b{}.skip", 1 / std::numbers::sqrt2, side)),
         conv(in, 3, fmt::format("padding=1 inputs=b{0}.input name=b{0}.conv0 {1}; blur padding=2", side, kActivation)),
         conv(out, 3, fmt::format("stride=2 name=b{0}.conv1; leaky_relu 0.2 name=b{0}.body", side)),
         fmt::format("add inputs=b{0}.skip,b{0}.body name=b{1}.input", side, side / 2)});
  }
  layers.insert(layers.end(), {fmt::format("minibatch_stddev {}", o.group_size),
                               conv(o.channels(4), 3, "padding=1 name=b4.conv " + kActivation),
                               fmt::format("flatten; equalized_linear {} name=b4.fc {}", o.channels(4), kActivation),
                               "equalized_linear 1 name=b4.out"});
  return make_network("discriminator", {{"image", image}}, layers, {.twice_differentiable = true});
}

class StyleGan2 : public Program {
 public:
  using Program::Program;

  void iterate() override {
    update(G, generator_loss.add(bce_with_logits(D(augment(generate())), 1)));
    if (world.every(kPathLengthEvery)) update(G, kPathLengthEvery * kPathLengthWeight * path_length_penalty());

    const Value real = data.next().images, fake = generate().detach();
    const Value real_logits = train_discriminator(real, fake);
    if (world.every(kR1Every)) update(D, kR1Every * own.gamma / 2 * gradient_penalty(D(augment(real)), real, 0));

    adapt_augmentation(real_logits);
    if (own.md_gan && world.every(own.swap_every)) world.exchange(D);
  }

  Value samples() override { return G_ema(world.randn(own.md_gan ? 32 : 8, z, place)); }
  std::vector<Model> results() override { return {G_ema, D}; }

 private:
  // Takes a step, along the mean gradient of all workers unless they are those of MD-GAN.
  void update(const Model& model, const Value& loss) {
    model.backward(loss);
    if (!own.md_gan) world.all_reduce(model);
    model.step();
  }

  // Takes a step on both batches. Returns the logits of the real one, detached so that the activations are freed.
  Value train_discriminator(const Value& real, const Value& fake) {
    const std::vector<Value> logits = D.each({augment(real), augment(fake)});
    update(D, discriminator_loss.add(bce_with_logits(logits[0], 1) + bce_with_logits(logits[1], 0)));
    return logits[0].detach();
  }

  // Returns the number of samples that the generator makes, so that each worker can get `each`.
  int64_t samples_for(int64_t each) { return own.md_gan ? each * std::ssize(workers().owners()) : each; }

  // Returns a batch of generated images on each worker.
  Value generate() {
    const Value images = synthesis(mixed_latents(samples_for(data.batch_size())));
    return own.md_gan ? world.scatter(images) : images;
  }

  // Returns "ws" with style mixing: from a random layer on, the w of a second z replaces that of the first.
  Value mixed_latents(int64_t count) {
    const std::vector<Value> ws = mapping(world.randn(2 * count, z, place)).chunk(2);
    const Value cutoff = world.rand(1, {}, place) * (latents - 1.0);
    const Value mixes = world.rand(1, {}, place) < kMixingProbability;
    std::vector<Value> is_after_cutoff;
    for (int64_t layer = 0; layer < latents; ++layer) is_after_cutoff.push_back(cutoff < layer);
    return ws[0] + mixes * cat(is_after_cutoff, Dim::kWidth) * (ws[1] - ws[0]);
  }

  // Asks that a step in w changes the image by a constant amount (2020a, section 3.2), on half a batch.
  Value path_length_penalty() {
    const Value ws = mixed_latents(samples_for((data.batch_size() + 1) / 2)), images = synthesis(ws);
    const Value direction = randn_like(images) / image.width;
    const Value lengths = grad(images * direction, ws).norm(kPerSample) / std::sqrt(latents);
    const Value target = (1 - kPathLengthDecay) * path_length.get() + kPathLengthDecay * lengths.mean();
    path_length.set(target);
    return (lengths - target).square().mean();
  }

  Value augment(const Value& images) { return pipeline(images, p.get().expand(images.batch(), {})); }

  // Raises a worker's p while its discriminator is too sure of the real images, and else lowers it (2020b, section 3).
  void adapt_augmentation(const Value& real_logits) {
    if (own.ada_kimg == 0) return;
    const auto sign = [](const Value& x) { return (x > 0) - (x < 0); };
    signs.set(signs.get() + sign(real_logits).mean());
    if (world.every(kAdaEvery)) {
      const double images = kAdaEvery * data.batch_size() * std::ssize(workers().owners());
      p.set((p.get() + images / (1000 * own.ada_kimg) * sign(signs.get() / kAdaEvery - kAdaTarget)).clamp(0, 1));
      signs.set(full_like(signs.get(), 0));
    }
    probability.add(p.get());
  }

  // Returns Adam's options for a network that takes an additional step for its penalty `every` so many iterations.
  ModelOptions lazy_adam(int64_t every) const {
    const double c = every / (every + 1.0);
    return {.optimizer = {.learning_rate = c * own.learning_rate, .beta1 = 0, .beta2 = std::pow(0.99, c)}};
  }

  Shape square_images() const {
    const Shape shape = data.shape();
    if (shape.height != shape.width || shape.width < 8 || !std::has_single_bit(static_cast<uint64_t>(shape.width)))
      fail(ErrorCode::kData, "expected square images of 8, 16, 32, ... pixels, got {}; pass such a --size",
           shape.text());
    return shape;
  }

  Model augmentation_model() {
    const Model model =
        world.worker_model(make_network("augmentation", {{"image", image}, {"p", {}}},
                                        {"adaptive_augment inputs=image,p"}, {.twice_differentiable = true}),
                           {.trains = false});
    model.train();
    return model;
  }

  const Options own = options<Options>();
  const DataLoader data = data_loader();
  const Shape image = square_images(), z{.channels = own.latent_dim};
  const int64_t latents = count_latents(image.width);
  const Place place = own.md_gan ? Place::kServer : Place::kWorkers;  // of the generator

  const Model G = own.md_gan ? world.server_model(generator(image, own), lazy_adam(kPathLengthEvery))
                             : world.worker_model(generator(image, own), lazy_adam(kPathLengthEvery));
  const Model G_ema = world.ema_model(G, kEmaDecay);
  const Model D = world.worker_model(discriminator(image, own), lazy_adam(kR1Every));
  const Model pipeline = augmentation_model();
  const std::function<Value(const Value&)> mapping = G.part("noise", "ws"), synthesis = G.part("ws");

  const Variable path_length = world.register_buffer("path length", world.full(1, {}, 0, place));
  const Variable p = world.register_buffer("p", world.full(1, {}, 0, Place::kWorkers));
  const Variable signs = world.register_buffer("signs", world.full(1, {}, 0, Place::kWorkers));
  const Metric generator_loss = world.add_metric(kGeneratorLoss),
               discriminator_loss = world.add_metric(kDiscriminatorLoss), probability = world.add_metric("p");
};

const AlgorithmKind kProgram{
    "stylegan2", "Train StyleGAN2-ADA.",
    keys_of<Options>({{"run.iterations", "20000"}, {"world.workers", "4"}, {"algorithm.batch_size", "8"}}),
    make<StyleGan2>};

const AlgorithmRegistration registration{kProgram};  // This line lets the same file be a plugin.

int main(int argc, char** argv) { return run_program<StyleGan2>(argc, argv, kProgram); }
