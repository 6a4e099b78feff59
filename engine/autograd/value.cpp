#include "engine/autograd/value.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <numeric>
#include <ranges>
#include <span>

#include "engine/autograd/tape.h"

namespace agon {
namespace {

constexpr Sizes kScalar{1, 1, 1, 1};

size_t axis_of(Dim dim) { return static_cast<size_t>(dim); }

Sizes broadcast_sizes(const Value& a, const Value& b) {
  Sizes sizes = sizes_of(a);
  for (size_t i = 0; const int64_t other : sizes_of(b)) {
    if (sizes[i] != other && sizes[i] != 1 && other != 1)
      fail(ErrorCode::kUsage, "cannot broadcast {} and {}; expected equal sizes or 1", shape_text(a), shape_text(b));
    sizes[i] = std::max(sizes[i], other);
    ++i;
  }
  return sizes;
}

/// Records on the tape that `y` is a rearrangement of the elements of `x`, and returns `y`. `adjoint` maps the gradient
/// of `y` to the gradient of `x`.
Value rearranged(const Value& x, const Value& y, const std::function<Value(const Value& dy)>& adjoint) {
  y.impl().is_probability = x.impl().is_probability;
  y.impl().origin = x.impl().origin;
  return x.impl().tape->record({y},
                               {{x}, [adjoint](const BackwardContext& c) { return std::vector{adjoint(c.dy[0])}; }});
}

/// Returns the memory of x as [batch, shape].
Value reinterpret(const Value& x, int64_t batch, const Shape& shape) {
  return rearranged(x, x.impl().tape->view(x, 0, batch, shape),
                    [x](const Value& dy) { return reinterpret(dy, x.batch(), x.shape()); });
}

/// Describes `batch` products op(a) op(b) of [m, k] and [k, n] matrices, where op optionally transposes.
struct MatrixProduct {
  int64_t batch;
  int64_t m;
  int64_t n;
  int64_t k;
  bool transpose_a = false;
  bool transpose_b = false;
};

/// Computes the matrix product `p` of `a` and `b`, and returns it with the given `sizes`. The backward rule calls this
/// function too, so the product can be differentiated any number of times.
Value multiply(const Value& a, const Value& b, const MatrixProduct& p, const Sizes& sizes) {
  Tape& tape = checked_tape("matmul()", {a, b});
  const Value y = tape.empty(sizes);
  const auto queue = [&](auto op) {
    op.replicas = tape.math.replicas;
    op.m = p.m;
    op.n = p.n;
    op.k = p.k;
    op.transpose_a = p.transpose_a;
    op.transpose_b = p.transpose_b;
    op.a = tensor_of(a).block();
    op.b = tensor_of(b).block();
    op.c = tensor_of(y).block();
    op.intra_op = tape.math.intra_op;
    tape.run(op);
  };
  if (p.batch == 1)
    queue(ops::Gemm{});
  else
    queue(ops::BatchedGemm{.batch = p.batch});
  tape.note(static_cast<double>(p.k));
  const auto rule = [p](const BackwardContext& c) {
    const Value& first = c.inputs[0];
    const Value& second = c.inputs[1];
    const Value& dy = c.dy[0];
    // For y = a b, da = dy b^T and db = a^T dy. An operand that is stored transposed gets the transpose of that.
    std::vector<Value> dx(2);
    if (c.needs[0])
      dx[0] = p.transpose_a ? multiply(second, dy, {p.batch, p.k, p.m, p.n, p.transpose_b, true}, sizes_of(first))
                            : multiply(dy, second, {p.batch, p.m, p.k, p.n, false, !p.transpose_b}, sizes_of(first));
    if (c.needs[1])
      dx[1] = p.transpose_b ? multiply(dy, first, {p.batch, p.n, p.k, p.m, true, p.transpose_a}, sizes_of(second))
                            : multiply(first, dy, {p.batch, p.k, p.n, p.m, !p.transpose_a, false}, sizes_of(second));
    return dx;
  };
  return tape.record({y}, {{a, b}, rule});
}

/// Returns the maximum over the channels, which keep the size 1.
Value max_of_channels(const Value& x) {
  const auto [B, H, W, C] = sizes_of(x);
  const Value rows = x.view(B * H * W, {.channels = C});
  return (rows * rows.argmax().one_hot()).sum({Dim::kChannels}).view(B, {H, W, 1});
}

/// Represents `alpha` times a derivative of a function.
struct Pointwise {
  Function function = Function::kIdentity;
  int derivative = 0;
  double alpha = 1;
};

Value sum_or_expand(const Value& x, const Sizes& sizes);

/// Returns the element-wise product f(a) * b, broadcast or summed to `sizes`. An undefined `b` counts as 1. The result
/// and each of its gradients are computed by ops::MapReduce.
Value map_reduce(const Pointwise& f, const Value& a, const Value& b, const Sizes& sizes) {
  const bool is_linear = f.function == Function::kIdentity;
  const Tensor a_tensor = tensor_of(a);
  const bool is_unchanged = is_linear && f.alpha == 1 && !b.defined() && sizes == sizes_of(a);
  if (is_unchanged) return reinterpret(a, a.batch(), a.shape());
  const std::vector<Value> inputs = b.defined() ? std::vector{a, b} : std::vector{a};
  Tape& tape = checked_tape("a product", inputs);
  const Value y = tape.empty(sizes);
  tape.note(f.alpha + static_cast<int>(f.function));  // for the hash that detects ranks which diverge
  const Factor f_of_a = static_cast<float>(f.alpha) * apply(f.function, a_tensor, f.derivative);
  tape.math.assign(tensor_of(y), f_of_a * (b.defined() ? View(tensor_of(b)) : View()));
  const auto rule = [=](BackwardContext& c) {
    const Value& dy = c.dy[0];
    c.scale *= f.alpha;
    // da = f'(a) * b * dy and db = f(a) * dy, each summed or broadcast to the shape of its input.
    Value da;
    if (is_linear && !b.defined())
      da = sum_or_expand(dy, sizes_of(a));
    else if (c.needs[0] && is_linear)
      da = map_reduce({}, dy, b, sizes_of(a));
    else if (c.needs[0])
      da = map_reduce({f.function, f.derivative + 1}, a, b.defined() ? dy * b : dy, sizes_of(a));
    Value db;
    if (b.defined() && c.needs[1]) db = map_reduce({f.function, f.derivative}, a, dy, sizes_of(b));
    return std::vector{da, db};
  };
  return tape.record(
      {y}, {.inputs = inputs, .rule = rule, .obstacle = f.derivative < 2 ? "" : "cannot compute a third derivative"});
}

Value map_elements(const Pointwise& f, const Value& x) { return map_reduce(f, x, {}, sizes_of(x)); }

/// Returns x, broadcast or summed to `sizes`.
Value sum_or_expand(const Value& x, const Sizes& sizes) {
  return sizes == sizes_of(x) ? x : map_reduce({}, x, {}, sizes);
}

/// Returns true if `second` begins where `first` ends, in the same block of memory.
bool is_followed_by(const Value& first, const Value& second) {
  const Tensor a = memory_of(first);
  const Tensor b = memory_of(second);
  return a && first.impl().memory && first.impl().memory == second.impl().memory &&
         a.data + a.size_per_replica() == b.data;
}

/// Copies `values` into the memory of `y`, one after another, from float number `offset` on.
void copy_in_sequence(Tape& tape, std::span<const Value> values, const Value& y, int64_t offset) {
  for (const Value& x : values) {
    tape.assign(tape.view(y, offset, x.batch(), x.shape()), x);
    offset += memory_of(x).size_per_replica();
  }
}

/// Concatenates the memory of `values` into one value of `sizes`, with as few copies as possible.
Value join(Tape& tape, const std::vector<Value>& values, const Sizes& sizes) {
  const auto [B, H, W, C] = sizes;
  const Value& first = values.front();

  // Adjacent values need no copy: the result is a view of them all.
  const bool are_adjacent = std::ranges::adjacent_find(values, std::not_fn(is_followed_by)) == values.end();
  if (are_adjacent) {
    const bool are_exclusive = std::ranges::all_of(values, is_exclusive);
    const Value y = tape.view(first, 0, B, {H, W, C});
    for (const Value& x : values) x.impl().has_own_elements = false;
    y.impl().has_own_elements = are_exclusive;
    return y;
  }

  // The first value stays in place if the others fit into the spare room that Tape::empty() has reserved after it.
  const int64_t first_floats = memory_of(first).size_per_replica();
  const bool has_room = first_floats + first.impl().spare_floats >= B * H * W * C;
  if (has_room && first.impl().scope == tape.scope().id) {
    first.impl().spare_floats = 0;
    const Value y = tape.view(first, 0, B, {H, W, C});
    copy_in_sequence(tape, std::span(values).subspan(1), y, /*offset=*/first_floats);
    return y;
  }

  const Value y = tape.empty(sizes);
  y.impl().classes = first.classes();
  copy_in_sequence(tape, values, y, /*offset=*/0);
  y.impl().has_own_elements = true;  // The views that the copies went through are gone.
  return y;
}

/// Returns true if the parts of `sizes` along `dim` are contiguous.
bool is_outermost(const Sizes& sizes, Dim dim) {
  return std::all_of(sizes.begin(), sizes.begin() + axis_of(dim), [](int64_t size) { return size == 1; });
}

void check_same_size(const char* call, const Value& x, int64_t batch, const Shape& shape) {
  const auto [H, W, C] = shape;
  if (std::min({batch, H, W, C}) < 1 || 1.0 * batch * H * W * C != static_cast<double>(tensor_of(x).size_per_replica()))
    fail(ErrorCode::kUsage, "cannot {} {} to [{}, {}]", call, shape_text(x), batch, shape.text());
}

Sizes reduced_sizes(const Value& x, const std::vector<Dim>& dims) {
  Sizes sizes = dims.empty() ? kScalar : sizes_of(x);
  for (const Dim dim : dims) sizes.at(axis_of(dim)) = 1;
  return sizes;
}

/// Returns the number of terms in each sum over `dims`.
double terms_of(const Value& x, const std::vector<Dim>& dims) {
  const auto [B, H, W, C] = reduced_sizes(x, dims);
  return static_cast<double>(tensor_of(x).size_per_replica() / (B * H * W * C));
}

Value as_probability(const Value& x) {
  x.impl().is_probability = true;
  return x;
}

}  // namespace

ValueImpl& Value::impl() const {
  if (!impl_)
    fail(ErrorCode::kUsage,
         "got an undefined value: one that was never assigned, or labels, masks or attributes that the data lack");
  impl_->tape->check_open();
  return *impl_;
}

int64_t Value::batch() const { return impl().tensor.batch; }
Shape Value::shape() const { return impl().tensor.shape; }
int64_t Value::classes() const { return impl().classes; }

Value convert_format(const Value& x, std::optional<MemoryFormat> format, bool to_format) {
  const auto [B, H, W, C] = sizes_of(x);
  if (H * W == 1 || C == 1 || format == MemoryFormat::kChannelsLast) return x;
  if (!format)
    fail(ErrorCode::kUsage, "expected the order of {} on the host; pass MemoryFormat::kChannelsFirst or kChannelsLast",
         shape_text(x));
  const Value matrices = reinterpret(x, B, to_format ? Shape{1, H * W, C} : Shape{1, C, H * W});
  return reinterpret(matrices.transpose(Dim::kWidth, Dim::kChannels), B, x.shape());
}

std::vector<float> Value::to_host(std::optional<MemoryFormat> format) const {
  const Value ordered = convert_format(*this, format, /*to_format=*/true);
  std::vector<float> values = impl().tape->read(ordered);
  if (classes() > 0)
    for (float& label : values) label = static_cast<float>(std::bit_cast<int32_t>(label));
  return values;
}

double Value::item() const {
  if (sizes_of(*this) != kScalar)
    fail(ErrorCode::kUsage, "item() expected one element, got {}; use mean() or to_host()", shape_text(*this));
  const std::vector<float> values = to_host();
  return std::accumulate(values.begin(), values.end(), 0.0) / static_cast<double>(values.size());
}

Value Value::detach() const {
  Tape& tape = *impl().tape;
  const Value constant = pins_memory(*this) ? tape.copy(*this) : tape.view(*this, 0, batch(), shape());
  constant.impl().origin = impl().origin;
  return constant;
}

Value Value::narrow(Dim dim, int64_t start, int64_t length) const {
  const int64_t size = sizes_of(*this).at(axis_of(dim));
  if (start < 0 || length < 1 || start > size - length)
    fail(ErrorCode::kUsage, "narrow() expected a part of {} elements, got {} from index {} in {}", size, length, start,
         shape_text(*this));
  const auto with_length = [dim, original = sizes_of(*this)](int64_t count) {
    Sizes sizes = original;
    sizes[axis_of(dim)] = count;
    return sizes;
  };
  Tape* const tape = impl().tape.get();
  if (length == size) return reinterpret(*this, batch(), shape());
  // Add both arguments, packed into one number, to the hash that detects ranks which diverge.
  tape->note(static_cast<double>(4 * start + axis_of(dim)));
  const auto [B, H, W, C] = with_length(length);
  // A contiguous slice is a view, and any other a copy. The backward rule pads the gradient with zeros.
  const bool is_view = is_outermost(sizes_of(*this), dim);
  const int64_t floats_per_index = B * H * W * C / length;
  const Value y = is_view ? tape->view(*this, start * floats_per_index, B, {H, W, C}) : tape->empty(B, {H, W, C});
  if (!is_view) tape->math.assign(tensor_of(y), View(tensor_of(*this)).narrow(axis_of(dim), start, length));
  return rearranged(*this, y, [=](const Value& dy) {
    const Value dx = tape->full(with_length(size), 0);
    tape->math.assign(View(tensor_of(dx)).narrow(axis_of(dim), start, length), tensor_of(dy));
    return rearranged(dy, dx, [=](const Value& ddx) { return ddx.narrow(dim, start, length); });
  });
}

std::vector<Value> Value::chunk(int64_t count) const {
  if (count < 1 || batch() % count != 0)
    fail(ErrorCode::kUsage, "chunk() expected a batch of {} equal parts, got {}", count, shape_text(*this));
  Tape* const tape = impl().tape.get();
  const int64_t b = batch() / count;
  std::vector<Value> parts;
  for (int64_t i = 0; i < count; ++i) parts.push_back(tape->view(*this, i * b * shape().size(), b, shape()));
  const auto rule = [tape, sizes = sizes_of(parts[0])](BackwardContext& c) {
    for (Value& dy : c.dy)
      if (!dy.defined()) dy = tape->full(sizes, 0);
    return std::vector{cat(c.dy, Dim::kBatch)};
  };
  tape->record(parts, {{*this}, rule});
  return parts;
}

Value cat(const std::vector<Value>& values, Dim dim) {
  Tape& tape = checked_tape("cat()", values);
  const size_t axis = axis_of(dim);
  std::vector<int64_t> starts{0};  // where each value begins along `dim`, followed by the total length
  for (const Value& x : values) {
    if (reduced_sizes(x, {dim}) != reduced_sizes(values[0], {dim}))
      fail(ErrorCode::kUsage, "cat() expected equal sizes in the other dimensions, got {} and {}",
           shape_text(values[0]), shape_text(x));
    if (x.classes() != values[0].classes() || (x.classes() > 0 && dim != Dim::kBatch))
      fail(ErrorCode::kUsage, "cat() expected floats, or batches of equal labels, got {} and {}; call one_hot()",
           shape_text(values[0]), shape_text(x));
    starts.push_back(starts.back() + sizes_of(x)[axis]);
  }
  Sizes sizes = sizes_of(values[0]);
  sizes[axis] = starts.back();
  tape.note(static_cast<double>(axis));
  // join() can often avoid copies if each input is a contiguous part of the result. Otherwise, copy slice by slice.
  const bool is_contiguous = is_outermost(sizes, dim);
  const Value y = is_contiguous ? join(tape, values, sizes) : tape.empty(sizes);
  y.impl().is_probability = false;
  if (!is_contiguous)
    for (size_t i = 0; i < values.size(); ++i)
      tape.math.assign(View(tensor_of(y)).narrow(axis, starts[i], starts[i + 1] - starts[i]), tensor_of(values[i]));
  const auto rule = [dim, starts](const BackwardContext& c) {
    std::vector<Value> dx(c.needs.size());
    for (size_t i = 0; i < dx.size(); ++i)
      if (c.needs[i]) dx[i] = c.dy[0].narrow(dim, starts[i], starts[i + 1] - starts[i]);
    return dx;
  };
  return tape.record({y}, {values, rule});
}

Samples cat(const Samples& first, const Samples& second) {
  Samples both;
  for (const auto column :
       {&Samples::images, &Samples::labels, &Samples::masks, &Samples::attributes, &Samples::conditions})
    if ((first.*column).defined() && (second.*column).defined())
      both.*column = cat({first.*column, second.*column}, Dim::kBatch);
  for (size_t i = 0; i < std::min(first.features.size(), second.features.size()); ++i)
    both.features.push_back(cat({first.features[i], second.features[i]}, Dim::kBatch));
  return both;
}

Value Value::expand(int64_t batch, const Shape& shape) const {
  const Sizes sizes{batch, shape.height, shape.width, shape.channels};
  if (!std::ranges::equal(sizes_of(*this), sizes, [](int64_t from, int64_t to) { return from == to || from == 1; }))
    fail(ErrorCode::kUsage, "cannot expand {} to [{}, {}]; expected equal sizes or 1", shape_text(*this), batch,
         shape.text());
  return map_reduce({}, *this, {}, sizes);
}

Value Value::reshape(int64_t batch, const Shape& shape) const {
  check_same_size("reshape", *this, batch, shape);
  constexpr MemoryFormat kTorch = MemoryFormat::kChannelsFirst;
  return convert_format(reinterpret(convert_format(*this, kTorch, true), batch, shape), kTorch, false);
}

Value Value::view(int64_t batch, const Shape& shape) const {
  check_same_size("reshape", *this, batch, shape);
  return reinterpret(*this, batch, shape);
}

Value Value::transpose(Dim first, Dim second) const {
  std::vector<int64_t> order{0, 1, 2, 3};
  std::swap(order.at(axis_of(first)), order.at(axis_of(second)));
  const View x = View(tensor_of(*this)).permute(order);
  const Value y = impl().tape->empty({x.sizes[0], x.sizes[1], x.sizes[2], x.sizes[3]});
  impl().tape->note(static_cast<double>(4 * axis_of(first) + axis_of(second)));
  impl().tape->math.assign(tensor_of(y), x);
  return rearranged(*this, y, [=](const Value& dy) { return dy.transpose(first, second); });
}

Value Value::sum(const std::vector<Dim>& dims) const { return map_reduce({}, *this, {}, reduced_sizes(*this, dims)); }

Value Value::mean(const std::vector<Dim>& dims) const {
  return map_reduce({.alpha = 1 / terms_of(*this, dims)}, *this, {}, reduced_sizes(*this, dims));
}

Value Value::var(const std::vector<Dim>& dims, int64_t correction) const {
  const double divisor = terms_of(*this, dims) - static_cast<double>(correction);
  if (divisor < 1)
    fail(ErrorCode::kUsage, "var() expected more than {} elements in its dimensions of {}", correction,
         shape_text(*this));
  const Value centered = *this - mean(dims);
  return map_reduce({.alpha = 1 / divisor}, centered, centered, reduced_sizes(*this, dims));
}

Value Value::norm(const std::vector<Dim>& dims) const {
  const Value squares = map_reduce({}, *this, *this, reduced_sizes(*this, dims));
  const Value is_positive = squares > 0;
  // Replace zeros with 1 under the root, whose derivative at 0 is infinite, and mask them in the result.
  return (squares + (1 - is_positive)).sqrt() * is_positive;
}

Value Value::abs() const { return map_elements({Function::kAbs}, *this); }
Value Value::exp() const { return map_elements({Function::kExp}, *this); }
Value Value::log() const { return map_elements({Function::kLog}, *this); }
Value Value::square() const { return *this * *this; }
Value Value::sqrt() const { return map_elements({Function::kSqrt}, *this); }
Value Value::relu() const { return map_elements({Function::kRelu}, *this); }
Value Value::sigmoid() const { return as_probability(map_elements({Function::kSigmoid}, *this)); }
Value Value::softplus() const { return map_elements({Function::kSoftplus}, *this); }
Value Value::tanh() const { return map_elements({Function::kTanh}, *this); }
Value Value::softmax() const { return as_probability(log_softmax().exp()); }

Value Value::pow(double exponent) const {
  if (exponent < 0) return 1 / pow(-exponent);
  if (exponent == 0) return full_like(*this, 1);
  if (exponent == 1) return *this * 1;
  if (std::fmod(exponent, 2) == 0) return square().pow(exponent / 2);
  if (std::fmod(exponent, 2) == 1) return *this * pow(exponent - 1);
  // A fractional power is exp(exponent * log(x)). Replace zeros with 1 in the logarithm, and mask them in the result.
  const Value is_nonzero = abs() > 0;
  return ((*this + (1 - is_nonzero)).log() * exponent).exp() * is_nonzero;
}

Value Value::clamp(double min, double max) const {
  if (!(min <= max)) fail(ErrorCode::kUsage, "clamp() expected min <= max, got {} and {}", min, max);
  constexpr double kLargest = std::numeric_limits<float>::max();
  const Value below = *this < min;
  const Value above = *this > max;
  return map_elements({Function::kSaturate}, *this) * (1 - below - above) +
         (below * std::max(min, -kLargest) + above * std::min(max, kLargest));
}

Value Value::topk(int64_t k) const {
  const int64_t size = tensor_of(*this).row_size();
  if (k < 1 || k > size)
    fail(ErrorCode::kUsage, "topk() expected k from 1 to {} for {}, got {}", size, shape_text(*this), k);
  Tape& tape = *impl().tape;
  const Value kept = tape.copy(*this);
  tape.note(static_cast<double>(k));
  tape.run(ops::Compress{.codec = ops::Compress::Codec::kTopK,
                         .replicas = tape.math.replicas,
                         .rows = batch(),
                         .cols = size,
                         .x = tensor_of(kept).block(),
                         .keep = k});
  const auto rule = [kept](const BackwardContext& c) { return std::vector{c.dy[0] * (kept.abs() > 0)}; };
  return tape.record({tape.view(kept, 0, batch(), shape())}, {{*this}, rule});
}

// To avoid overflow in exp(), subtracts the softmax-weighted mean of the logits in place of their maximum. The two
// differ by at most log(C).
Value Value::log_softmax() const {
  Tape& tape = *impl().tape;
  const auto [B, H, W, C] = sizes_of(*this);
  const Value weights = tape.empty(B, shape());
  tape.run(ops::Softmax{.replicas = tape.math.replicas,
                        .rows = B * H * W,
                        .cols = C,
                        .x = tensor_of(*this).block(),
                        .y = tensor_of(weights).block()});
  const Value shifted =
      *this - map_reduce({}, weights, map_elements({Function::kSaturate}, *this), {B, H, W, 1}).detach();
  return shifted - map_reduce({Function::kExp}, shifted, {}, {B, H, W, 1}).log();
}

Value Value::max(const std::vector<Dim>& dims) const {
  if (dims.empty()) return max_of_channels(view(1, {.channels = batch() * shape().size()}));
  Value y = *this;
  for (const Dim dim : dims)
    y = dim == Dim::kChannels ? max_of_channels(y)
                              : max_of_channels(y.transpose(dim, Dim::kChannels)).transpose(dim, Dim::kChannels);
  return y;
}

Value matmul(const Value& a, const Value& b) {
  const auto [B, H, W, K] = sizes_of(a);
  const int64_t M = b.shape().channels;
  if (sizes_of(b) == Sizes{K, 1, 1, M}) return multiply(a, b, {1, B * H * W, M, K}, {B, H, W, M});
  if (sizes_of(b) == Sizes{B, 1, K, M}) return multiply(a, b, {B, H * W, M, K}, {B, H, W, M});
  fail(ErrorCode::kUsage, "matmul() of {0} expected [{1}, M features] or [{2}, 1x{1}xM] on the right, got {3}",
       shape_text(a), K, B, shape_text(b));
}

Value Value::argmax() const {
  if (!tensor_of(*this).shape.flat())
    fail(ErrorCode::kUsage, "argmax() expected vectors, got {}; reshape() them", shape_text(*this));
  Tape& tape = *impl().tape;
  const Value labels = tape.empty_labels(batch(), shape().channels);
  tape.run(ops::OneHot{.replicas = tape.math.replicas,
                       .batch = batch(),
                       .classes = shape().channels,
                       .labels = labels_of(labels).block(),
                       .x = tensor_of(*this).block(),
                       .argmax = true});
  return labels;
}

Value Value::one_hot() const {
  Tape& tape = *impl().tape;
  const Labels labels = labels_of(*this);
  const Value y = tape.empty(batch(), {.channels = classes()});
  tape.run(ops::OneHot{.replicas = tape.math.replicas,
                       .batch = batch(),
                       .classes = classes(),
                       .labels = labels.block(),
                       .x = tensor_of(y).block()});
  return y;
}

Value add(const Value& a, const Value& b, double alpha) {
  Tape& tape = checked_tape("a sum", {a, b});
  const Value y = tape.empty(broadcast_sizes(a, b));
  tape.note(alpha);
  tape.math.assign(tensor_of(y), tensor_of(a));
  tape.math.add(tensor_of(y), static_cast<float>(alpha) * Factor(tensor_of(b)));
  const auto rule = [alpha](BackwardContext& c) {
    c.factors[1] = alpha;
    std::vector<Value> dx(2);
    for (const size_t i : {0, 1})
      if (c.needs[i]) dx[i] = sum_or_expand(c.dy[0], sizes_of(c.inputs[i]));
    return dx;
  };
  return tape.record({y}, {{a, b}, rule});
}

Value operator+(const Value& a, const Value& b) { return add(a, b, 1); }
Value operator+(const Value& a, double b) { return b == 0 ? a * 1 : a + a.impl().tape->full(kScalar, b); }
Value operator-(const Value& a, const Value& b) { return add(a, b, -1); }
Value operator-(double a, const Value& b) { return b.impl().tape->full(kScalar, a) - b; }
Value operator*(const Value& a, const Value& b) { return map_reduce({}, a, b, broadcast_sizes(a, b)); }
Value operator*(const Value& a, double b) { return map_elements({.alpha = b}, a); }
Value operator/(const Value& a, const Value& b) {
  return map_reduce({Function::kReciprocal}, b, a, broadcast_sizes(a, b));
}
Value operator/(double a, const Value& b) { return map_elements({Function::kReciprocal, 0, a}, b); }
Value operator>(const Value& a, double b) { return map_elements({Function::kRelu, /*derivative=*/1}, a - b).detach(); }

Value where(const Value& condition, const Value& a, const Value& b) {
  const Value takes_a = condition.abs() > 0;
  return takes_a * a + (1 - takes_a) * b;
}

Value full_like(const Value& like, double value) { return like.impl().tape->full(sizes_of(like), value); }

Value randn_like(const Value& like) {
  Tape& tape = *like.impl().tape;
  const Value y = tape.empty(sizes_of(like));
  randn(tape.math.device, tensor_of(y), tape.next_key(RandomStream::kNoise));
  tape.note(static_cast<double>(tensor_of(y).size_per_replica()));
  return y;
}

Value rand_like(const Value& like) {
  Tape& tape = *like.impl().tape;
  // Blending ones with zeros by a uniform random weight for each element yields that weight.
  const Value ones = full_like(like, 1);
  const Value y = full_like(like, 0);
  tape.run(ops::Blend{.replicas = tape.math.replicas,
                      .batch = tensor_of(y).size_per_replica(),
                      .cols = 1,
                      .x = tensor_of(ones).block(),
                      .y = tensor_of(y).block(),
                      .key = tape.next_key(RandomStream::kBlend)});
  return y;
}

Value grad(const Value& output, const Value& input) {
  input.impl();  // throws if it is undefined
  return backpropagate(output, input, {}, /*may_step=*/false);
}

Value with_gradient_hook(const Value& x, std::function<Value(const Value&)> hook) {
  Tape* const tape = x.impl().tape.get();
  const auto rule = [tape, hook = std::move(hook)](BackwardContext& c) {
    const Value dx = hook(c.dy[0] * std::exchange(c.scale, 1));
    checked_tape("a gradient hook", {dx}, tape);
    if (sizes_of(dx) != sizes_of(c.dy[0]))
      fail(ErrorCode::kUsage, "expected {} from a gradient hook, got {}", shape_text(c.dy[0]), shape_text(dx));
    return std::vector{dx};
  };
  return tape->record({tape->view(x, 0, x.batch(), x.shape())}, {{x}, rule});
}

}  // namespace agon
