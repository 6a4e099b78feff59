// The modulated convolution of StyleGAN2 (Karras et al. 2020, section 2.2 and appendix B).
//
// The paper scales the weights for each sample. Scaling the activations instead is equivalent, and lets all samples
// share one ordinary convolution:
//   s = affine(w)                                    [B, Cin], the style
//   y = d conv(x s),  d = 1 / sqrt(s^2 A + epsilon)  [B, Cout], where A [Cin, Cout] sums W^2 over the kernel
#include "engine/nn/graph/layer_list.h"
#include "engine/nn/layers/noise.h"
#include "engine/nn/layers/part_spec.h"
#include "engine/nn/layers/rearrangement.h"

namespace agon {
namespace {

/// Computes y = gain d conv(u) from the inputs u = x s and s.
class DemodulatedConvolution final : public Layer {
 public:
  /// `convolution` has no bias. If it is transposed, its weights are [K, K, Cout, Cin].
  DemodulatedConvolution(std::unique_ptr<Layer> convolution, const Shape& in, float gain)
      : convolution_(std::move(convolution)),
        weight_(convolution_->parameters(in).front()),
        geometry_(*convolution_->traits(in).geometry),
        in_(in.channels),
        out_(convolution_->output(in).channels),
        gain_(gain) {
    weight_.init = Parameter::Normal();
    if (is_transposed()) std::swap(weight_.to_torch[0], weight_.to_torch[1]);  // Files always have [Cout, Cin, K, K].
  }

  Shape output(const Shape& in) const override { return convolution_->output(in); }
  std::vector<Parameter> parameters(const Shape&) const override { return {weight_}; }
  int64_t saved_floats(const Shape&, int64_t batch, int64_t) const override { return in_ * out_ + batch * out_; }
  LayerTraits traits(const Shape&) const override {
    return {.curvature = Curvature::kCurved, .has_products = true, .keeps_output = true, .x_may_alias_dx = true};
  }
  int64_t folded_floats(const Shape&) const override { return in_ * out_; }
  void fold(const LayerContext& c) const override {
    c.math().assign(squares(c), weights(c.parameters[0]) * weights(c.parameters[0]));
  }

  /// Computes the demodulation d = 1 / sqrt(s^2 A + epsilon) from the style s and the summed squared weights A, and
  /// scales the convolution by it.
  void forward(const LayerContext& c) const override {
    const Math math = c.math();
    const View s = c.inputs[1];
    const View d = demodulation(c);
    if (!c.folded) fold(c);
    c.device.run(ops::Fill{c.replicas, c.batch * out_, d.data, kEpsilon});
    times_squares(c, math.evaluate(s.sizes, s * s), d, /*accumulate=*/true);
    math.assign(d, apply(Function::kRsqrt, d));
    convolution_->forward(c);
    math.assign(c.y, gain_ * Factor(c.y) * d);
  }

  void backward(const LayerContext& c) const override {
    const Math math = c.math();
    const View s = c.inputs[1];
    const View d = demodulation(c);
    // dq is the gradient of q = s^2 A, through the demodulation d = 1 / sqrt(q + epsilon) of the style s.
    const View dq = through_log_d(c, -0.5f, math.evaluate(d.sizes, c.dy * c.y));
    math.assign(c.dy, gain_ * Factor(c.dy) * d);
    convolution_->backward(c);
    if (c.dinputs[1]) math.assign(c.dinputs[1], 2 * Factor(s) * times_transposed_squares(c, dq));
    add_weight_gradient(c, s * s, dq);
  }

  // Second order. A prime marks a tangent: y' = gain d conv(u') + r y. The relative change of the demodulation is r =
  // d' / d = -d^2 m, where m = (s s') A.

  void jvp(const LayerContext& c) const override {
    const Math math = c.math();
    convolution_->forward(c);
    math.assign(c.y, gain_ * Factor(c.y) * demodulation(c));
    math.add(c.y, c.primal->y * rate(c));
  }

