// Turns a generator into a mixture with one component per worker, as in MGAN (Hoang et al. 2018). The components share
// all weights, and differ only in the one-hot vector that this layer outputs.
//   training    y = one_hot(the worker that runs the pass), and counts[label, worker] grows by one for each sample
//   evaluation  y = one_hot(a worker that is drawn in proportion to counts[label], by the first value of x)
//   x [R, B, F], standard normal   counts [R, max(1, classes), workers]   y [R, B, workers]
#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/onnx.h"

namespace agon {
namespace {

class WorkerOneHot final : public Layer {
 public:
  explicit WorkerOneHot(const LayerSpec& spec)
      : workers_(spec.integer("workers")), classes_(spec.integer("classes", 0, /*min=*/0)) {
    if (workers_ > kMaxWorkers || !spec.in.flat() || spec.frozen)
      fail(ErrorCode::kUsage, "{}: expected at most {} workers, a flat input and no \"frozen\", got {} and {}",
           spec.where, kMaxWorkers, workers_, spec.in.text());
  }

  Shape output(const Shape&) const override { return {1, 1, workers_}; }
  std::vector<Parameter> parameters(const Shape&) const override {
    return {{"running_counts", Parameter::Role::kRunningMean, {rows(), workers_}}};
  }
  LayerTraits traits(const Shape&) const override {
    return {.curvature = Curvature::kNone, .computes = Computes::kWorkerOneHot, .classes = classes_, .random = true};
  }

  void forward(const LayerContext& c) const override {
    if (c.is_training_step())
      count(c);
    else
      draw(c);
  }
  void backward(const LayerContext& c) const override {
    if (c.dx) c.device.run(ops::Fill{c.replicas, c.dx.size_per_replica(), c.dx.block()});
  }
  void jvp(const LayerContext& c) const override {
    c.device.run(ops::Fill{c.replicas, c.y.size_per_replica(), c.y.block()});
  }

  /// Exports draw(): picks the first worker whose cumulative count exceeds a uniform number times the total count.
  std::string to_onnx(const OnnxContext& o) const override {
    // Multiplying by `sums` gives cumulative sums, and multiplying by `differences` undoes them.
    std::vector<float> sums(workers_ * workers_);
    std::vector<float> differences(workers_ * workers_);
    for (int64_t from = 0; from < workers_; ++from)
      for (int64_t to = from; to < workers_; ++to) {
        sums[from * workers_ + to] = 1;
        if (to == from) differences[from * workers_ + to] = 1;
        if (to == from + 1) differences[from * workers_ + to] = -1;
      }
    const auto column = [&](const std::string& x, int64_t index) {
      return o.node("Gather", {x, o.integers({index})}, {{"axis", int64_t{1}}});
    };
    const std::string counts = o.node("Add", {o.prefix + "running_counts", o.floats({kPrior})});
    std::string ends = o.node("MatMul", {counts, o.floats(sums, {workers_, workers_})});
    if (classes_ > 0) ends = o.node("Gather", {ends, "label"});
    const std::string u = o.node("Sigmoid", {o.node("Mul", {column(o.x, 0), o.floats({kProbitScale})})});
    const std::string total = o.node("Mul", {column(ends, workers_ - 1), o.floats({kBelowOne})});
    const std::string is_below = o.node("Less", {o.node("Mul", {u, total}), ends});
    return o.node("MatMul", {o.node("Where", {is_below, o.floats({1}), o.floats({0})}),
                             o.floats(differences, {workers_, workers_})});
  }

 private:
  static constexpr int64_t kMaxWorkers = 256;
  static constexpr float kProbitScale = 1.702f;  // sigmoid(1.702 x) is within 0.01 of the normal distribution function
  static constexpr float kPrior = 1e-6f;        // is added to the counts, so that a class without any gets a worker too
  static constexpr float kBelowOne = 0.99999f;  // keeps the draw below the total

