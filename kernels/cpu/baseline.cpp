#include "kernels/cpu/baseline.h"

#include <array>
#include <string_view>

#include "kernels/cpu/dnnl_plan.h"

namespace agon::cpu {
namespace {

using Desc = dnnl::memory::desc;
using Tag = dnnl::memory::format_tag;
using Type = dnnl::memory::data_type;

/// Describes the forward pass (0), the input gradient (1) or the weight gradient (2). `hint` is a forward pass.
template <class Forward, class InputGrad, class WeightGrad>
dnnl::primitive_desc describe_pass(int pass, const dnnl::primitive_attr& attributes, const auto& hint,
                                   const auto&... arguments) {
  if (pass == 0) return dnnl_describe<Forward>(attributes, dnnl::prop_kind::forward_training, arguments...);
  if (pass == 1) return dnnl_describe_backward<InputGrad>(hint, attributes, arguments...);
  return dnnl_describe_backward<WeightGrad>(hint, attributes, arguments...);
}

void stop_threads() { omp_pause_resource_all(omp_pause_soft); }

struct Operand {
  dnnl::memory::dims dims;
  Tag layout;  // agon's
  StridedPtr<float> data;
  int id;  // DNNL_ARG_*
};

/// Runs the replicas on `threads` threads. With `by_replica`, each replica runs on one thread; otherwise all threads
/// work on one replica at a time.
struct ReplicaLoop {
  int64_t replicas;
  int threads;
  bool by_replica;

  /// Sets the number of threads that oneDNN uses for one replica.
  void set_threads() const { omp_set_num_threads(by_replica ? 1 : threads); }

  /// Calls body(r) for each replica.
  template <class Body>
  void run(const Body& body) const {
    set_threads();
    if (by_replica) {
#pragma omp parallel for num_threads(threads)
      for (int64_t r = 0; r < replicas; ++r) body(r);
    } else {
      for (int64_t r = 0; r < replicas; ++r) body(r);
    }
  }

  /// Returns a function that calls run() with a copy of `body`.
  template <class Body>
  std::function<void()> operator()(const Body& body) const {
    return [loop = *this, body] { loop.run(body); };
  }
};

/// Returns a Baseline that runs the oneDNN primitive `chosen` on x, w and y. `output` is the one of these that is
/// written. The inputs are converted to oneDNN's preferred layouts now, so that run() does not include the conversion.
Baseline bind_operands(const dnnl::primitive_desc& chosen, const ops::Convolution& op, const Operand& x,
                       const Operand& w, const Operand& y, const Operand& output, const ReplicaLoop& each_replica) {
  using namespace dnnl;
  std::vector<std::unordered_map<int, memory>> arguments(op.replicas);
  // Allocates oneDNN's copy of an operand for each replica. Returns a function that converts an input to that copy, or
  // the output from it.
  const auto bind = [&](const Operand& operand) -> std::function<void()> {
    const Desc plain(operand.dims, Type::f32, operand.layout), best = chosen.query_md(query::exec_arg_md, operand.id);
    std::vector<std::array<memory, 2>> copies;  // from, to
    for (int64_t r = 0; r < op.replicas; ++r) {
      const memory ours = dnnl_memory(plain, operand.data.at(r)),
                   theirs = best == plain ? ours : memory(best, dnnl_engine());
      arguments[r][operand.id] = theirs;
      copies.push_back(&operand == &output ? std::array{theirs, ours} : std::array{ours, theirs});
    }
    if (best == plain) return [] {};
    return each_replica([copies, copy = reorder(copies[0][0], copies[0][1])](int64_t r) {
      copy.execute(dnnl_stream(), {{DNNL_ARG_FROM, copies[r][0]}, {DNNL_ARG_TO, copies[r][1]}});
    });
  };
  Baseline baseline;
  for (const Operand* operand : {&x, &w, &y}) {
    const auto convert = bind(*operand);
    if (operand == &w) baseline.reorder_weights = convert;
    if (operand != &output)
      convert();
    else
      baseline.finish = [=] {
        convert();
        stop_threads();
      };
  }
  for (auto& replica : arguments) replica[DNNL_ARG_SCRATCHPAD] = memory(chosen.scratchpad_desc(), dnnl_engine());
  baseline.run =
      each_replica([arguments, kernel = primitive(chosen)](int64_t r) { kernel.execute(dnnl_stream(), arguments[r]); });
  return baseline;
}

/// Describes one pass of a convolution to oneDNN, as one of several primitives. The operands are first described as the
/// matrices of a dense layer; as_convolution() replaces that description.
class BaselinePass {
 public:
  explicit BaselinePass(const ops::Convolution& op)
      : op_(op),
        pass_(static_cast<int>(op.direction)),
        bf16_(op.precision == Precision::kBf16),
        x_{{op.batch, op.in_channels}, Tag::ab, op.x, pass_ == 1 ? DNNL_ARG_DIFF_SRC : DNNL_ARG_SRC},
        w_{{op.out_channels, op.in_channels}, Tag::ba, op.w, pass_ == 2 ? DNNL_ARG_DIFF_WEIGHTS : DNNL_ARG_WEIGHTS},
        y_{{op.batch, op.out_channels}, Tag::ab, op.y, pass_ == 0 ? DNNL_ARG_DST : DNNL_ARG_DIFF_DST} {
    attributes_.set_scratchpad_mode(dnnl::scratchpad_mode::user);
  }

