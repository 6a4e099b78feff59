// Output layer of a projection discriminator (Miyato & Koyama 2018): y = x[0] + x[1 + label]. It follows "dense heads",
// which has one unconditional unit and one unit per class.
//   x [R, B, 1 + classes]   labels [R, B]   y [R, B, 1]
#include "engine/nn/layer.h"

namespace agon {
namespace {

class Projection final : public Layer {
 public:
  explicit Projection(const LayerSpec& spec) : classes_(spec.in.channels - 1), where_(spec.where) {}

  Shape output(const Shape& in) const override {
    if (!in.flat() || in.channels < 2)
      fail(ErrorCode::kUsage,
           "{}: expected 1 + classes input features, got {}; it needs data with labels, and "
           "\"dense heads\" before it",
           where_, in.text());
    return {1, 1, 1};
  }
  int64_t classes() const override { return classes_; }
  bool piecewise_linear() const override { return true; }
  std::string to_onnx(OnnxGraph& graph, const std::string& x, const std::string& prefix, const Shape&) const override {
    const auto constant = [&](const char* name, std::vector<int64_t> values) {
      return graph.constant(prefix + name, values);
    };
    const std::string label = graph.node("Reshape", {"label", constant("column", {-1, 1})}),
                      own = graph.node("Add", {label, constant("one", {1})});
    return graph.node("Add", {graph.node("Gather", {x, constant("first", {0})}, {{"axis", 1}}),
                              graph.node("GatherElements", {x, own}, {{"axis", 1}})});
  }
  void forward(const LayerContext& c) const override { run(c, c.x, c.y, false); }
  void backward(const LayerContext& c) const override {
    if (c.dx) run(c, c.dx, c.dy, true);
  }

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

const LayerRegistration registration{
    {"projection",
     {},
     "Ends a projection discriminator (Miyato & Koyama 2018): adds the unconditional output of the preceding \"dense "
     "heads\" "
     "to the output for the sample's class. Replaces the auxiliary classifier.",
     [](const LayerSpec& spec) -> std::unique_ptr<Layer> { return std::make_unique<Projection>(spec); },
     {},
     R"("projection")",
     "lambda x, label: x[:, :1] + x.gather(1, 1 + label[:, None])"}};

}  // namespace
}  // namespace agon
