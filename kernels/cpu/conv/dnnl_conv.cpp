// Convolutions with oneDNN's direct kernels, for processors without AVX2 or NEON.
#include "kernels/cpu/conv/dnnl_conv.h"

#include <string>

#include "kernels/cpu/bfloat16.h"
#include "kernels/cpu/open.h"
#include "kernels/error.h"

namespace agon::cpu {

using Direction = ops::Convolution::Direction;

namespace {

/// Holds oneDNN's argument ids for x, w and y.
struct Arguments {
  int image, weights, map;
};

Arguments arguments(Direction direction) {
  switch (direction) {
    case Direction::kForward:
      return {DNNL_ARG_SRC, DNNL_ARG_WEIGHTS, DNNL_ARG_DST};
    case Direction::kInputGrad:
      return {DNNL_ARG_DIFF_SRC, DNNL_ARG_WEIGHTS, DNNL_ARG_DIFF_DST};
    default:
      return {DNNL_ARG_SRC, DNNL_ARG_DIFF_WEIGHTS, DNNL_ARG_DIFF_DST};
  }
}

}  // namespace

std::string libraries() {
  const dnnl_version_t* version = dnnl_version();
  return fmt::format("oneDNN {}.{}.{}", version->major, version->minor, version->patch);
}

DnnlConv::DnnlConv(const ConvShape& s, bool emulates_bf16) : shape_(s), emulates_bf16_(emulates_bf16) {
  using namespace dnnl;
  using memory = dnnl::memory;
  using tag = memory::format_tag;
  constexpr auto kF32 = memory::data_type::f32;
  const auto operand = s.precision == Precision::kBf16 && !emulates_bf16 ? memory::data_type::bf16 : kF32;
  // An operand is fp32 in the direction in which it is the output. The inputs have the type `operand`.
  const auto type = [&](Direction output) { return s.direction == output ? kF32 : operand; };

  const auto image = [&](memory::data_type t) {
    return memory::desc({s.batch, s.in_channels, s.height, s.width}, t, tag::nhwc);
  };
  const auto weights = [&](memory::data_type t) {
    return memory::desc({s.out_channels, s.in_channels, s.kernel.height, s.kernel.width}, t, tag::any);
  };
  const auto map = [&](memory::data_type t) {
    return memory::desc({s.batch, s.out_channels, s.out_height, s.out_width}, t, tag::nhwc);
  };
  const memory::desc x = image(type(Direction::kInputGrad)), w = weights(type(Direction::kWeightGrad)),
                     y = map(type(Direction::kForward));
  const memory::dims strides{s.stride, s.stride}, pads{s.pad.height, s.pad.width};
  constexpr auto kDirect = algorithm::convolution_direct;
  primitive_attr attributes;
  attributes.set_scratchpad_mode(scratchpad_mode::user);

  const bool is_forward = s.direction == Direction::kForward;  // otherwise `forward` is only a hint
  const auto forward = dnnl_describe<convolution_forward>(
      attributes, prop_kind::forward_training, kDirect, is_forward ? x : image(operand),
      is_forward ? w : weights(operand), is_forward ? y : map(operand), strides, pads, pads);
  // Records the weight layout and the scratchpad that oneDNN has chosen, and whether it fell back to its reference
  // code.
  const auto keep = [&](const auto& desc, const memory::desc& chosen) {
    w_ = chosen;
    scratchpad_ = desc.scratchpad_desc();
    reference_ = std::string(desc.impl_info_str()).find("ref") != std::string::npos;
  };
  if (is_forward) {
    keep(forward, forward.weights_desc());
    primitive_ = convolution_forward(forward);
  } else if (s.direction == Direction::kInputGrad) {
    const auto desc =
        dnnl_describe_backward<convolution_backward_data>(forward, attributes, kDirect, x, w, y, strides, pads, pads);
    keep(desc, desc.weights_desc());
    primitive_ = convolution_backward_data(desc);
  } else {
    const auto desc = dnnl_describe_backward<convolution_backward_weights>(forward, attributes, kDirect, x, w, y,
                                                                           strides, pads, pads);
    keep(desc, desc.diff_weights_desc());
    primitive_ = convolution_backward_weights(desc);
  }
  x_ = x;
  y_ = y;
  // Prepare the conversion of the weights to oneDNN's layout, or of their gradient from it.
  plain_ = memory::desc({s.out_channels, s.in_channels, s.kernel.height, s.kernel.width}, kF32, tag::hwio);
  const memory plain(plain_, dnnl_engine(), nullptr), packed(w_, dnnl_engine(), nullptr);
  if (s.direction == Direction::kWeightGrad)
    unpack_ = reorder(packed, plain);
  else
    pack_ = reorder(plain, packed);
}

std::shared_ptr<const DnnlConv> DnnlConv::make(const ConvShape& shape) {
  // Use oneDNN's own primitive, unless it is for bf16 and is missing or slow. Then emulate bf16 in fp32.
  const bool bf16 = shape.precision == Precision::kBf16;
  try {
    if (const std::shared_ptr<const DnnlConv> native(new DnnlConv(shape, false)); !bf16 || native->is_optimized())
      return native;
  } catch (const dnnl::error& error) {  // most processors have no bf16 primitives
    if (!bf16) fail(ErrorCode::kRun, "oneDNN cannot create a convolution: {}", error.what());
  }
  return std::shared_ptr<const DnnlConv>(new DnnlConv(shape, true));
}

std::shared_ptr<const DnnlConv> DnnlConv::get(const ConvShape& shape) {
  static PlanCache<ConvShape, DnnlConv> cache;
  return cache.get(shape, make);
}

const float* DnnlConv::rounded(int slot, Direction output, const float* from, int64_t count) const {
  if (!emulates_bf16_ || shape_.direction == output) return from;
  float* const to = scratch(slot, count);
  round_to_bfloat16(from, to, count);
  return to;
}

dnnl::memory DnnlConv::activations(int slot, const dnnl::memory::desc& desc, Direction output,
                                   const float* from) const {
  if (shape_.precision == Precision::kFp32 || shape_.direction == output) return dnnl_memory(desc, from);
  if (emulates_bf16_) return dnnl_memory(desc, rounded(slot, output, from, desc.get_size() / sizeof(float)));
  const int64_t count = static_cast<int64_t>(desc.get_size() / sizeof(Bfloat16));
  float* const to = scratch(slot, (count + 1) / 2);
  to_bfloat16(from, reinterpret_cast<Bfloat16*>(to), count);
  return dnnl_memory(desc, to);
}

void DnnlConv::run(float* x, float* w, float* y) const {
  const bool weight_grad = shape_.direction == Direction::kWeightGrad, has_same_layout = w_ == plain_;
  dnnl::memory plain = dnnl_memory(plain_, rounded(kScratchD, Direction::kWeightGrad, w, shape_.w_count()));
  dnnl::memory packed =
      has_same_layout ? plain
                      : dnnl_memory(w_, scratch(kScratchA, static_cast<int64_t>(w_.get_size() / sizeof(float)) + 1));
  if (!weight_grad && !has_same_layout) pack_.execute(dnnl_stream(), plain, packed);

  const auto [image, weights, map] = arguments(shape_.direction);
  primitive_.execute(dnnl_stream(), {{image, activations(kScratchB, x_, Direction::kInputGrad, x)},
                                     {weights, packed},
                                     {map, activations(kScratchC, y_, Direction::kForward, y)},
                                     {DNNL_ARG_SCRATCHPAD, dnnl_scratchpad(scratchpad_)}});
  if (weight_grad && !has_same_layout) unpack_.execute(dnnl_stream(), packed, plain);
}

}  // namespace agon::cpu
