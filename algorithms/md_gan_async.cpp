// Asynchronous MD-GAN (Hardy et al. 2019, section VII.1): the server applies each feedback F_n as it arrives in
// simulated time, without waiting for the other workers. The learning rate is divided by 1 + staleness, the number of
// generator updates since the batches of F_n were generated (after Zhang et al. 2016).
#include <cmath>

#include "algorithms/multi_discriminator/swaps.h"

namespace agon {
namespace {

class MdGanAsync final : public Algorithm {
 public:
  explicit MdGanAsync(TrainContext& context) : Algorithm(context) {
    context.state().add(
        "turns", [this] { return nlohmann::json(turns); },
        [this](const UntrustedJson& saved) {
          for (size_t n = 0; const UntrustedJson& turn : saved.list(gan.workers))
            turns[n++] = {turn.at("dealt").integer(kIdle, INT32_MAX), turn.at("number").integer(0, INT32_MAX - 1)};
        });
  }

  void iterate() override {
    const int64_t i = world.iteration();
    std::vector<int64_t> idle;  // all workers in the first iteration, later those that just joined
    for (const int64_t n : workers().alive())
      if (turn_of(n).version == kIdle) idle.push_back(n);
    start_turns(idle, /*version=*/i - 1);

    // Server: take the first F_n to arrive, and recompute its X^(g) from the same noise with the current weights.
    const int64_t n =
        world.accounting().first_to_arrive(workers().alive(), gan.batch * gan.sample().size() * kFloatBytes);
    Value in_flight;
    world.on({n}, [&] { in_flight = feedback.get(); });
    const Value F = world.recv(n, in_flight);
    const int64_t version = turn_of(n).version;
    const double staleness = static_cast<double>(i - 1 - version);
    G.set_learning_rate(gan.generator_options.optimizer.learning_rate / (1 + staleness));
    rng().with_iteration(
        version, [&] { G.step((generate(n, kFeedbackDraw).images * F).sum() / static_cast<double>(gan.batch)); });

    if (swaps.due(/*iterations_per_step=*/workers().size())) swaps.exchange(D);
    start_turns({n}, /*version=*/i);
  }
  Model eval_generators() const override { return G; }
  /// An iteration applies the feedback of one worker, and fast workers send theirs more often than the slowest.
  int64_t min_iterations(int64_t count) const override {
    const double spread = gan.links->options().spread;
    return count * (1 + std::llround(static_cast<double>(gan.workers - 1) * std::ceil((1 + spread) / (1 - spread))));
  }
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
  Turn& turn_of(int64_t n) { return turns[n]; }

  /// Starts the next turn of `workers`: sends them X^(g) and X^(d) from the generator after iteration `version`, runs L
  /// discriminator steps, and leaves F_n in flight to the server.
  void start_turns(const std::vector<int64_t>& workers, int64_t version) {
    if (workers.empty()) return;
    std::map<int64_t, Samples> X_g, X_d;  // by worker
    trace().concurrently([&] {
      rng().with_iteration(version, [&] {
        for (const int64_t n : workers) {
          X_g[n] = world.send(n, generate(n, kFeedbackDraw));
          X_d[n] = world.send(n, generate(n, kFakeDraw));
        }
      });
    });
    for (const int64_t n : workers) {
      turn_of(n).version = version;
      // Counting a worker's own turns keeps the order of its data independent of its speed.
      rng().with_iteration(++turn_of(n).number, [&] { world.on({n}, [&] { train_worker(X_d[n], X_g[n]); }); });
    }
  }

  /// Takes L discriminator steps on X^(d), and stores the worker's feedback F_n on X^(g).
  void train_worker(const Samples& X_d, const Samples& X_g) {
    Samples real;
    for (int64_t l = 0; l < gan.local_steps; ++l) {
      real = gan.next_batch();
      D.step(gan.discriminator_loss(D, real, X_d));
    }
    feedback.set(grad(static_cast<double>(gan.batch) * gan.generator_loss(D, real, X_g), X_g.images));
  }

  /// Returns the batch number `draw` for worker n.
  Samples generate(int64_t n, uint32_t draw) { return gan.generate(G, {.keys = rng().keys_of_worker(n, draw)}); }

  Gan gan{context()};
  Swaps swaps{context()};
  const Model G = gan.add_generator(Place::kServer);
  const Model D = gan.add_discriminator(Place::kWorkers, swaps.model_options());
  // Holds each worker's F_n while it is on its way to the server.
  const Variable feedback = world.register_buffer("feedback", world.full(gan.batch, gan.sample(), 0, Place::kWorkers));
  std::vector<Turn> turns = std::vector<Turn>(gan.workers);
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
