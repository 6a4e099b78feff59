#include "algorithms/train/pretrained_generator.h"

#include <algorithm>
#include <cstring>
#include <span>
#include <vector>

#include "engine/comm/communicator.h"

namespace agon {

PretrainedGenerator::PretrainedGenerator(TrainContext& context)
    : context_(context), path_(context.settings().text("generator.init_from")) {}

void PretrainedGenerator::load() {
  if (!path_.empty() && context_.world().is_server() && !weights_)
    weights_ = read_generator(path_, context_.gan().generator);
}

void PretrainedGenerator::apply() {
  Communicator& processes = context_.world().processes();
  if (!processes.broadcast(int64_t{!path_.empty()})) return;  // Only rank 0's setting counts.
  load();

  const auto& network = context_.gan().generator.network;
  std::vector<float> values(network->parameters() + network->state());  // Weights, then running statistics.
  if (weights_) {
    const auto end_of_weights = std::copy(weights_->weights.begin(), weights_->weights.end(), values.begin());
    std::copy(weights_->state.begin(), weights_->state.end(), end_of_weights);
  }
  const size_t size = values.size() * sizeof(float);
  const std::string bytes = processes.broadcast(std::string(reinterpret_cast<const char*>(values.data()), size));
  std::memcpy(values.data(), bytes.data(), std::min(bytes.size(), size));

  const std::span<const float> weights = std::span(values).first(network->parameters());
  const std::span<const float> state = std::span(values).subspan(weights.size());
  for (const auto& [name, model] : context_.state().models()) {
    if (model->shared_network() != network) continue;
    for (int64_t r = 0; r < model->replicas(); ++r) model->set_replica(r, weights, state);
  }
}

}  // namespace agon