  /// Returns a convolution whose activations are `blocked` as oneDNN prefers, or else NHWC.
  Baseline as_convolution(bool blocked, const ReplicaLoop& each_replica) {
    using namespace dnnl;
    const int64_t in = op_.in_channels;
    const int64_t out = op_.out_channels;
    const int64_t G = op_.groups;
    x_ = {{op_.batch, in, op_.height, op_.width}, Tag::nhwc, op_.x, x_.id};
    y_ = {{op_.batch, out, op_.out_height, op_.out_width}, Tag::nhwc, op_.y, y_.id};
    w_ = {{out / G, in / G, op_.kernel.height, op_.kernel.width}, G > 1 ? Tag::hwigo : Tag::hwio, op_.w, w_.id};
    if (G > 1) w_.dims.insert(w_.dims.begin(), G);
    const Tag layout = blocked ? Tag::any : Tag::nhwc;
    const auto kind = blocked ? algorithm::convolution_auto : algorithm::convolution_direct;
    const memory::dims strides{op_.stride, op_.stride};
    const memory::dims pads{op_.pad.height, op_.pad.width};
    const auto forward =
        dnnl_describe<convolution_forward>(attributes_, prop_kind::forward_training, kind, hint(x_, layout), hint(w_),
                                           hint(y_, layout), strides, pads, pads);
    const primitive_desc chosen =
        describe_pass<convolution_forward, convolution_backward_data, convolution_backward_weights>(
            pass_, attributes_, forward, kind, desc(x_, layout), desc(w_), desc(y_, layout), strides, pads, pads);
    return bind_if_optimized(chosen, each_replica);
  }

  /// Returns an inner product, which is oneDNN's dense layer.
  Baseline as_inner_product(const ReplicaLoop& each_replica) {
    using namespace dnnl;
    const auto forward =
        dnnl_describe<inner_product_forward>(attributes_, prop_kind::forward_training, hint(x_), hint(w_), hint(y_));
    const primitive_desc chosen =
        describe_pass<inner_product_forward, inner_product_backward_data, inner_product_backward_weights>(
            pass_, attributes_, forward, desc(x_), desc(w_), desc(y_));
    return bind_if_optimized(chosen, each_replica);
  }

  /// Returns a matmul primitive for output = a b.
  Baseline as_matmul(const ReplicaLoop& each_replica) {
    transpose_factors();
    Operand& a = left_factor();
    Operand& b = right_factor();
    a.id = DNNL_ARG_SRC;
    b.id = DNNL_ARG_WEIGHTS;
    output().id = DNNL_ARG_DST;
    const dnnl::primitive_desc chosen =
        dnnl_describe<dnnl::matmul>(attributes_, desc(a, a.layout), desc(b), desc(output(), Tag::ab));
    return bind_if_optimized(chosen, each_replica);
  }

