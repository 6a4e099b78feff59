// The code around the methods of a Program.
#include "algorithms/core/program.h"

#include <cctype>
#include <ranges>
#include <set>

#include "algorithms/core/options.h"
#include "algorithms/core/registry.h"
#include "algorithms/train/program_networks.h"
#include "datasets/image/image.h"
#include "engine/distributed/replicas.h"
#include "engine/distributed/training_loop.h"

namespace agon {
namespace {

/// Returns a file name for each of `models`: the name of its network, with "-ema" if it is the EMA of another of them.
/// If the run `has_generator`, a name that its files take gets "-raw". Throws Error(kUsage) if a name is repeated or
/// unsuitable for a file.
std::vector<std::string> file_names(const std::vector<Model>& models, bool has_generator) {
  if (models.empty() && !has_generator)
    fail(ErrorCode::kUsage, "expected at least one model, such as {{G}}, here or from generator_models()");
  std::set<const ModelImpl*> averages;
  for (const Model& model : models)
    for (const auto& [average, ema] : model.impl().averages) averages.insert(&average.impl());
  std::vector<std::string> names;
  for (const Model& model : models) {
    std::string name = model.impl().name() + (averages.contains(&model.impl()) ? "-ema" : "");
    if (has_generator && (name == "generator" || name == "generator-best")) name += "-raw";
    const auto is_plain = [](unsigned char c) { return std::isalnum(c) || c == '_' || c == '-'; };
    if (name.empty() || name.size() > 100 || !std::ranges::all_of(name, is_plain) ||
        std::ranges::count(names, name) > 0)
      fail(ErrorCode::kUsage,
           "expected networks with different names of 1 to 100 letters, digits, _ and -, which name their files; got "
           "\"{:.100}\"",
           name);
    names.push_back(name);
  }
  return names;
}

/// Returns the sites' own replicas of `model` that this process may save: the first under `name`, and if they are
/// several, each under a name of its own. Real sites keep theirs, and simulated ones send them to rank 0. Collective.
std::vector<Program::TrainedModel> results_of_sites(const TrainContext& context, const Model& model,
                                                    const std::string& name) {
  const bool are_real = context.is_served();
  const Membership& membership = context.membership();
  const BatchedModel& batched = model.batched();
  const auto weights_of = [&](int64_t worker) -> GeneratorWeights {
    if (!are_real) return model.impl().tape->fetch(batched, worker).value_or(GeneratorWeights());
    const int64_t replica = context.state().replica_of(worker, batched).index();
    return {batched.replica_weights(replica), batched.replica_state(replica)};
  };
  std::vector<Program::TrainedModel> results;
  for (const int64_t worker : are_real ? membership.local_workers() : membership.owners())
    if (context.state().holds(worker, batched))
      results.push_back(
          {fmt::format("{}-worker-{}", name, worker), batched.shared_network(), weights_of(worker), are_real});
  if (results.size() > 1) results.insert(results.begin(), results.front());
  if (!results.empty()) results.front().name = name;
  return results;
}

/// Records in the World, for the duration of a scope, whether a Program's constructor or one of its methods is running.
class RunningCode {
 public:
  RunningCode(TrainContext& context, TrainingLoop::ProgramCode code) : loop_(context.world().loop()) {
    loop_.program_code = code;
  }
  ~RunningCode() { loop_.program_code = TrainingLoop::ProgramCode::kNone; }
  RunningCode(const RunningCode&) = delete;

