// Layers that apply several subnetworks to their input and combine the results:
//   residual      y = body(x) + shortcut(x)
//   concatenate   y = [branch_0(x), branch_1(x), ...] along the channels
// x [R, B, H, W, C]   y [R, B, H', W', C']   An empty branch is the identity.
#include <algorithm>

#include "engine/nn/executor.h"

namespace agon {
namespace {

struct Branch {
  std::string name;                        ///< PyTorch module name: "body", "branches.0"
  std::shared_ptr<const Network> network;  ///< null: the identity
  Shape out;
  // Offsets of this branch within the layer.
  int64_t weights = 0;    ///< floats
  int64_t state = 0;      ///< floats
  int64_t channel = 0;    ///< first output channel
  int64_t parameter = 0;  ///< index into parameters()
  uint32_t number = 1;    ///< added to Network::Node::number
};

class Branches final : public Layer {
 public:
  Branches(const LayerSpec& spec, const std::vector<std::string>& names, bool sums) : sums_(sums), where_(spec.where) {
    Branch next;
    for (const std::string& name : names) {
      next.name = name;
      next.network = nullptr;
      next.out = spec.in;
      const auto layers = spec.lists.find(name);
      if (layers != spec.lists.end() && !layers->second.empty()) {
        next.network = std::make_shared<const Network>(name + " of " + spec.where, spec.in, layers->second);
        next.out = next.network->output();
        for (const Network::Node& node : next.network->nodes())
          for (Parameter parameter : node.parameters) {
            parameter.name = name + "." + node.name_of(parameter);
            parameters_.push_back(std::move(parameter));
          }
      }
      branches_.push_back(next);
      if (!sums) next.channel += next.out.channels;
      if (!next.network) continue;
      next.weights += next.network->parameters();
      next.state += next.network->state();
      next.parameter = std::ssize(parameters_);
      next.number += next.network->layers();
    }
  }

  Shape output(const Shape&) const override {
    const Branch &first = branches_.front(), &last = branches_.back();
    for (const Branch& other : branches_)
      if (sums_ ? other.out != first.out : other.out.height != first.out.height || other.out.width != first.out.width)
        fail(ErrorCode::kUsage, "{}: {} ends with {}, but {} with {}; expected the same {}", where_, first.name,
             first.out.text(), other.name, other.out.text(), sums_ ? "shape" : "height and width");
    return {first.out.height, first.out.width, last.channel + last.out.channels};
  }
  std::vector<Parameter> parameters(const Shape&) const override { return parameters_; }
  std::vector<std::shared_ptr<const Network>> subnetworks() const override {
    std::vector<std::shared_ptr<const Network>> networks;
    for (const Branch& branch : branches_)
      if (branch.network) networks.push_back(branch.network);
    return networks;
  }
  bool piecewise_linear() const override { return true; }  // nested layers are checked separately
  int64_t saved_floats(const Shape&, int64_t batch, int64_t groups) const override {
    int64_t floats = 0;
    for (const auto& network : subnetworks()) floats += PassLayout(*network, batch, groups, false).activations;
    return floats;
  }
  int64_t scratch_floats(int64_t batch, int64_t groups) const override {  // shared by the branches
    int64_t floats = 0;
    for (const auto& network : subnetworks())
      floats = std::max(floats, PassLayout(*network, batch, groups, true).scratch);
    return floats;
  }

  std::string to_onnx(OnnxGraph& graph, const std::string& x, const std::string& prefix, const Shape&) const override {
    std::vector<std::string> results;
    for (const Branch& branch : branches_)
      results.push_back(branch.network ? branch.network->to_onnx(graph, x, prefix + branch.name + ".") : x);
    return sums_ ? graph.node("Add", results) : graph.node("Concat", results, {{"axis", 1}});
  }

  void forward(const LayerContext& c) const override {
    int64_t begin = 0;
    for (const Branch& branch : branches_) {
      Tensor result = c.x;
      if (branch.network) {
        const BranchPass pass(*this, branch, c, begin);
        pass.executor.forward();
        result = pass.executor.output();
        begin += pass.layout.activations;
      }
      write(c, result, 0, c.y, branch.channel, sums_ && &branch != &branches_.front());
    }
  }

  void backward(const LayerContext& c) const override {
    int64_t end = saved_floats({}, c.batch, c.groups);
    bool sum = false;  // in reverse order, so that the first branch may overwrite dy
    for (auto branch = branches_.rbegin(); branch != branches_.rend(); ++branch) {
      if (!branch->network) {
        if (c.dx) write(c, c.dy, branch->channel, c.dx, 0, sum);
        sum = true;
        continue;
      }
      end -= PassLayout(*branch->network, c.batch, c.groups, false).activations;
      const bool param_grads = !c.gradients.empty() && branch->network->parameters() > 0;
      if (!param_grads && !c.dx) continue;
      const BranchPass pass(*this, *branch, c, end);
      Tensor dy = c.dy;
      if (!sums_ || &*branch != &branches_.front()) {
        dy = pass.executor.output_gradient();
        write(c, c.dy, branch->channel, dy, 0, false);
      }
      const Grads wanted = !param_grads ? Grads::kInput : c.dx ? Grads::kBoth : Grads::kParams;
      const Tensor dx = pass.executor.backward(dy, wanted, [&](const Network::Node& node, LayerContext& call) {
        auto first = c.gradients.begin() + branch->parameter;
        for (const Network::Node* before = branch->network->nodes().data(); before != &node && param_grads; ++before)
          first += std::ssize(before->parameters);
        if (param_grads) call.gradients.assign(first, first + std::ssize(node.parameters));
        node.layer->backward(call);
      });
      if (c.dx) write(c, dx, 0, c.dx, 0, sum);
      sum = true;
    }
  }

