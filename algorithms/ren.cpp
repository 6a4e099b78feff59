// The framework of Ren, Liu, Yu & Guo (2021): devices train discriminators, which the server averages; the server
// trains the generator against the average. Both train in turn (`ren-serial`) or at once (`ren-parallel`).
// The paper writes plain SGD on log(1 - D); the presets have Adam, whose moments stay at their device, and -log D.
#include <algorithm>

#include "algorithms/core/gan.h"
#include "algorithms/federated/scheduling.h"

namespace agon {
namespace {

/// M, the samples of the server in each of its steps.
int64_t server_batch(const TrainContext& context) {
  const int64_t own = context.settings().integer("algorithm.server_batch", 0, 1 << 20);
  return own > 0 ? own : context.gan().batch;
}

class Ren final : public Algorithm {
 public:
  explicit Ren(TrainContext& context)
      : Algorithm(context),
        serial_(context.settings().text("algorithm.name") == "ren-serial"),
        generator_steps_(context.settings().integer("algorithm.generator_steps", 1, kMaxSteps - gan().local_steps)),
        wire_(read_model_bits(context.settings())),
        schedule_(context),
        G_(context, Place::kServer, {.batch = server_batch(context)}),
        D_(context, Place::kServer),
        device_G_(context, Place::kWorkers, {.batch = gan().batch, .trains = false}),
        device_D_(context) {
    if (!context.settings().flag("gan.shared_init"))
      fail(ErrorCode::kUsage, "algorithm \"{}\" starts from one global GAN; gan.shared_init must be true",
           context.settings().text("algorithm.name"));
    if (gan().relativistic)
      fail(ErrorCode::kUsage,
           "a relativistic loss compares with real samples, which the server of \"{}\" does not have; "
           "set another gan.loss",
           context.settings().text("algorithm.name"));
  }

  /// A communication round, in the steps of section III.A.
  void iterate() override {
    // Step 1: device scheduling.
    const std::vector<int64_t> S = schedule_.devices(world());

    // Step 2: the scheduled devices update their discriminators; in the parallel schedule, the server updates G, too.
    context().state().for_workers(S, [&] { update_devices(); });
    if (!serial_) update_generator(S);  // against the previous average

    // Steps 3 to 5: upload, averaging, broadcast. The serial schedule updates the generator against the new average.
    average(S);
    if (serial_) update_generator(S);
    world().broadcast(G_.model(), device_G_.model(), MessageKind::kGenerators, wire_);
  }
  const BatchedModel& eval_generators() const override { return G_.model(); }

 private:
  /// Algorithm 1: n_d steps of each device's discriminator against the generator that was broadcast last.
  void update_devices() {
    for (int64_t j = 0; j < gan().local_steps; ++j) {
      copy(world().device(), device_G_.generate(static_cast<uint32_t>(j)), device_D_.fake_batch());
      device_D_.step(j);
    }
  }

  /// Algorithm 2: every device gets the mean over S, without late uploads (footnote 1). The weights are the mini-batch
  /// sizes m_k: b for every device, however much data it has.
  void average(const std::vector<int64_t>& S) {
    const int64_t floats = device_D_.model().model_floats(/*with_optimizer_state=*/false);
    const std::vector<int64_t> in_time = trace().enforce_deadline(S, floats * (wire_ == Precision::kBf16 ? 2 : 4));
    if (in_time.empty())  // phi stays what it was
      return world().broadcast(D_.model(), device_D_.model(), MessageKind::kDiscriminators, wire_);
    std::vector<double> weights;
    const auto m_k = static_cast<double>(gan().batch);
    for (const int64_t k : workers().alive())
      weights.push_back(std::binary_search(in_time.begin(), in_time.end(), k) ? m_k : 0);
    world().mix(device_D_.model(), Mixing::average(workers().size(), weights), MessageKind::kDiscriminators,
                Route::kServer, OptimizerState::kKeep, wire_);
    world().fetch(device_D_.model(), workers().alive().front(), D_.model());  // every device has the average now
  }

  /// Algorithm 3: n_g steps of the generator against the global discriminator, on the noise of the scheduled devices in
  /// turn, whose seeds the server knows (section III.A).
  void update_generator(const std::vector<int64_t>& S) {
    for (int64_t j = 0; j < generator_steps_; ++j) {
      const Batch fake = G_.generate_as(S[j % std::ssize(S)], static_cast<uint32_t>(j));
      G_.train_step(D_.feedback(fake, j), 1.0 / static_cast<double>(fake.x.batch));
    }
  }

  const bool serial_;
  const int64_t generator_steps_;  // n_g
  const Precision wire_;           // of models that are sent
  const Schedule schedule_;
  Generators G_;             // theta
  Discriminators D_;         // phi, at the server
  Generators device_G_;      // theta, at the devices: broadcast, not trained
  Discriminators device_D_;  // phi_k
};

std::vector<Settings::Option> options() {
  std::vector<Settings::Option> list = {
      {"algorithm.local_steps", "5", "n_d: discriminator steps of a device per round"},
      {"algorithm.generator_steps", "5", "n_g: generator steps of the server per round"},
      {"algorithm.server_batch", "0", "M: samples in a step of the server; 0: as many as a device's"},
      {"sim.deadline", "0.0", "seconds that a device has for a round; late ones are left out of it; 0: no limit"},
      model_bits_option()};
  for (Settings::Option& option : Schedule::options()) list.push_back(std::move(option));
  return list;
}

const AlgorithmRegistration serial{{"ren-serial",
                                    "devices train discriminators, then the server the generator (Ren et al. 2021)",
                                    options(),
                                    make<Ren>,
                                    {"algorithm.local_steps=1", "algorithm.generator_steps=1"}}};
const AlgorithmRegistration parallel{{"ren-parallel",
                                      "devices and server train at the same time (Ren et al. 2021)",
                                      options(),
                                      make<Ren>,
                                      {"algorithm.local_steps=2", "algorithm.generator_steps=1"}}};

}  // namespace
}  // namespace agon
