// Asynchronous MD-GAN (Hardy et al. 2019, section VII.1): the server applies each F_n when it arrives in simulated
// time, and waits for nobody. The staleness of F_n is the number of updates since its batches were generated; it is
// applied with the learning rate / (1 + staleness) (after Zhang et al. 2016).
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
    context.state().add("turns", turns_);
  }

  void iterate() override {
    const int64_t i = world().iteration();
    std::vector<int64_t> idle;  // at first everybody, later those who have joined
    for (const int64_t n : workers().alive())
      if (turn_of(n).dealt == kNothing) idle.push_back(n);
    take_turns(idle, /*dealt=*/i - 1);

    // Server: the first F_n to arrive. G makes its X^(g) again, from the same random numbers but with the present
    // weights.
    const int64_t n =
        world().accounting().first_to_arrive(workers().alive(), F_.view().size_per_replica() * kFloatBytes);
    const Tensor F = world().recv(n, feedback_of(n));
    const int64_t dealt = turn_of(n).dealt;
    const double staleness = static_cast<double>(i - 1 - dealt),
                 rate = gan().generator_options.optimizer.rate(i) / (1 + staleness);
    G_.model().set_learning_rates(std::vector<float>(G_.model().replicas(), static_cast<float>(rate)));
    rng().with_iteration(dealt, [&] {
      G_.generate_as(n, kJudged);
      G_.train_step(F, 1.0 / static_cast<double>(gan().batch));
    });

    if (swaps_.due(/*turns=*/workers().size())) swaps_.exchange(D_);
    take_turns({n}, /*dealt=*/i);
  }
  const BatchedModel& eval_generators() const override { return G_.model(); }
  void reset_workers(const std::vector<int64_t>& workers) override {
    for (const int64_t n : workers) turn_of(n).dealt = kNothing;
  }

 private:
  static constexpr uint32_t kJudged = 0, kLearnt = 1;  // random draws of X^(g) and X^(d)
  static constexpr int64_t kNothing = -1, kFloatBytes = sizeof(float);

  /// A worker's turn: it gets two batches, trains, and sends F_n.
  struct Turn {
    int64_t dealt = kNothing;  // the iteration whose generator made its batches
    int64_t number = 0;        // how many turns it has had, with this one
    NLOHMANN_DEFINE_TYPE_INTRUSIVE(Turn, dealt, number)
  };
  Turn& turn_of(int64_t n) { return turns_[n]; }

  /// The next turn of these workers. They get X^(g) and X^(d), made with G's weights after iteration `dealt`, make L
  /// learning iterations, and compute F_n, which is then on its way to the server.
  void take_turns(const std::vector<int64_t>& workers, int64_t dealt) {
    if (workers.empty()) return;
    const auto each = [&](auto work) {
      for (const int64_t n : workers) context().state().for_workers({n}, [&] { work(n); });
    };
    trace().concurrently([&] {
      rng().with_iteration(dealt, [&] {
        each([&](int64_t n) {
          world().send(n, G_.generate_as(n, kJudged), gan().conditional(), D_.feedback_batch());
          world().send(n, G_.generate_as(n, kLearnt), gan().conditional(), D_.fake_batch());
        });
      });
    });
    each([&](int64_t n) {
      turn_of(n).dealt = dealt;
      rng().with_iteration(++turn_of(n).number, [&] {  // so that its data come in the same order however fast it is
        D_.train_step();
        copy(world().device(), {D_.feedback(), {}}, {feedback_of(n), {}});
      });
    });
  }

  /// F_n, on its way; empty where worker n is not.
  Tensor feedback_of(int64_t n) const {
    const Replica replica = workers().replica_of(n);
    return Batch{F_.view(), {}}.replicas(replica ? replica.index : 0, replica ? 1 : 0).x;
  }

  Swaps swaps_;
  Generators G_;
  Discriminators D_;
  TensorBuffer F_;           // [workers here, b]: F_n on its way to the server
  std::vector<Turn> turns_;  // [N]
};

const AlgorithmRegistration registration{
    {"md-gan-async",
     "MD-GAN whose server applies each feedback when it arrives, in simulated time",
     Swaps::options(),
     make<MdGanAsync>,
     // G makes about N steps in each turn of a worker, so D needs more steps in a turn.
     {"algorithm.local_steps=3", "run.iterations=60000"}}};

}  // namespace
}  // namespace agon