  /// Returns calls of sgemm for output = a b.
  Baseline as_sgemm(const ReplicaLoop& each_replica) {
    transpose_factors();
    const StridedPtr<float> a = left_factor().data;
    const StridedPtr<float> b = right_factor().data;
    const StridedPtr<float> c = output().data;
    const int64_t m = left_factor().dims[0];
    const int64_t k = left_factor().dims[1];
    const int64_t n = right_factor().dims[1];
    const bool transposes_a = pass_ == 2;
    const bool transposes_b = pass_ == 1;
    const int64_t lda = transposes_a ? m : k;
    const int64_t ldb = op_.out_channels;
    const auto sgemm = [=](int64_t r) {
      dnnl_sgemm(transposes_a ? 'T' : 'N', transposes_b ? 'T' : 'N', m, n, k, 1, a.at(r), lda, b.at(r), ldb, 0, c.at(r),
                 n);
    };
    return {each_replica(sgemm), [] {}, stop_threads};
  }

 private:
  Operand& output() { return pass_ == 0 ? y_ : pass_ == 1 ? x_ : w_; }
  Operand& left_factor() { return pass_ == 1 ? y_ : x_; }
  Operand& right_factor() { return pass_ == 2 ? y_ : w_; }

  /// Views the operands so that output() is left_factor() times right_factor().
  void transpose_factors() {
    if (pass_ != 1) w_ = {{op_.in_channels, op_.out_channels}, Tag::ab, op_.w};
    if (pass_ == 2) x_ = {{op_.in_channels, op_.batch}, Tag::ba, op_.x};
  }

  /// Describes an operand of this pass. The output is always fp32.
  Desc desc(const Operand& operand, Tag layout = Tag::any) {
    return Desc(operand.dims, bf16_ && &operand != &output() ? Type::bf16 : Type::f32, layout);
  }

  /// Describes an operand of the forward pass that oneDNN takes as a hint for the backward ones.
  Desc hint(const Operand& operand, Tag layout = Tag::any) const {
    return Desc(operand.dims, bf16_ ? Type::bf16 : Type::f32, layout);
  }

  /// Returns the baseline that runs `chosen`, or an empty one if that is only oneDNN's reference code.
  Baseline bind_if_optimized(const dnnl::primitive_desc& chosen, const ReplicaLoop& each_replica) {
    if (std::string_view(chosen.impl_info_str()).starts_with("ref")) return {};
    return bind_operands(chosen, op_, x_, w_, y_, output(), each_replica);
  }

  const ops::Convolution& op_;
  const int pass_;  // as in describe_pass()
  const bool bf16_;
  Operand x_;
  Operand w_;
  Operand y_;
  dnnl::primitive_attr attributes_;
};

}  // namespace

Baseline dnnl_baseline(const ops::Convolution& op, int threads, int variant) try {
  // Methods 0 and 1 are convolutions with blocked and NHWC activations. For a dense layer, methods 0, 1 and 2 are an
  // inner product, a matmul and sgemm.
  const int method = variant / 2;
  const bool by_replica = variant % 2;
  const bool dense =
      op.height * op.width * op.out_height * op.out_width * op.kernel.area() * op.groups == 1 && op.pad == Size2d(0);
  const bool can_split_replicas = op.replicas != 1 && threads != 1;
  const bool can_use_sgemm = dense && op.precision != Precision::kBf16;
  if (by_replica && !can_split_replicas) return {};
  if (method == 2 && !can_use_sgemm) return {};

  const ReplicaLoop each_replica{op.replicas, threads, by_replica};
  each_replica.set_threads();
  BaselinePass pass(op);
  if (!dense) return pass.as_convolution(/*blocked=*/method == 0, each_replica);
  if (method == 0) return pass.as_inner_product(each_replica);
  if (method == 2) return pass.as_sgemm(each_replica);
  return pass.as_matmul(each_replica);
} catch (const dnnl::error&) {
  return {};
}

}  // namespace agon::cpu
