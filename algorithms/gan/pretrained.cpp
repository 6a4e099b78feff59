#include "algorithms/gan/pretrained.h"

#include <algorithm>
#include <cmath>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <nlohmann/json.hpp>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/options.h"
#include "algorithms/core/registry.h"
#include "algorithms/gan/architectures.h"
#include "algorithms/train/run_files.h"
#include "engine/checkpoint/checkpoint_files.h"
#include "engine/checkpoint/checkpoint_format.h"
#include "engine/comm/communicator.h"
#include "engine/config/toml.h"
#include "engine/io/files.h"
#include "engine/io/folder.h"
#include "engine/nn/graph/layer_list.h"
#include "engine/nn/graph/model_file.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/text.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

const std::string kNetworkNames[] = {"generator", "discriminator"};

/// Returns the models that `NAME.init_from` initializes. A program's are those whose network has that name.
std::vector<BatchedModel*> models_named(TrainContext& context, const std::string& name) {
  const GanConfig& gan = context.gan();
  const Network* const built_in = name == "generator" ? gan.generator.network.get() : gan.discriminator.get();
  std::vector<BatchedModel*> models;
  for (const auto& [key, model] : context.state().models())
    if (gan.is_program ? model->network().name() == name : &model->network() == built_in) models.push_back(model);
  return models;
}

/// Returns the network of the models that models_named() returns. Throws Error(kUsage) if a Program has no network
/// called `name`, or several different ones.
const Network& network_named(TrainContext& context, const std::string& name) {
  const GanConfig& gan = context.gan();
  if (!gan.is_program) return name == "generator" ? *gan.generator.network : *gan.discriminator;
  const std::vector<BatchedModel*> models = models_named(context, name);
  const auto is_like_first = [&](const BatchedModel* model) {
    return model->network().fingerprint() == models.front()->network().fingerprint();
  };
  if (models.empty() || !std::ranges::all_of(models, is_like_first))
    fail(ErrorCode::kUsage,
         "{0}.init_from expected one network named \"{0}\" in the program, found {1}; remove the key", name,
         models.empty() ? "none" : "several");
  return models.front()->network();
}

/// Throws Error(kData) with a remedy if `path` is in a format for weights other than safetensors.
void reject_other_formats(const std::string& path) {
  if (path.ends_with(".onnx"))
    fail(ErrorCode::kData,
         "{} is an ONNX model, expected weights to train; pass the run folder or the generator.safetensors that it was "
         "exported from",
         path);
  char magic[2] = "";
  std::ifstream(path, std::ios::binary).read(magic, sizeof magic);
  const bool is_zip_or_pickle = (magic[0] == 'P' && magic[1] == 'K') || magic[0] == '\x80';
  if (!is_zip_or_pickle || path.ends_with(".safetensors") || path.ends_with(".npz")) return;
  fail(ErrorCode::kData,
       "{0} is a PyTorch pickle, which agon does not read because it can execute code; convert it to safetensors:\n"
       "  import torch, safetensors.torch\n"
       "  def flat(d, p=''): return {{n: t for k, v in d.items() for n, t in (flat(v, f'{{p}}{{k}}.') if isinstance(v, "
       "dict) else {{f'{{p}}{{k}}': v}}).items()}}\n"
       "  tensors = flat(torch.load({1}, map_location='cpu', weights_only=True))\n"
       "  safetensors.torch.save_file({{n: t.contiguous().clone() for n, t in tensors.items() if torch.is_tensor(t)}}, "
       "{2})",
       path, json_text(path), json_text(fs::path(path).replace_extension(".safetensors").string()));
}

/// Opens `path`. If that fails because it is in another known format, the error says how to convert it.
SafetensorsFile open_safetensors_or_advise(const std::string& path) {
  try {
    return SafetensorsFile::open(path);
  } catch (const Error&) {
    reject_other_formats(path);
    throw;
  }
}

/// Returns the file in the run folder `path` that holds the weights of `network`. Throws Error(kData) if there is none.
std::string weights_in_run_folder(const std::string& path, const std::string& network, bool is_program) {
  if (is_program) {
    const Folder run(path);
    if (!run.has(network + ".safetensors"))
      fail(ErrorCode::kData, "{0}.init_from: the run folder {1} has no {0}.safetensors; name a model file", network,
           path);
    return run / (network + ".safetensors");
  }
  if (network == "generator") return generator_file(path);
  const std::vector<std::string> checkpoints = list_checkpoints(checkpoint_folder(path));
  if (checkpoints.empty())
    fail(ErrorCode::kData, "{} has no checkpoints/iteration-*.safetensors, which hold a run's discriminators", path);
  return checkpoints.back();
}

/// Holds an open file with weights, and the prefix that selects one of its networks.
struct WeightsFile {
  SafetensorsFile file;
  std::string prefix;
};

