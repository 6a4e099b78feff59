// Output layer of a projection discriminator (Miyato & Koyama 2018): y = x[0] + x[1 + label]. It follows a linear
// layer with one unconditional output and one output per class, which a layer list writes as "linear heads".
//   x [R, B, 1 + classes]   labels [R, B]   y [R, B, 1]
#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/onnx.h"

namespace agon {
namespace {

class ClassProjection final : public Layer {
 public:
  explicit ClassProjection(const LayerSpec& spec)
      : classes_(spec.integer("classes", std::max<int64_t>(1, spec.in.channels - 1))), where_(spec.where) {}

  Shape output(const Shape& in) const override {
    if (!in.flat() || in.channels != 1 + classes_)
      fail(ErrorCode::kUsage,
           "{}: expected 1 + classes input features, got {}; it needs \"linear heads\" before it, and data "
           "with labels or, in a network of a program, the number of classes, as in \"projection 10\"",
           where_, in.text());
    return {1, 1, 1};
  }
  LayerTraits traits(const Shape&) const override { return {.curvature = Curvature::kNone, .classes = classes_}; }
  std::string to_onnx(const OnnxContext& o) const override {
    const std::string label = o.node("Reshape", {"label", o.integers({-1, 1})});
    const std::string class_column = o.node("Add", {label, o.integers({1})});
    return o.node("Add", {o.node("Gather", {o.x, o.integers({0})}, {{"axis", 1}}),
                          o.node("GatherElements", {o.x, class_column}, {{"axis", 1}})});
  }
  void forward(const LayerContext& c) const override { run(c, c.x, c.y, false); }
  void backward(const LayerContext& c) const override { run(c, c.dx, c.dy, true); }

 private:
  void run(const LayerContext& c, const Tensor& x, const Tensor& y, bool backwards) const {
    c.device.run(ops::Projection{.replicas = c.replicas,
                                 .batch = c.batch,
                                 .classes = classes_,
                                 .labels = c.labels,
                                 .x = x.block(),
                                 .y = y.block(),
                                 .backwards = backwards});
  }

  int64_t classes_;
  std::string where_;
};

const LayerRegistration projection_registration{
    {"projection",
     {"classes"},
     "Ends a projection discriminator (Miyato & Koyama 2018): adds the unconditional output of the preceding \"linear "
     "heads\" to the output for the sample's class. Replaces the auxiliary classifier. Options: classes (those of the "
     "data; state them in a network of a program).",
     make_layer<ClassProjection>,
     {},
     R"("projection")",
     "lambda x, label: x[:, :1] + x.gather(1, 1 + label[:, None])"}};

}  // namespace
}  // namespace agon
