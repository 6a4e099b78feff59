// What an Algorithm adds to a Program: the networks of its settings, the generator's EMA, and the teacher.
#include "algorithms/core/algorithm.h"

#include "algorithms/core/options.h"
#include "algorithms/core/registry.h"
#include "algorithms/gan/pretrained.h"
#include "algorithms/gan/teacher_trainer.h"
#include "algorithms/train/program_networks.h"
#include "engine/distributed/training_loop.h"

namespace agon {
namespace {

/// Keeps the exponential moving average of the generators, for generator.ema_decay.
class GeneratorEma final : public AddOn {
 public:
  GeneratorEma(TrainContext& context, const BatchedModel& original)
      : average(context.add_model(kName, original.shared_network(), {.trains = false},
                                  original.on_server() ? Place::kServer : Place::kWorkers,
                                  context.membership().local_workers())),
        context_(context),
        original_(original),
        ema_(average.batched(), original, context.config().generator.ema_decay, context.gan().burn_in()) {
    if (OwnState& own = context.world().loop().own_state; own.has(original))
      own.add_model(kName, average.batched(), &original);
  }

  void iterate() override {
    const int64_t iteration = context_.world().iteration();
    ema_.update(original_,
                context_.gan().burn_in().iterations > 0 ? context_.schedule().position(iteration) : iteration);
  }

  const Model average;

 private:
  static constexpr const char* kName = "average of generators";

  const TrainContext& context_;
  const BatchedModel& original_;
  Ema ema_;
};

class GanNetworks final : public ProgramNetworks {
 public:
  GanNetworks(TrainContext& context, const Model& generators) : context_(context), gan_(context.gan()) {
    generator_models = {generators};
    if (context.config().generator.ema_decay > 0 && !algorithm_of(context.settings()).keeps_own_ema) {
      auto ema = std::make_unique<GeneratorEma>(context, generators.batched());
      generator_models = {ema->average};
      add_ons.push_back(std::move(ema));
    }
    if (gan_.teacher) add_ons.push_back(std::make_unique<TeacherTrainer>(context));
  }

  const GeneratorSpec* generator() const override { return &gan_.generator; }
  std::vector<std::shared_ptr<const Network>> trained() const override {
    return {gan_.generator.network, gan_.discriminator};
  }
  /// Gives the label embedding an entry of its own, as the MD-GAN paper leaves it out.
  std::map<std::string, int64_t> parameter_counts() const override {
    std::map<std::string, int64_t> counts = ProgramNetworks::parameter_counts();
    counts["embedding"] = gan_.generator.network->table_parameters();
    counts["generator"] -= counts["embedding"];
    return counts;
  }
  std::string fingerprint() const override {
    return fmt::format("; generator {}{}; discriminator {}", gan_.generator.network->fingerprint(),
                       gan_.teacher ? "; teacher" : "", gan_.discriminator->fingerprint());
  }

  const Network& network_named(const std::string& name) const override {
    return name == "generator" ? *gan_.generator.network : *gan_.discriminator;
  }
  bool is_named(const BatchedModel& model, const std::string& name) const override {
    return &model.network() == &network_named(name);
  }
  LoadedWeights read_initial_weights(const std::string& name, WarningKinds& warnings) const override {
    return read_matching_weights(context_, network_named(name), warnings);
  }

  int64_t last_start() const override { return gan_.backbone_start; }
  int64_t cached_bytes_per_sample() const override { return gan_.cached_bytes_per_sample(); }

 private:
  const TrainContext& context_;
  const GanConfig& gan_;
};

}  // namespace

ProgramFactory::ProgramFactory(std::unique_ptr<Algorithm> (*function)(TrainContext&))
    : function_(function), uses_gan_(true) {}

std::shared_ptr<ProgramNetworks> Algorithm::describe_networks() {
  return std::make_shared<GanNetworks>(context(), eval_generators());
}

}  // namespace agon
