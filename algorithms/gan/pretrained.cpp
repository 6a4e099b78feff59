#include "algorithms/gan/pretrained.h"

#include <algorithm>
#include <cstring>
#include <filesystem>
#include <nlohmann/json.hpp>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/options.h"
#include "algorithms/core/registry.h"
#include "algorithms/gan/architectures.h"
#include "algorithms/train/initial_weights.h"
#include "algorithms/train/run_files.h"
#include "engine/checkpoint/checkpoint_files.h"
#include "engine/checkpoint/checkpoint_format.h"
#include "engine/config/toml.h"
#include "engine/io/files.h"
#include "engine/io/folder.h"
#include "engine/nn/graph/layer_list.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/text.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

/// Opens the weights that the key `network`.init_from names. In a run folder, a discriminator is read from the newest
/// checkpoint. Throws Error(kData) if there is no suitable file.
WeightsFile open_weights(const Settings& settings, const std::string& network) {
  const WeightsFile opened = open_initial_weights(settings, network, [&](const std::string& run) {
    if (network == "generator") return generator_file(run);
    const std::vector<std::string> checkpoints = list_checkpoints(checkpoint_folder(run));
    if (checkpoints.empty())
      fail(ErrorCode::kData, "{} has no checkpoints/iteration-*.safetensors, which hold a run's discriminators", run);
    return checkpoints.back();
  });
  if (network == "discriminator" && opened.file.kind() == FileKind::kGenerator)
    fail(ErrorCode::kData, "{} holds only a generator; set discriminator.init_from to its run folder or a checkpoint",
         opened.file.path());
  return opened;
}

/// Returns the first "part" of `checkpoint` that is on this machine, if any. A distributed run stores its workers'
/// models in one such file per process.
std::optional<SafetensorsFile> first_local_part(const SafetensorsFile& checkpoint) {
  if (checkpoint.kind() != FileKind::kCheckpoint) return std::nullopt;
  for (const nlohmann::json& part : checkpoint.metadata_json("description").value("parts", nlohmann::json::array())) {
    const fs::path file = fs::path(part.at("file").get<std::string>()).filename();
    const fs::path path = Folder::holding(checkpoint.path()) / file;
    if (file.empty()) return checkpoint;  // This part is inside the checkpoint's own file.
    if (fs::exists(path)) return SafetensorsFile::open(path);
  }
  return std::nullopt;
}

/// Returns the weights of the first replica of `network` in a checkpoint, or of its average (EMA or FedAvg) if the
/// checkpoint has one. Throws Error(kData) if it has neither.
StateDict read_replica(const SafetensorsFile& checkpoint, const Network& network) {
  const std::string& name = network.name();
  std::vector<SafetensorsFile> files;
  if (const std::optional<SafetensorsFile> part = first_local_part(checkpoint)) files.push_back(*part);
  files.push_back(checkpoint);
  const std::string average = name == "generator" ? "average" : "average discriminator";
  // Try the names under which algorithms register their models, averages first.
  for (const std::string& model : {"average of " + name + "s", average, name, name + "s", name + "s at rest"})
    for (const SafetensorsFile& file : files) {
      const SafeTensor* const weights = file.find(model + ".weights");
      if (!weights || weights->bytes == 0 || weights->shape.empty()) continue;
      file.verify();
      const auto first_row = [&](const char* arena, int64_t count) {
        std::vector<float> row(count);
        if (count > 0)
          std::memcpy(row.data(), file.at(model + arena, "F32", {weights->shape[0], count}).data,
                      count * sizeof(float));
        return row;
      };
      return {fmt::format("{} ({}{})", file.path(), weights->shape[0] > 1 ? "first of the " : "", model),
              to_torch(network, first_row(".weights", network.parameters()), first_row(".state", network.state()))};
    }
  fail(ErrorCode::kData,
       "{} holds no {}: the workers' models are in the checkpoint's parts, which stay at the sites or on the other "
       "machines; copy one next to it",
       checkpoint.path(), name);
}

/// Returns the outputs that the classifiers among `terms`, a value of gan.terms, read. Skips terms that this program
/// does not have.
ClassifierOutputs classifiers_among(const nlohmann::json& terms) {
  ClassifierOutputs classifiers;
  for (const TermSpec& term : detail::parse_terms(terms, "gan.terms")) {
    const auto kind = detail::term_kinds().find(term.type);
    const bool is_classifier = kind != detail::term_kinds().end() && kind->second.role == TermKind::Role::kClassifier;
    if (is_classifier && term.texts.contains("output"))
      classifiers[term.texts.at("output")] = kind->second.logits_per_class;
  }
  return classifiers;
}

