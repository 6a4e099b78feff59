// Dropout. The mask is a function of the random key, so nothing is stored for the backward pass.
#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/onnx.h"

namespace agon {
namespace {

class Dropout : public Layer {
 public:
  explicit Dropout(const LayerSpec& spec) : rate_(static_cast<float>(spec.number("p", 0.5))) {
    if (!(rate_ >= 0 && rate_ < 1))
      fail(ErrorCode::kUsage, "{}: \"p\" is {}, expected a value in [0, 1)", spec.where, rate_);
  }

  Shape output(const Shape& in) const override { return in; }
  LayerTraits traits(const Shape&) const override {
    return {.curvature = Curvature::kNone, .random = true, .in_place = true};
  }
  std::string to_onnx(const OnnxContext& o) const override { return o.x; }
  void forward(const LayerContext& c) const override { run(c, c.x, c.y); }
  void backward(const LayerContext& c) const override { run(c, c.dy, c.dx); }

 protected:
  /// Computes to = from * mask / (1 - p), or copies `from` outside of training. The random mask depends only on c.key,
  /// so the backward pass applies the same mask to the gradient as the forward pass did to the input.
  virtual void run(const LayerContext& c, const Tensor& from, const Tensor& to) const {
    const float rate = c.is_training_step() ? rate_ : 0.f;
    if (rate == 0.f && from.data == to.data) return;  // In place, there is nothing to copy.
    c.device.run(ops::Dropout{.replicas = c.replicas,
                              .count = c.batch * from.row_size(),
                              .x = from.block(),
                              .y = to.block(),
                              .rate = rate,
                              .key = c.key,
                              .intra_op = c.intra_op});
  }

 private:
  float rate_;
};

/// Drops whole channels of each sample (Tompson et al. 2015).
class Dropout2d final : public Dropout {
 public:
  using Dropout::Dropout;

 private:
  void run(const LayerContext& c, const Tensor& from, const Tensor& to) const override {
    const Tensor mask = c.math().temporary_like({.batch = c.batch, .shape = {.channels = from.shape.channels}});
    c.device.run(ops::Fill{c.replicas, mask.size_per_replica(), mask.block(), 1.f});
    Dropout::run(c, mask, mask);
    c.math().assign(to, from * mask);
  }
};

const LayerRegistration dropout_registration{
    {"dropout",
     {"p"},
     "Zeroes each value with probability p during training, and scales the others by 1 / (1 - p). Options: p = 0.5.",
     make_layer<Dropout>,
     {},
     R"("dropout 0.5")",
     "nn.Dropout(0.5)"}};
const LayerRegistration dropout2d_registration{{"dropout2d",
                                                {"p"},
                                                "Zeroes each channel of each sample with probability p during "
                                                "training, and scales the others by 1 / (1 - p). Options: p = 0.5.",
                                                make_layer<Dropout2d>,
                                                {},
                                                R"("dropout2d 0.25")",
                                                "nn.Dropout2d(0.25)"}};

}  // namespace
}  // namespace agon
