// Padding with zeros or by reflection.
#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/onnx.h"

namespace agon {
namespace {

class Pad2d final : public Layer {
 public:
  Pad2d(const LayerSpec& spec, bool reflects) : in_(spec.in), reflects_(reflects) {
    // "padding" is the default for all four sides, and is required if no side is given.
    const Size2d padding = spec.pair("padding", spec.numbers.empty() ? std::nullopt : std::optional(0), 0);
    before_ = {spec.integer("top", padding.height, 0), spec.integer("left", padding.width, 0)};
    after_ = {spec.integer("bottom", padding.height, 0), spec.integer("right", padding.width, 0)};
    constexpr int64_t kMaxReflected = 64;  // pixels; each reflected row or column costs one operation
    const Size2d max(std::min(in_.height - 1, kMaxReflected), std::min(in_.width - 1, kMaxReflected));
    for (const Size2d& side : {before_, after_})
      if (reflects && (side.height > max.height || side.width > max.width))
        fail(ErrorCode::kUsage, "{}: expected a padding of at most [{}, {}] for {}, got [{}, {}]", spec.where,
             max.height, max.width, in_.text(), side.height, side.width);
  }
  Shape output(const Shape& in) const override {
    return {before_.height + in.height + after_.height, before_.width + in.width + after_.width, in.channels};
  }
  LayerTraits traits(const Shape&) const override {
    return {.curvature = Curvature::kNone, .discards_inputs = true, .is_cheap = true};
  }

  void forward(const LayerContext& c) const override {
    if (!reflects_) c.device.run(ops::Fill{c.replicas, c.y.size_per_replica(), c.y.block()});
    c.math().assign(interior(c.y), c.x);
    for (const auto& [border, source] : reflections(c.y)) c.math().assign(border, source);
  }
  void backward(const LayerContext& c) const override {
    const auto pairs = reflections(c.dy);
    for (auto pair = pairs.rbegin(); pair != pairs.rend(); ++pair) c.math().add(pair->second, pair->first);
    c.math().assign(c.dx, interior(c.dy));
  }
  std::string to_onnx(const OnnxContext& o) const override {
    const std::string pads = o.integers({0, 0, before_.height, before_.width, 0, 0, after_.height, after_.width});
    return o.from_image(o.node("Pad", {o.image(o.x, o.in), pads}, {{"mode", reflects_ ? "reflect" : "constant"}}));
  }

 private:
  View interior(const View& y) const {
    return y.narrow(1, before_.height, in_.height).narrow(2, before_.width, in_.width);
  }
  /// Returns a pair (border, source) for each column and then each row of the padding, where `source` is the column or
  /// row that `border` mirrors. Returns no pairs for zero padding.
  std::vector<std::pair<View, View>> reflections(const View& y) const {
    std::vector<std::pair<View, View>> pairs;
    if (!reflects_) return pairs;
    // Mirrors the indices of `axis` outside the interior [first, last] at the nearer edge.
    const auto add = [&](const View& image, size_t axis, int64_t first, int64_t last) {
      for (int64_t i = 0; i < image.sizes[axis]; ++i) {
        if (i >= first && i <= last) continue;
        const int64_t edge = i < first ? first : last;
        pairs.emplace_back(image.narrow(axis, i, 1), image.narrow(axis, 2 * edge - i, 1));
      }
    };
    add(y.narrow(1, before_.height, in_.height), 2, before_.width, before_.width + in_.width - 1);
    add(y, 1, before_.height, before_.height + in_.height - 1);
    return pairs;
  }

  Shape in_;
  Size2d before_;  // padding at the top and on the left
  Size2d after_;   // padding at the bottom and on the right
  bool reflects_;
};

template <bool kReflects>
LayerKind padding_kind(const char* name, const std::string& description, const char* example, const char* torch) {
  return {name,
          {"padding", "left", "right", "top", "bottom"},
          description +
              " Options, in pixels: padding (or [height, width]); left, right, top and bottom replace it on one side.",
          [](const LayerSpec& spec) -> std::unique_ptr<Layer> { return std::make_unique<Pad2d>(spec, kReflects); },
          {},
          example,
          torch};
}

const LayerRegistration reflection_pad2d{padding_kind<true>("reflection_pad2d",
                                                            "Pads an image with its reflection at the borders.",
                                                            R"("reflection_pad2d 1")", "nn.ReflectionPad2d(1)")};
const LayerRegistration zero_pad2d{padding_kind<false>("zero_pad2d", "Pads an image with zeros.",
                                                       R"({layer = "zero_pad2d", left = 1, top = 1})",
                                                       "nn.ZeroPad2d((1, 0, 1, 0))")};

}  // namespace
}  // namespace agon
