#pragma once

// Helpers for oneDNN 2 and 3, and a cache of its primitives.

#include <omp.h>

#include <dnnl.hpp>
#include <map>
#include <memory>
#include <mutex>

#include "kernels/cpu/conv/conv_shape.h"
#include "kernels/cpu/stream.h"

namespace agon::cpu {

/// Returns the process-wide oneDNN CPU engine.
inline const dnnl::engine& dnnl_engine() {
  static const dnnl::engine engine(dnnl::engine::kind::cpu, 0);
  return engine;
}

/// Returns the calling thread's oneDNN stream.
inline dnnl::stream& dnnl_stream() {
  thread_local dnnl::stream stream(dnnl_engine());
  return stream;
}

/// Wraps existing memory for oneDNN without copying it.
inline dnnl::memory dnnl_memory(const dnnl::memory::desc& desc, const void* data) {
  return dnnl::memory(desc, dnnl_engine(), const_cast<void*>(data));
}

/// Returns the calling thread's scratchpad for a primitive.
inline dnnl::memory dnnl_scratchpad(const dnnl::memory::desc& desc) {
  return dnnl_memory(desc, scratch(kScratchPad, static_cast<int64_t>(desc.get_size() / sizeof(float)) + 1));
}

/// Creates a primitive descriptor. oneDNN 2 needs an operation descriptor first; oneDNN 3 does not.
template <class Primitive, class... Arguments>
auto dnnl_describe(const dnnl::primitive_attr& attributes, const Arguments&... arguments) {
#if DNNL_VERSION_MAJOR < 3
  return typename Primitive::primitive_desc(typename Primitive::desc(arguments...), attributes, dnnl_engine());
#else
  return typename Primitive::primitive_desc(dnnl_engine(), arguments..., attributes);
#endif
}

/// Creates the primitive descriptor of a backward pass, with that of the forward pass as a hint.
template <class Primitive, class Forward, class... Arguments>
auto dnnl_describe_backward(const Forward& forward, const dnnl::primitive_attr& attributes,
                            const Arguments&... arguments) {
#if DNNL_VERSION_MAJOR < 3
  return typename Primitive::primitive_desc(typename Primitive::desc(arguments...), attributes, dnnl_engine(), forward);
#else
  return typename Primitive::primitive_desc(dnnl_engine(), arguments..., forward, attributes);
#endif
}

/// Caches one plan per shape for all threads, since creating a plan takes milliseconds.
template <class Shape, class Plan>
class PlanCache {
 public:
  /// Returns the plan for a shape, calling make(shape) on first use.
  template <class Make>
  std::shared_ptr<const Plan> get(const Shape& shape, Make make) {
    std::lock_guard lock(mutex_);
    const auto found = plans_.find(shape);
    if (found != plans_.end()) return found->second;
    omp_set_num_threads(1);  // oneDNN's summation order depends on the thread count
    return plans_.emplace(shape, make(shape)).first->second;
  }

 private:
  std::mutex mutex_;
  std::map<Shape, std::shared_ptr<const Plan>> plans_;
};

}  // namespace agon::cpu
