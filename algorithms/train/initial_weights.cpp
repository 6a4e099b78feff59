#include "algorithms/train/initial_weights.h"

#include <algorithm>
#include <cmath>
#include <filesystem>
#include <fstream>
#include <nlohmann/json.hpp>

#include "algorithms/core/options.h"
#include "engine/nn/graph/batched_model.h"
#include "engine/text.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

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

WeightsFile open_initial_weights(const Settings& settings, const std::string& network,
                                 const std::function<std::string(const std::string& run)>& file_in) {
  const std::string& named = config_of(settings).model(network).init_from;
  std::string path = named;
  std::string prefix;
  if (const size_t colon = path.rfind(':'); colon != path.npos && !fs::exists(path)) {
    prefix = path.substr(colon + 1);
    path.resize(colon);
  }
  if (!fs::exists(path)) fail(ErrorCode::kData, "{}.init_from: there is no file or run folder {}", network, named);
  return {open_safetensors_or_advise(fs::is_directory(path) ? file_in(path) : path), prefix};
}

const std::map<std::string, LoadedWeights>& PretrainedWeights::load() {
  for (const char* name : kInitializedNetworks) {
    if (!context_.world().is_server() || context_.config().model(name).init_from.empty() || loaded_.contains(name))
      continue;
    loaded_.emplace(name, context_.networks().read_initial_weights(name, data_warnings_));
  }
  return loaded_;
}

void PretrainedWeights::apply() {
  load();
  Communicator& processes = context_.world().processes();
  int64_t loaded_bits = 0;  // Bit i is set if rank 0 has loaded weights for kInitializedNetworks[i].
  for (const int i : {0, 1}) loaded_bits |= int64_t{loaded_.contains(kInitializedNetworks[i])} << i;
  loaded_bits = processes.broadcast(loaded_bits);
  for (const int i : {0, 1}) {
    if (!((loaded_bits >> i) & 1)) continue;
    const std::string name = kInitializedNetworks[i];
    const Network& network = context_.networks().network_named(name);
    std::vector<BatchedModel*> models;
    for (const auto& [key, model] : context_.state().models())
      if (context_.networks().is_named(*model, name)) models.push_back(model);
    LoadedWeights& loaded = loaded_[network.name()];
    loaded.values.resize(network.parameters() + network.state());
    if (!std::ranges::all_of(models, &BatchedModel::on_server))
      processes.broadcast(loaded.values.data(), loaded.values.size() * sizeof(float));
    for (BatchedModel* model : models) copy_to_replicas(loaded.values, *model);
    if (!context_.world().is_server()) continue;
    log_info("{}: {}", network.name(), loaded.summary);
    for (const std::string& warning : loaded.warnings) log_warning("{}: {}", network.name(), warning);
  }
  loaded_.clear();
}

}  // namespace agon
