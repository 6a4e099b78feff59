// The keys that all algorithms share.
#pragma once

#include <nlohmann/json.hpp>

#include "datasets/partition/partition.h"
#include "engine/config/settings.h"
#include "engine/nn/model_options.h"
#include "engine/sim/link_simulator.h"

namespace agon {

class Dataset;

/// Limits the optimizer steps per network and iteration, because each needs its own random keys. A key has room for
/// 2^16 / Network::kMaxRandomLayers steps.
inline constexpr int64_t kMaxSteps = 250;

namespace detail {

/// Lists the values of run.precision.
inline constexpr Choice<Precision> kPrecisionChoices[] = {
    {"fp32", Precision::kFp32}, {"tf32", Precision::kTf32}, {"bf16", Precision::kBf16}, {"fp16", Precision::kFp16}};

/// Lists the values of generator.init and discriminator.init.
inline constexpr Choice<Init> kInitChoices[] = {
    {"glorot", Init::kGlorot}, {"torch", Init::kTorch}, {"normal", Init::kNormal}};

/// Lists the values of generator.optimizer and discriminator.optimizer.
inline constexpr Choice<OptimizerKind> kOptimizerChoices[] = {
    {"adam", OptimizerKind::kAdam}, {"sgd", OptimizerKind::kSgd}, {"rmsprop", OptimizerKind::kRmsProp}};

/// Lists the values of generator.schedule and discriminator.schedule.
inline constexpr Choice<LrSchedule::Kind> kLrScheduleChoices[] = {{"constant", LrSchedule::Kind::kConstant},
                                                                  {"linear", LrSchedule::Kind::kLinear},
                                                                  {"cosine", LrSchedule::Kind::kCosine}};

/// Lists the values of sim.kind.
inline constexpr Choice<LinkSimulator::Kind> kSimChoices[] = {{"links", LinkSimulator::Kind::kLinks},
                                                              {"cell", LinkSimulator::Kind::kCell}};

/// Declares the data.* keys that say how the data are partitioned among workers.
PartitionOptions partition_options(const Keys& keys, uint64_t seed);
/// Declares the keys of a network's optimizer, in the section of `keys`. Leaves LrSchedule::iterations 0.
OptimizerOptions optimizer_options(const Keys& keys);
/// Declares the simulated machines and links (sim.*).
LinkSimulator::Options sim_options(const Keys& keys);
/// Returns the values of gan.loss.
std::vector<std::string> loss_names();
/// Returns the values of discriminator.penalty.
std::vector<std::string> penalty_names();

}  // namespace detail

/// Declares algorithm.model_bits, for algorithms that send models through the server, and returns their precision.
/// Throws Error(kUsage) unless it is 16 or 32.
Precision read_model_bits(const Keys& keys);

/// Holds the values of the keys that all algorithms share, by section. See config_of().
struct RunConfig {
  struct Run {
    Keys keys;
    /// The number of iterations, or "auto"; see iterations_of(). Checkpoint file names limit it to nine digits.
    OrWord<int64_t> iterations = keys.integer_or(
        {"auto"}, "run.iterations", 50000, {1, 999'999'999},
        "Number of global training iterations I (in MD-GAN, generator updates); \"auto\" spends run.tflop.");
    double tflop = keys.number("run.tflop", 0, {0, 1e9},
                               "Training budget in 10^12 FLOPs of all participants together, as `agon plan` counts "
                               "them, for run.iterations = \"auto\"; 0 means a default that depends on the data.");
    std::string recipe = keys.choice(
        "run.recipe", "auto", {"auto", "small", "images", "r3gan"},
        "Recipe of the automatic networks and their hyperparameters; auto selects by the data or by init_from.");
    double minutes =
        keys.number("run.minutes", 0, {0, 1e7},
                    "Training budget in minutes, which a short timing on this machine converts to run.tflop if that is "
                    "0. It is also a deadline: a run that falls behind shortens its schedule.");
    std::string rescheduled = keys.text("run.rescheduled", "",
                                        "Record of how run.minutes has moved the run's end, as pairs of an iteration "
                                        "and the new last one. A run writes it, and follows it when it is repeated.");
    uint64_t seed = keys.integer("run.seed", 1, {0}, "Seed of all random numbers.");
    std::string device = keys.text(
        "run.device", "auto",
        "Device to train on: auto, cpu, cuda or cuda:K; with cuda, each process on a machine takes a GPU of its own.");
    Choice<Precision> precision =
        keys.choice("run.precision", "fp32", detail::kPrecisionChoices,
                    "Precision of the matrix multiplications in dense and convolution layers. tf32 means fp32 except "
                    "on GPUs from compute capability 8.0, where automatic settings choose it, and it is the default of "
                    "your own programs. bf16 is for CPUs, and for dense layers on those GPUs. fp16 is for GPUs, with "
                    "automatic loss scaling; a CPU only imitates it.");
    int64_t threads = keys.integer("run.threads", 0, {0, 4096},
                                   "Number of CPU threads; 0 uses all cores. Results do not depend on it.");
    nlohmann::json plugins = keys.list(
        "run.plugins",
        "Plugins that the run was started with; only a record, because plugins are loaded only through --plugin.");
    int64_t evaluate_every =
        keys.integer("run.evaluate_every", 1000, {0}, "Iterations between evaluations; 0 disables evaluation.");
    int64_t log_every =
        keys.integer("run.log_every", 100, {0},
                     "Iterations between log lines, at which losses are also checked for NaN; 0 disables logging.");
    int64_t sample_every = keys.integer("run.sample_every", 1000, {0},
                                        "Iterations between sample images; 0 writes samples only at the end.");
    int64_t checkpoint_every = keys.integer("run.checkpoint_every", 5000, {0},
                                            "Iterations between checkpoints; one is also written about every minute "
                                            "(less often for large models) and at the end.");
    int64_t keep_checkpoints =
        keys.integer("run.keep_checkpoints", 2, {1}, "Number of most recent checkpoints to keep.");
  };

