// Class embedding, which conditions a generator on a label. y = table[label] * x is element-wise, so a conditional
// generator keeps the shape of its latent vector (ACGAN; Odena et al. 2017).
//   x [R, B, F]   labels [R, B]   table [R, classes, F]   y [R, B, F]
#include "engine/nn/layer.h"

namespace agon {
namespace {

class ClassEmbedding final : public Layer {
 public:
  ClassEmbedding(int64_t classes, bool learned, std::string where)
      : classes_(classes), learned_(learned), where_(std::move(where)) {}

  Shape output(const Shape& in) const override {
    if (!in.flat())
      fail(ErrorCode::kUsage, "{}: expected a flat input, got {}; for images use \"conditional_batch_norm\"", where_,
           in.text());
    return in;
  }
  std::vector<Parameter> parameters(const Shape& in) const override {
    // A fixed table is a buffer: it is sent and saved with the model, but not optimized.
    return {{"weight",
             learned_ ? Parameter::Role::kTable : Parameter::Role::kFixedTable,
             {classes_, in.size()},
             {0, 1},
             classes_,
             in.size()}};
  }
  int64_t classes() const override { return classes_; }
  bool is_input_embedding() const override { return true; }

  std::string to_onnx(OnnxGraph& graph, const std::string& x, const std::string& prefix, const Shape&) const override {
    return graph.node("Mul", {x, graph.node("Gather", {prefix + "weight", "label"})});
  }

  void forward(const LayerContext& c) const override {
    c.device.run(ops::Embedding{.replicas = c.replicas,
                                .batch = c.batch,
                                .cols = c.x.row_size(),
                                .classes = classes_,
                                .labels = c.labels,
                                .table = c.parameters[0],
                                .x = c.x.block(),
                                .y = c.y.block(),
                                .split = c.split});
  }
  void backward(const LayerContext& c) const override {
    const bool param_grads = !c.gradients.empty() && learned_;
    if (!param_grads && !c.dx) return;
    c.device.run(ops::EmbeddingGrad{.replicas = c.replicas,
                                    .batch = c.batch,
                                    .cols = c.x.row_size(),
                                    .classes = classes_,
                                    .labels = c.labels,
                                    .table = c.parameters[0],
                                    .x = c.x.block(),
                                    .dy = c.dy.block(),
                                    .dtable = param_grads ? c.gradients[0] : StridedPtr<float>{},
                                    .dx = c.dx.block(),
                                    .split = c.split});
  }

 private:
  int64_t classes_;
  bool learned_;
  std::string where_;
};

const LayerRegistration registration{
    {"class_embedding",
     {"classes", "learned"},
     "Multiplies a flat input element-wise by the embedding of its class label. Options: classes (required), "
     "learned = true (false freezes the embedding).",
     [](const LayerSpec& spec) -> std::unique_ptr<Layer> {
       return std::make_unique<ClassEmbedding>(spec.integer("classes", 1), spec.number("learned", 1) != 0, spec.where);
     },
     {},
     R"({layer = "class_embedding", classes = 10})",
     "x * nn.Embedding(10, features)(label)"}};

}  // namespace
}  // namespace agon
