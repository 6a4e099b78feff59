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
  Precision model_precision = read_model_bits(keys);
  ScheduleOptions schedule{keys};
  AggregationOptions aggregation{keys};
};

class Ren final : public Algorithm {
 public:
  Ren(TrainContext& context, bool serial) : Algorithm(context), serial(serial) {
    at_most(kMaxSteps - options.local_steps, "algorithm.generator_steps", options.generator_steps);
    if (!context.config().gan.shared_init)
      fail(ErrorCode::kUsage, "algorithm \"{}\" starts from one global GAN; set gan.shared_init to true",
           context.config().algorithm.name);
    if (const Objective::Entry* const term = gan.objective.loss_with_real_samples())
      fail(ErrorCode::kUsage, "{} needs real samples, which the server of \"{}\" does not have; choose another loss",
           term->where, context.config().algorithm.name);
  }

  /// Runs one communication round (section III.A).
  void iterate() override {
    // Step 1: device scheduling.
    const std::vector<int64_t> S = schedule.clients(world);

    // Step 2: the scheduled devices update their discriminators; in the parallel schedule, the server updates G, too.
    world.on(S, [&] { update_devices(); });
    if (!serial) update_generator(S);  // against the previous average

    // Steps 3 to 5: upload, averaging, broadcast. The serial schedule updates the generator against the new average.
    average(S);
    if (serial) update_generator(S);
    world.broadcast(G, device_G, options.model_precision);
  }
  Model eval_generators() const override { return G; }
  /// In the parallel schedule, an average reaches the generator only in the next round.
  int64_t min_iterations(int64_t turns) const override { return schedule.rounds_for(turns) + (serial ? 0 : 1); }

 private:
  /// Runs n_d discriminator steps on each device against the last broadcast generator (Algorithm 1).
  void update_devices() {
    for (int64_t j = 0; j < gan.local_steps; ++j) {
      const Samples real = gan.next_batch();
      device_D.step(gan.discriminator_loss(device_D, real, gan.generate_for(device_G, real)));
    }
  }

  /// Averages the discriminators of S, and broadcasts the result (Algorithm 2). The weights are the batch sizes m_k,
  /// which are b for every device regardless of its shard size.
  void average(const std::vector<int64_t>& S) {
    std::vector<double> weights;
    const auto m_k = static_cast<double>(gan.batch);
    for (const int64_t k : workers().alive()) weights.push_back(std::binary_search(S.begin(), S.end(), k) ? m_k : 0);
    world.average(device_D, Mixing::average(workers().size(), weights), D,
                  {.precision = options.model_precision, .aggregation = aggregation.over(std::ssize(S))});
  }

  /// Runs n_g generator steps against the global discriminator (Algorithm 3). Reuses the noise of the scheduled devices
  /// in turn; the server knows their seeds (section III.A).
  void update_generator(const std::vector<int64_t>& S) {
    for (int64_t j = 0; j < options.generator_steps; ++j) {
      const KeySource noise = rng().keys_of_worker(S[j % std::ssize(S)], static_cast<uint32_t>(j));
      const auto draw = static_cast<uint32_t>(gan.local_steps + j);  // The server's draws follow those of the devices.
      const auto dropout = [&](RandomStream stream) { return rng().server_key(stream, draw); };
      const Samples fake = gan.generate(G, {.batch = options.server_batch, .keys = noise});
      G.step(gan.generator_loss(D, {}, fake, {.keys = dropout}));
    }
  }

  const bool serial;
  const RenOptions& options = context().settings().get<RenOptions>();
  Gan gan{context()};
  Schedule schedule{context()};
  RobustAggregation aggregation{context(), schedule.size_among(fewest_alive_workers(context())), "round"};
  const Model G = gan.add_generator(Place::kServer);      // theta
  const Model D = gan.add_discriminator(Place::kServer);  // phi
  const Model device_G =
      gan.add_generator(Place::kWorkers, {.trains = false, .is_shared = true});        // theta, as last broadcast
  const Model device_D = gan.add_discriminator(Place::kWorkers, {.is_shared = true});  // phi_k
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