  struct World {
    Keys keys;
    int64_t workers = keys.integer(
        "world.workers", 10, {1, 1 << 20},
        "Number of workers N, each of which has one shard of the data; independent of the number of processes.");
    nlohmann::json ranks = keys.list("world.ranks",
                                     "Rank of the process that runs each worker, such as `[0, 0, 1, 2]`; an empty list "
                                     "spreads the workers evenly, and leaves rank 0 to the server if there is one "
                                     "more process than workers.");
    std::string transport =
        keys.choice("world.transport", "auto", {"auto", "host", "nccl"},
                    "Transport for device tensors between processes: through host memory (host) or directly between "
                    "GPUs (nccl); auto uses NCCL if every process has its own GPU.");
    std::string all_reduce = keys.choice(
        "world.all_reduce", "auto", {"auto", "ordered"},
        "Order in which all-reduce sums gradients: ordered sums by worker, which is bitwise identical for any number "
        "of processes; auto uses ncclAllReduce if the transport is NCCL, and is ordered otherwise.");
    double timeout = keys.number("world.timeout", 10, {0.1, 86400},
                                 "Heartbeat timeout in seconds, after which an unresponsive process counts as failed.");
    double stall_timeout =
        keys.number("world.stall_timeout", 300, {0.1, 1e9},
                    "Seconds that agon serve waits for a site that is connected but holds up the run, before it "
                    "removes the site; allow for ten iterations at the slowest site. Also the time that NCCL may take "
                    "to connect, or for one transfer.");
    std::string screening = keys.choice(
        "world.screening", "auto", {"auto", "on", "off"},
        "Whether the server drops the workers' feedback, gradients and models if they are NaN, infinite or otherwise "
        "invalid; auto means on if the data are at sites.");
    OrWord<int64_t> crash_every =
        keys.integer_or({"auto"}, "world.crash_every", 0, {0},
                        "Iterations between simulated fail-stop crashes of a random worker; 0 disables them, and "
                        "\"auto\" means run.iterations / world.workers (Hardy et al. 2019, section V.B.3).");
    nlohmann::json crash = keys.list(
        "world.crash",
        "Simulated fail-stop crashes, as a list of \"iteration:worker\" strings with workers numbered from 0.");
    nlohmann::json join = keys.list("world.join",
                                    "Workers that join during the run, as a list of \"iteration:worker\" strings; each "
                                    "starts with a copy of another worker's models.");
  };

