// Dropout. The mask is a function of the random key, so nothing is stored for the backward pass.
#include "engine/nn/layer.h"

namespace agon {
namespace {

class Dropout final : public Layer {
 public:
  explicit Dropout(float rate) : rate_(rate) {}

  Shape output(const Shape& in) const override { return in; }
  bool in_place() const override { return true; }
  bool piecewise_linear() const override { return true; }
  std::string to_onnx(OnnxGraph&, const std::string& x, const std::string&, const Shape&) const override { return x; }
  void forward(const LayerContext& c) const override { run(c, c.x, c.y); }
  void backward(const LayerContext& c) const override {
    if (c.dx) run(c, c.dy, c.dx);
  }

 private:
  void run(const LayerContext& c, const Tensor& from, const Tensor& to) const {
    const float rate = c.training && c.calibration_momentum == 0 ? rate_ : 0.f;
    if (rate == 0.f && from.data == to.data) return;
    c.device.run(ops::Dropout{.replicas = c.replicas,
                              .count = c.batch * from.row_size(),
                              .x = from.block(),
                              .y = to.block(),
                              .rate = rate,
                              .key = c.key,
                              .split = c.split});
  }
  float rate_;
};

const LayerRegistration registration{
    {"dropout",
     {"rate"},
     "Zeroes each value with probability rate during training, and scales the others by 1 / (1 - rate). "
     "Options: rate = 0.5.",
     [](const LayerSpec& spec) -> std::unique_ptr<Layer> {
       const double rate = spec.number("rate", 0.5);
       if (!(rate >= 0 && rate < 1))
         fail(ErrorCode::kUsage, "{}: \"rate\" is {}, expected a value in [0, 1)", spec.where, rate);
       return std::make_unique<Dropout>(static_cast<float>(rate));
     },
     {},
     R"("dropout 0.5")",
     "nn.Dropout(0.5)"}};

}  // namespace
}  // namespace agon
