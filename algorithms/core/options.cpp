#include "algorithms/core/options.h"

#include <nlohmann/json.hpp>

#include "algorithms/core/choices.h"
#include "algorithms/privacy/privacy_engine.h"
#include "datasets/read_options.h"
#include "engine/nn/network.h"

namespace agon {
namespace {

std::vector<Settings::Option> network_keys(const std::string& network) {
  const auto key = [&](const char* name) { return network + "." + name; };
  return {
      {key("net"), "\"mnist-mlp\"",
       "Name of a built-in architecture (listed by `agon info`), or auto to derive the network and its hyperparameters "
       "from the data and the budget; ignored if `layers` is set."},
      {key("layers"), "[]",
       "Custom list of layers that replaces `net`, such as `[\"dense 512\", \"leaky_relu 0.2\", {layer = \"conv2d\", "
       "filters = 16, kernel = 3}]`."},
      {key("init"), "\"glorot\"",
       "Weight initialization: Glorot uniform as in Keras (glorot), PyTorch's default (torch), or normal with standard "
       "deviation 0.02 as in DCGAN (normal).",
       choice_names(kInitChoices)},
      {key("init_from"), "\"\"",
       "Run folder, checkpoint or PyTorch state_dict (FILE.safetensors, or FILE.safetensors:PREFIX for one of several "
       "networks) with the initial weights; what it lacks is initialized as `init` says."},
      {key("optimizer"), "\"adam\"", "Optimizer that updates this network's weights.", choice_names(kOptimizerChoices)},
      {key("learning_rate"), "2e-4", "Learning rate of the optimizer, before warmup and schedule are applied."},
      {key("beta1"), "0.5", "Decay rate of Adam's first moment estimate."},
      {key("beta2"), "0.999", "Decay rate of the second moment estimate in Adam and RMSprop."},
      {key("epsilon"), "1e-8", "Constant added to the denominator in Adam and RMSprop, for numerical stability."},
      {key("momentum"), "0.0", "Momentum factor of SGD."},
      {key("weight_clip"), "0.0",
       "Bound to which the magnitude of every weight is clipped after each step, as in WGAN; 0 disables clipping."},
      {key("schedule"), "\"constant\"",
       "Learning rate schedule: constant, or linear or cosine decay to 0 at run.iterations.",
       choice_names(kLrScheduleChoices)},
      {key("warmup"), "0", "Number of iterations over which the learning rate rises linearly from 0."},
  };
}

std::vector<Settings::Option> sim_keys() {
  return {
      {"sim.kind", "\"links\"",
       "Network model for simulated time: wired links, or the wireless cell of Ren et al. (2021, section IV).",
       choice_names(kSimChoices)},
      {"sim.worker_flops", "1e11", "Simulated compute speed of a worker, in FLOP/s."},
      {"sim.server_flops", "1e12", "Simulated compute speed of the server, in FLOP/s."},
      {"sim.spread", "0.0",
       "Largest fraction by which a worker's simulated speed differs from sim.worker_flops; drawn once per worker."},
      {"sim.straggler_chance", "0.0",
       "Probability that a worker is a straggler in a given iteration, in simulated time."},
      {"sim.straggler_slowdown", "10.0", "Factor by which a straggler computes more slowly."},
      {"sim.bandwidth", "1e8", "Simulated bandwidth of a worker's wired link, in bit/s per direction."},
      {"sim.server_bandwidth", "1e9", "Simulated bandwidth of the server's wired link, in bit/s per direction."},
      {"sim.latency", "5e-3", "Simulated latency of a message on wired links, in seconds."},
      {"sim.cell_radius", "300.0",
       "Radius of the wireless cell, in meters; workers are spread uniformly over the disk around the server."},
      {"sim.cell_bandwidth", "1e7", "Bandwidth of the wireless cell, in Hz, shared among concurrent senders."},
      {"sim.noise_density", "-174.0", "Noise power spectral density in the wireless cell, in dBm/Hz."},
      {"sim.device_power", "24.0", "Transmit power of a worker in the wireless cell, in dBm."},
      {"sim.server_power", "46.0", "Transmit power of the server in the wireless cell, in dBm."},
      {"sim.fading", "false", "Whether channels in the wireless cell vary between iterations by Rayleigh fading."},
  };
}

}  // namespace

std::vector<Settings::Option> run_options() {
  std::vector<Settings::Option> options = {
      {"run.iterations",
       "50000",
       "Number of global training iterations I (in MD-GAN, generator updates), at most 999999999; \"auto\" spends "
       "run.tflop.",
       {"auto"}},
      {"run.tflop", "0.0",
       "Training budget in 10^12 FLOPs of all participants together, as `agon plan` counts them, for run.iterations = "
       "\"auto\"; 0 means a default that depends on the data."},
      {"run.minutes", "0.0",
       "Training budget in minutes, which a short timing on this machine converts to run.tflop if that is 0."},
      {"run.seed", "1", "Seed of all random numbers, except the sampling and noise of differential privacy."},
      {"run.device", "\"auto\"",
       "Device to train on: auto, cpu, cuda or cuda:K; with cuda, each process on a machine takes a GPU of its own."},
      {"run.precision", "\"fp32\"",
       "Precision of the matrix multiplications in dense and convolution layers; tf32 applies only to GPUs and means "
       "fp32 elsewhere.",
       choice_names(kPrecisionChoices)},
      {"run.threads", "0", "Number of CPU threads; 0 uses all cores. Results do not depend on it."},
      {"run.plugins", "[]",
       "Plugins that the run was started with; only a record, because plugins are loaded only through --plugin."},
      {"run.evaluate_every", "1000", "Iterations between evaluations; 0 disables evaluation."},
      {"run.log_every", "100",
       "Iterations between log lines, at which losses are also checked for NaN; 0 disables logging."},
      {"run.sample_every", "1000", "Iterations between sample images; 0 writes samples only at the end."},
      {"run.checkpoint_every", "5000",
       "Iterations between checkpoints; one is also written about every minute (less often for large models) and at "
       "the end."},
      {"run.keep_checkpoints", "2", "Number of most recent checkpoints to keep."},
      {"world.workers", "10",
       "Number of workers N, each of which has one shard of the data; independent of the number of processes."},
      {"world.server", "\"auto\"",
       "Whether rank 0 runs the server together with workers (shared) or by itself (alone); auto chooses alone if "
       "there is one more process than workers.",
       choice_names(kServerChoices)},
      {"world.ranks", "[]",
       "Rank of the process that runs each worker, such as `[0, 0, 1, 2]`; an empty list spreads the workers evenly "
       "according to world.server."},
      {"world.transport",
       "\"auto\"",
       "Transport for device tensors between processes: through host memory (host) or directly between GPUs (nccl); "
       "auto uses NCCL if every process has its own GPU.",
       {"auto", "host", "nccl"}},
      {"world.all_reduce",
       "\"auto\"",
       "Order in which all-reduce sums gradients: ordered sums by worker, which is bitwise identical for any number of "
       "processes; auto uses ncclAllReduce if the transport is NCCL, and is ordered otherwise.",
       {"auto", "ordered"}},
      {"world.timeout", "10.0", "Heartbeat timeout in seconds, after which an unresponsive process counts as failed."},
      {"world.stall_timeout", "300.0",
       "Seconds that agon serve waits for a site that is connected but holds up the run, before it removes the site. "
       "Allow for ten iterations at the slowest site."},
      {"world.screening",
       "\"auto\"",
       "Whether the server distrusts the workers: it drops their non-finite feedback, gradients and models, clips "
       "outsize ones, and removes sites that keep sending them; auto means on if the data are at sites.",
       {"auto", "on", "off"}},
      {"world.clip_factor", "10.0",
       "Largest norm that screening accepts, as a multiple of the median norm over the sites, from 1 to 1000."},
      {"world.crash_every",
       "0",
       "Iterations between simulated fail-stop crashes of a random worker; 0 disables them, and \"auto\" means "
       "run.iterations / world.workers (Hardy et al. 2019, section V.B.3).",
       {"auto"}},
      {"world.crash", "[]",
       "Simulated fail-stop crashes, as a list of \"iteration:worker\" strings with workers numbered from 0."},
      {"world.join", "[]",
       "Workers that join during the run, as a list of \"iteration:worker\" strings; each starts with a copy of "
       "another worker's models."},
      {"data.path", "\"\"",
       "Training data, as given by --data: a file, a folder, or one of the synthetic datasets strokes, ring and grid."},
      {"data.sites", "\"\"",
       "Folder with one dataset (file or folder) per site; the workers then train on these, and data.path is used only "
       "for evaluation."},
      {"data.partition", "\"iid\"",
       "Method that partitions the data among the workers: iid, or one of the non-IID splits.", partition_kinds()},
      {"data.skew", "0.0",
       "Class skew of the \"skew\" partition, in percent: 0 is balanced, and 100 puts each class entirely on one "
       "worker."},
      {"data.alpha", "0.5",
       "Dirichlet concentration of the \"dirichlet\" and \"quantity\" partitions; smaller values make the shards more "
       "non-IID."},
      {"data.smallest_shard", "10",
       "Minimum number of samples per worker in the \"dirichlet\" and \"quantity\" partitions."},
      {"data.shards_per_worker", "2",
       "Number of label-sorted pieces of the data that each worker gets in the \"shards\" partition."},
      {"data.fraction", "1.0",
       "Fraction of the whole dataset that each worker samples independently in the \"diet\" partition (data "
       "dieting)."},
      {"gan.latent_dim", "100", "Dimension of the generator's latent vector."},
      {"gan.conditional",
       "\"auto\"",
       "Whether to train a class-conditional GAN (ACGAN); auto does so if the data have labels.",
       {"auto", "yes", "no"}},
      {"gan.loss", "\"non-saturating\"",
       "Adversarial loss; minimax is the log(1 - D) of the MD-GAN paper, and relativistic pairs each generated sample "
       "with a real one.",
       choice_names(kLossChoices)},
      {"gan.shared_init", "true", "Whether all workers start from the same initial weights."},
  };
  for (const char* network : {"generator", "discriminator"})
    for (Settings::Option& option : network_keys(network)) options.push_back(std::move(option));
  options.push_back(
      {"generator.ema_decay", "0.0",
       "Decay of the exponential moving average (EMA) of the generator's weights, which evaluation, samples and "
       "exports then use; 0 disables it. The decay warms up, and reaches 0.999 after 16,384 iterations."});
  options.push_back({"discriminator.penalty", "\"none\"",
                     "Gradient penalty on the discriminator: the squared input gradient norm at real samples (r1), "
                     "generated samples (r2) or both (r1r2), or its squared distance from 1 at interpolates (wgan-gp).",
                     choice_names(kPenaltyChoices)});
  options.push_back({"discriminator.penalty_weight", "10.0",
                     "Weight of the gradient penalty: gamma for R1 and R2, lambda for WGAN-GP."});
  options.push_back({"discriminator.penalty_every", "1",
                     "Iterations between gradient penalties, whose weight is multiplied by the same number (lazy "
                     "regularization; StyleGAN2 uses 16)."});
  for (Settings::Option& option : read_keys()) options.push_back(std::move(option));
  for (Settings::Option& option : sim_keys()) options.push_back(std::move(option));
  for (Settings::Option& option : PrivacyEngine::options()) options.push_back(std::move(option));
  options.push_back(
      {"algorithm.name", "\"md-gan\"",
       "Name of the training algorithm (listed by `agon info`), which determines the other algorithm.* keys."});
  options.push_back({"algorithm.batch_size", "10", "Batch size b of each worker, in samples."});
  options.push_back({"algorithm.local_steps", "1", "Number of discriminator steps L per iteration."});
  return options;
}

int64_t iterations_of(const Settings& settings) { return settings.integer("run.iterations", 1, 999'999'999); }

PartitionOptions partition_options(const Settings& settings) {
  return {.kind = settings.text("data.partition"),
          .skew = settings.number("data.skew", 0, 100),
          .alpha = settings.number("data.alpha", 1e-6, 1e6),
          .smallest_shard = settings.integer("data.smallest_shard", 1),
          .shards_per_worker = settings.integer("data.shards_per_worker", 1),
          .fraction = settings.number("data.fraction", 1e-9, 1),
          .seed = static_cast<uint64_t>(settings.integer("run.seed", 0))};
}

Partition partition_of_run(const Settings& settings, const Dataset& train) {
  const int64_t workers = settings.integer("world.workers");
  if (is_private(settings))
    return PerRecordPartition(train.classes(), workers, partition_options(settings)).assign(train);
  return partition(train.labels(), train.count(), train.classes(), workers, partition_options(settings));
}

OptimizerOptions optimizer_options(const Settings& settings, const std::string& network) {
  const auto number = [&](const char* name, double min, double max) {
    return settings.number(network + "." + name, min, max);
  };
  constexpr double kBelowOne = 1.0 - 1e-7;  // also below 1 as a float
  const int64_t iterations = iterations_of(settings);
  return {.kind = settings.choice(network + ".optimizer", kOptimizerChoices),
          .learning_rate = number("learning_rate", 0, 1e3),
          .beta1 = number("beta1", 0, kBelowOne),
          .beta2 = number("beta2", 0, kBelowOne),
          .epsilon = number("epsilon", 1e-30, 1),
          .momentum = number("momentum", 0, kBelowOne),
          .weight_clip = number("weight_clip", 0, 1e6),
          .schedule = {.kind = settings.choice(network + ".schedule", kLrScheduleChoices),
                       .warmup = settings.integer(network + ".warmup", 0, iterations),
                       .iterations = iterations}};
}

LinkSimulator::Options sim_options(const Settings& settings) {
  const auto number = [&](const char* name, double min, double max) {
    return settings.number(std::string("sim.") + name, min, max);
  };
  constexpr double kMaxRate = 1e18, kMaxDecibels = 500;
  return {.kind = settings.choice("sim.kind", kSimChoices),
          .worker_flops = number("worker_flops", 1, kMaxRate),
          .server_flops = number("server_flops", 1, kMaxRate),
          .spread = number("spread", 0, 0.99),
          .straggler_chance = number("straggler_chance", 0, 1),
          .straggler_slowdown = number("straggler_slowdown", 1, 1e6),
          .deadline = settings.has("sim.deadline") ? number("deadline", 0, 1e9) : 0,
          .bandwidth = number("bandwidth", 1, kMaxRate),
          .server_bandwidth = number("server_bandwidth", 1, kMaxRate),
          .latency = number("latency", 0, 1e6),
          .cell_radius = number("cell_radius", 1, 1e6),
          .cell_bandwidth = number("cell_bandwidth", 1, kMaxRate),
          .noise_density = number("noise_density", -kMaxDecibels, kMaxDecibels),
          .device_power = number("device_power", -kMaxDecibels, kMaxDecibels),
          .server_power = number("server_power", -kMaxDecibels, kMaxDecibels),
          .fading = settings.flag("sim.fading")};
}

nlohmann::json layer_list(const Settings& settings, const std::string& network) {
  const nlohmann::json& custom = settings.raw(network + ".layers");
  if (!custom.empty()) return custom;
  const Architecture& named = architecture(settings.text(network + ".net"));
  return nlohmann::json::parse(network == "generator" ? named.generator : named.discriminator);
}

}  // namespace agon