  /// Backpropagates through y' = gain d conv(u') + r y, where d is the demodulation of the style s, and r = d' / d.
  void double_backward(const LayerContext& c) const override {
    const Math math = c.math();
    const View s = c.primal->inputs[1];
    const View s_tangent = c.inputs[1];
    const View d = demodulation(c);
    const View r = rate(c);
    // <dy, y'> has the derivative <dy, y> with respect to r, and <dy, y'> + 2 r <dy, y> with respect to log d.
    const View dr = math.evaluate(d.sizes, c.dy * c.primal->y);
    const View dlog_d = math.evaluate(d.sizes, c.dy * c.y);
    math.add(dlog_d, 2 * Factor(r) * dr);
    const View dm = through_log_d(c, -1.f, dr);
    const View dq = through_log_d(c, -0.5f, dlog_d);

    math.assign(c.dy, gain_ * Factor(c.dy) * d);
    convolution_->backward(c);
    // The term r y depends on the primal convolution, so backpropagate r dy through that too.
    LayerContext at_primal = c;
    at_primal.x = c.primal->x;
    at_primal.dx = c.curvature[0];
    if (!c.gradients.empty()) at_primal.gradients[0] = math.temporary({weight_.size()}).data;
    math.assign(c.dy, c.dy * r);
    convolution_->backward(at_primal);
    if (!c.gradients.empty()) math.add(weights(c.gradients[0]), weights(at_primal.gradients[0]));

    if (c.dinputs[1]) {
      const View dproduct = times_transposed_squares(c, dm);  // of s s'
      math.assign(c.dinputs[1], s * dproduct);
      math.assign(c.curvature[1], s_tangent * dproduct);
      math.add(c.curvature[1], 2 * Factor(s) * times_transposed_squares(c, dq));
    }
    add_weight_gradient(c, s * s_tangent, dm);
    add_weight_gradient(c, s * s, dq);
  }

  std::string to_onnx(const OnnxContext& o) const override {
    using Numbers = std::vector<int64_t>;
    const std::string W = o.prefix + "weight";
    const std::string& s = o.inputs[1];
    const std::string A = o.node("ReduceSumSquare", {W}, {{"axes", Numbers{2, 3}}, {"keepdims", 0}});
    const std::string q = o.node("Gemm", {o.node("Mul", {s, s}), A, o.floats({kEpsilon}, {1})}, {{"transB", 1}});
    const std::string d = o.node("Div", {o.floats({gain_}), o.node("Sqrt", {q})});
    const std::string filters = is_transposed() ? o.node("Transpose", {W}, {{"perm", Numbers{1, 0, 2, 3}}}) : W;
    const std::string y =
        o.node(is_transposed() ? "ConvTranspose" : "Conv", {o.image(o.x, o.in), filters},
               {{"strides", Numbers(2, geometry_.stride)}, {"pads", Numbers(4, geometry_.pad.height)}});
    return o.from_image(o.node("Mul", {y, o.graph.as_image(d)}));
  }

 private:
  static constexpr float kEpsilon = 1e-8f;

  bool is_transposed() const { return geometry_.kind == LayerGeometry::Kind::kConvTranspose; }
  View weights(const StridedPtr<float>& memory) const { return {memory, weight_.dims}; }

  /// Returns A, the squared weights summed over the kernel, with the channel axes in the order of the weights.
  View squares(const LayerContext& c) const { return {c.derived(), {weight_.dims[2], weight_.dims[3]}}; }
  /// Returns the demodulation factors d [B, 1, 1, Cout], which are saved after A.
  View demodulation(const LayerContext& c) const {
    const StridedPtr<float> saved = c.primal ? c.primal->saved : c.saved;
    return {{saved.data + in_ * out_, saved.stride}, {c.batch, 1, 1, out_}};
  }
  /// Returns the relative change of the demodulation, r = d' / d [B, 1, 1, Cout].
  View rate(const LayerContext& c) const {
    const View s = c.primal->inputs[1];
    const View m = c.math().temporary({c.batch, 1, 1, out_});
    times_squares(c, c.math().evaluate(s.sizes, s * c.inputs[1]), m, /*accumulate=*/false);
    return through_log_d(c, -1.f, m);
  }
  /// Returns alpha d^2 `values`. With alpha = -1/2, that turns a gradient of log d into one of q = s^2 A.
  View through_log_d(const LayerContext& c, float alpha, const View& values) const {
    const View d = demodulation(c);
    const View result = c.math().evaluate(d.sizes, alpha * Factor(d) * values);
    c.math().assign(result, result * d);
    return result;
  }

