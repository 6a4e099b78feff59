#include "algorithms/train/program_networks.h"

#include <algorithm>
#include <set>

#include "algorithms/core/data_shape.h"
#include "algorithms/train/initial_weights.h"
#include "engine/distributed/training_loop.h"
#include "engine/io/folder.h"
#include "engine/nn/graph/chain.h"
#include "engine/nn/graph/model_file.h"

namespace agon {
namespace {

/// Describes the generator that `models` form. Throws Error(kUsage) unless it maps latent vectors to samples of `data`.
GeneratorSpec spec_of_models(const std::vector<Model>& models, const DataShape& data) {
  std::vector<std::shared_ptr<const Network>> parts;
  for (const Model& model : models) {
    if (!model.impl().holders.empty())
      fail(ErrorCode::kUsage, "expected models of the server or of all workers, but the {} lives on some workers only",
           model.impl().name());
    parts.push_back(model.batched().shared_network());
  }
  GeneratorSpec spec{data};
  spec.network = chain("generator", parts);
  const Network& network = *spec.network;
  if (network.inputs() != 1 || !network.input().flat())
    fail(ErrorCode::kUsage,
         "expected that the {} takes only a latent vector, and perhaps labels; return a network that takes an image "
         "from results() instead",
         parts.front()->name());
  if (network.outputs().size() != 1 || network.output() != data.sample)
    fail(ErrorCode::kUsage, "expected that the {} has one output of {}, like the data, got {}", parts.back()->name(),
         data.sample.text(), network.output().text());
  const Network::Node* const mismatched = network.find(
      [&](const Network::Node& node) { return node.traits.classes > 0 && node.traits.classes != data.classes; });
  if (mismatched)
    fail(ErrorCode::kUsage, "{} is for {} classes, but the data have {}", mismatched->spec.where,
         mismatched->traits.classes, data.classes);
  spec.latent = network.input().channels;
  spec.annotations = {};
  spec.conditions.reset();
  if (network.takes_labels())
    spec.class_frequencies = class_frequencies(data);
  else
    spec.set_classes({});
  return spec;
}

class DeclaredNetworks final : public ProgramNetworks {
 public:
  DeclaredNetworks(TrainContext& context, std::vector<Model> models) : context_(context) {
    generator_models = std::move(models);
    if (!generator_models.empty()) generator_ = spec_of_models(generator_models, context.data_shape());
  }

  const GeneratorSpec* generator() const override { return generator_ ? &*generator_ : nullptr; }

  std::vector<std::shared_ptr<const Network>> trained() const override {
    std::set<std::string> names;
    std::vector<std::shared_ptr<const Network>> networks;
    for (const Model& model : context_.world().loop().models)
      if (model.batched().trains() && names.insert(model.impl().name()).second)
        networks.push_back(model.batched().shared_network());
    return networks;
  }

  /// Describes the models, loaders, buffers and metrics: "; the generator on the server (...); a data ...".
  std::string fingerprint() const override {
    std::string text;
    for (const char c : context_.world().loop().fingerprint) text += c == '\n' ? "; " : std::string(1, c);
    return text;
  }

  const Network& network_named(const std::string& name) const override {
    std::map<std::string, const Network*> found;  // by fingerprint
    for (const auto& [key, model] : context_.state().models())
      if (is_named(*model, name)) found.emplace(model->network().fingerprint(), &model->network());
    if (found.size() != 1)
      fail(ErrorCode::kUsage,
           "{0}.init_from expected one network named \"{0}\" in the program, found {1}; remove the key", name,
           found.empty() ? "none" : "several");
    return *found.begin()->second;
  }
  bool is_named(const BatchedModel& model, const std::string& name) const override {
    return model.network().name() == name;
  }

  /// Reads all weights, as Model::load() does.
  LoadedWeights read_initial_weights(const std::string& name, WarningKinds& /*warnings*/) const override {
    const Network& network = network_named(name);
    const auto [file, prefix] = open_initial_weights(context_.settings(), name, [&](const std::string& run) {
      if (!Folder(run).has(name + ".safetensors"))
        fail(ErrorCode::kData, "{0}.init_from: the run folder {1} has no {0}.safetensors; name a model file", name,
             run);
      return Folder(run) / (name + ".safetensors");
    });
    if (file.is_checkpoint())
      fail(ErrorCode::kData,
           "{}.init_from: {} is a checkpoint, expected a model file or a run folder; name its run folder", name,
           file.path());
    auto [values, state] = read_model_file(file.path(), network, prefix);
    values.append_range(state);
    return {values, fmt::format("loaded all {} parameters from {}", network.parameters(), file.path())};
  }

 private:
  TrainContext& context_;
  std::optional<GeneratorSpec> generator_;
};

}  // namespace

std::map<std::string, int64_t> ProgramNetworks::parameter_counts() const {
  std::map<std::string, int64_t> counts;
  for (const auto& network : trained()) counts[network->name()] = network->parameters();
  return counts;
}

std::shared_ptr<ProgramNetworks> declared_networks(TrainContext& context, std::vector<Model> generator_models) {
  return std::make_shared<DeclaredNetworks>(context, std::move(generator_models));
}

void append_weights(GeneratorWeights& all, const GeneratorWeights& part) {
  all.weights.append_range(part.weights);
  all.state.append_range(part.state);
}

bool is_generator_kept_at_sites(const TrainContext& context) {
  const auto is_own = [&](const Model& model) { return context.world().loop().own_state.has(model.batched()); };
  return context.is_served() && std::ranges::any_of(context.networks().generator_models, is_own);
}

}  // namespace agon
