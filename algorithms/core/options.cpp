#include "algorithms/core/options.h"

#include <nlohmann/json.hpp>

#include "algorithms/privacy/dp_sgd.h"
#include "engine/nn/network.h"

namespace agon {
namespace {

std::vector<Settings::Option> player_options(const std::string& network) {
  const auto key = [&](const char* name) { return network + "." + name; };
  return {
      {key("net"), "\"mnist-mlp\"", "a named network (agon info lists them); layers, if given, take its place"},
      {key("layers"), "[]",
       "its own layers: [\"dense 512\", \"leaky_relu 0.2\", {layer = \"conv2d\", filters = 16, kernel = 3}, ...]"},
      {key("init"),
       "\"glorot\"",
       "initial weights: Keras' glorot, PyTorch's, or N(0, 0.02)",
       {"glorot", "torch", "normal"}},
      {key("optimizer"), "\"adam\"", "how weights follow gradients", {"adam", "sgd", "rmsprop"}},
      {key("learning_rate"), "2e-4", "step size"},
      {key("beta1"), "0.5", "Adam: decay of the first moment"},
      {key("beta2"), "0.999", "Adam: decay of the second moment"},
      {key("epsilon"), "1e-8", "Adam, RMSprop: added to the denominator"},
      {key("momentum"), "0.0", "SGD: momentum"},
      {key("clip"), "0.0", "weights are clipped to +-clip after each step (WGAN); 0: never"},
      {key("schedule"),
       "\"constant\"",
       "the learning rate: constant, or falling to 0 at run.iterations",
       {"constant", "linear", "cosine"}},
      {key("warmup"), "0", "iterations in which the learning rate rises from 0"},
  };
}

std::vector<Settings::Option> sim_keys() {
  return {
      {"sim.kind",
       "\"links\"",
       "where simulated time passes: cables, or the radio cell of Ren et al. (2021, section IV)",
       {"links", "cell"}},
      {"sim.worker_flops", "1e11", "floating-point operations per second of a worker"},
      {"sim.server_flops", "1e12", "and of the server"},
      {"sim.spread", "0.0", "workers are faster or slower by up to this share, for the whole run"},
      {"sim.straggler_chance", "0.0", "probability that a worker is slow in an iteration"},
      {"sim.straggler_slowdown", "10.0", "how many times slower it is then"},
      {"sim.bandwidth", "1e8", "of a worker's cable, bit/s in each direction"},
      {"sim.server_bandwidth", "1e9", "of the server's"},
      {"sim.latency", "5e-3", "of a message through cables, seconds"},
      {"sim.cell_radius", "300.0", "meters; devices are spread evenly over the disc around the server"},
      {"sim.cell_bandwidth", "1e7", "Hz, shared by those who send at the same time"},
      {"sim.noise_density", "-174.0", "cell: dBm/Hz"},
      {"sim.device_power", "24.0", "cell: dBm"},
      {"sim.server_power", "46.0", "cell: dBm"},
      {"sim.fading", "false", "cell: Rayleigh fading, channels vary from iteration to iteration"},
  };
}

}  // namespace

std::vector<Settings::Option> run_options() {
  std::vector<Settings::Option> options = {
      {"run.iterations", "50000", "global iterations I: updates of the generator; at most 999999999"},
      {"run.seed", "1", "everything random follows from it"},
      {"run.device", "\"auto\"",
       "auto, cpu, cuda or cuda:K; cuda is, of several processes on a machine, each one's own"},
      {"run.precision",
       "\"fp32\"",
       "fp32, or bf16 or tf32 (GPUs; fp32 elsewhere) for the products of dense and convolution layers",
       {"fp32", "tf32", "bf16"}},
      {"run.threads", "0", "CPU threads; 0: all cores. Results do not depend on it"},
      {"run.plugins", "[]", "a record of the libraries that --plugin has opened; only the command line opens them"},
      {"run.evaluate_every", "1000", "iterations between scores; 0: never"},
      {"run.log_every", "100", "iterations between log lines; losses are checked for NaN there; 0: never"},
      {"run.sample_every", "1000", "iterations between sample images; 0: only at the end"},
      {"run.checkpoint_every", "5000",
       "iterations between checkpoints; there is also one about every minute (large ones: less often), and at the end"},
      {"run.keep_checkpoints", "2", "how many of the newest checkpoints are kept"},
      {"world.workers", "10", "how many workers"},
      {"world.server",
       "\"auto\"",
       "the server among several processes: with workers, or alone in the first; auto: alone if there is one more "
       "process than workers",
       {"auto", "shared", "alone"}},
      {"world.ranks", "[]", "the process of each worker, [0, 0, 1, 2, ...]; []: spread evenly, as world.server says"},
      {"world.transport",
       "\"auto\"",
       "how what GPUs have made gets to other processes: through the host's memory, or from GPU to GPU by NCCL; auto: "
       "NCCL if every process has a GPU of its own",
       {"auto", "host", "nccl"}},
      {"world.timeout", "10.0", "of several processes, one that does not answer for so many seconds counts as lost"},
      {"world.crash_every",
       "0",
       "fail-stop of a random worker every so many iterations; \"auto\": I/N (section V.B.3)",
       {"auto"}},
      {"world.crash", "[]", "fail-stops at fixed times, [\"iteration:worker\", ...], workers from 0"},
      {"world.join", "[]", "workers that join, [\"iteration:worker\", ...], with a copy of a living worker's models"},
      {"data.path", "\"\"", "what --data names: a file, a folder, or strokes, ring, grid"},
      {"data.sites", "\"\"",
       "a folder with a file or folder for each site: workers have these data, and data.path is only to score with"},
      {"data.partition", "\"iid\"", "how data are dealt to workers", partition_kinds()},
      {"data.skew", "0.0", "of partition \"skew\", percent: 0 balanced, 100 all of a class at one worker"},
      {"data.alpha", "0.5", "of \"dirichlet\" and \"quantity\": the smaller, the less alike the workers' shards"},
      {"data.smallest_shard", "10", "of \"dirichlet\" and \"quantity\": samples that every worker gets at least"},
      {"data.shards_per_worker", "2", "of \"shards\": pieces of the data sorted by class that each worker gets"},
      {"data.fraction", "1.0", "of \"diet\": the share of all data that each worker draws for itself"},
      {"gan.latent_dim", "100", "length of the generator's noise vector"},
      {"gan.conditional",
       "\"auto\"",
       "class labels for both players (ACGAN); auto: if the data have them",
       {"auto", "yes", "no"}},
      {"gan.loss",
       "\"non-saturating\"",
       "the game: minimax is the MD-GAN paper's log(1 - D); relativistic compares each generated sample with a real "
       "one",
       {"non-saturating", "minimax", "least-squares", "hinge", "wasserstein", "relativistic"}},
      {"gan.shared_init", "true", "all workers start from the same weights"},
  };
  for (const char* network : {"generator", "discriminator"})
    for (Settings::Option& option : player_options(network)) options.push_back(std::move(option));
  options.push_back({"generator.ema_decay", "0.0",
                     "decay of the generator's running average, which scores, images and exports then use; 0: none. "
                     "Less at first: 0.999 is reached after 16,384 iterations"});
  options.push_back({"generator.init_from", "\"\"", "a generator.safetensors to start from"});
  options.push_back(
      {"discriminator.penalty",
       "\"none\"",
       "on its slope: squared at real samples (r1), at generated ones (r2), at both, or its distance from 1 "
       "between them (wgan-gp)",
       {"none", "r1", "r2", "r1r2", "wgan-gp"}});
  options.push_back({"discriminator.penalty_weight", "10.0", "gamma of r1 and r2, lambda of wgan-gp"});
  options.push_back({"discriminator.penalty_every", "1",
                     "iterations from one penalty to the next, which then weighs as many times more (StyleGAN2: 16)"});
  for (Settings::Option& option : sim_keys()) options.push_back(std::move(option));
  for (Settings::Option& option : DpSgd::options()) options.push_back(std::move(option));
  options.push_back({"algorithm.name", "\"md-gan\"", "which algorithm"});
  options.push_back({"algorithm.batch_size", "10", "b: samples in a batch"});
  options.push_back({"algorithm.local_steps", "1", "L: discriminator steps per iteration"});
  return options;
}

int64_t iterations_of(const Settings& settings) { return settings.integer("run.iterations", 1, 999'999'999); }

PartitionOptions partition_options(const Settings& settings) {
  if (settings.text("data.partition") == "diet" && settings.number("privacy.noise_multiplier") > 0 &&
      settings.integer("world.workers") > 1)
    fail(ErrorCode::kUsage,
         "data.partition \"diet\" gives a sample to several workers, and privacy.noise_multiplier counts it at one");
  return {.kind = settings.text("data.partition"),
          .skew = settings.number("data.skew", 0, 100),
          .alpha = settings.number("data.alpha", 1e-6, 1e6),
          .smallest_shard = settings.integer("data.smallest_shard", 1),
          .shards_per_worker = settings.integer("data.shards_per_worker", 1),
          .share = settings.number("data.fraction", 1e-9, 1),
          .seed = static_cast<uint64_t>(settings.integer("run.seed", 0))};
}

OptimizerOptions optimizer_options(const Settings& settings, const std::string& network) {
  const auto number = [&](const char* name, double min, double max) {
    return settings.number(network + "." + name, min, max);
  };
  constexpr double kBelowOne = 1.0 - 1e-7;  // as a float, too
  const int64_t iterations = iterations_of(settings);
  return {.kind = settings.text(network + ".optimizer"),
          .learning_rate = number("learning_rate", 0, 1e3),
          .beta1 = number("beta1", 0, kBelowOne),
          .beta2 = number("beta2", 0, kBelowOne),
          .epsilon = number("epsilon", 1e-30, 1),
          .momentum = number("momentum", 0, kBelowOne),
          .clip = number("clip", 0, 1e6),
          .schedule = settings.choice<OptimizerOptions::Schedule>(network + ".schedule"),
          .warmup = settings.integer(network + ".warmup", 0, iterations),
          .last = iterations};
}

LinkSimulator::Options sim_options(const Settings& settings) {
  const auto number = [&](const char* name, double min, double max) {
    return settings.number(std::string("sim.") + name, min, max);
  };
  constexpr double kLimit = 1e18, kDecibels = 500;
  return {.kind = settings.choice<LinkSimulator::Kind>("sim.kind"),
          .worker_flops = number("worker_flops", 1, kLimit),
          .server_flops = number("server_flops", 1, kLimit),
          .spread = number("spread", 0, 0.99),
          .straggler_chance = number("straggler_chance", 0, 1),
          .straggler_slowdown = number("straggler_slowdown", 1, 1e6),
          .deadline = settings.has("sim.deadline") ? number("deadline", 0, 1e9) : 0,
          .bandwidth = number("bandwidth", 1, kLimit),
          .server_bandwidth = number("server_bandwidth", 1, kLimit),
          .latency = number("latency", 0, 1e6),
          .cell_radius = number("cell_radius", 1, 1e6),
          .cell_bandwidth = number("cell_bandwidth", 1, kLimit),
          .noise_density = number("noise_density", -kDecibels, kDecibels),
          .device_power = number("device_power", -kDecibels, kDecibels),
          .server_power = number("server_power", -kDecibels, kDecibels),
          .fading = settings.flag("sim.fading")};
}

nlohmann::json layer_list(const Settings& settings, const std::string& network) {
  const nlohmann::json& own = settings.raw(network + ".layers");
  if (!own.empty()) return own;
  const Architecture& named = architecture(settings.text(network + ".net"));
  return nlohmann::json::parse(network == "generator" ? named.generator : named.discriminator);
}

}  // namespace agon
