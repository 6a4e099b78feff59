// Spectral normalization (Miyato et al. 2018), like torch.nn.utils.parametrizations.spectral_norm. The wrapped layer
// uses W / sigma, where sigma = v^T W u estimates the largest singular value of W [inputs, outputs]. Each training pass
// updates the buffers u and v by one power iteration.
#include "engine/nn/graph/onnx.h"
#include "engine/nn/layers/biased_layer.h"

namespace agon {
namespace {

class SpectralNorm final : public Layer {
 public:
  explicit SpectralNorm(std::unique_ptr<Layer> layer) : layer_(std::move(layer)) {}

  Shape output(const Shape& in) const override { return layer_->output(in); }
  std::vector<Parameter> parameters(const Shape& in) const override {
    std::vector<Parameter> list = layer_->parameters(in);
    Parameter u = list.front(), v = u;
    u.name = "parametrizations.weight.0._u";
    u.role = Parameter::Role::kSingularU;
    u.dims = {u.dims.back()};
    u.to_torch = {0};
    v.name = "parametrizations.weight.0._v";
    v.role = Parameter::Role::kSingularV;
    v.dims.pop_back();
    v.to_torch.erase(v.to_torch.begin());
    u.flat = v.flat = true;
    list.front().name = "parametrizations.weight.original";
    list.push_back(u);
    list.push_back(v);
    return list;
  }
  int64_t saved_floats(const Shape& in, int64_t, int64_t) const override { return Matrix(in, *layer_).floats(); }

  LayerTraits traits(const Shape& in) const override {
    LayerTraits traits = layer_->traits(in);
    traits.stateful = true;
    traits.outer_product = false;
    return traits;
  }

  std::string to_onnx(const OnnxContext& o) const override {
    const std::string names = o.prefix + "parametrizations.weight.";
    const std::span<const float> W = o.graph.values(names + "original"), u = o.graph.values(names + "0._u"),
                                 v = o.graph.values(names + "0._v");
    double sigma = 0;
    for (size_t i = 0; i < u.size(); ++i)
      for (size_t j = 0; j < v.size(); ++j) sigma += double{u[i]} * W[i * v.size() + j] * v[j];
    std::vector<float> normalized(W.begin(), W.end());
    for (float& weight : normalized) weight = static_cast<float>(weight / (sigma == 0 ? 1 : sigma));
    const Parameter weight = layer_->parameters(o.in).front();
    std::vector<int64_t> shape;
    for (const int dimension : weight.to_torch) shape.push_back(weight.dims[dimension]);
    o.graph.constant(o.prefix + "weight", shape, normalized);
    return layer_->to_onnx(o);
  }

  void forward(const LayerContext& c) const override {
    normalize(c);
    layer_->forward(with_normalized_weights(c));
  }
  void backward(const LayerContext& c) const override {
    layer_->backward(with_normalized_weights(c));
    normalize_backward(c);
  }
  void jvp(const LayerContext& c) const override { layer_->jvp(with_normalized_weights(c)); }
  void double_backward(const LayerContext& c) const override {
    layer_->double_backward(with_normalized_weights(c));
    normalize_backward(c);
  }

 private:
  void normalize_backward(const LayerContext& c) const {
    if (c.gradients.empty()) return;
    const Matrix w(c.x.shape, *layer_);
    const StridedPtr<float> saved = saved_in(c), u = c.parameters.end()[-2], v = c.parameters.back();
    c.device.run(ops::SpectralGrad{.replicas = c.replicas,
                                   .rows = w.rows,
                                   .cols = w.cols,
                                   .g = c.gradients.front(),
                                   .y = saved,
                                   .u = u,
                                   .v = v,
                                   .sigma = w.sigma(saved)});
  }

  /// Describes W [rows, cols] and the layout of LayerContext::saved: W / sigma, sigma, one matrix-vector product.
  struct Matrix {
    Matrix(const Shape& in, const Layer& layer) {
      const Parameter weight = layer.parameters(in).front();
      cols = weight.dims.back();
      rows = weight.size() / cols;
    }
    int64_t floats() const { return rows * cols + 1 + rows + cols; }
    StridedPtr<float> sigma(const StridedPtr<float>& saved) const { return {saved.data + rows * cols, saved.stride}; }
    StridedPtr<float> product(const StridedPtr<float>& saved) const {
      return {saved.data + rows * cols + 1, saved.stride};
    }
    int64_t rows, cols;
  };

  /// Returns the normalized weights. A Jacobian-vector product reuses those of the primal pass.
  static StridedPtr<float> saved_in(const LayerContext& c) { return c.primal ? c.primal->saved : c.saved; }

  LayerContext with_normalized_weights(const LayerContext& c) const {
    LayerContext inner = c;
    inner.parameters.front() = saved_in(c);
    return inner;
  }

  void normalize(const LayerContext& c) const {
    const Matrix w(c.x.shape, *layer_);
    c.device.run(ops::SpectralNorm{.replicas = c.replicas,
                                   .rows = w.rows,
                                   .cols = w.cols,
                                   .w = c.parameters.front(),
                                   .u = c.parameters.end()[-2],
                                   .v = c.parameters.back(),
                                   .y = c.saved,
                                   .sigma = w.sigma(c.saved),
                                   .workspace = w.product(c.saved),
                                   .updates = c.training,
                                   .intra_op = c.intra_op});
  }

  const std::unique_ptr<Layer> layer_;
};

}  // namespace

std::unique_ptr<Layer> with_spectral_norm(const LayerSpec& spec, std::unique_ptr<Layer> layer) {
  return spec.flag("spectral_norm", false) ? std::make_unique<SpectralNorm>(std::move(layer)) : std::move(layer);
}

}  // namespace agon
