// The algorithm registry, and the code around every iterate().
#include "algorithms/core/algorithm.h"

#include "algorithms/core/options.h"
#include "algorithms/core/registry.h"
#include "algorithms/gan/teacher_trainer.h"
#include "engine/comm/communicator.h"
#include "engine/distributed/replicas.h"
#include "engine/distributed/training_loop.h"
#include "engine/text.h"

namespace agon {
namespace {

std::map<std::string, AlgorithmKind>& registry() {
  static std::map<std::string, AlgorithmKind> kinds;
  return kinds;
}

constinit const AlgorithmKind* main_kind = nullptr;

/// Records in the World, for the duration of a scope, whether a Program's constructor or one of its methods is running.
class RunningCode {
 public:
  RunningCode(TrainContext& context, TrainingLoop::ProgramCode code) : loop_(context.world().loop()) {
    if (context.gan().is_program) loop_.program_code = code;
  }
  ~RunningCode() { loop_.program_code = TrainingLoop::ProgramCode::kNone; }
  RunningCode(const RunningCode&) = delete;

 private:
  TrainingLoop& loop_;
};

}  // namespace

std::unique_ptr<Algorithm> make_algorithm(TrainContext& context) {
  const std::string name = context.config().algorithm.name;
  std::unique_ptr<Algorithm> algorithm;
  try {
    const RunningCode running(context, TrainingLoop::ProgramCode::kConstructor);
    algorithm = algorithm_kind(name).make(context);
  } catch (const Error&) {
    throw;
  } catch (const std::bad_alloc&) {
    throw;
  } catch (const std::exception& error) {
    fail(ErrorCode::kRun, "algorithm \"{}\": its constructor threw \"{}\"", name, error.what());
  } catch (...) {
    fail(ErrorCode::kRun, "algorithm \"{}\": its constructor threw an exception not derived from std::exception", name);
  }
  algorithm->init_ema();
  if (context.gan().teacher) algorithm->teacher_ = std::make_unique<TeacherTrainer>(context);
  return algorithm;
}

Algorithm::Algorithm(TrainContext& context) : world(context.world()), context_(context) {}
Algorithm::~Algorithm() = default;

/// Creates the EMA of eval_generators() if generator.ema_decay is set, unless the algorithm keeps its own.
void Algorithm::init_ema() {
  const double decay = context_.config().generator.ema_decay;
  if (decay == 0 || context_.gan().is_program || algorithm_of(context_.settings()).keeps_own_ema) return;
  const BatchedModel& original = eval_generators().batched();
  BatchedModel& average =
      context_
          .add_model("average of generators", original.shared_network(), {.trains = false},
                     original.on_server() ? Place::kServer : Place::kWorkers, workers().local_workers())
          .batched();
  ema_ = std::make_unique<Ema>(average, original, decay, context_.gan().burn_in());
}

int64_t Algorithm::num_generators() const {
  return eval_generators().batched().on_server() ? 1 : std::ssize(workers().owners());
}

GeneratorWeights Algorithm::generator_weights(int64_t index) const {
  const BatchedModel& model = ema_ ? ema_->average() : eval_generators().batched();
  if (!model.on_server()) return fetch_model(world, model, workers().owners()[index]);
  if (!world.is_server()) return {};
  return {model.replica_weights(0), model.replica_state(0)};
}

GeneratorWeights Algorithm::teacher_weights() const { return teacher_ ? teacher_->weights() : GeneratorWeights(); }

void Algorithm::run_iteration() {
  call("iterate()", [&] {
    const int64_t position = context_.schedule().position(world.iteration());
    context_.state().follow_schedule(position);
    // An iteration that a failed worker has interrupted may have left gradients behind.
    for (const Model& model : world.loop().models) model.impl().has_gradients = false;
    iterate();
    if (const Model* model = world.loop().with_gradients())
      fail(ErrorCode::kUsage, "the {} has gradients from backward(), which a checkpoint does not hold; step() it",
           model->impl().name());
    if (ema_)
      ema_->update(eval_generators().batched(), context_.gan().burn_in().iterations > 0 ? position : world.iteration());
    if (teacher_) teacher_->iterate();
  });
}

void Algorithm::call(const char* method, const std::function<void()>& code) {
  const auto fail_in_method = [&](ErrorCode error, const std::string& reason) {
    fail(error, "algorithm \"{}\", {} at iteration {}: {}", context_.config().algorithm.name, method, world.iteration(),
         reason);
  };
  try {
    const RunningCode running(context_, TrainingLoop::ProgramCode::kMethod);
    code();
  } catch (const Evicted&) {
    throw;
  } catch (const Error& error) {
    if (error.code() != ErrorCode::kUsage) throw;
    fail_in_method(ErrorCode::kUsage, error.what());
  } catch (const std::bad_alloc&) {
    throw;
  } catch (const std::exception& error) {
    fail_in_method(ErrorCode::kRun, fmt::format("threw \"{}\"", error.what()));
  } catch (...) {
    fail_in_method(ErrorCode::kRun, "threw an exception not derived from std::exception");
  }
}

AlgorithmRegistration::AlgorithmRegistration(AlgorithmKind kind) {
  const auto [entry, is_new] = registry().emplace(kind.name, kind);
  if (!is_new) entry->second.make = nullptr;  // duplicate name: algorithm_kind() reports it
}

void set_main_program(AlgorithmKind kind) {
  registry() = {{kind.name, kind}};
  main_kind = &registry().begin()->second;
}

const AlgorithmKind* main_program() { return main_kind; }

const std::map<std::string, AlgorithmKind>& algorithm_kinds() { return registry(); }

const AlgorithmKind& algorithm_kind(const std::string& name) {
  const auto found = registry().find(name);
  if (found != registry().end()) {
    if (!found->second.make) fail(ErrorCode::kUsage, "two algorithms are named \"{}\"; rename yours", name);
    return found->second;
  }
  const std::string shown = name.substr(0, 100);  // The name may come from a foreign file.
  if (main_kind)
    fail(ErrorCode::kUsage, "expected the algorithm \"{}\", the only one of this program, got \"{}\"", main_kind->name,
         shown);
  std::vector<std::string> names;
  for (const auto& [known, kind] : registry()) names.push_back(known);
  fail(ErrorCode::kUsage,
       "unknown algorithm \"{}\"; did you mean \"{}\"? Available: {}. A run of another program needs that program",
       shown, nearest(shown, names), format_list(names));
}

const AlgorithmKind& algorithm_of(const Settings& settings) {
  return algorithm_kind(config_of(settings).algorithm.name);
}

}  // namespace agon
