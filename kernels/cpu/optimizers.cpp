// Adam, SGD and RMSProp steps with gradients that are in memory.
#include "kernels/cpu/optimizers.h"

#include "kernels/cpu/operations.h"

namespace agon::cpu {
namespace {

formulas::OptimizerStep formula_at(const ops::Optimizer& o, int64_t r) {
  const float rate = *o.learning_rate.at(r);
  if (o.kind != ops::Optimizer::Kind::kAdam) return {o, rate, 1.f};
  const int32_t t = *o.steps.at(r);
  return {o, formulas::adam_rate(rate, o.beta1, t), formulas::adam_correction(o.beta2, t)};
}

int64_t offset_in_line(const float* weight) { return reinterpret_cast<uintptr_t>(weight) / sizeof(float) % kLine; }

}  // namespace

Stepper::Stepper(const ops::Optimizer& o, int64_t r)
    : optimizer_(o),
      formula_(formula_at(o, r)),
      w_(o.w.at(r)),
      m_(o.m ? o.m.at(r) : nullptr),
      v_(o.v ? o.v.at(r) : nullptr) {}

/// Prefetches into the L1 cache. Always inlined, because GCC removes calls to functions that only prefetch.
[[gnu::always_inline]] inline void Stepper::prefetch(int64_t begin, int64_t count) const {
  for (const float* array : {w_, m_, v_})
    for (int64_t i = 0; array && i < count; i += kLine) __builtin_prefetch(array + begin + i, 1);
}

void Stepper::step(int64_t begin, int64_t count, const float* g) const {
  // The first block is shortened so that the others start on a cache line. w, m and v have the same alignment.
  constexpr int64_t kBlock = 128, kAhead = 4 * kBlock;
  const int64_t misalignment = offset_in_line(w_ + begin);
  for (int64_t end = begin + count, size = kBlock - misalignment; begin < end;
       begin += size, g += size, size = kBlock) {
    size = std::min(size, end - begin);
    prefetch(begin + kAhead, size);
    update(begin, size, g);
  }
}

void Stepper::update(int64_t begin, int64_t count, const float* __restrict g) const {
  const formulas::OptimizerStep formula = formula_;
  float* __restrict w = w_ + begin;
  float* __restrict m = m_ ? m_ + begin : nullptr;
  float* __restrict v = v_ ? v_ + begin : nullptr;
  using Kind = ops::Optimizer::Kind;
  float none = 0.f;  // stands in for a moment that the optimizer does not have
  switch (optimizer_.kind) {
    case Kind::kAdam:
      for (int64_t i = 0; i < count; ++i) formula.update<Kind::kAdam>(w[i], g[i], m[i], v[i]);
      break;
    case Kind::kSgd:
      if (m_)
        for (int64_t i = 0; i < count; ++i) formula.update<Kind::kSgd>(w[i], g[i], m[i], none);
      else  // no state without momentum
        for (int64_t i = 0; i < count; ++i) {
          float m = 0.f;
          formula.update<Kind::kSgd>(w[i], g[i], m, none);
        }
      break;
    case Kind::kRmsProp:
      for (int64_t i = 0; i < count; ++i) formula.update<Kind::kRmsProp>(w[i], g[i], none, v[i]);
      break;
  }
}

InterleavedStep::InterleavedStep(const Stepper& stepper, int64_t begin, int64_t count, const float* g, int64_t calls)
    : stepper_(&stepper),
      g_(g),
      w_(stepper.w_ + begin),
      m_(stepper.m_ + begin),
      v_(stepper.v_ + begin),
      begin_(begin),
      count_(count),
      done_(std::min(count, (kLine - offset_in_line(w_)) % kLine)),
      rate_((count / kLine * kOne + calls - 1) / calls) {
  stepper.step(begin, done_, g);  // the weights before the first full cache line
}

void enqueue(Stream& stream, const ops::Step& op) {
  each_element(stream, op.replicas, op.count, op.intra_op, [op](int64_t r, int64_t begin, int64_t end) {
    const Stepper stepper(op.optimizer, r);
    stepper.step(begin, end - begin, op.g.at(r) + begin);
  });
}

void enqueue(Stream& stream, const ops::Count& op) {
  stream.add({op.replicas, 1, /*cross_replica=*/false, [n = op.n](int64_t r, int64_t) { ++*n.at(r); }});
}

}  // namespace agon::cpu
