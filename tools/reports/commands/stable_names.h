// The commands, flags, keys and presets that stay compatible (docs/reference/compatibility.md). `agon reference` marks
// all others as experimental. Names are separated by spaces.
#pragma once

#include <string_view>

namespace agon::cli {

/// Names a stable command and its stable flags. Its positional arguments are stable too, and so are the flags of
/// add_read_options() whose keys are.
struct StableCommand {
  std::string_view name;
  std::string_view flags;
};

/// Lists the stable commands.
inline constexpr StableCommand kStableCommands[] = {
    {"agon", "--version"},
    {"agon train",
     "--set --plugin --data --workers --minutes --device --seed --iterations --json --out --resume --quiet"},
    {"agon launch", "--ranks --over"},
    {"agon plan", "--set --plugin --data --workers --minutes --device --seed --iterations --json"},
    {"agon data", ""},
    {"agon data convert", "--force"},
    {"agon data info", ""},
    {"agon data preview", "--out --force"},
    {"agon sample", "--count --labels --latents --interpolate --truncation --out --seed --device --force"},
    {"agon eval", "--data --extractor --save-stats --samples --seed --device --json --force"},
    {"agon export", "--out --force"},
    {"agon presets", "--all"},
    {"agon info", ""},
};

/// Lists the stable keys, which include all that the stable presets set.
inline constexpr std::string_view kStableKeys =
    "run.checkpoint_every run.device run.evaluate_every run.iterations run.log_every run.minutes run.precision "
    "run.sample_every run.seed run.tflop run.threads "
    "world.crash_every world.timeout world.transport world.workers "
    "data.alpha data.channels data.classes data.conditions data.fraction data.hold_out data.images data.labels "
    "data.masks data.partition data.path data.resize data.sites data.size data.skew data.skip_bad data.window "
    "gan.conditional gan.latent_dim gan.loss gan.shared_init "
    "generator.beta1 generator.beta2 generator.ema_decay generator.epsilon generator.init generator.init_from "
    "generator.layers generator.learning_rate generator.net generator.optimizer generator.schedule "
    "generator.weight_clip "
    "discriminator.beta1 discriminator.beta2 discriminator.epsilon discriminator.init discriminator.init_from "
    "discriminator.layers discriminator.learning_rate discriminator.net discriminator.optimizer discriminator.penalty "
    "discriminator.penalty_weight discriminator.schedule discriminator.weight_clip "
    "algorithm.attack algorithm.attack_scale algorithm.batch_size algorithm.byzantine_workers "
    "algorithm.client_fraction algorithm.compress_feedback algorithm.generator_steps algorithm.kappa "
    "algorithm.local_steps algorithm.mixture_sigma algorithm.model_bits algorithm.name algorithm.optimizer_state "
    "algorithm.rate_mutation algorithm.rate_probability algorithm.reference_impl algorithm.round_epochs "
    "algorithm.round_iterations algorithm.schedule algorithm.server_batch algorithm.skip_discriminator "
    "algorithm.swap_epochs algorithm.swap_optimizer_state algorithm.topk_fraction algorithm.tournament "
    "algorithm.workers_per_chunk "
    "sim.bandwidth sim.cell_bandwidth sim.fading sim.kind sim.latency sim.server_bandwidth sim.server_flops "
    "sim.spread sim.worker_flops "
    "eval.extended eval.extractor eval.samples eval.size ";

/// Lists the presets of the five papers' figures and tables.
inline constexpr std::string_view kStablePresets =
    // Hardy et al. 2019
    "fl-gan-celeba-cnn fl-gan-cifar10-cnn fl-gan-cifar10-cnn-b100 fl-gan-mnist-cnn fl-gan-mnist-mlp "
    "fl-gan-mnist-mlp-b100 md-gan-celeba-cnn md-gan-cifar10-cnn md-gan-cifar10-cnn-b100 md-gan-cifar10-cnn-crash "
    "md-gan-cifar10-cnn-k1 md-gan-mnist-cnn md-gan-mnist-cnn-crash md-gan-mnist-cnn-k1 md-gan-mnist-mlp "
    "md-gan-mnist-mlp-crash md-gan-mnist-mlp-fig4-server-n1 md-gan-mnist-mlp-fig4-server-n25 "
    "md-gan-mnist-mlp-fig4-server-n25-noswap md-gan-mnist-mlp-fig4-server-n50 md-gan-mnist-mlp-fig4-server-n50-noswap "
    "md-gan-mnist-mlp-fig4-workers-n1 md-gan-mnist-mlp-fig4-workers-n10 md-gan-mnist-mlp-fig4-workers-n10-noswap "
    "md-gan-mnist-mlp-fig4-workers-n25 md-gan-mnist-mlp-fig4-workers-n25-noswap md-gan-mnist-mlp-fig4-workers-n50 "
    "md-gan-mnist-mlp-fig4-workers-n50-noswap md-gan-mnist-mlp-k1 md-gan-mnist-mlp-k3 standalone-celeba-cnn "
    "standalone-cifar10-cnn standalone-cifar10-cnn-b100 standalone-mnist-cnn standalone-mnist-cnn-b100 "
    "standalone-mnist-mlp standalone-mnist-mlp-b100 "
    // Hardy et al. 2018
    "fl-gan-mnist-tfgan fl-gan-mnist-tfgan-n100 fl-gan-mnist-tfgan-n2 gossip-ind-mnist-tfgan "
    "gossip-ind-mnist-tfgan-n100 gossip-mnist-tfgan gossip-mnist-tfgan-n100 local-mnist-tfgan local-mnist-tfgan-n100 "
    "local-mnist-tfgan-n2 standalone-mnist-tfgan "
    // Schmiedlechner et al. 2018
    "lipizzaner-celeba-dcgan lipizzaner-celeba-dcgan-1x1 lipizzaner-celeba-dcgan-2x2 lipizzaner-mnist-mlp "
    "lipizzaner-mnist-mlp-12x12 lipizzaner-mnist-mlp-1x1 lipizzaner-mnist-mlp-2x2 lipizzaner-mnist-mlp-4x4 "
    "lipizzaner-mnist-mlp-5x5 lipizzaner-mnist-mlp-6x6 lipizzaner-mnist-mlp-8x8 "
    // Ren et al. 2021
    "fedgan-celeba-dcgan ren-parallel-celeba-dcgan ren-parallel-cifar10-dcgan ren-parallel-xray-dcgan "
    "ren-serial-celeba-dcgan ren-serial-celeba-dcgan-k1 ren-serial-celeba-dcgan-k20 ren-serial-celeba-dcgan-ratio100 "
    "ren-serial-celeba-dcgan-ratio20 ren-serial-celeba-dcgan-ratio50 ren-serial-cifar10-dcgan ren-serial-xray-dcgan "
    // Davoudi 2019
    "md-gan-mnist-dcgan standalone-mnist-dcgan ";

}  // namespace agon::cli
