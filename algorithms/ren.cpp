// The framework of Ren, Liu, Yu & Guo (2021): devices train discriminators, the server averages them (FedAvg) and
// trains the generator against the average, either afterwards (`ren-serial`) or concurrently (`ren-parallel`).
//
// The paper uses plain SGD on log(1 - D). The presets use -log D and Adam, with optimizer state that stays on each
// device.
#include <algorithm>

#include "algorithms/core/options.h"
#include "algorithms/federated/scheduling.h"
#include "algorithms/gan/aggregation.h"
#include "algorithms/gan/gan.h"

namespace agon {
namespace {

struct RenOptions {
  Keys keys;
  int64_t local_steps = keys.integer("algorithm.local_steps", 5, {1, kMaxSteps},
                                     "Number of discriminator steps n_d that each scheduled worker takes per round.");
  int64_t generator_steps = keys.integer("algorithm.generator_steps", 5, {1, kMaxSteps},
                                         "Number of generator steps n_g that the server takes per round.");
  int64_t server_batch =
      keys.integer("algorithm.server_batch", 0, {0, 1 << 20},
                   "Batch size M of the server's generator steps, in samples; 0 uses algorithm.batch_size.");
  double deadline = read_deadline(keys);
  Precision model_precision = read_model_bits(keys);
  ScheduleOptions schedule{keys};
  AggregationOptions aggregation{keys};
};

class Ren final : public Algorithm {
 public:
  Ren(TrainContext& context, bool serial)
      : Algorithm(context),
        serial_(serial),
        options_(context.settings().get<RenOptions>()),
        schedule_(context),
        aggregation_(context, gan().workers, "round"),
        G_(context, Place::kServer, {.batch = options_.server_batch > 0 ? options_.server_batch : gan().batch}),
        D_(context, Place::kServer),
        device_G_(context, Place::kWorkers, {.batch = gan().batch, .trains = false}),
        device_D_(context) {
    at_most(kMaxSteps - options_.local_steps, "algorithm.generator_steps", options_.generator_steps);
    if (!context.config().gan.shared_init)
      fail(ErrorCode::kUsage, "algorithm \"{}\" starts from one global GAN; set gan.shared_init to true",
           context.config().algorithm.name);
    if (const Objective::Entry* const term = gan().objective.loss_with_real_samples())
      fail(ErrorCode::kUsage, "{} needs real samples, which the server of \"{}\" does not have; choose another loss",
           term->where, context.config().algorithm.name);
  }

  /// Runs one communication round (section III.A).
  void iterate() override {
    // Step 1: device scheduling.
    const std::vector<int64_t> S = schedule_.clients(world());

    // Step 2: the scheduled devices update their discriminators; in the parallel schedule, the server updates G, too.
    context().state().for_workers(S, [&] { update_devices(); });
    if (!serial_) update_generator(S);  // against the previous average

    // Steps 3 to 5: upload, averaging, broadcast. The serial schedule updates the generator against the new average.
    average(S);
    if (serial_) update_generator(S);
    world().broadcast(G_.model(), device_G_.model(), MessageKind::kGenerators, options_.model_precision);
  }
  const BatchedModel& eval_generators() const override { return G_.model(); }

 private:
  /// Runs n_d discriminator steps on each device against the last broadcast generator (Algorithm 1).
  void update_devices() {
    for (int64_t j = 0; j < gan().local_steps; ++j) {
      copy(world().device(), device_G_.generate(static_cast<uint32_t>(j)), device_D_.fake_batch());
      device_D_.step(j);
    }
  }

  /// Averages the discriminators of S, without late uploads (footnote 1), and broadcasts the result (Algorithm 2). The
  /// weights are the batch sizes m_k, which are b for every device regardless of its shard size.
  void average(const std::vector<int64_t>& S) {
    const int64_t floats = device_D_.model().model_floats(/*with_optimizer_state=*/false);
    const std::vector<int64_t> in_time =
        trace().enforce_deadline(S, floats * (options_.model_precision == Precision::kBf16 ? 2 : 4));
    if (in_time.empty())  // phi is unchanged
      return world().broadcast(D_.model(), device_D_.model(), MessageKind::kDiscriminators, options_.model_precision);
    std::vector<double> weights;
    const auto m_k = static_cast<double>(gan().batch);
    for (const int64_t k : workers().alive())
      weights.push_back(std::binary_search(in_time.begin(), in_time.end(), k) ? m_k : 0);
    world().average(device_D_.model(), Mixing::average(workers().size(), weights), D_.model(),
                    MessageKind::kDiscriminators,
                    {.precision = options_.model_precision, .aggregation = aggregation_.over(std::ssize(in_time))});
  }

  /// Runs n_g generator steps against the global discriminator (Algorithm 3). Reuses the noise of the scheduled devices
  /// in turn; the server knows their seeds (section III.A).
  void update_generator(const std::vector<int64_t>& S) {
    for (int64_t j = 0; j < options_.generator_steps; ++j) {
      const Batch fake = G_.generate_as(S[j % std::ssize(S)], static_cast<uint32_t>(j));
      G_.train_step(D_.feedback(fake, j), 1.0 / static_cast<double>(fake.x.batch));
    }
  }

  const bool serial_;
  const RenOptions& options_;
  const Schedule schedule_;
  RobustAggregation aggregation_;
  Generators G_;             // theta
  Discriminators D_;         // phi, at the server
  Generators device_G_;      // theta, at the devices: broadcast, not trained
  Discriminators device_D_;  // phi_k
};

const AlgorithmRegistration serial{{"ren-serial",
                                    "FedAvg of discriminators, then generator steps on the server (Ren et al. 2021)",
                                    keys_of<RenOptions>(),
                                    make<Ren, /*serial=*/true>,
                                    {"algorithm.local_steps=1", "algorithm.generator_steps=1"}}};
const AlgorithmRegistration parallel{
    {"ren-parallel",
     "FedAvg of discriminators, concurrent with generator steps on the server (Ren et al. 2021)",
     keys_of<RenOptions>(),
     make<Ren, /*serial=*/false>,
     {"algorithm.local_steps=2", "algorithm.generator_steps=1"}}};

}  // namespace
}  // namespace agon
