#include "algorithms/core/program.h"

#include <cctype>
#include <ranges>
#include <set>

#include "algorithms/core/options.h"
#include "datasets/image/image.h"
#include "engine/distributed/training_loop.h"

namespace agon {
namespace {

/// Returns a file name for each of `models`: the name of its network, with "-ema" if it is the EMA of another of them.
/// Throws Error(kUsage) if a name is repeated or unsuitable for a file.
std::vector<std::string> file_names(const std::vector<Model>& models) {
  if (models.empty()) fail(ErrorCode::kUsage, "expected at least one model, such as {{G}}");
  std::set<const ModelImpl*> averages;
  for (const Model& model : models)
    for (const auto& [average, ema] : model.impl().averages) averages.insert(&average.impl());
  std::vector<std::string> names;
  for (const Model& model : models) {
    const std::string name = model.impl().name() + (averages.contains(&model.impl()) ? "-ema" : "");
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
  const Settings& settings = context.settings();
  const bool are_real = settings.text("data.sites").empty() && settings.text("data.site_column").empty();
  const Membership& membership = context.membership();
  const BatchedModel& batched = model.batched();
  const auto weights_of = [&](int64_t worker) -> GeneratorWeights {
    if (!are_real) return model.impl().tape->fetch(batched, worker).value_or(GeneratorWeights());
    const int64_t replica = membership.replica_of(worker).index();
    return {batched.replica_weights(replica), batched.replica_state(replica)};
  };
  std::vector<Program::TrainedModel> results;
  for (const int64_t worker : are_real ? membership.local_workers() : membership.owners())
    results.push_back(
        {fmt::format("{}-worker-{}", name, worker), batched.shared_network(), weights_of(worker), are_real});
  if (results.size() > 1) results.insert(results.begin(), results.front());
  if (!results.empty()) results.front().name = name;
  return results;
}

}  // namespace

std::vector<Program::TrainedModel> Program::fetch_results() {
  std::vector<TrainedModel> trained;
  call("results()", [&] {
    world.loop().preview([&] {
      const std::vector<Model> models = results();
      const std::vector<std::string> names = file_names(models);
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
        const int64_t worker = batched.on_server() ? 0 : workers().owners().front();
        trained.push_back(
            {name, batched.shared_network(), model.impl().tape->fetch(batched, worker).value_or(GeneratorWeights())});
      }
    });
  });
  return trained;
}

Program::HostSamples Program::fetch_samples() {
  HostSamples result;
  if (workers().alive().empty()) return result;
  call("samples()", [&] {
    world.loop().preview([&] {
      const Value generated = samples();
      if (!generated.defined()) return;
      const Shape& shape = result.shape = generated.shape();
      const bool are_points = shape.flat() && shape.channels > 1 && shape == context().gan().generator.sample;
      if (!are_points && (shape.flat() || !is_drawable(shape.channels)))
        fail(ErrorCode::kUsage, "expected images with 1, 3 or 4 channels, or points like the data, got {}",
             shape_text(generated));
      const Value gathered = generated.impl().tape->on_server ? generated : world.gather(generated);
      if (world.is_server()) result.values = to_host(world.device(), tensor_of(gathered));
    });
  });
  return result;
}

DataLoader Program::data_loader() {
  const GanConfig& gan = context().gan();
  return DataLoader::of_shards(world, {std::shared_ptr<void>(), &context().shards()}, gan.batch, gan.generator.classes,
                               "the run's data");
}

DataLoader Program::data_loader(int64_t label) {
  const GanConfig& gan = context().gan();
  const int64_t classes = gan.generator.classes;
  if (label < 0 || label >= classes)
    fail(ErrorCode::kData,
         "this program reads class {} (counted from 0), but the data have {} classes; put each class into a folder of "
         "its own",
         label, classes);
  for (int64_t worker = 0; worker < gan.workers; ++worker)
    if (context().shards().size(worker, label) == 0)
      fail(ErrorCode::kData,
           "this program reads class {} (counted from 0) on every worker, but worker {} has none of it", label, worker);
  return DataLoader::of_shards(world, std::make_shared<Shards>(context().shards().of_class(label)), gan.batch, classes,
                               fmt::format("class {}", label));
}

int64_t Program::iterations() const { return iterations_of(context().settings()); }

Model Program::eval_generators() const {
  fail(ErrorCode::kUsage, "a program has no built-in generator; load the files of its results()");
}

}  // namespace agon
