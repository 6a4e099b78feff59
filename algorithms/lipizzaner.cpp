// Lipizzaner: spatial coevolution of GANs on a toroidal grid (Schmiedlechner, Ng, Al-Dujaili, Hemberg & O'Reilly 2018;
// Al-Dujaili, Schmiedlechner, Hemberg & O'Reilly 2018).
//
// Each cell is a worker with its own generator u and discriminator v. One iteration is one epoch of every cell, or
// with algorithm.asynchronous, of the cells that are ready for one.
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
        options_(context.settings(), gan().workers),
        batches_(epoch_iterations(context.gan().mean_shard_size(), 1, gan().batch)),
        schedule_(context, options_),
        fitness_(context, options_, schedule_),
        U_(context, options_, fitness_,
           {"generators", gan().generator.network, gan().generator_options, Draw::kTournamentG, Draw::kRatesG}),
        V_(context, options_, fitness_,
           {"discriminators", gan().discriminator, gan().discriminator_options, Draw::kTournamentD, Draw::kRatesD}),
        loss_u_(context, options_, fitness_, U_.members()),
        loss_v_(context.state().add_loss(MeanLoss::Role::kDiscriminator, V_.members())),
        samples_(context.device(), fitness_.cells(), 2 * gan().batch, gan().sample(), gan().conditional()),
        mixtures_(context, options_, U_.members()) {}

  /// Runs steps 1 to 4 of section 3.
  void iterate() override {
    // Step 1: each cell gathers the generators and discriminators of its neighborhood. The initial ones follow from the
    // seed. Synchronous cells sent the later ones at the end of the previous epoch; asynchronous cells fetch them now.
    schedule_.begin();
    if (options_.asynchronous && world().iteration() > 1) trace().one_sided([&] { record_exchange(); });
    fitness_.begin_epoch(batches_);
    loss_u_.begin_epoch();
    U_.gather();
    V_.gather();

    // Step 2: evaluate every generator against every discriminator of each neighborhood.
    const FitnessEvaluator::Fitness members = fitness_.evaluate_neighborhoods(U_.versions(), V_.versions());

    // Step 3: select u and v by tournament, and train them against each other with mutating learning rates.
    U_.select(members.u);
    V_.select(members.v);
    for (int64_t t = 0; t < batches_; ++t) {
      fitness_.next_batch();
      U_.mutate_learning_rates();
      train_generators();
      if (t % (options_.skip + 1) != 0) continue;
      V_.mutate_learning_rates();
      train_discriminators();
    }
    const FitnessEvaluator::Fitness trained =
        fitness_.evaluate_pairs(U_.selected(), V_.selected(), U_.versions(), V_.versions());
    U_.replace(members.u, trained.u, schedule_);
    V_.replace(members.v, trained.v, schedule_);
    if (!options_.asynchronous) trace().concurrently([&] { record_exchange(); });
    schedule_.end();

    // Step 4: evolve the weights of each neighborhood's generator mixture.
    mixtures_.evolve(fitness_.now(), [&](int64_t r) { return fitness_.host_random(r, Draw::kMixture); });
  }
  const BatchedModel& eval_generators() const override { return U_.members(); }
  std::vector<GeneratorMixture> mixtures() const override { return mixtures_.all(); }
  bool needs_evaluator() const override { return true; }
  void set_evaluator(Evaluator& evaluator) override { mixtures_.set_evaluator(evaluator); }
  std::vector<CellMetrics> cell_metrics() const override { return gather_cell_metrics(world(), U_, V_, mixtures()); }

 private:
  /// Takes one step of every u against a copy of its cell's v; the copy protects v's batch norm statistics.
  void train_generators() {
    BatchedModel &u = U_.prepare_step(), &v = fitness_.opponent_discriminators();
    v.copy_from(V_.selected(), 0, fitness_.cells());
    const Batch fake = fitness_.generate(u);
    const Tensor logits = fitness_.discriminate(v, fake);
    loss_u_(logits, fake.y, v.output_gradient());
    u.optimizer().backward_and_step(v.backward(Grads::kInput), 1.0 / static_cast<double>(gan().batch));
    fitness_.advance_tick();
  }

  /// Takes one step of every v on its cell's data and on samples from a copy of u.
  void train_discriminators() {
    BatchedModel &v = V_.prepare_step(), &u = fitness_.opponent_generators();
    const int64_t b = gan().batch;
    const Batch all = samples_.view(fitness_.cells()), real = all.rows(0, b), fake = all.rows(b, b);
    u.copy_from(U_.selected(), 0, fitness_.cells());
    copy(world().device(), fitness_.generate(u), fake);
    fitness_.sample(real);
    const Tensor logits = fitness_.discriminate(v, all, /*groups=*/2), gradient = v.output_gradient();
    float* const sums = loss_v_.sums().data;
    const float mean = 1.f / static_cast<float>(b);
    fitness_.loss(ops::GanRole::kReal, logits.rows(0, b), real.y, sums, gradient.rows(0, b), mean);
    fitness_.loss(ops::GanRole::kFake, logits.rows(b, b), fake.y, sums, gradient.rows(b, b), mean);
    loss_v_.count_pass();
    v.optimizer().backward_and_step();
    fitness_.advance_tick();
  }

  /// Records that the training cells receive their neighbors' u and v, with optimizer state and learning rates.
  void record_exchange() {
    constexpr int64_t kControlBytes = 4 * 4;
    const Neighbors all = schedule_.neighborhoods();
    world().accounting().record_neighbor_exchange(U_.members(), all, MessageKind::kGenerators);
    world().accounting().record_neighbor_exchange(V_.members(), all, MessageKind::kDiscriminators);
    world().accounting().record_neighbor_exchange(all, kControlBytes, MessageKind::kControl);
  }

  const LipizzanerOptions options_;
  const int64_t batches_;  // per epoch
  EpochSchedule schedule_;
  FitnessEvaluator fitness_;
  Population U_, V_;  // generators and discriminators
  GeneratorLoss loss_u_;
  MeanLoss& loss_v_;
  BatchBuffer samples_;  // [N, 2b] real, then generated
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
     .evolves_learning_rates = true,
     .iterates_over_epochs = true}};

}  // namespace
}  // namespace agon