  struct Data {
    Keys keys;
    uint64_t seed;  ///< run.seed
    std::string path = keys.text("data.path", "",
                                 "Training data, as given by --data: a file, a folder, or one of the synthetic "
                                 "datasets strokes, ring and grid.");
    std::string sites = keys.text("data.sites", "",
                                  "Folder with one dataset (file or folder) per site; the workers then train on these, "
                                  "and data.path is used only for evaluation.");
    PartitionOptions partition = detail::partition_options(keys, seed);
  };

  struct Gan {
    Keys keys;
    int64_t latent_dim =
        keys.integer("gan.latent_dim", 100, {0, 1 << 20},
                     "Dimension of the generator's latent vector; 0 makes the condition its only input.");
    std::string conditional =
        keys.choice("gan.conditional", "auto", {"auto", "yes", "no"},
                    "Whether to train a class-conditional GAN (ACGAN); auto does so if the data have labels.");
    int64_t condition_channels =
        keys.integer("gan.condition_channels", 0, {0, 1 << 16},
                     "Number of channels of the input \"condition\" of both networks, as in pix2pix: the "
                     "data's conditions, or else the last channels of each sample.");
    std::string loss = keys.choice("gan.loss", "non-saturating", detail::loss_names(),
                                   "Adversarial loss; minimax is the log(1 - D) of the MD-GAN paper, and "
                                   "relativistic pairs each generated sample with a real one.");
    nlohmann::json terms = keys.list("gan.terms",
                                     "Terms that are added to the objective, with their weights, such as `[\"l1 100\", "
                                     "{term = \"l1\", output = \"features\"}]`.");
    int64_t burn_in = keys.integer(
        "gan.burn_in", 0, {0, 999'999'999},
        "Iterations of R3GAN's cosine schedules, over which the learning rates fall to a quarter, the weights of "
        "penalties and Adam's 1 - beta2 to a tenth, and the EMA's half-life and the p of augment_pipe rise from 0.");
    bool shared_init = keys.flag("gan.shared_init", true, "Whether all workers start from the same initial weights.");
  };

  /// Holds the keys that the generator and the discriminator have in common.
  struct Model {
    Keys keys;
    std::string net =
        keys.text("net", "mnist-mlp",
                  "Name of a built-in architecture (listed by `agon info`), or auto to derive the network and its "
                  "hyperparameters from the data and the budget; ignored if `layers` is set.");
    nlohmann::json layers =
        keys.list("layers",
                  "Custom list of layers that replaces `net`, such as `[\"linear 512\", "
                  "\"leaky_relu 0.2\", {layer = \"conv2d\", out_channels = 16, kernel_size = 3}]`.");
    Init init = keys.choice("init", "glorot", detail::kInitChoices,
                            "Weight initialization: Glorot uniform as in Keras (glorot), PyTorch's default (torch), or "
                            "normal with standard deviation 0.02 as in DCGAN (normal).");
    std::string init_from =
        keys.text("init_from", "",
                  "Run folder, checkpoint or PyTorch state_dict (FILE.safetensors, or FILE.safetensors:PREFIX for one "
                  "of several networks) with the initial weights; what it lacks is initialized as `init` says.");
    std::string frozen_weights =
        keys.text("frozen_weights", "",
                  "PyTorch state_dict (FILE.safetensors) with the weights of the layers that have `frozen = true`, "
                  "which each process reads itself; empty initializes them as `init` says.");
    OptimizerOptions optimizer = detail::optimizer_options(keys);
  };