/// Opens the weights that the key `network`.init_from names: a run folder, FILE or FILE:PREFIX. In a run folder, a
/// discriminator is read from the newest checkpoint. Throws Error(kData) if there is no suitable file.
WeightsFile open_weights(const Settings& settings, const std::string& network) {
  std::string path = config_of(settings).model(network).init_from;
  std::string prefix;
  if (const size_t colon = path.rfind(':'); colon != path.npos && !fs::exists(path)) {
    prefix = path.substr(colon + 1);
    path.resize(colon);
  }
  if (!fs::exists(path))
    fail(ErrorCode::kData, "{}.init_from: there is no file or run folder {}", network,
         config_of(settings).model(network).init_from);
  if (fs::is_directory(path)) path = weights_in_run_folder(path, network, algorithm_of(settings).is_program);
  const SafetensorsFile file = open_safetensors_or_advise(path);
  if (network == "discriminator" && !algorithm_of(settings).is_program && file.kind() == FileKind::kGenerator)
    fail(ErrorCode::kData, "{} holds only a generator; set discriminator.init_from to its run folder or a checkpoint",
         path);
  return {file, prefix};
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

/// Reads all initial weights of a program's `network`, as Model::load() does.
LoadedWeights read_all_weights(const Settings& settings, const Network& network) {
  const auto [file, prefix] = open_weights(settings, network.name());
  if (file.is_checkpoint())
    fail(ErrorCode::kData,
         "{}.init_from: {} is a checkpoint, expected a model file or a run folder; name its run folder", network.name(),
         file.path());
  auto [values, state] = read_model_file(file.path(), network, prefix);
  values.insert(values.end(), state.begin(), state.end());
  return {values, fmt::format("loaded all {} parameters from {}", network.parameters(), file.path())};
}

/// Overwrites `values` with rank 0's, in chunks because the size of a message is limited. Collective.
void broadcast_floats(Communicator& processes, std::span<float> values) {
  constexpr size_t kChunk = 1 << 22;
  for (size_t begin = 0; begin < values.size(); begin += kChunk) {
    char* const bytes = reinterpret_cast<char*>(values.data() + begin);
    const size_t size = std::min(kChunk, values.size() - begin) * sizeof(float);
    processes.broadcast(std::string(bytes, size)).copy(bytes, size);
  }
}

/// Copies `values`, the parameters followed by the state (buffers), into every replica of `model`. Where a value is
/// NaN, the replica keeps its initial value.
void copy_to_replicas(std::span<const float> values, BatchedModel& model) {
  const auto is_missing = [](float value) { return std::isnan(value); };
  const auto merged = [&](std::vector<float> initial, std::span<const float> loaded) {
    for (size_t i = 0; i < initial.size(); ++i)
      if (!is_missing(loaded[i])) initial[i] = loaded[i];
    return initial;
  };
  for (int64_t r = 0; r < model.replicas(); ++r)
    model.set_replica(r, merged(model.replica_weights(r), values),
                      merged(model.replica_state(r), values.subspan(model.network().parameters())));
  if (std::ranges::any_of(values, is_missing)) model.find_singular_vectors();
}

}  // namespace

void check_weight_files(const Settings& settings) {
  for (const std::string& name : kNetworkNames)
    if (!config_of(settings).model(name).init_from.empty()) open_weights(settings, name);
}

std::optional<GeneratorSpec> initial_generator(const Settings& settings) {
  if (config_of(settings).generator.init_from.empty()) return std::nullopt;
  const SafetensorsFile file = open_weights(settings, "generator").file;
  if (file.kind() != FileKind::kGenerator) return std::nullopt;
  return Generator::open(open_device("cpu", 1), file.path(), /*with_teacher=*/false).spec();
}

const std::map<std::string, LoadedWeights>& PretrainedWeights::load() {
  for (const std::string& name : kNetworkNames) {
    if (!context_.world().is_server() || context_.config().model(name).init_from.empty() || loaded_.contains(name))
      continue;
    const Network& network = network_named(context_, name);
    loaded_.emplace(name,
                    context_.gan().is_program
                        ? read_all_weights(context_.settings(), network)
                        : load_state_dict(read_weights(context_.settings(), network, data_warnings_), network,
                                          context_.gan().generator, classifiers_among(context_.config().gan.terms)));
  }
  return loaded_;
}

void PretrainedWeights::apply() {
  load();
  Communicator& processes = context_.world().processes();
  int64_t loaded_bits = 0;  // Bit i is set if rank 0 has loaded weights for kNetworkNames[i].
  for (const int i : {0, 1}) loaded_bits |= int64_t{loaded_.contains(kNetworkNames[i])} << i;
  loaded_bits = processes.broadcast(loaded_bits);
  for (const int i : {0, 1}) {
    if (!((loaded_bits >> i) & 1)) continue;
    const Network& network = network_named(context_, kNetworkNames[i]);
    const std::vector<BatchedModel*> models = models_named(context_, kNetworkNames[i]);
    LoadedWeights& loaded = loaded_[network.name()];
    loaded.values.resize(network.parameters() + network.state());
    if (!std::ranges::all_of(models, &BatchedModel::on_server)) broadcast_floats(processes, loaded.values);
    for (BatchedModel* model : models) copy_to_replicas(loaded.values, *model);
    if (!context_.world().is_server()) continue;
    log_info("{}: {}", network.name(), loaded.summary);
    for (const std::string& warning : loaded.warnings) log_warning("{}: {}", network.name(), warning);
  }
  loaded_.clear();
}

}  // namespace agon
