// Lipizzaner: spatial coevolution of GANs on a toroidal grid (Schmiedlechner, Ng, Al-Dujaili, Hemberg & O'Reilly 2018;
// Al-Dujaili, Schmiedlechner, Hemberg & O'Reilly 2018).
//
// Each cell is a worker with its own generator u and discriminator v. One iteration is one epoch of every cell.
#include "algorithms/coevolution/cell_logging.h"
#include "algorithms/coevolution/mixtures.h"
#include "algorithms/coevolution/mustangs.h"
#include "algorithms/coevolution/population.h"

namespace agon {
namespace {

class Lipizzaner final : public Algorithm {
 public:
  explicit Lipizzaner(TrainContext& context)
      : Algorithm(context),
        gan(context),
        options_(context.settings(), gan.workers, has_sites()),
        batches_(epoch_iterations(gan.mean_shard_size(), 1, gan.batch)),
        fitness_(context, options_),
        U_(context, options_, fitness_,
           {"generators", gan.generator.network, gan.generator_options, Draw::kTournamentG, Draw::kRatesG}),
        V_(context, options_, fitness_,
           {"discriminators", gan.discriminator, gan.discriminator_options, Draw::kTournamentD, Draw::kRatesD}),
        ema_(context, U_),
        mixtures_(context, options_, ema_.generators()) {}

  /// Runs steps 1 to 4 of section 3.
  void iterate() override {
    // Step 1: each cell gathers the generators and discriminators of its neighborhood. The initial ones follow from the
    // seed. The cells sent the later ones at the end of the previous epoch.
    fitness_.begin_epoch(batches_);
    const Term::Loss loss = options_.mustangs ? draw_mustangs_loss(world, fitness_) : Term::Loss();
    U_.gather();
    V_.gather();
    const Model& U = U_.members();
    const Model& V = V_.members();

    // Step 2: evaluate every generator against every discriminator of each neighborhood.
    const FitnessEvaluator::Fitness members = fitness_.evaluate_neighborhoods(U, V);

    // Step 3: select u and v by tournament, and train them against each other with mutating learning rates.
    U_.select(members.u);
    V_.select(members.v);
    ema_.begin_epoch();
    for (int64_t t = 0; t < batches_; ++t) {
      fitness_.next_batch();
      U_.mutate_learning_rates();
      train_generators(t, loss);
      if (t % (options_.skip + 1) != 0) continue;
      V_.mutate_learning_rates();
      train_discriminators(t / (options_.skip + 1));
    }
    const FitnessEvaluator::Fitness trained = fitness_.evaluate_pairs(U_.selected(), V_.selected(), U, V);
    ema_.replace(U_.replace(members.u, trained.u));
    V_.replace(members.v, trained.v);
    trace().concurrently([&] { record_exchange(); });

    // Step 4: evolve the weights of each neighborhood's generator mixture.
    mixtures_.evolve(fitness_.now(), [&](int64_t r) { return fitness_.host_random(r, Draw::kMixture); });
  }
  Model eval_generators() const override { return ema_.generators(); }
  std::vector<GeneratorMixture> mixtures() const override { return mixtures_.all(); }
  bool needs_train_distance() const override { return true; }
  void set_train_distance(TrainDistance& distance) override { mixtures_.set_distance(distance); }
  std::vector<CellMetrics> cell_metrics() const override { return gather_cell_metrics(world, U_, V_, mixtures()); }

 private:
  /// Takes step `t` of every u against a copy of its cell's v; the copy protects v's batch norm statistics.
  void train_generators(int64_t t, const Term::Loss& loss) {
    const Model& u = U_.prepare_step();
    const Model& v = fitness_.opponent_discriminators();
    v.copy_from(V_.selected());
    const Samples fake = gan.generate(u, {.keys = fitness_.generator_keys()});
    u.step(gan.generator_loss(v, {}, fake, {.keys = fitness_.discriminator_keys(), .loss = loss}));
    ema_.update((world.iteration() - 1) * batches_ + t + 1);
    fitness_.advance_tick();
  }

  /// Takes step `l` of every v on its cell's data and on samples from a copy of u.
  void train_discriminators(int64_t l) {
    const Model& v = V_.prepare_step();
    const Model& u = fitness_.opponent_generators();
    u.copy_from(U_.selected());
    const Samples fake = gan.generate(u, {.keys = fitness_.generator_keys()});
    const int64_t steps_per_epoch = (batches_ + options_.skip) / (options_.skip + 1);
    const LossOptions options{.step = (world.iteration() - 1) * steps_per_epoch + l + 1,
                              .keys = fitness_.discriminator_keys()};
    v.step(gan.discriminator_loss(v, gan.next_batch(options.keys), fake, options));
    fitness_.advance_tick();
  }

  /// Records that the cells receive their neighbors' u and v, with optimizer state and learning rates.
  void record_exchange() {
    constexpr int64_t kControlBytes = 4 * 4;
    const Neighbors neighborhoods = options_.neighborhoods(workers().alive());
    world.accounting().record_neighbor_exchange(U_.members().batched(), neighborhoods, MessageKind::kGenerators);
    world.accounting().record_neighbor_exchange(V_.members().batched(), neighborhoods, MessageKind::kDiscriminators);
    world.accounting().record_neighbor_exchange(neighborhoods, kControlBytes, MessageKind::kControl);
  }

  Gan gan;
  const LipizzanerOptions options_;
  const int64_t batches_;  // per epoch
  FitnessEvaluator fitness_;
  Population U_, V_;  // generators and discriminators
  EpochEma ema_;
  Mixtures mixtures_;
};

const AlgorithmRegistration lipizzaner_registration{
    {.name = "lipizzaner",
     .description = "Lipizzaner: spatial coevolution of GANs on a toroidal grid (Schmiedlechner et al. 2018)",
     .options = LipizzanerOptions::options(),
     .make = make<Lipizzaner>,
     .check_overrides = {"world.workers=4", "gan.shared_init=false", "data.partition=diet", "data.fraction=0.07",
                         "run.iterations=800", "run.evaluate_every=25", "algorithm.skip_discriminator=0",
                         "algorithm.fitness_batches=1"},
     .keeps_own_ema = true,
     .iterates_over_epochs = true}};

}  // namespace
}  // namespace agon
