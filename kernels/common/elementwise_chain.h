#pragma once

// Groups element-wise operations into chains, which take one pass over memory, in the same way for all devices.

#include <algorithm>
#include <cstdint>
#include <optional>
#include <variant>
#include <vector>

#include "kernels/ops.h"

namespace agon {

/// Holds operations that each write `count` contiguous elements per replica. Element i of an output depends on earlier
/// outputs only through their element i, so a device may take any range of elements through all links, while it is in a
/// cache. The results are bitwise identical to those of the single operations.
struct ElementwiseChain {
  static constexpr size_t kMaxLinks = 8;  ///< so that they fit into the 4 KB of a CUDA kernel's parameters
  using Link = std::variant<ops::MapReduce, ops::BiasActivation>;

  int64_t replicas = 0;     ///< R
  int64_t count = 0;        ///< elements per replica
  bool intra_op = false;    ///< intra-op parallelism
  std::vector<Link> links;  ///< in order
  bool operator==(const ElementwiseChain&) const = default;
};

/// Describes the memory of one operand.
struct Footprint {
  const float* data;
  int64_t stride;    ///< floats between replicas
  int64_t replicas;  ///< R
  int64_t extent;    ///< floats from a replica's first element to the end of its last
  bool is_dense;     ///< the operation's element i is float i
  bool is_written;

  /// Returns false if the two certainly share no memory.
  bool overlaps(const Footprint& other) const {
    const auto begin = [](const Footprint& of) { return reinterpret_cast<intptr_t>(of.data) / 4; };
    const auto end = [&](const Footprint& of) { return begin(of) + (of.replicas - 1) * of.stride + of.extent; };
    if (end(*this) <= begin(other) || end(other) <= begin(*this)) return false;
    if (stride != other.stride || stride == 0) return true;
    // Arrays of one arena alternate, replica by replica.
    const int64_t distance = ((begin(other) - begin(*this)) % stride + stride) % stride;
    return distance < extent || distance + other.extent > stride;
  }
  /// Returns true if both have element i at the same address.
  bool has_same_elements(const Footprint& other) const {
    return is_dense && other.is_dense && data == other.data && extent == other.extent &&
           (replicas == 1 || stride == other.stride);
  }
};
using Footprints = std::vector<Footprint>;

/// Returns the memory that an operation accesses, its output first.
inline Footprints footprints(const ops::MapReduce& op) {
  Footprints list;
  const auto add = [&](const StridedPtr<const float>& array, const ops::MapReduce::Axes& strides) {
    Footprint added{array.data, array.stride, op.replicas, 1, /*is_dense=*/true, /*is_written=*/list.empty()};
    for (int64_t i = ops::MapReduce::kRank - 1, inner = 1; i >= 0; inner *= op.sizes.of[i--]) {
      added.extent += (op.sizes.of[i] - 1) * strides.of[i];
      added.is_dense &= op.sizes.of[i] == 1 || strides.of[i] == inner;
    }
    list.push_back(added);
  };
  add(op.y, op.y_strides);
  add(op.a, op.a_strides);
  if (op.b) add(op.b, op.b_strides);
  return list;
}
inline Footprints footprints(const ops::BiasActivation& op) {
  Footprints list;
  const auto add = [&](const StridedPtr<const float>& array, bool is_written) {
    list.push_back({array.data, array.stride, op.replicas, op.rows * op.cols, /*is_dense=*/true, is_written});
  };
  const Epilogue& e = op.epilogue;
  add(op.y, /*is_written=*/true);
  if (e.preactivation) add(e.preactivation, /*is_written=*/true);
  if (e.residual) add(e.residual, /*is_written=*/false);
  if (e.factor) add(e.factor.at, /*is_written=*/false);
  if (e.bias) list.push_back({e.bias.data, e.bias.stride, op.replicas, op.cols, false, false});
  return list;
}
inline Footprints footprints(const ops::Gemm& op) {
  Footprints list = footprints(ops::BiasActivation{op.replicas, op.m, op.n, op.c, op.epilogue});
  list.push_back({op.a.data, op.a.stride, op.replicas, op.m * op.k, false, false});
  list.push_back({op.b.data, op.b.stride, op.replicas, op.k * op.n, false, false});
  return list;
}
inline Footprints footprints(const ops::Fill& op) {
  return {{op.y.data, op.y.stride, op.replicas, op.count, true, true}};
}
inline Footprints footprints(const ops::RandomFill& op) { return footprints(ops::Fill{op.replicas, op.count, op.y}); }

/// Returns the link that computes exactly what an operation does, if there is one.
inline std::optional<ops::MapReduce> as_link(const ops::MapReduce& op) { return op; }
inline std::optional<ops::MapReduce> as_link(const ops::Axpby& op) {
  if (op.rows != 1 || op.count == 0 || (op.a != 0 && op.a != 1)) return std::nullopt;
  constexpr ops::MapReduce::Axes kContiguous{{0, 0, 0, 0, 1}};
  return ops::MapReduce{.replicas = op.replicas,
                        .sizes = {{1, 1, 1, 1, op.count}},
                        .a = op.x,
                        .a_strides = kContiguous,
                        .b = {},
                        .b_strides = {},
                        .y = op.y,
                        .y_strides = kContiguous,
                        .alpha = op.b,
                        .accumulate = op.a == 1,
                        .intra_op = op.intra_op};
}
inline std::optional<ops::BiasActivation> as_link(const ops::BiasActivation& op) {
  return op.epilogue && op.rows * op.cols > 0 ? std::optional(op) : std::nullopt;
}
inline std::optional<ops::BiasActivation> as_link(const ops::BiasActivationGrad& op) {
  if (op.dbias) return std::nullopt;
  const Epilogue epilogue{.bias = {}, .factor = {op.y, op.activation, op.slope}};
  return as_link(ops::BiasActivation{op.replicas, op.rows, op.cols, op.dy, epilogue, op.intra_op});
}

/// Holds element-wise operations back until their results are needed, and joins them into chains. The waiting chains
/// are independent of each other, so they can run in any order. Small operations in between, such as those that compute
/// a bias, therefore do not end a chain.
///
/// `run` receives an operation or an ElementwiseChain whenever one is due.
class ChainBuilder {
 public:
  /// Takes the next operation of a device.
  template <class Op, class Run>
  void add(const Op& op, const Run& run) {
    if constexpr (requires { as_link(op); }) {
      if (const auto link = as_link(op); link && link->replicas > 0)
        if (Footprints arrays = footprints(*link); arrays.front().is_dense) {
          ElementwiseChain chain{link->replicas, arrays.front().extent, link->intra_op, {*link}};
          return hold({op, std::move(chain), std::move(arrays)}, run);
        }
    }
    if constexpr (requires { footprints(op); }) {
      if (!waiting_.empty()) run_needed(footprints(op), run);
    } else {
      finish(run);
    }
    run(op);
  }

