// Spectral normalization (Miyato et al. 2018), like torch.nn.utils.parametrizations.spectral_norm. The wrapped layer
// uses W / sigma, where sigma = v^T W u estimates the largest singular value of W [inputs, outputs]. Each training pass
// updates the buffers u and v by one power iteration.
//
// A transposed convolution has its outputs on the second last axis. Its W is stored with them on the last, like any
// other, and the wrapped layer gets a transposed copy.
#include "engine/nn/graph/onnx.h"
#include "engine/nn/graph/torch_layout.h"
#include "engine/nn/layers/biased_layer.h"

namespace agon {
namespace {

class SpectralNorm final : public Layer {
 public:
  SpectralNorm(std::unique_ptr<Layer> layer, const Shape& in)
      : layer_(std::move(layer)), weight_(layer_->parameters(in).front()) {
    is_transposed_ = layer_->traits(in).is(LayerGeometry::Kind::kConvTranspose);
    if (!is_transposed_) return;
    std::swap(weight_.dims[2], weight_.dims[3]);
    std::swap(weight_.to_torch[0], weight_.to_torch[1]);
  }

  Shape output(const Shape& in) const override { return layer_->output(in); }
  /// Returns the wrapped layer's parameters, followed by the singular vectors u (one element per output) and v (one per
  /// element of the weight's other axes), with PyTorch's names.
  std::vector<Parameter> parameters(const Shape& in) const override {
    std::vector<Parameter> list = layer_->parameters(in);
    list.front() = weight_;
    list.front().name = "parametrizations.weight.original";

    Parameter u = weight_;
    u.name = "parametrizations.weight.0._u";
    u.role = Parameter::Role::kSingularU;
    u.dims = {u.dims.back()};
    u.to_torch = {0};
    u.flat = true;
    list.push_back(u);

    // v has the weight's axes except the last, so that it is permuted to PyTorch's order in the same way.
    Parameter v = weight_;
    v.name = "parametrizations.weight.0._v";
    v.role = Parameter::Role::kSingularV;
    v.dims.pop_back();
    const int64_t removed_axis = std::ssize(v.dims);
    std::erase(v.to_torch, removed_axis);
    v.flat = true;
    list.push_back(v);
    return list;
  }
  int64_t saved_floats(const Shape&, int64_t, int64_t) const override {
    return matrix().floats() + (is_transposed_ ? weight_.size() : 0);
  }

  LayerTraits traits(const Shape& in) const override {
    LayerTraits traits = layer_->traits(in);
    traits.stateful = true;
    traits.outer_product = false;
    return traits;
  }

  /// Exports the wrapped layer with the constant weight W / sigma, where sigma comes from the stored u and v.
  std::string to_onnx(const OnnxContext& o) const override {
    const std::string names = o.prefix + "parametrizations.weight.";
    const std::span<const float> W = o.graph.values(names + "original");
    const std::span<const float> u = o.graph.values(names + "0._u");
    const std::span<const float> v = o.graph.values(names + "0._v");
    double sigma = 0;
    // In PyTorch's layout, W is [outer, outputs, inner]. `outer` is 1, except for a transposed convolution.
    const size_t inner = v.size() / (is_transposed_ ? o.in.channels : 1);
    for (size_t i = 0; i < u.size(); ++i)
      for (size_t j = 0; j < v.size(); ++j) {
        const size_t outer = j / inner;
        sigma += double{u[i]} * W[(outer * u.size() + i) * inner + j % inner] * v[j];
      }
    std::vector<float> normalized(W.begin(), W.end());
    for (float& weight : normalized) weight = static_cast<float>(weight / (sigma == 0 ? 1 : sigma));
    o.graph.constant(o.prefix + "weight", torch_shape(layer_->parameters(o.in).front()), normalized);
    return layer_->to_onnx(o);
  }

  int64_t folded_floats(const Shape& in) const override { return saved_floats(in, 0, 0); }
  void fold(const LayerContext& c) const override { normalize(c); }