 private:
  /// Returns the start of the layer's weights (`trained`) or state; each is contiguous in its arena.
  StridedPtr<float> first_of(const LayerContext& c, bool trained) const {
    for (size_t i = 0; i < parameters_.size(); ++i)
      if (parameters_[i].trained() == trained) return c.parameters[i];
    return {};
  }

  Executor executor_of(const Branch& branch, const PassLayout& layout, const LayerContext& c, int64_t begin) const {
    const StridedPtr<float> weights = first_of(c, true), state = first_of(c, false);
    LayerContext common{.device = c.device,
                        .replicas = c.replicas,
                        .batch = c.batch,
                        .groups = c.groups,
                        .training = c.training,
                        .calibration_momentum = c.calibration_momentum,
                        .split = c.split,
                        .precision = c.precision,
                        .x = c.x,
                        .labels = c.labels,
                        .key = c.key};
    common.key.draw += branch.number;
    return {.network = *branch.network,
            .layout = layout,
            .common = common,
            .weights = {weights.data + branch.weights, weights.stride},
            .state = {state.data + branch.state, state.stride},
            .activations = {c.saved.data + begin, c.saved.stride},
            .scratch = c.scratch};
  }

  /// Holds the executor of one branch, with its activations `begin` floats into LayerContext::saved.
  struct BranchPass {
    BranchPass(const Branches& layer, const Branch& branch, const LayerContext& c, int64_t begin)
        : layout(*branch.network, c.batch, c.groups, true), executor(layer.executor_of(branch, layout, c, begin)) {
      if (c.primal) executor.primal = &primal.emplace(layer.executor_of(branch, layout, *c.primal, begin));
    }
    BranchPass(const BranchPass&) = delete;

    const PassLayout layout;
    std::optional<Executor> primal;
    Executor executor;
  };

  /// Copies or adds as many channels as the narrower tensor has, starting at `from_channel` and `to_channel`.
  static void write(const LayerContext& c, const Tensor& from, int64_t from_channel, const Tensor& to,
                    int64_t to_channel, bool adds) {
    const Shape &x = from.shape, &y = to.shape;
    const bool whole = x.channels == y.channels;
    const int64_t rows = c.batch * y.height * y.width;
    c.device.run(ops::Axpby{.replicas = c.replicas,
                            .count = whole ? rows * y.channels : std::min(x.channels, y.channels),
                            .x = {from.data + from_channel, from.stride},
                            .y = {to.data + to_channel, to.stride},
                            .a = adds ? 1.f : 0.f,
                            .b = 1.f,
                            .split = c.split,
                            .rows = whole ? 1 : rows,
                            .x_step = x.channels,
                            .y_step = y.channels});
  }

  bool sums_;
  std::string where_;
  std::vector<Branch> branches_;
  std::vector<Parameter> parameters_;
};

std::unique_ptr<Layer> make_residual(const LayerSpec& spec) {
  if (const auto body = spec.lists.find("body"); body == spec.lists.end() || body->second.empty())
    fail(ErrorCode::kUsage, "{} needs \"body\", a list of layers", spec.where);
  return std::make_unique<Branches>(spec, std::vector<std::string>{"body", "shortcut"}, /*sums=*/true);
}

std::unique_ptr<Layer> make_concatenate(const LayerSpec& spec) {
  std::vector<std::string> names;
  while (spec.lists.contains(fmt::format("branches.{}", names.size())))
    names.push_back(fmt::format("branches.{}", names.size()));
  if (names.size() < 2)
    fail(ErrorCode::kUsage, "{} needs \"branches\", a list of at least two lists of layers", spec.where);
  return std::make_unique<Branches>(spec, names, /*sums=*/false);
}

const LayerRegistration residual{
    {"residual",
     {},
     "Computes the residual block body(x) + shortcut(x). Options: body (a list of layers, required), "
     "shortcut = [] (a list of layers; empty is the identity).",
     make_residual,
     {"body", "shortcut"},
     R"({layer = "residual", body = ["relu", "dense 64"]})",
     "lambda x: body(x) + shortcut(x)"}};
const LayerRegistration concatenate{
    {"concatenate",
     {},
     "Applies several branches to the input and concatenates their outputs along the channels. Options: "
     "branches (at least two lists of layers, required; an empty list is the identity).",
     make_concatenate,
     {"branches"},
     R"({layer = "concatenate", branches = [[], ["dense 16", "relu"]]})",
     "torch.cat([branch(x) for branch in branches], dim=1)"}};

}  // namespace
}  // namespace agon
