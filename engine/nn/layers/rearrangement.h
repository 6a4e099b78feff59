#pragma once

#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/onnx.h"

namespace agon {

/// Copies a permuted part of its input, like x.reshape(-1, *sizes)[part].permute(order).reshape(-1, H, W, C) for an x
/// with the channels last. The first axis holds the samples and whatever `sizes` leaves over.
class Rearrangement final : public Layer {
 public:
  /// Describes one axis after the first, of which the part [begin, begin + kept) is used.
  struct Axis {
    int64_t size;
    int64_t kept = size;
    int64_t begin = 0;
  };

  /// Adds the equivalent ONNX nodes, which must work for any image size. Takes and returns values [N, C, H, W].
  using ToOnnx = std::function<std::string(const OnnxContext&, const std::string& x)>;

  /// Takes at most four `axes`. `order` includes the first axis, 0.
  Rearrangement(std::vector<Axis> axes, std::vector<int64_t> order, const Shape& out, ToOnnx to_onnx)
      : axes_(std::move(axes)), order_(std::move(order)), out_(out), to_onnx_(std::move(to_onnx)) {}

  Shape output(const Shape&) const override { return out_; }
  LayerTraits traits(const Shape&) const override { return {.curvature = Curvature::kNone, .rearranges = true}; }

  void forward(const LayerContext& c) const override {
    const View x = select(c.x);
    c.math().assign({c.y.block(), x.sizes}, x);
  }
  void backward(const LayerContext& c) const override {
    if (out_.size() < c.x.row_size()) c.device.run(ops::Fill{c.replicas, c.dx.size_per_replica(), c.dx.block()});
    const View dx = select(c.dx);
    c.math().assign(dx, View(c.dy.block(), dx.sizes));
  }

  std::string to_onnx(const OnnxContext& o) const override { return o.from_image(to_onnx_(o, o.image(o.x, o.in))); }

 private:
  View select(const Tensor& x) const {
    std::vector<int64_t> sizes{x.size_per_replica()};
    for (const Axis& axis : axes_) {
      sizes.front() /= axis.size;
      sizes.push_back(axis.size);
    }
    View view(x.block(), sizes);
    for (size_t i = 0; i < axes_.size(); ++i) view = view.narrow(i + 1, axes_[i].begin, axes_[i].kept);
    return view.permute(order_);
  }

  std::vector<Axis> axes_;
  std::vector<int64_t> order_;
  Shape out_;
  ToOnnx to_onnx_;
};

}  // namespace agon