/// Builds the discriminator that a run's `config` describes. `spec` describes that run's generator.
std::shared_ptr<const Network> discriminator_of_run(const nlohmann::json& config, const GeneratorSpec& spec) {
  const std::string name = "discriminator";
  const nlohmann::json& keys = config.at(name);
  const nlohmann::json layers = keys.at("layers").empty()
                                    ? parse_json(architecture(keys.at("net").get<std::string>()).discriminator)
                                    : keys.at("layers");
  std::vector<Network::Input> inputs{{"input", spec.network->output()}};
  if (spec.condition()) inputs.push_back({"condition", *spec.condition()});
  return std::make_shared<Network>(name, inputs, parse_layers(layers, name, 1 + spec.classes),
                                   NetworkOptions{.find_model = find_model});
}

/// Reads the weights for `target` from a checkpoint. The run folder around the checkpoint describes the saved layers
/// and classes. Outside a run folder, the saved network must have the layers of `target`.
StateDict read_checkpoint_weights(const SafetensorsFile& checkpoint, const Network& target) try {
  const Folder run(fs::absolute(checkpoint.path()).parent_path().parent_path());
  GeneratorSpec spec;
  std::shared_ptr<const Network> saved;
  ClassifierOutputs classifiers;
  if (run.has("config.toml") && run.has("generator.safetensors")) {
    spec = Generator::open(open_device("cpu", 1), run / "generator.safetensors", /*with_teacher=*/false).spec();
    saved = spec.network;
    if (target.name() == "discriminator") {
      const nlohmann::json config = parse_toml(run.read("config.toml"), run / "config.toml");
      saved = discriminator_of_run(config, spec);
      classifiers = classifiers_among(config.at("gan").at("terms"));
    }
  }
  const Network& network = saved ? *saved : target;
  // A checkpoint stores flat arrays, so only its fingerprint can confirm that they are those of `network`.
  const std::string layers = network.fingerprint();  // The values of frozen layers do not matter here.
  const std::string expected_text =
      fmt::format("; {} {}; ", network.name(), layers.substr(0, layers.find("; frozen ")));
  if (checkpoint.metadata(checkpoint_format::kFingerprint).find(expected_text) == std::string::npos)
    fail(ErrorCode::kData,
         "cannot tell the layers of the {} in {}; expected the checkpoint in its run folder, with config.toml and "
         "generator.safetensors",
         target.name(), checkpoint.path());
  StateDict dict = read_replica(checkpoint, network);
  dict.class_names = spec.class_names;
  dict.network = saved;
  dict.spec = spec;
  dict.classifiers = classifiers;
  return dict;
} catch (const nlohmann::json::exception& error) {
  fail(ErrorCode::kData, "{} or its run's config.toml is damaged ({})", checkpoint.path(), error.what());
}

/// Reads the initial weights of `network`. If a generator's file records warnings about its training data, logs them
/// and adds them to `warnings`.
StateDict read_weights(const Settings& settings, const Network& network, WarningKinds& warnings) {
  auto [file, prefix] = open_weights(settings, network.name());
  if (file.is_checkpoint()) return read_checkpoint_weights(file, network);
  file.verify();
  // Of a mixture of generators, take the member with the largest weight.
  const nlohmann::json mixture = try_parse_json(file.metadata("mixture"));
  if (prefix.empty() && mixture.is_array() && std::ranges::all_of(mixture, &nlohmann::json::is_number))
    prefix = fmt::format("members.{}", std::max_element(mixture.begin(), mixture.end()) - mixture.begin());
  StateDict dict = read_state_dict(file, network.name(), prefix);
  if (file.kind() == FileKind::kGenerator) {
    dict.spec = Generator::open(open_device("cpu", 1), file.path(), /*with_teacher=*/false).spec();
    dict.network = dict.spec.network;
    if (const auto provenance = UntrustedJson::parse(file.metadata("provenance", "{}"), file.path());
        provenance.contains("warnings"))
      for (const Finding::Kind kind : parse_warning_kinds(provenance.at("warnings"))) {
        log_warning("warning: the data of {}: {}", file.path(), warning_text(kind));
        warnings.insert(kind);
      }
  }
  return dict;
}

}  // namespace

void check_weight_files(const Settings& settings) {
  if (!uses_gan(settings)) return;
  for (const char* name : kInitializedNetworks)
    if (!config_of(settings).model(name).init_from.empty()) open_weights(settings, name);
}

std::optional<GeneratorSpec> initial_generator(const Settings& settings) {
  if (config_of(settings).generator.init_from.empty()) return std::nullopt;
  const SafetensorsFile file = open_weights(settings, "generator").file;
  if (file.kind() != FileKind::kGenerator) return std::nullopt;
  return Generator::open(open_device("cpu", 1), file.path(), /*with_teacher=*/false).spec();
}

LoadedWeights read_matching_weights(const TrainContext& context, const Network& network, WarningKinds& warnings) {
  return load_state_dict(read_weights(context.settings(), network, warnings), network, context.gan().generator,
                         classifiers_among(context.config().gan.terms));
}

}  // namespace agon