  int64_t rows() const { return std::max<int64_t>(1, classes_); }
  static View filled(const LayerContext& c, int64_t rows, int64_t cols, float value) {
    const View values = c.math().temporary({rows, cols});
    c.device.run(ops::Fill{c.replicas, rows * cols, values.data, value});
    return values;
  }
  /// Returns how often each value below `bins` occurs in `values` [R, count], as [bins, 1].
  static View histogram(const LayerContext& c, const StridedPtr<const int32_t>& values, int64_t count, int64_t bins) {
    const View ones = filled(c, count, 1, 1);
    const View result = c.math().temporary({bins, 1});
    // The gradient of an embedding table sums dy by label, so with dy = 1 it counts the labels.
    c.device.run(ops::EmbeddingGrad{.replicas = c.replicas,
                                    .batch = count,
                                    .cols = 1,
                                    .classes = bins,
                                    .labels = values,
                                    .table = result.data,
                                    .x = ones.data,
                                    .dy = ones.data,
                                    .dtable = result.data});
    return result;
  }

  /// Outputs the one-hot vector of each replica's worker, and adds the batch to that worker's counts for each class.
  void count(const LayerContext& c) const {
    // The random key lists the worker of each replica. Without that list, as in a dry run, every replica is worker 0.
    const StridedPtr<float> zeros = filled(c, 1, 1, 0).data;  // The float 0 has the bits of the integer 0.
    const StridedPtr<const int32_t> worker =
        c.key.workers ? StridedPtr<const int32_t>{reinterpret_cast<const int32_t*>(c.key.workers), 1}
                      : StridedPtr<const int32_t>{reinterpret_cast<const int32_t*>(zeros.data), zeros.stride};
    const View one_hot = histogram(c, worker, /*count=*/1, workers_).permute({1, 0});
    const View samples =
        classes_ > 0 ? histogram(c, c.labels, c.batch, classes_) : filled(c, 1, 1, static_cast<float>(c.batch));
    c.math().add({c.parameters[0], {rows(), workers_}}, samples * one_hot);
    c.math().assign({c.y.block(), {c.batch, workers_}}, one_hot);
  }

  /// Draws a worker for each sample, in proportion to the counts of the sample's class, by inverse transform sampling.
  void draw(const LayerContext& c) const {
    const Math math = c.math();
    const View ends = filled(c, c.batch, workers_, 1);
    const View y(c.y.block(), ends.sizes);
    // Put each sample's counts into y, and their cumulative sums into `ends`. ops::Embedding multiplies the table's row
    // by its input, so the ones that `ends` starts with make it a lookup.
    if (classes_ > 0)
      c.device.run(ops::Embedding{.replicas = c.replicas,
                                  .batch = c.batch,
                                  .cols = workers_,
                                  .classes = classes_,
                                  .labels = c.labels,
                                  .table = c.parameters[0],
                                  .x = ends.data,
                                  .y = y.data});
    else
      math.assign(y, View(c.parameters[0], {workers_}));
    math.add(y, filled(c, 1, 1, kPrior));
    for (int64_t n = 0; n < workers_; ++n) math.assign(ends.narrow(1, n, 1), y.narrow(1, 0, n + 1));
    // Map the first latent value from normal to about uniform in (0, 1), scale it by the total count, and subtract it.
    const View u = math.evaluate({c.batch, 1},
                                 kProbitScale * Factor(View(c.x.block(), {c.batch, c.x.row_size()}).narrow(1, 0, 1)));
    c.device.run(ops::BiasActivation{.replicas = c.replicas,
                                     .rows = c.batch,
                                     .cols = 1,
                                     .y = u.data,
                                     .epilogue = {.activation = Activation::kSigmoid}});
    math.assign(u, -kBelowOne * Factor(u) * ends.narrow(1, workers_ - 1, 1));
    math.add(ends, u);
    // The derivative of ReLU is 1 for all workers whose cumulative count exceeds the draw. Subtracting each worker's
    // predecessor leaves only the first of them.
    math.assign(y, apply(Function::kRelu, ends, /*derivative=*/1));
    if (workers_ > 1)
      math.add(y.narrow(1, 1, workers_ - 1), -1 * apply(Function::kRelu, ends.narrow(1, 0, workers_ - 1), 1));
  }

  int64_t workers_;
  int64_t classes_;
};

const LayerRegistration worker_one_hot{
    {"worker_one_hot",
     {"workers", "classes"},
     "Returns a one-hot vector for a worker, for generators that train on the workers. In training, that is the worker "
     "that runs the pass. In evaluation, the first latent variable draws one, as often as it has trained on the "
     "sample's class. Options: workers (by default, those of the run), classes = 0 (unconditional).",
     make_layer<WorkerOneHot>,
     {},
     R"({layer = "worker_one_hot", workers = 4})",
     "none; F.one_hot(worker, 4) in training"}};

}  // namespace
}  // namespace agon