 private:
  TrainingLoop& loop_;
};

}  // namespace

std::unique_ptr<Program> make_algorithm(TrainContext& context) {
  const std::string name = context.config().algorithm.name;
  std::unique_ptr<Program> program;
  try {
    const RunningCode running(context, TrainingLoop::ProgramCode::kConstructor);
    program = algorithm_kind(name).make(context);
    context.set_networks(program->describe_networks());
  } catch (const Error&) {
    throw;
  } catch (const std::bad_alloc&) {
    throw;
  } catch (const std::exception& error) {
    fail(ErrorCode::kRun, "algorithm \"{}\": its constructor threw \"{}\"", name, error.what());
  } catch (...) {
    fail(ErrorCode::kRun, "algorithm \"{}\": its constructor threw an exception not derived from std::exception", name);
  }
  return program;
}

std::shared_ptr<ProgramNetworks> Program::describe_networks() {
  try {
    return declared_networks(context_, generator_models());
  } catch (const Error& error) {
    fail(error.code(), "algorithm \"{}\", generator_models(): {}", context_.config().algorithm.name, error.what());
  }
}

void Program::run_iteration() {
  call("iterate()", [&] {
    context_.state().follow_schedule(context_.schedule().position(world.iteration()));
    // An iteration that a failed worker has interrupted may have left gradients behind.
    for (const Model& model : world.loop().models) model.impl().has_gradients = false;
    iterate();
    if (const Model* model = world.loop().with_gradients())
      fail(ErrorCode::kUsage, "the {} has gradients from backward(), which a checkpoint does not hold; step() it",
           model->impl().name());
    for (const auto& add_on : context_.networks().add_ons) add_on->iterate();
  });
}

void Program::call(const char* method, const std::function<void()>& code) {
  const auto fail_in_method = [&](ErrorCode error, const std::string& reason) {
    fail(error, "algorithm \"{}\", {} at iteration {}: {}{}", context_.config().algorithm.name, method,
         world.iteration(), reason,
         world.loop().may_be_steered ? " (in the dry run before training, item() and to_host() return only ones)" : "");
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

int64_t Program::num_generators() const {
  const std::vector<Model>& models = context_.networks().generator_models;
  if (models.empty()) return 0;
  const auto is_on_server = [](const Model& model) { return model.batched().on_server(); };
  return std::ranges::all_of(models, is_on_server) ? 1 : std::ssize(workers().owners());
}

GeneratorWeights Program::generator_weights(int64_t index) const {
  GeneratorWeights all;
  for (const Model& model : context_.networks().generator_models) {
    const BatchedModel& batched = model.batched();
    if (!batched.on_server())
      append_weights(all, fetch_model(world, batched, workers().owners()[index]));
    else if (world.is_server())
      append_weights(all, {batched.replica_weights(0), batched.replica_state(0)});
  }
  return all;
}

std::vector<Program::TrainedModel> Program::fetch_results() {
  std::vector<TrainedModel> trained;
  call("results()", [&] {
    world.loop().preview([&] {
      const std::vector<Model>& generator = context_.networks().generator_models;
      std::vector<Model> models = results();
      if (generator.size() == 1)  // It has its file already.
        std::erase_if(models, [&](const Model& model) { return &model.impl() == &generator.front().impl(); });
      const std::vector<std::string> names = file_names(models, !generator.empty());
      for (const auto& [model, name] : std::views::zip(models, names)) {
        model.impl().check_buffers();
        const BatchedModel& batched = model.batched();
        if (has_sites() && world.loop().own_state.has(batched)) {
          std::ranges::move(results_of_sites(context(), model, name), std::back_inserter(trained));
          continue;
        }
        if (has_sites() && !batched.on_server())  // Every site gets the results.
          world.loop().note_outgoing(
              fmt::format("the weights of the {}, to the server and other sites", model.impl().name()));
        const std::vector<int64_t>& owners = workers().owners();
        const auto holder = std::ranges::find_if(owners, [&](int64_t n) { return world.state().holds(n, batched); });
        if (!batched.on_server() && holder == owners.end()) continue;  // All workers that held it have failed.
        const int64_t worker = batched.on_server() ? 0 : *holder;
        trained.push_back(
            {name, batched.shared_network(), model.impl().tape->fetch(batched, worker).value_or(GeneratorWeights())});
      }
    });
  });
  return trained;
}

std::optional<Program::HostSamples> Program::fetch_samples() {
  std::optional<HostSamples> result;
  if (workers().alive().empty()) return result;
  call("samples()", [&] {
    world.loop().preview([&] {
      const Value generated = samples();
      if (!generated.defined()) return;
      const Shape& shape = result.emplace().shape = generated.shape();
      const bool are_points = shape.flat() && shape.channels > 1 && shape == context_.schema().sample;
      if (!are_points && (shape.flat() || !is_drawable(shape.channels)))
        fail(ErrorCode::kUsage, "expected images with 1, 3 or 4 channels, or points like the data, got {}",
             shape_text(generated));
      const Value gathered = generated.impl().tape->on_server ? generated : world.gather(generated);
      if (world.is_server()) result->values = to_host(world.device(), tensor_of(gathered));
    });
  });
  return result;
}

Shards& Program::shards_with_columns() {
  if (!std::exchange(has_columns_, true))
    for (const Column column : kAnnotationColumns) context_.shards().add_column(column, context_.schema());
  return context_.shards();
}

DataLoader Program::data_loader() {
  return DataLoader::of_shards(world, {std::shared_ptr<void>(), &shards_with_columns()}, context_.workload().batch,
                               context_.schema().classes, "the run's data");
}

DataLoader Program::data_loader(int64_t label) {
  const Workload& workload = context_.workload();
  const int64_t classes = context_.schema().classes;
  if (label < 0 || label >= classes)
    fail(ErrorCode::kData,
         "this program reads class {} (counted from 0), but the data have {} classes; put each class into a folder of "
         "its own",
         label, classes);
  for (int64_t worker = 0; worker < workload.workers; ++worker)
    if (context().shards().size(worker, label) == 0)
      fail(ErrorCode::kData,
           "this program reads class {} (counted from 0) on every worker, but worker {} has none of it", label, worker);
  return DataLoader::of_shards(world, std::make_shared<Shards>(shards_with_columns().of_class(label)), workload.batch,
                               classes, fmt::format("class {}", label));
}

int64_t Program::iterations() const { return iterations_of(context().settings()); }

}  // namespace agon
