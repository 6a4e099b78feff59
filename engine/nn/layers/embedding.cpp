// Class embeddings, which condition a generator on a label.
//   class_embedding    y = table[label] * x, element-wise (ACGAN; Odena et al. 2017)
//                      x [R, B, F]   labels [R, B]   table [R, classes, F]   y [R, B, F]
//   concatenate_class  y = concat(x, table[label]) (Mirza & Osindero 2014)
//                      x [R, B, F]   labels [R, B]   table [R, classes, E]   y [R, B, F + E]
#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/onnx.h"

namespace agon {
namespace {

class ClassEmbedding final : public Layer {
 public:
  explicit ClassEmbedding(const LayerSpec& spec) : classes_(spec.integer("classes")), where_(spec.where) {}

  Shape output(const Shape& in) const override {
    if (!in.flat())
      fail(ErrorCode::kUsage, "{}: expected a flat input, got {}; for images use \"conditional_batch_norm\"", where_,
           in.text());
    return in;
  }
  std::vector<Parameter> parameters(const Shape& in) const override {
    return {{"weight", Parameter::Role::kTable, {classes_, in.size()}, {0, 1}, classes_, in.size()}};
  }
  LayerTraits traits(const Shape&) const override {
    return {
        .curvature = Curvature::kNone, .computes = Computes::kProduct, .classes = classes_, .input_embedding = true};
  }

  std::string to_onnx(const OnnxContext& o) const override {
    return o.node("Mul", {o.x, o.node("Gather", {o.prefix + "weight", "label"})});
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
                                .intra_op = c.intra_op});
  }
  void backward(const LayerContext& c) const override {
    const bool param_grads = !c.gradients.empty();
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
                                    .intra_op = c.intra_op});
  }

 private:
  int64_t classes_;
  std::string where_;
};

class ConcatenateClass final : public Layer {
 public:
  explicit ConcatenateClass(const LayerSpec& spec)
      : classes_(spec.integer("classes")), features_(spec.integer("features", 32)), where_(spec.where) {}

  Shape output(const Shape& in) const override {
    if (!in.flat())
      fail(ErrorCode::kUsage, "{}: expected a flat input, got {}; for images use \"conditional_batch_norm\"", where_,
           in.text());
    return {1, 1, in.channels + features_};
  }
  std::vector<Parameter> parameters(const Shape&) const override {
    return {{"weight", Parameter::Role::kTable, {classes_, features_}, {0, 1}, classes_, features_}};
  }
  LayerTraits traits(const Shape&) const override {
    return {.curvature = Curvature::kNone,
            .computes = Computes::kConcatenation,
            .classes = classes_,
            .input_embedding = true};
  }

  std::string to_onnx(const OnnxContext& o) const override {
    return o.node("Concat", {o.x, o.node("Gather", {o.prefix + "weight", "label"})}, {{"axis", 1}});
  }

  void forward(const LayerContext& c) const override {
    const View embedded = c.math().temporary({c.batch, 1, 1, features_});
    c.device.run(ops::Embedding{.replicas = c.replicas,
                                .batch = c.batch,
                                .cols = features_,
                                .classes = classes_,
                                .labels = c.labels,
                                .table = c.parameters[0],
                                .x = ones(c),
                                .y = embedded.data});
    c.math().assign(input_part(c, c.y), c.x);
    c.math().assign(class_part(c, c.y), embedded);
  }
  void backward(const LayerContext& c) const override {
    if (c.dx) c.math().assign(c.dx, input_part(c, c.dy));
    if (c.gradients.empty()) return;
    const View dy = c.math().evaluate({c.batch, 1, 1, features_}, class_part(c, c.dy));
    c.device.run(ops::EmbeddingGrad{.replicas = c.replicas,
                                    .batch = c.batch,
                                    .cols = features_,
                                    .classes = classes_,
                                    .labels = c.labels,
                                    .table = c.parameters[0],
                                    .x = ones(c),
                                    .dy = dy.data,
                                    .dtable = c.gradients[0]});
  }
  void jvp(const LayerContext& c) const override {
    c.device.run(ops::Fill{c.replicas, c.y.size_per_replica(), c.y.block()});
    c.math().assign(input_part(c, c.y), c.x);
  }
  void double_backward(const LayerContext& c) const override {
    backward(c.at_primal());
    if (!c.gradients.empty()) c.device.run(ops::Fill{c.replicas, classes_ * features_, c.gradients[0]});
  }

 private:
  static View input_part(const LayerContext& c, const View& y) { return y.narrow(3, 0, c.x.row_size()); }
  View class_part(const LayerContext& c, const View& y) const { return y.narrow(3, c.x.row_size(), features_); }
  /// Returns ones [batch, features]. ops::Embedding multiplies its input by the embedding, so ones make it a lookup.
  StridedPtr<float> ones(const LayerContext& c) const {
    const StridedPtr<float> values = c.scratch.take(c.batch * features_);
    c.device.run(ops::Fill{c.replicas, c.batch * features_, values, 1.f});
    return values;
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
     make_layer<ConcatenateClass>,
     {},
     R"({layer = "concatenate_class", classes = 10, features = 32})",
     "torch.cat([x, nn.Embedding(10, 32)(label)], dim=1)"}};

const LayerRegistration class_embedding{
    {"class_embedding",
     {"classes"},
     "Multiplies a flat input element-wise by the embedding of its class label. Options: classes (required).",
     make_layer<ClassEmbedding>,
     {},
     R"({layer = "class_embedding", classes = 10})",
     "x * nn.Embedding(10, features)(label)"}};

}  // namespace
}  // namespace agon
