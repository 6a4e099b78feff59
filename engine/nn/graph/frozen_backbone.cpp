#include "engine/nn/graph/frozen_backbone.h"

#include <algorithm>
#include <set>

namespace agon {

std::optional<BackboneSplit> BackboneSplit::of(const std::shared_ptr<const Network>& network) {
  std::set<size_t> fixed{0}, read(network->outputs().begin(), network->outputs().end());
  for (const Network::Node& node : network->nodes()) {
    const LayerTraits& traits = node.traits;  // A frozen batch norm uses its running statistics.
    if (node.spec.frozen && traits.classes == 0 && (!traits.mixes_samples || traits.batch_statistics) &&
        std::ranges::all_of(node.inputs, [&](size_t input) { return fixed.contains(input); }))
      fixed.insert(node.output);
    else
      read.insert(node.inputs.begin(), node.inputs.end());
  }
  std::vector<size_t> features;
  std::ranges::copy_if(read, std::back_inserter(features),
                       [&](size_t value) { return value > 0 && fixed.contains(value); });
  const auto backbone = std::make_shared<Network>(network, features, std::vector<size_t>{}, /*first_order=*/true);
  if (!backbone->find([](const Network::Node& node) { return !node.parameters.empty(); })) return std::nullopt;
  BackboneSplit split{backbone, std::make_shared<Network>(network, network->outputs(), features)};

  std::set<size_t> after(features.begin(), features.end());
  for (const Network::Node& node : network->nodes())
    if (std::ranges::any_of(node.inputs, [&](size_t input) { return after.contains(input); }))
      after.insert(node.output);
  if (after.contains(network->outputs().front())) return split;
  std::vector<size_t> values;
  for (size_t i = 0; i < network->outputs().size(); ++i)
    if (!after.contains(network->outputs()[i])) {
      split.outputs_beside.push_back(i);
      values.push_back(network->outputs()[i]);
    }
  split.beside = std::make_shared<Network>(network, values);
  return split;
}

int64_t BackboneSplit::feature_floats() const {
  int64_t floats = 0;
  for (size_t i = 0; i < backbone->outputs().size(); ++i) floats += backbone->output(i).size();
  return floats;
}

Executor FrozenBackbone::executor() const {
  const PassLayout& layout = plans_.at(x_.batch).layout;
  const StridedPtr<float> workspace = model_.active_rows(workspace_);
  return {.network = *backbone_,
          .layout = layout,
          .common = {.device = model_.device(),
                     .replicas = model_.replicas(),
                     .batch = x_.batch,
                     .intra_op = model_.intra_op(),
                     .precision = model_.precision(),
                     .scratch = scratch_},
          .inputs = {x_},
          .frozen = model_.frozen(),
          .activations = workspace,
          .gradients = {workspace.data + layout.activations, workspace.stride}};
}

std::vector<Tensor> FrozenBackbone::forward(const Tensor& x) {
  x_ = x;
  if (x.replicas == 1 && model_.replicas() > 1) x_.stride = 0;  // broadcast
  if (!plans_.contains(x.batch))
    plans_.emplace(x.batch, Plan{{*backbone_, x.batch, 1, /*backward=*/true}, count_flops(backbone_, x.batch)});
  const Plan& plan = plans_.at(x.batch);
  model_.record_compute(plan.flops.forward, 0);
  if (model_.replicas() == 0) return {};
  model_.reserve(workspace_, plan.layout.activations + plan.layout.gradients, &BatchedModel::Memory::activations);
  executor().forward();
  return features();
}

std::vector<Tensor> FrozenBackbone::features() const {
  std::vector<Tensor> all;
  for (size_t i = 0; i < backbone_->outputs().size() && model_.replicas() > 0; ++i) all.push_back(executor().output(i));
  return all;
}

Tensor FrozenBackbone::backward() {
  model_.record_compute(plans_.at(x_.batch).flops.backward[static_cast<int>(Grads::kInput)], 0);
  if (model_.replicas() == 0) return {};
  std::vector<Tensor> dy;
  for (size_t i = 0; i < backbone_->outputs().size(); ++i) dy.push_back(model_.input_gradient(1 + i));
  const auto run = [](const Network::Node& step, LayerContext& c) { step.layer->backward(c); };
  const Tensor dx = executor().backward(dy, Grads::kInput, run).front();
  if (const Tensor beside = model_.input_gradient(0)) model_.math(scratch_).add(dx, beside);
  return dx;
}

}  // namespace agon
