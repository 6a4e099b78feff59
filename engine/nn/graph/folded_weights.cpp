#include "engine/nn/graph/folded_weights.h"

#include "engine/nn/graph/executor.h"

namespace agon {
namespace {

/// Computes scale (x W + b) + shift as x (W scale) + (scale b + shift). Its parameters are those of the product, and
/// then those of the norm. It folds them into [W scale, scale, shift].
class ProductWithNorm final : public Layer {
 public:
  ProductWithNorm(const Network::Node& product, const Network::Node& norm)
      : product_(product.layer),
        norm_(norm.layer),
        weights_(product.parameters.front().size()),
        channels_(product.out.channels),
        // A transposed convolution has its input channels after those of its output.
        inner_(product.traits.is(LayerGeometry::Kind::kConvTranspose) ? product.in.channels : 1),
        has_bias_(product.parameters.size() > 1) {}

  Shape output(const Shape& in) const override { return product_->output(in); }
  int64_t folded_floats(const Shape&) const override { return weights_ + 2 * channels_; }

  void fold(const LayerContext& c) const override {
    LayerContext of_norm = c;
    of_norm.parameters.erase(of_norm.parameters.begin(), of_norm.parameters.begin() + 1 + has_bias_);
    of_norm.folded = scale(c).data;
    norm_->fold(of_norm);
    const std::vector<int64_t> sizes{weights_ / channels_ / inner_, channels_, inner_};
    c.math().assign({c.folded, sizes}, View(c.parameters[0], sizes) * scale(c));
    if (has_bias_) c.math().add(shift(c), View(c.parameters[1], {channels_, 1}) * scale(c));
  }
  void forward(const LayerContext& c) const override {
    LayerContext plain = c.with_weights(c.folded);
    plain.epilogue.bias = shift(c).data;
    if (has_bias_) plain.parameters[1] = shift(c).data;
    product_->forward(plain);
  }
  void backward(const LayerContext&) const override { fail(ErrorCode::kRun, "folded layers have no backward pass"); }

 private:
  View scale(const LayerContext& c) const { return {{c.folded.data + weights_, c.folded.stride}, {channels_, 1}}; }
  View shift(const LayerContext& c) const {
    return {{c.folded.data + weights_ + channels_, c.folded.stride}, {channels_, 1}};
  }

  std::shared_ptr<Layer> product_;
  std::shared_ptr<Layer> norm_;
  int64_t weights_;
  int64_t channels_;
  int64_t inner_;
  bool has_bias_;
};

}  // namespace

std::optional<Network::Node> fold_batch_norm(const Network::Node& product, const Network::Node& norm) {
  const std::string& type = product.spec.type;
  const auto has_one_group = [&] { return product.parameters.front().dims[2] == product.out.channels; };
  const bool is_plain = type == "linear" || type == "conv2d" || (type == "conv_transpose2d" && has_one_group());
  const bool ends_with_product = !product.has_residual && product.activation.first == Activation::kNone;
  if (!is_plain || !ends_with_product || product.layer->folded_floats(product.in) > 0) return {};
  Network::Node step = product;
  step.layer = std::make_shared<ProductWithNorm>(product, norm);
  step.parameters.append_range(norm.parameters);
  step.offsets.append_range(norm.offsets);
  return step;
}

FoldedWeights::FoldedWeights(const Network& network)
    : network_(network.for_inference()), offsets_(network_->values().size(), -1) {
  for (const Network::Node& step : network_->steps())
    if (const int64_t floats = step.layer->folded_floats(step.in); floats > 0) {
      offsets_[step.output] = floats_;
      floats_ += detail::replica_stride(floats);
    }
}

StridedPtr<float> FoldedWeights::of(const Network::Node& step) const {
  const int64_t offset = offsets_[step.output];
  return offset < 0 ? StridedPtr<float>() : StridedPtr<float>{memory_.data() + offset, floats_};
}

void FoldedWeights::update(const std::shared_ptr<Device>& device, const Executor& executor) {
  if (is_current_) return;
  // The memory is new, because a device keeps its copies of WeightLifetime::kConstant until the old is released.
  memory_ = {};
  memory_ = Buffer<float>(device, executor.common.replicas * floats_);
  for (const Network::Node& step : network_->steps())
    if (of(step)) step.layer->fold(executor.context(step));
  is_current_ = true;
}

}  // namespace agon