  /// Multiplies `from` [B, Cin] by the summed squared weights A, and writes or adds the result to `to` [B, Cout].
  void times_squares(const LayerContext& c, const View& from, const View& to, bool accumulate) const {
    c.device.run(ops::Gemm{.replicas = c.replicas,
                           .m = c.batch,
                           .n = out_,
                           .k = in_,
                           .transpose_b = is_transposed(),
                           .a = from.data,
                           .b = squares(c).data,
                           .c = to.data,
                           .accumulate = accumulate,
                           .intra_op = c.intra_op});
  }
  /// Returns `from` [B, Cout] times the transpose of the summed squared weights A, as [B, Cin].
  View times_transposed_squares(const LayerContext& c, const View& from) const {
    const View result = c.math().temporary({c.batch, 1, 1, in_});
    c.device.run(ops::Gemm{.replicas = c.replicas,
                           .m = c.batch,
                           .n = in_,
                           .k = out_,
                           .transpose_b = !is_transposed(),
                           .a = from.data,
                           .b = squares(c).data,
                           .c = result.data,
                           .intra_op = c.intra_op});
    return result;
  }
  /// Backpropagates `gradient` [B, Cout] through the product `rows` A to the weights, if their gradient is wanted.
  /// Since A sums W^2, this adds 2 W dA, where dA = rows^T gradient.
  void add_weight_gradient(const LayerContext& c, const Product& rows, const View& gradient) const {
    if (c.gradients.empty()) return;
    const View x = c.math().evaluate({c.batch, 1, 1, in_}, rows);
    const View dA = c.math().temporary(squares(c).sizes);
    c.device.run(ops::Gemm{.replicas = c.replicas,
                           .m = dA.sizes[0],
                           .n = dA.sizes[1],
                           .k = c.batch,
                           .transpose_a = true,
                           .a = (is_transposed() ? gradient : x).data,
                           .b = (is_transposed() ? x : gradient).data,
                           .c = dA.data,
                           .intra_op = c.intra_op});
    c.math().add(weights(c.gradients[0]), 2 * Factor(weights(c.parameters[0])) * dA);
  }

