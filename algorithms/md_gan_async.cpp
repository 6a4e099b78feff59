// Asynchronous MD-GAN (Hardy et al. 2019, section VII.1): the server applies each feedback F_n as it arrives in
// simulated time, without waiting for the other workers. The learning rate is divided by 1 + staleness, the number of
// generator updates since the batches of F_n were generated (after Zhang et al. 2016).
#include "algorithms/multi_discriminator/swaps.h"

namespace agon {
namespace {

class MdGanAsync final : public Algorithm {
 public:
  explicit MdGanAsync(TrainContext& context)
      : Algorithm(context),
        swaps_(context),
        G_(context, Place::kServer, {.batch = gan().batch}),
        D_(context),
        F_(context.device(), D_.model().capacity(), gan().batch, gan().sample()),
        turns_(static_cast<size_t>(gan().workers)) {
    context.state().add("feedback", F_.view());
    context.state().add(
        "turns", [this] { return nlohmann::json(turns_); },
        [this](const UntrustedJson& saved) {
          for (size_t n = 0; const UntrustedJson& turn : saved.list(gan().workers))
            turns_[n++] = {turn.at("dealt").integer(kIdle, INT32_MAX), turn.at("number").integer(0, INT32_MAX - 1)};
        });
  }

  void iterate() override {
    const int64_t i = world().iteration();
    std::vector<int64_t> idle;  // all workers in the first iteration, later those that just joined
    for (const int64_t n : workers().alive())
      if (turn_of(n).version == kIdle) idle.push_back(n);
    start_turns(idle, /*version=*/i - 1);

    // Server: take the first F_n to arrive, and recompute its X^(g) from the same noise with the current weights.
    const int64_t n =
        world().accounting().first_to_arrive(workers().alive(), F_.view().size_per_replica() * kFloatBytes);
    const Tensor F = world().recv(n, feedback_of(n));
    const int64_t version = turn_of(n).version;
    const double staleness = static_cast<double>(i - 1 - version);
    const double rate = gan().generator_options.optimizer.learning_rate_at(i) / (1 + staleness);
    G_.model().optimizer().set_learning_rates(std::vector<float>(G_.model().replicas(), static_cast<float>(rate)));
    rng().with_iteration(version, [&] {
      G_.generate_as(n, kFeedbackDraw);
      G_.train_step(F, 1.0 / static_cast<double>(gan().batch));
    });

    if (swaps_.due(/*iterations_per_step=*/workers().size())) swaps_.exchange(D_);
    start_turns({n}, /*version=*/i);
  }
  const BatchedModel& eval_generators() const override { return G_.model(); }
  void reset_workers(const std::vector<int64_t>& workers) override {
    for (const int64_t n : workers) turn_of(n).version = kIdle;
  }

 private:
  static constexpr uint32_t kFeedbackDraw = 0;  // random draw of X^(g)
  static constexpr uint32_t kFakeDraw = 1;      // random draw of X^(d)
  static constexpr int64_t kIdle = -1;
  static constexpr int64_t kFloatBytes = sizeof(float);

  /// Describes a worker's current turn, in which it receives two batches, trains, and sends F_n.
  struct Turn {
    int64_t version = kIdle;  // iteration after which its batches were generated
    int64_t number = 0;       // turns of this worker so far, including this one

    // The JSON keys are part of the checkpoint format.
    friend void to_json(nlohmann::json& json, const Turn& turn) {
      json = {{"dealt", turn.version}, {"number", turn.number}};
    }
  };
  Turn& turn_of(int64_t n) { return turns_[n]; }

  /// Starts the next turn of `workers`: sends them X^(g) and X^(d) from the generator after iteration `version`, runs L
  /// discriminator steps, and leaves F_n in flight to the server.
  void start_turns(const std::vector<int64_t>& workers, int64_t version) {
    if (workers.empty()) return;
    const auto for_each_worker = [&](auto work) {
      for (const int64_t n : workers) context().state().for_workers({n}, [&] { work(n); });
    };
    trace().concurrently([&] {
      rng().with_iteration(version, [&] {
        for_each_worker([&](int64_t n) {
          world().send(n, G_.generate_as(n, kFeedbackDraw), gan().conditional(), D_.feedback_batch());
          world().send(n, G_.generate_as(n, kFakeDraw), gan().conditional(), D_.fake_batch());
        });
      });
    });
    for_each_worker([&](int64_t n) {
      turn_of(n).version = version;
      rng().with_iteration(++turn_of(n).number, [&] {  // keeps the data order independent of worker speed
        D_.train_step();
        copy(world().device(), {D_.feedback(), {}}, {feedback_of(n), {}});
      });
    });
  }

  /// Returns the in-flight F_n [1, b, ...], or an empty tensor if worker n is in another process.
  Tensor feedback_of(int64_t n) const {
    const Replica replica = workers().replica_of(n);
    return Batch{F_.view(), {}}.replicas(replica ? replica.index() : 0, replica ? 1 : 0).x;
  }

  Swaps swaps_;
  Generators G_;
  Discriminators D_;
  TensorBuffer F_;           // [local workers, b, ...]: F_n in flight to the server
  std::vector<Turn> turns_;  // [N]
};

const AlgorithmRegistration md_gan_async_registration{
    {.name = "md-gan-async",
     .description = "asynchronous MD-GAN: the server applies each feedback as it arrives in simulated time",
     .options = keys_of<SwapOptions>(),
     .make = make<MdGanAsync>,
     // G takes about N steps per worker turn, so D needs more steps per turn.
     .check_overrides = {"algorithm.local_steps=3", "run.iterations=60000"},
     .swaps_discriminators = true}};

}  // namespace
}  // namespace agon