  void forward(const LayerContext& c) const override {
    if (!c.folded) normalize(c);
    layer_->forward(with_normalized_weights(c));
  }
  void backward(const LayerContext& c) const override { differentiate(c, &Layer::backward); }
  void jvp(const LayerContext& c) const override { layer_->jvp(with_normalized_weights(c)); }
  void double_backward(const LayerContext& c) const override { differentiate(c, &Layer::double_backward); }

 private:
  // The singular vectors are the last two parameters; see parameters().
  static StridedPtr<float> singular_u(const LayerContext& c) { return c.parameters[c.parameters.size() - 2]; }
  static StridedPtr<float> singular_v(const LayerContext& c) { return c.parameters.back(); }

  /// Calls a backward `pass` of the wrapped layer, and continues it through the normalization.
  void differentiate(const LayerContext& c, void (Layer::*pass)(const LayerContext&) const) const {
    LayerContext inner = with_normalized_weights(c);
    // A transposed convolution writes its weight gradient in its own layout, so that goes through a temporary.
    const bool transposes = is_transposed_ && !c.gradients.empty();
    if (transposes) inner.gradients.front() = c.math().temporary({weight_.size()}).data;
    ((*layer_).*pass)(inner);
    if (c.gradients.empty()) return;
    if (transposes) c.math().assign(View(c.gradients.front(), weight_.dims), as_stored(inner.gradients.front()));
    const Matrix w = matrix();
    const StridedPtr<float> saved = c.derived();
    c.device.run(ops::SpectralGrad{.replicas = c.replicas,
                                   .rows = w.rows,
                                   .cols = w.cols,
                                   .g = c.gradients.front(),
                                   .y = saved,
                                   .u = singular_u(c),
                                   .v = singular_v(c),
                                   .sigma = w.sigma(saved)});
  }

  /// Describes W [rows, cols] and the layout of LayerContext::derived(): W / sigma, sigma, one matrix-vector product.
  struct Matrix {
    int64_t floats() const { return rows * cols + 1 + rows + cols; }
    StridedPtr<float> sigma(const StridedPtr<float>& saved) const { return {saved.data + rows * cols, saved.stride}; }
    StridedPtr<float> product(const StridedPtr<float>& saved) const {
      return {saved.data + rows * cols + 1, saved.stride};
    }
    int64_t rows;
    int64_t cols;
  };
  Matrix matrix() const { return {weight_.size() / weight_.dims.back(), weight_.dims.back()}; }

  /// Returns the `weights` of a transposed convolution with the axes of the stored W.
  View as_stored(const StridedPtr<float>& weights) const {
    const std::vector<int64_t>& dims = weight_.dims;
    return View(weights, {dims[0], dims[1], dims[3], dims[2]}).permute({0, 1, 3, 2});
  }

  LayerContext with_normalized_weights(const LayerContext& c) const {
    return c.with_weights({c.derived().data + (is_transposed_ ? matrix().floats() : 0), c.derived().stride});
  }

  /// Saves W / sigma, after one power iteration if training. A transposed convolution also gets a copy in its layout.
  void normalize(const LayerContext& c) const {
    const Matrix w = matrix();
    c.device.run(ops::SpectralNorm{.replicas = c.replicas,
                                   .rows = w.rows,
                                   .cols = w.cols,
                                   .w = c.parameters.front(),
                                   .u = singular_u(c),
                                   .v = singular_v(c),
                                   .y = c.derived(),
                                   .sigma = w.sigma(c.derived()),
                                   .workspace = w.product(c.derived()),
                                   .updates = c.training,
                                   .intra_op = c.intra_op});
    if (!is_transposed_) return;
    const std::vector<int64_t>& dims = weight_.dims;
    c.math().assign(View(with_normalized_weights(c).parameters.front(), {dims[0], dims[1], dims[3], dims[2]}),
                    View(c.derived(), dims).permute({0, 1, 3, 2}));
  }

  const std::unique_ptr<Layer> layer_;
  Parameter weight_;  // as it is stored
  bool is_transposed_ = false;
};

}  // namespace

std::unique_ptr<Layer> with_spectral_norm(const LayerSpec& spec, std::unique_ptr<Layer> layer) {
  return spec.flag("spectral_norm", false) ? std::make_unique<SpectralNorm>(std::move(layer), spec.in)
                                           : std::move(layer);
}

}  // namespace agon