  std::unique_ptr<Layer> convolution_;
  Parameter weight_;
  LayerGeometry geometry_;
  int64_t in_;   // input channels
  int64_t out_;  // output channels
  float gain_;
};

/// Adds the affine layer that maps the latent `w` to a style, with one value per input channel. If `w` holds several
/// latents, one per pixel, the option "latent" selects one.
GraphBuilder::Value add_style(const LayerSpec& spec, GraphBuilder::Value w, GraphBuilder& graph) {
  const Shape shape = graph.shape(w);
  const int64_t latents = shape.height * shape.width;
  const int64_t index = spec.integer("latent", 0, 0);
  if (index >= latents)
    fail(ErrorCode::kUsage, "{}: \"latent\" is {}, expected less than the {} pixels of the second input ({})",
         spec.where, index, latents, shape.text());
  if (latents > 1) {
    const std::vector<Rearrangement::Axis> one_pixel{{.size = latents, .kept = 1, .begin = index}, {shape.channels}};
    const Shape latent{.channels = shape.channels};
    const auto to_onnx = [index](const OnnxContext& o, const std::string& x) {
      const std::string row = o.node("Reshape", {x, o.integers({0, 0, 1, -1})});
      return o.node("Gather", {row, o.integers({index})}, {{"axis", 3}});
    };
    w = graph.add(spec, std::make_unique<Rearrangement>(one_pixel, std::vector<int64_t>{0, 1, 2}, latent, to_onnx),
                  {w});
  }
  const auto channels = static_cast<double>(spec.in.channels);
  return graph.add(part_of(spec, "equalized_linear", {{"out_features", channels}, {"bias_init", 1}}, "affine."), {w});
}

/// Adds the layers of a modulated convolution: the style, its product with the input, the convolution and, with
/// demodulation, an optional blur, noise and a bias.
GraphBuilder::Value expand_modulated(const LayerSpec& spec, const std::vector<GraphBuilder::Value>& inputs,
                                     GraphBuilder& graph) {
  const int64_t channels = spec.integer("out_channels");
  const int64_t kernel = spec.integer("kernel_size", 3);
  const bool demodulates = spec.flag("demodulate", true);
  const bool upsamples = spec.flag("upsample", false);
  const bool has_noise = spec.flag("noise", false);
  const double gain = spec.number("gain", 1, 1e-6, 1e6);
  if (kernel % 2 == 0) fail(ErrorCode::kUsage, "{}: \"kernel_size\" is {}, expected an odd one", spec.where, kernel);
  if (!demodulates && (upsamples || has_noise))
    fail(ErrorCode::kUsage, "{}: \"upsample\" and \"noise\" need demodulate = true", spec.where);

  const GraphBuilder::Value style = add_style(spec, inputs[1], graph);
  const GraphBuilder::Value modulated = graph.add(part_of(spec, "mul"), {inputs[0], style});
  if (!demodulates)
    return graph.add(
        part_of(spec, "equalized_conv2d",
                {{"out_channels", channels}, {"kernel_size", kernel}, {"padding", kernel / 2}, {"gain", gain}}),
        {modulated});

  // When upsampling, the kernel and the filter together make the image this much too large on each side.
  const int64_t excess = (kernel - 5) / 2;
  LayerSpec convolution = part_of(spec, upsamples ? "conv_transpose2d" : "conv2d",
                                  {{"out_channels", channels},
                                   {"kernel_size", kernel},
                                   {"stride", upsamples ? 2 : 1},
                                   {"padding", upsamples ? std::max<int64_t>(excess, 0) : kernel / 2},
                                   {"bias", false}});
  convolution.in = spec.in;
  // Upsampling fills three of four pixels with zeros before filtering, so a gain of 4 keeps the brightness.
  auto layer = std::make_unique<DemodulatedConvolution>(layer_kind(convolution.type, spec.where).make(convolution),
                                                        spec.in, static_cast<float>(upsamples ? 4 * gain : gain));
  GraphBuilder::Value y = graph.add(spec, std::move(layer), {modulated, style});
  if (upsamples) y = graph.add(part_of(spec, "blur", {{"padding", std::max<int64_t>(-excess, 0)}}), {y});
  return graph.add(spec, make_noise({.noise = has_noise, .bias = true, .gain = static_cast<float>(gain)}), {y});
}

const LayerRegistration modulated_registration{
    {.name = "modulated_conv2d",
     .numbers = {"out_channels", "kernel_size", "demodulate", "upsample", "noise", "gain", "latent"},
     .description =
         "Applies StyleGAN2's modulated convolution (Karras et al. 2020) to the first input, and adds a bias. An "
         "affine "
         "map of the second input gives the style, and all weights are equalized. Options: out_channels (required), "
         "kernel_size = 3 (odd), demodulate = true, upsample = false (true doubles the size, with \"blur\"), noise = "
         "false (true adds \"noise\"), gain = 1 (multiplies the output), latent = 0 (the pixel of the second input "
         "that "
         "holds this layer's latent).",
     .list_keys = {"branches"},
     .example = R"({layer = "modulated_conv2d", out_channels = 16, branches = [[], ["adaptive_avg_pool2d 1"]]})",
     .torch = "see SynthesisLayer and ToRGBLayer of StyleGAN2",
     .inputs = 2,
     .expand = expand_modulated}};

}  // namespace
}  // namespace agon
