#include "engine/nn/graph/fusion.h"

#include <algorithm>

#include "engine/nn/graph/folded_weights.h"

namespace agon {
namespace {

using Node = Network::Node;

/// Replaces `order` successive 2 x 2 box blurs, and a multiplication by `scale`, with one operation.
struct Blur final : Layer {
  Blur(int64_t order, float scale) : order(order), scale(scale) {}

  Shape output(const Shape& in) const override { return {in.height - order, in.width - order, in.channels}; }
  LayerTraits traits(const Shape&) const override {
    return {.curvature = Curvature::kNone, .discards_inputs = true, .is_cheap = true};
  }
  void forward(const LayerContext& c) const override { run(c, c.x, c.y, false); }
  void backward(const LayerContext& c) const override { run(c, c.dx, c.dy, true); }
  void run(const LayerContext& c, const Tensor& x, const Tensor& y, bool backwards) const {
    const auto [H, W, C] = x.shape;
    c.device.run(ops::Blur{.replicas = c.replicas,
                           .batch = c.batch,
                           .height = H,
                           .width = W,
                           .channels = C,
                           .order = order,
                           .scale = scale,
                           .x = x.block(),
                           .y = y.block(),
                           .backwards = backwards,
                           .intra_op = c.intra_op});
  }

  int64_t order;
  float scale;
};

/// Replaces a frozen squeeze-and-excitation block (Hu et al. 2018) with one operation. Its parameters are the weight
/// and the bias of each of the block's two 1 x 1 convolutions.
struct SqueezeExcitation final : Layer {
  explicit SqueezeExcitation(int64_t hidden) : hidden(hidden) {}

  Shape output(const Shape& in) const override { return in; }
  LayerTraits traits(const Shape&) const override { return {.fuses = Fuses::kEpilogue}; }
  int64_t saved_floats(const Shape& in, int64_t batch, int64_t) const override {
    return 2 * batch * (in.channels + hidden);
  }
  void forward(const LayerContext& c) const override { run(c, c.y, {}, c.epilogue); }
  void backward(const LayerContext& c) const override {
    c.multiply(c.dy, c.dy_factor);
    if (c.dx) run(c, c.dx, c.dy, c.dx_epilogue);
  }
  void run(const LayerContext& c, const Tensor& result, const Tensor& dy, const Epilogue& epilogue) const {
    const auto [H, W, C] = c.x.shape;
    const std::vector<StridedPtr<float>>& p = c.parameters;
    c.device.run(ops::SqueezeExcitation{.replicas = c.replicas,
                                        .batch = c.batch,
                                        .pixels = H * W,
                                        .channels = C,
                                        .hidden = hidden,
                                        .x = c.x.block(),
                                        .w1 = p[0],
                                        .b1 = p[1],
                                        .w2 = p[2],
                                        .b2 = p[3],
                                        .saved = c.saved,
                                        .result = result.block(),
                                        .dy = dy.block(),
                                        .epilogue = epilogue,
                                        .intra_op = c.intra_op});
  }

  int64_t hidden;
};

/// Turns a network's layers into steps by visiting them in order. Each fusion rule may merge the current layer with
/// earlier steps. The merged step runs at the position of the current layer, where all of its inputs exist.
class Fuser {
 public:
  Fuser(const Network& network, bool fuses, bool folds)
      : network_(network), readers_(count_readers(network)), steps_(network.values().size()) {
    for (const Node& node : network.nodes()) {
      if (node.traits.view) continue;
      std::optional<Node>& step = steps_[node.output];
      // The first rule that applies wins. If none does, the layer is a step of its own.
      for (const auto rule : {&Fuser::activation, &Fuser::residual, &Fuser::blur, &Fuser::squeeze_excitation})
        if (fuses && !step) step = (this->*rule)(node);
      if (fuses && folds && !step) step = batch_norm(node);
      if (!step) step = node;
      step->output = node.output;
      step->out = node.out;
    }
  }

  std::vector<Node> steps() && {
    std::vector<Node> list;
    for (std::optional<Node>& step : steps_)
      if (step) list.push_back(std::move(*step));
    return list;
  }

 private:
  /// Returns the step that computes `value` if the value has exactly one reader, and null otherwise.
  const Node* fusable_producer(size_t value) const {
    return readers_[value] == 1 && steps_[value] ? &*steps_[value] : nullptr;
  }
  /// Removes a step from the list, and returns it.
  Node take(const Node* step) { return *std::exchange(steps_[step->output], std::nullopt); }
  static Node with_layer(Node step, std::shared_ptr<Layer> layer) {
    step.traits = layer->traits(step.in);
    step.layer = std::move(layer);
    return step;
  }

  /// Fuses the activation layer `node` into the step before it, if that step supports it.
  std::optional<Node> activation(const Node& node) {
    const Node* const before = fusable_producer(node.inputs.front());
    if (!node.traits.activation || !before || before->activation.first != Activation::kNone) return {};
    const bool twice = network_.twice_differentiable();
    const bool is_curved = node.traits.curvature == Curvature::kCurved;
    const bool reads_input = node.traits.activation->first == Activation::kHardswish;  // in its backward pass
    if (before->traits.fuses == Fuses::kNothing) return {};
    // An epilogue has no second-order rule for a curved activation.
    const bool has_epilogue = before->traits.fuses == Fuses::kEpilogue;
    if (has_epilogue && twice && is_curved) return {};
    // A step without an epilogue, such as batch norm, has none for any activation, and saves no preactivation.
    if (!has_epilogue && (twice || reads_input)) return {};
    Node step = take(before);
    step.activation = *node.traits.activation;
    step.traits.keeps_output |= !reads_input;
    return step;
  }

