#include "algorithms/core/options.h"

#include "algorithms/objectives/term.h"
#include "datasets/convert/convert.h"
#include "engine/text.h"

namespace agon {

PartitionOptions detail::partition_options(const Keys& keys, uint64_t seed) {
  return {.kind = keys.choice("data.partition", "iid", partition_kinds(),
                              "Method that partitions the data among the workers: iid, or one of the non-IID splits."),
          .skew = keys.number("data.skew", 0, {0, 100},
                              "Class skew of the \"skew\" partition, in percent: 0 is balanced, and 100 puts each "
                              "class entirely on one worker."),
          .alpha = keys.number("data.alpha", 0.5, {1e-6, 1e6},
                               "Dirichlet concentration of the \"dirichlet\" and \"quantity\" partitions; smaller "
                               "values make the shards more non-IID."),
          .fraction = keys.number("data.fraction", 1, {1e-9, 1},
                                  "Fraction of the whole dataset that each worker samples independently in the "
                                  "\"diet\" partition (data dieting)."),
          .seed = seed};
}

OptimizerOptions detail::optimizer_options(const Keys& keys) {
  constexpr Range kDecay{0, 1.0 - 1e-7};  // also below 1 as a float
  return {
      .kind =
          keys.choice("optimizer", "adam", detail::kOptimizerChoices, "Optimizer that updates this network's weights."),
      .learning_rate = keys.number("learning_rate", 2e-4, {0, 1e3},
                                   "Learning rate of the optimizer, before the schedule is applied."),
      .beta1 = keys.number("beta1", 0.5, kDecay, "Decay rate of Adam's first moment estimate."),
      .beta2 = keys.number("beta2", 0.999, kDecay, "Decay rate of the second moment estimate in Adam and RMSprop."),
      .epsilon = keys.number("epsilon", 1e-8, {1e-30, 1},
                             "Constant added to the denominator in Adam and RMSprop, for numerical stability."),
      .weight_clip = keys.number(
          "weight_clip", 0, {0, 1e6},
          "Bound to which the magnitude of every weight is clipped after each step, as in WGAN; 0 disables clipping."),
      .schedule = {
          .kind = keys.choice("schedule", "constant", detail::kLrScheduleChoices,
                              "Learning rate schedule: constant, or linear or cosine decay to 0 at run.iterations.")}};
}

LinkSimulator::Options detail::sim_options(const Keys& keys) {
  constexpr Range kRate{1, 1e18};
  return {
      .kind = keys.choice(
          "sim.kind", "links", detail::kSimChoices,
          "Network model for simulated time: wired links, or the wireless cell of Ren et al. (2021, section IV)."),
      .worker_flops = keys.number("sim.worker_flops", 1e11, kRate, "Simulated compute speed of a worker, in FLOP/s."),
      .server_flops = keys.number("sim.server_flops", 1e12, kRate, "Simulated compute speed of the server, in FLOP/s."),
      .spread = keys.number(
          "sim.spread", 0, {0, 0.99},
          "Largest fraction by which a worker's simulated speed differs from sim.worker_flops; drawn once per worker."),
      .bandwidth = keys.number("sim.bandwidth", 1e8, kRate,
                               "Simulated bandwidth of a worker's wired link, in bit/s per direction."),
      .server_bandwidth = keys.number("sim.server_bandwidth", 1e9, kRate,
                                      "Simulated bandwidth of the server's wired link, in bit/s per direction."),
      .latency =
          keys.number("sim.latency", 5e-3, {0, 1e6}, "Simulated latency of a message on wired links, in seconds."),
      .cell_bandwidth = keys.number("sim.cell_bandwidth", 1e7, kRate,
                                    "Bandwidth of the wireless cell, in Hz, shared among concurrent senders."),
      .fading = keys.flag("sim.fading", false,
                          "Whether channels in the wireless cell vary between iterations by Rayleigh fading.")};
}

Precision read_model_bits(const Keys& keys) {
  const int64_t bits =
      keys.integer("algorithm.model_bits", 32, {},
                   "Bits per parameter when models are sent: 32 (float32) or 16 (bfloat16 with stochastic rounding).");
  if (bits != 16 && bits != 32) fail(ErrorCode::kUsage, "algorithm.model_bits is {}, expected 32 or 16", bits);
  return bits == 16 ? Precision::kBf16 : Precision::kFp32;
}

const RunConfig& config_of(const Settings& settings) { return settings.get<RunConfig>(); }

std::vector<Settings::Option> detail::run_options() { return keys_of<RunConfig>(read_keys()); }

int64_t iterations_of(const Settings& settings) {
  const OrWord<int64_t>& iterations = config_of(settings).run.iterations;
  if (!iterations.word.empty()) fail(ErrorCode::kUsage, "run.iterations is \"auto\", expected an integer");
  return iterations.value;
}

Partition detail::partition_of_run(const Settings& settings, const Dataset& train) {
  const RunConfig& config = config_of(settings);
  return partition(train.labels(), train.count(), train.classes(), config.world.workers, config.data.partition);
}

std::vector<std::string> detail::loss_names() { return detail::term_names(TermKind::Role::kAdversarial); }

std::vector<std::string> detail::penalty_names() {
  std::vector<std::string> names = detail::term_names(TermKind::Role::kPenalty);
  names.insert(names.begin(), "none");
  return names;
}

}  // namespace agon
