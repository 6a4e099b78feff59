#pragma once

// Convolutions with oneDNN's direct kernels.

#include "kernels/cpu/conv/conv_shape.h"
#include "kernels/cpu/dnnl_plan.h"

namespace agon::cpu {

/// Wraps a oneDNN convolution primitive for one shape. Weights are reordered to and from oneDNN's preferred layout.
class DnnlConv {
 public:
  /// Returns the cached primitive. Where oneDNN has no fast bf16 kernel, it computes in fp32 on rounded operands.
  static std::shared_ptr<const DnnlConv> get(const ConvShape& shape);

  /// Computes the convolution; the direction selects which operand is overwritten.
  ///   x [B, H, W, Cin], w [Kh, Kw, Cin, Cout], y [B, H', W', Cout]
  void run(float* x, float* w, float* y) const;
  /// Returns true unless bf16 is emulated or oneDNN has only its reference implementation.
  bool is_optimized() const { return !emulates_bf16_ && !reference_; }

 private:
  DnnlConv(const ConvShape& shape, bool emulates_bf16);
  static std::shared_ptr<const DnnlConv> make(const ConvShape& shape);
  /// Returns a copy of an input that is rounded to bf16 precision if bf16 is emulated, and otherwise `from`. `output`
  /// names the direction in which this operand is written; in that direction it is not copied.
  const float* rounded(int slot, ops::Convolution::Direction output, const float* from, int64_t count) const;
  /// Wraps x or y for oneDNN, converting it to bf16 if needed.
  dnnl::memory activations(int slot, const dnnl::memory::desc& desc, ops::Convolution::Direction output,
                           const float* from) const;

  ConvShape shape_;
  dnnl::primitive primitive_;
  dnnl::memory::desc x_, w_, y_, scratchpad_;
  dnnl::memory::desc plain_;  ///< layout of the weights in the arena
  dnnl::reorder pack_, unpack_;
  bool emulates_bf16_, reference_ = false;
};

}  // namespace agon::cpu