  /// Fuses the sum `node` of two values of equal shape into the epilogue of the step that computes one of them.
  std::optional<Node> residual(const Node& node) {
    const auto is_whole = [&](size_t input) { return network_.values()[input].shape == node.out; };
    if (node.traits.computes != Computes::kSum || node.inputs.size() != 2 ||
        !std::ranges::all_of(node.inputs, is_whole))
      return {};
    for (const size_t i : {0, 1}) {
      const Node* const before = fusable_producer(node.inputs[i]);
      if (!before || before->traits.fuses != Fuses::kEpilogue) continue;
      // An epilogue adds only one residual, and does so before its activation.
      if (before->has_residual || before->activation.first != Activation::kNone) continue;
      Node step = take(before);
      step.inputs.push_back(node.inputs[1 - i]);
      step.has_residual = true;
      return step;
    }
    return {};
  }

  /// Folds the batch norm `node` into the weights of the step before it.
  std::optional<Node> batch_norm(const Node& node) {
    const Node* const before = fusable_producer(node.inputs.front());
    if (node.spec.type != "batch_norm" || !before) return {};
    std::optional<Node> step = fold_batch_norm(*before, node);
    if (step) take(before);
    return step;
  }

  /// Turns a 2 x 2 box blur into a Blur step, or merges a second box blur or a constant factor into the preceding Blur.
  std::optional<Node> blur(const Node& node) {
    const Node* const before = fusable_producer(node.inputs.front());
    const auto* const earlier = before ? dynamic_cast<const Blur*>(before->layer.get()) : nullptr;
    const auto replace_earlier = [&](int64_t order, float scale) {
      return with_layer(take(before), std::make_shared<Blur>(order, scale));
    };
    if (earlier && node.traits.computes == Computes::kMultiple)
      return replace_earlier(earlier->order, earlier->scale * static_cast<float>(node.traits.factor));
    if (node.traits.computes != Computes::kBoxBlur) return {};
    if (earlier && earlier->order == 1) return replace_earlier(/*order=*/2, earlier->scale);
    return with_layer(node, std::make_shared<Blur>(/*order=*/1, /*scale=*/1.f));
  }

  /// Fuses the frozen block x * hardsigmoid(expand(relu(reduce(global_mean(x))))), of which `node` is the product.
  std::optional<Node> squeeze_excitation(const Node& node) {
    if (node.traits.computes != Computes::kProduct || node.inputs.size() != 2 || network_.twice_differentiable())
      return {};
    const auto before = [&](const Node* step) { return step ? fusable_producer(step->inputs.front()) : nullptr; };
    const Node* const gate = fusable_producer(node.inputs[1]);
    const Node* const expand = before(gate);
    const Node* const reduce = before(expand);
    const Node* const pool = before(reduce);
    // Matches a frozen linear layer or 1 x 1 convolution with a bias, followed by `activation`.
    const auto is_frozen_matrix = [](const Node& step, Activation activation) {
      const std::optional<LayerGeometry>& geometry = step.traits.geometry;
      if (!geometry || geometry->kind == LayerGeometry::Kind::kConvTranspose) return false;
      if (!step.spec.frozen || step.parameters.size() != 2) return false;
      const bool is_pointwise = geometry->pad == Size2d(0) && geometry->kernel.area() == 1;
      const bool has_full_matrix = step.parameters[0].size() == step.in.size() * step.out.size();
      const bool has_bias = step.parameters[1].is_additive();
      return is_pointwise && has_full_matrix && has_bias && step.activation.first == activation && !step.has_residual;
    };
    if (!pool || pool->traits.computes != Computes::kGlobalMean || pool->inputs[0] != node.inputs[0]) return {};
    if (!is_frozen_matrix(*reduce, Activation::kRelu) || !is_frozen_matrix(*expand, Activation::kNone)) return {};
    if (gate->traits.computes != Computes::kHardsigmoid || gate->out != pool->out) return {};
    Node step = with_layer(node, std::make_shared<SqueezeExcitation>(reduce->out.channels));
    step.spec = reduce->spec;
    step.inputs.pop_back();  // The step computes the gate itself, so only x remains.
    for (const Node* part : {reduce, expand}) {
      std::ranges::copy(part->parameters, std::back_inserter(step.parameters));
      std::ranges::copy(part->offsets, std::back_inserter(step.offsets));
    }
    for (const Node* part : {gate, expand, reduce, pool}) take(part);
    return step;
  }

  const Network& network_;
  const std::vector<int> readers_;
  std::vector<std::optional<Node>> steps_;  // by output
};

}  // namespace

std::vector<int> count_readers(const Network& network) {
  std::vector<int> readers(network.values().size());
  for (const size_t output : network.outputs()) ++readers[output];
  for (const Node& node : network.nodes())
    for (const size_t input : node.inputs) ++readers[input];
  return readers;
}

std::vector<Node> fuse_layers(const Network& network, bool fuses, bool folds) {
  return Fuser(network, fuses, folds).steps();
}

}  // namespace agon
