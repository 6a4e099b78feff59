// Class embeddings, which condition a generator on a label.
//   class_embedding    y = table[label] * x, element-wise (ACGAN; Odena et al. 2017)
//                      x [R, B, F]   labels [R, B]   table [R, classes, F]   y [R, B, F]
//   concatenate_class  y = concat(x, table[label]) (Mirza & Osindero 2014)
//                      x [R, B, F]   labels [R, B]   table [R, classes, E]   y [R, B, F + E]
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

class ConcatenateClass final : public Layer {
 public:
  explicit ConcatenateClass(const LayerSpec& spec)
      : classes_(spec.integer("classes", 1)), features_(spec.integer("features", 32, 1)), where_(spec.where) {}

  Shape output(const Shape& in) const override {
    if (!in.flat())
      fail(ErrorCode::kUsage, "{}: expected a flat input, got {}; for images use \"conditional_batch_norm\"", where_,
           in.text());
    return {1, 1, in.channels + features_};
  }
  std::vector<Parameter> parameters(const Shape&) const override {
    return {{"weight", Parameter::Role::kTable, {classes_, features_}, {0, 1}, classes_, features_}};
  }
  // ops::Embedding multiplies, so it gets an input of ones [B, E], which is followed by its output or its gradient.
  int64_t saved_floats(const Shape&, int64_t batch, int64_t) const override { return 2 * batch * features_; }
  int64_t classes() const override { return classes_; }
  bool is_input_embedding() const override { return true; }

  std::string to_onnx(OnnxGraph& graph, const std::string& x, const std::string& prefix, const Shape&) const override {
    return graph.node("Concat", {x, graph.node("Gather", {prefix + "weight", "label"})}, {{"axis", 1}});
  }

  void forward(const LayerContext& c) const override {
    const int64_t F = c.x.row_size();
    c.device.run(ops::Fill{.replicas = c.replicas, .count = c.batch * features_, .y = c.saved, .value = 1.f});
    c.device.run(ops::Embedding{.replicas = c.replicas,
                                .batch = c.batch,
                                .cols = features_,
                                .classes = classes_,
                                .labels = c.labels,
                                .table = c.parameters[0],
                                .x = c.saved,
                                .y = embedded(c)});
    copy_columns(c, F, c.x.block(), F, c.y.block(), F + features_);
    copy_columns(c, features_, embedded(c), features_, {c.y.data + F, c.y.stride}, F + features_);
  }
  void backward(const LayerContext& c) const override {
    const int64_t F = c.x.row_size();
    if (c.dx) copy_columns(c, F, c.dy.block(), F + features_, c.dx.block(), F);
    if (c.gradients.empty()) return;
    copy_columns(c, features_, {c.dy.data + F, c.dy.stride}, F + features_, embedded(c), features_);
    c.device.run(ops::EmbeddingGrad{.replicas = c.replicas,
                                    .batch = c.batch,
                                    .cols = features_,
                                    .classes = classes_,
                                    .labels = c.labels,
                                    .table = c.parameters[0],
                                    .x = c.saved,
                                    .dy = embedded(c),
                                    .dtable = c.gradients[0]});
  }

 private:
  StridedPtr<float> embedded(const LayerContext& c) const {
    return {c.saved.data + c.batch * features_, c.saved.stride};
  }
  /// Copies `count` columns between matrices [B, from_cols] and [B, to_cols].
  static void copy_columns(const LayerContext& c, int64_t count, StridedPtr<float> from, int64_t from_cols,
                           StridedPtr<float> to, int64_t to_cols) {
    c.device.run(ops::Axpby{.replicas = c.replicas,
                            .count = count,
                            .x = from,
                            .y = to,
                            .a = 0.f,
                            .rows = c.batch,
                            .x_step = from_cols,
                            .y_step = to_cols});
  }

  int64_t classes_;
  int64_t features_;
  std::string where_;
};

const LayerRegistration concatenate_class{
    {"concatenate_class",
     {"classes", "features"},
     "Appends the learned embedding of the class label to a flat input. Options: classes (required), features = 32 "
     "(size of the embedding).",
     [](const LayerSpec& spec) -> std::unique_ptr<Layer> { return std::make_unique<ConcatenateClass>(spec); },
     {},
     R"({layer = "concatenate_class", classes = 10, features = 32})",
     "torch.cat([x, nn.Embedding(10, 32)(label)], dim=1)"}};

const LayerRegistration class_embedding{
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