  struct Generator : Model {
    double ema_decay = keys.number(
        "ema_decay", 0, {0, 1 - 1e-9},
        "Decay of the exponential moving average (EMA) of the generator's weights, which evaluation, samples and "
        "exports then use; 0 disables it. The decay warms up, and reaches 0.999 after 16,384 iterations.");
  };

  struct Discriminator : Model {
    std::string penalty =
        keys.choice("penalty", "none", detail::penalty_names(),
                    "Gradient penalty on the discriminator: the squared input gradient norm at real samples (r1), "
                    "generated samples (r2) or both (r1r2), or its squared distance from 1 at interpolates (wgan-gp).");
    double penalty_weight = keys.number("penalty_weight", 10, {0, 1e9},
                                        "Weight of the gradient penalty: gamma for R1 and R2, lambda for WGAN-GP.");
    int64_t penalty_every = keys.integer("penalty_every", 1, {1, 1 << 30},
                                         "Iterations between gradient penalties, whose weight is multiplied by the "
                                         "same number (lazy regularization; StyleGAN2 uses 16).");
    std::string backbone = keys.text(
        "backbone", "auto",
        "Pretrained model whose frozen features the automatic feature discriminators read: a name on the Hugging Face "
        "Hub, a folder, none, or auto, which means MobileNetV3 for images from 32 x 32 pixels "
        "on, if it can be had.");
    double backbone_start = keys.number("backbone_start", 0, {0, 1},
                                        "Fraction of the iterations for which the outputs that depend on frozen layers "
                                        "are neither computed nor trained.");
    int64_t feature_cache = keys.integer("feature_cache", 1500, {0, 1 << 24},
                                         "Megabytes, over all workers, up to which the frozen layers' features of the "
                                         "real samples are computed once and kept; larger ones are computed anew.");
  };

  struct Teacher {
    Keys keys;
    OrWord<int64_t> steps = keys.integer_or(
        {"auto"}, "teacher.steps", std::nullopt, {0, 1'000'000},
        "Steps that each worker trains the teacher, which gives samples their masks, labels and soft labels; 0 means "
        "no teacher. \"auto\" means a share of the budget, if the data have masks or if automatic networks get labeled "
        "images from 32 x 32 pixels on; with a paper's preset and masks, one step an iteration, up to 1,000.");
  };

  struct Algorithm {
    Keys keys;
    std::string name = keys.text(
        "algorithm.name", "md-gan",
        "Name of the training algorithm (listed by `agon info`), which determines the other algorithm.* keys.");
    int64_t batch_size =
        keys.integer("algorithm.batch_size", 10, {1, 1 << 20}, "Batch size b of each worker, in samples.");
    int64_t local_steps =
        keys.integer("algorithm.local_steps", 1, {1, kMaxSteps},
                     "Number of discriminator steps L per iteration; in cyclic, of both networks' steps in a turn.");
  };

  Keys keys;
  Run run{keys};
  World world{keys};
  Data data{keys, run.seed};
  Gan gan{keys};
  Generator generator{{keys.section("generator")}};
  Discriminator discriminator{{keys.section("discriminator")}};
  Teacher teacher{keys};
  LinkSimulator::Options sim = detail::sim_options(keys);
  Algorithm algorithm{keys};

  /// Returns the section `name`, which is "generator" or "discriminator".
  const Model& model(std::string_view name) const {
    return name == "generator" ? static_cast<const Model&>(generator) : discriminator;
  }
};

/// Returns settings.get<RunConfig>().
const RunConfig& config_of(const Settings& settings);

namespace detail {

/// Returns the declarations of RunConfig and of read_keys().
std::vector<Settings::Option> run_options();

/// Returns the shards that a run with `settings` makes of `train`.
Partition partition_of_run(const Settings& settings, const Dataset& train);

}  // namespace detail

/// Returns run.iterations. Throws Error(kUsage) if it is still "auto".
int64_t iterations_of(const Settings& settings);

/// Returns the layers of `network` ("generator" or "discriminator"): its `layers` key or, if that is empty, those of
/// its `net`.
nlohmann::json layer_list(const Settings& settings, const std::string& network);

}  // namespace agon