  /// Runs all that waits. A device calls it before anything else accesses its memory.
  template <class Run>
  void finish(const Run& run) {
    while (!waiting_.empty()) run_at(0, run);
  }

 private:
  static constexpr size_t kMaxWaiting = 4;

  struct Waiting {
    std::variant<ops::MapReduce, ops::Axpby, ops::BiasActivation, ops::BiasActivationGrad> first;  // runs if alone
    ElementwiseChain chain;
    Footprints arrays;
  };

  /// Returns whether one list writes memory that the other accesses. With `allows_same`, element for element is fine.
  static bool conflict(const Footprints& first, const Footprints& second, bool allows_same = false) {
    for (const Footprint& a : first)
      for (const Footprint& b : second)
        if ((a.is_written || b.is_written) && !(allows_same && a.has_same_elements(b)) && a.overlaps(b)) return true;
    return false;
  }

  static bool can_join(const Waiting& earlier, const Waiting& next) {
    const ElementwiseChain& chain = earlier.chain;
    return chain.replicas == next.chain.replicas && chain.count == next.chain.count &&
           chain.intra_op == next.chain.intra_op && chain.links.size() < ElementwiseChain::kMaxLinks &&
           !conflict(earlier.arrays, next.arrays, /*allows_same=*/true);
  }

  template <class Run>
  void hold(Waiting next, const Run& run) {
    // Prefer a chain whose results `next` uses.
    const auto gain = [&](const Waiting& w) { return can_join(w, next) ? 1 + conflict(w.arrays, next.arrays) : 0; };
    const auto best = std::ranges::max_element(waiting_, {}, gain);
    if (best != waiting_.end() && gain(*best) > 0) {
      Waiting joined = std::move(*best);
      waiting_.erase(best);
      joined.chain.links.push_back(next.chain.links.front());
      joined.arrays.insert(joined.arrays.end(), next.arrays.begin(), next.arrays.end());
      next = std::move(joined);
    }
    run_needed(next.arrays, run);
    // The smallest chain has the least to gain from waiting.
    if (waiting_.size() == kMaxWaiting)
      run_at(std::ranges::min_element(waiting_, {}, [](const Waiting& w) { return w.chain.count; }) - waiting_.begin(),
             run);
    waiting_.push_back(std::move(next));
  }

  /// Runs the chains that must precede an operation on `arrays`.
  template <class Run>
  void run_needed(const Footprints& arrays, const Run& run) {
    for (std::ptrdiff_t i = 0; i < std::ssize(waiting_);)
      if (conflict(waiting_[i].arrays, arrays))
        run_at(i, run);
      else
        ++i;
  }

  template <class Run>
  void run_at(std::ptrdiff_t index, const Run& run) {
    const Waiting due = std::move(waiting_[index]);
    waiting_.erase(waiting_.begin() + index);
    if (due.chain.links.size() == 1) return std::visit(run, due.first);
    run(due.chain);
  }

  std::vector<Waiting> waiting_;  // oldest first
};

}  // namespace agon
