// The list of algorithms, and what all of them share.
#include "algorithms/core/algorithm.h"

#include <cmath>

#include "engine/comm/communicator.h"
#include "engine/text.h"

namespace agon {
namespace {

std::map<std::string, AlgorithmKind>& registry() {
  static std::map<std::string, AlgorithmKind> kinds;
  return kinds;
}

}  // namespace

std::unique_ptr<Algorithm> make_algorithm(TrainContext& context) {
  const std::string name = context.settings().text("algorithm.name");
  std::unique_ptr<Algorithm> algorithm;
  try {
    algorithm = algorithm_kind(name).make(context);
  } catch (const Error&) {
    throw;
  } catch (const std::bad_alloc&) {
    throw;
  } catch (const std::exception& error) {
    fail(ErrorCode::kRun, "algorithm \"{}\": its constructor throws \"{}\"", name, error.what());
  } catch (...) {
    fail(ErrorCode::kRun, "algorithm \"{}\": its constructor throws what is no std::exception", name);
  }
  algorithm->init_ema();
  return algorithm;
}

void Algorithm::init_ema() {
  ema_decay_ = context_.settings().number("generator.ema_decay", 0, 1 - 1e-9);
  if (ema_decay_ == 0) return;
  if (!mixtures().empty())
    fail(ErrorCode::kUsage, "generator.ema_decay is {}, but {} makes mixtures of generators; set it to 0", ema_decay_,
         context_.settings().text("algorithm.name"));
  const BatchedModel& original = eval_generators();
  ema_ = &context_.add_model("average of generators", original.shared_network(), {.trains = false},
                             original.of_server() ? Place::kServer : Place::kWorkers, workers().local_workers());
  ema_->ema_update(original, 0);
}

GeneratorWeights Algorithm::generator(int64_t index) const {
  const BatchedModel& model = ema_ ? *ema_ : eval_generators();
  if (!model.of_server()) return world().fetch(model, workers().owners()[index]);
  if (!world().is_server()) return {};
  return {model.replica_weights(0), model.replica_state(0)};
}

void Algorithm::run_iteration() {
  const auto blame = [&](ErrorCode fault, const std::string& reason) {
    fail(fault, "algorithm \"{}\", iterate() at iteration {}: {}", context_.settings().text("algorithm.name"),
         world().iteration(), reason);
  };
  try {
    for (const auto& [name, model] : context_.state().models()) model->follow_schedule(world().iteration());
    iterate();
    if (ema_) {  // young averages forget faster; in steps, so that iterations stay alike
      const double age = std::exp2(std::floor(std::log2(static_cast<double>(world().iteration()))));
      ema_->ema_update(eval_generators(), std::min(ema_decay_, (1 + age) / (10 + age)));
    }
  } catch (const Evicted&) {
    throw;
  } catch (const Error& error) {
    if (error.code() != ErrorCode::kUsage) throw;
    blame(ErrorCode::kUsage, error.what());
  } catch (const std::bad_alloc&) {
    throw;
  } catch (const std::exception& error) {
    blame(ErrorCode::kRun, fmt::format("it throws \"{}\"", error.what()));
  } catch (...) {
    blame(ErrorCode::kRun, "it throws what is no std::exception");
  }
  if (world().accounting().feedback_pending())
    blame(ErrorCode::kUsage,
          "the workers compute feedback(), but the server does not gather() it; nobody would learn from it. "
          "Generators at the workers learn from feedback(X)");
}

AlgorithmRegistration::AlgorithmRegistration(AlgorithmKind kind) {
  const auto [entry, is_new] = registry().emplace(kind.name, kind);
  if (!is_new) entry->second.make = nullptr;  // there are two
}

const std::map<std::string, AlgorithmKind>& algorithm_kinds() { return registry(); }

const AlgorithmKind& algorithm_kind(const std::string& name) {
  const auto found = registry().find(name);
  if (found != registry().end()) {
    if (!found->second.make) fail(ErrorCode::kUsage, "two algorithms are called \"{}\"; give yours another name", name);
    return found->second;
  }
  std::vector<std::string> names;
  for (const auto& [known, kind] : registry()) names.push_back(known);
  fail(ErrorCode::kUsage, "unknown algorithm \"{}\"; did you mean \"{}\"? There are {}", name, nearest(name, names),
       listed(names));
}

}  // namespace agon
