// World's collectives on Values and Models. They check their arguments, and call the low-level ones in collectives.h.
#include "engine/distributed/collectives.h"
#include "engine/distributed/training_loop.h"

#include <algorithm>
#include <cmath>
#include <ranges>

#include "engine/distributed/accounting.h"
#include "kernels/common/mixing.h"

namespace agon {
namespace {

/// Allocates `batch` uninitialized images with the shape of those in `samples`, and labels if `samples` has any.
Samples empty_like(Tape& tape, const Samples& samples, int64_t batch) {
  Samples result{tape.empty(batch, samples.images.shape())};
  result.images.impl().is_probability = samples.images.impl().is_probability;
  if (samples.labels.defined()) result.labels = tape.empty_labels(batch, samples.labels.classes());
  return result;
}

Batch batch_of(const Samples& samples) { return {tensor_of(samples.images), labels_of(samples.labels)}; }

/// Throws Error(kUsage) unless `x` has images on the server, perhaps their labels, and nothing else.
void check_sendable(const char* call, const Samples& x, Tape& server) {
  checked_tape(call, {x.images}, &server);
  if (x.labels.defined()) checked_tape(call, {x.labels}, &server);
  if (x.labels.defined() && x.labels.batch() != x.images.batch())
    fail(ErrorCode::kUsage, "{} expected a label for each of {}, got {}", call, shape_text(x.images),
         shape_text(x.labels));
  if (x.masks.defined() || x.attributes.defined() || x.conditions.defined() || !x.features.empty())
    fail(ErrorCode::kUsage, "{} sends only images and labels; pass {{x.images, x.labels}}, and send the rest by itself",
         call);
}

/// Checks that `model` belongs to this World at `place`, and that all ranks are at the same collective `call`. Returns
/// the model's implementation.
ModelImpl& begin_collective(TrainingLoop& loop, const std::string& call, const Model& model,
                            Place place = Place::kWorkers) {
  ModelImpl& impl = model.impl();
  if (impl.tape.get() != &loop.tape(place))
    fail(ErrorCode::kUsage, "{} expected a {}_model() of this World, got the {}", call,
         place == Place::kServer ? "server" : "worker", impl.name());
  if (!impl.holders.empty())
    fail(ErrorCode::kUsage,
         "{} expected a model of all workers, but the {} lives on some only; return its weights() from world.on(), and "
         "send these as a value",
         call, impl.name());
  loop.check_agreement(fmt::format("{} of the {} (model {})", call, impl.name(), impl.number));
  // Flush, so that the preceding operations form the same CUDA graph however the models are routed this time.
  if (loop.is_own) loop.world.device().flush();
  return impl;
}

/// Returns the replicas of `model`, whose weights the collective `call` is about to replace.
BatchedModel& receiver(TrainingLoop& loop, const char* call, const Model& model, Place place = Place::kWorkers) {
  begin_collective(loop, call, model, place).change_weights(call);
  return model.batched();
}

/// Notes that the workers send the weights of `model` to the `receiver`.
void note_weights(TrainingLoop& loop, const Model& model, const char* receiver, bool with_optimizer_state = false) {
  loop.note_outgoing(fmt::format("the weights of the {}{}, to {}", model.impl().name(),
                                 with_optimizer_state ? " and its optimizer's state" : "", receiver));
  loop.own_state.share(model.batched());
}

/// Returns the kind of traffic that a model counts as.
MessageKind kind_of(const Model& model) {
  const std::string& name = model.impl().name();
  return name == "discriminator" || name == "critic" ? MessageKind::kDiscriminators : MessageKind::kGenerators;
}

/// Adds `matrix` to the tape's hash of operations, so that check_agreement() detects ranks with different matrices.
void note(Tape& tape, const Mixing& matrix) {
  for (const ops::Mix::Rows* rows : {&matrix.rows(), &matrix.mean()}) {
    for (const int64_t begin : rows->begin) tape.note(static_cast<double>(begin));
    for (size_t e = 0; e < rows->column.size(); ++e) tape.note(static_cast<double>(rows->column[e]) + rows->weight[e]);
  }
}

/// Returns the kind of traffic that a program calls `name`. Throws Error(kUsage) if it uses too many names.
MessageKind kind_named(TrainingLoop& loop, const std::string& name) {
  const MessageKind kind = MessageKind::named(name);
  loop.traffic_names.insert(name);
  if (loop.traffic_names.size() > MessageKind::kMaxNames)
    fail(ErrorCode::kUsage,
         "expected at most {} names of messages, got \"{}\" too; use the same names in each iteration",
         MessageKind::kMaxNames, name);
  return kind;
}

/// Checks that `x` is a value in `place` which all ranks send by the same `call`, and returns its kind of traffic.
MessageKind begin_send(TrainingLoop& loop, const char* call, const Value& x, Place place, const SendOptions& options) {
  checked_tape(call, {x}, &loop.tape(place));
  const auto [codec, fraction] = options.compression;
  if (!(fraction > 0 && fraction <= 1) || (fraction < 1 && codec != Compression::Kind::kTopK))
    fail(ErrorCode::kUsage, "{} expected a fraction in (0, 1] with Compression::Kind::kTopK, and else none; got {}",
         call, fraction);
  loop.check_agreement(fmt::format("{} of {} as \"{}\" in {} bytes", call, shape_text(x), options.name,
                                   options.compression.bytes(x.batch(), tensor_of(x).row_size())));
  return kind_named(loop, options.name);
}

/// Returns what arrives of `x`, as a constant, and sets SendOptions::lost.
Value decoded(const Value& x, const SendOptions& options) {
  Tape& tape = *x.impl().tape;
  const bool is_lossless = options.compression.kind == Compression::Kind::kNone;
  const Value arriving = is_lossless ? x.detach() : tape.copy(x);
  if (tape.math.replicas > 0) options.compression.round_trip(tape.math.device, tensor_of(arriving));
  if (options.lost) *options.lost = x.detach() - arriving;
  return arriving;
}

/// Returns `y`, which the collective `call` has computed from `x`, as a value through which no gradient may pass.
Value without_gradient(const Value& y, const Value& x, const char* call) {
  return y.impl().tape->record(
      {y}, {.inputs = {x}, .obstacle = fmt::format("cannot backpropagate through {}; detach() its result", call)});
}

/// Returns the rows of `matrix`, with a term for each worker that keeps its own value.
ops::Mix::Rows with_identity_rows(const Mixing& matrix) {
  const ops::Mix::Rows& rows = matrix.rows();
  ops::Mix::Rows full{.begin = {0}};
  for (int64_t i = 0; i < matrix.workers(); ++i) {
    full.column.insert(full.column.end(), rows.column.begin() + rows.begin[i], rows.column.begin() + rows.begin[i + 1]);
    full.weight.insert(full.weight.end(), rows.weight.begin() + rows.begin[i], rows.weight.begin() + rows.begin[i + 1]);
    if (rows.begin[i] == rows.begin[i + 1]) {
      full.column.push_back(i);
      full.weight.push_back(1);
    }
    full.begin.push_back(std::ssize(full.column));
  }
  return full;
}

/// Returns `weights`, or equal ones if a dry run has derived invalid weights from the values that it makes up.
std::vector<double> usable_weights(const TrainingLoop& loop, const std::vector<double>& weights) {
  const bool are_valid = std::ranges::all_of(weights, Mixing::is_valid_weight) &&
                         std::ranges::any_of(weights, [](double one) { return one > 0; });
  return are_valid || !loop.may_be_steered ? weights : std::vector(weights.size(), 1.0);
}

}  // namespace

Value World::scatter(const Value& x) {
  if (x.classes() > 0) return scatter(x.one_hot()).argmax();
  return scatter(Samples{x}, {}).front().images;
}

Value World::broadcast(const Value& x) {
  checked_tape("broadcast()", {x}, &loop().tape(Place::kServer));
  if (x.classes() > 0) return broadcast(x.one_hot()).argmax();
  return scatter(Samples{x}, {.batches = 1}).front().images;
}

std::vector<Samples> World::scatter(const Samples& x, const ScatterOptions& requested) {
  check_sendable("scatter()", x, loop().tape(Place::kServer));
  ScatterOptions options = requested;
  if (options.batches == 0) options.batches = std::ssize(membership_.owners());
  // By default, worker n (from 1) gets batch (n + k - 1) mod k, which is n - 1: the batches go out in order.
  if (options.shifts.empty()) options.shifts = {options.batches - 1};
  const int64_t k = options.batches;
  loop().check_agreement(fmt::format("scatter() of {} in {} parts, with shifts [{}] and compression {}",
                                     shape_text(x.images), k, fmt::join(options.shifts, ", "),
                                     static_cast<int>(options.compression.kind)));
  if (k < 1 || x.images.batch() % k != 0 || std::ranges::min(options.shifts) < 0)
    fail(ErrorCode::kUsage, "scatter() expected a batch of {} equal parts and no negative shift, got {} and [{}]", k,
         shape_text(x.images), fmt::join(options.shifts, ", "));

  Tape& workers = loop().tape(Place::kWorkers);
  std::vector<Samples> parts;
  std::vector<Value> images;
  std::vector<ScatterTarget> targets;
  for (const int64_t shift : options.shifts) {
    const Samples& part = parts.emplace_back(empty_like(workers, x, x.images.batch() / k));
    images.push_back(part.images);
    targets.push_back({.shift = shift, .to = batch_of(part)});
  }
  collectives::scatter(*this, batch_of(x).as_replicas(k), targets, options.compression, x.labels.defined(),
                       options.name.empty() ? MessageKind::kBatches : kind_named(loop(), options.name));
  // The backward pass sends the gradients of each shift's images to the server, and sums them.
  const auto rule = [this, options](BackwardContext& context) {
    // Take over the pending scale factor, which reduce() applies at no cost, unless the backward pass is being
    // recorded.
    const double scale = context.records ? 1 : std::exchange(context.scale, 1);
    Value sum;
    for (size_t i = 0; i < context.dy.size(); ++i) {
      if (!context.dy[i].defined()) continue;
      Value term = reduce(std::move(context.dy[i]), options.shifts[i], scale, options);
      sum = sum.defined() ? sum + term : std::move(term);
    }
    return std::vector{sum};
  };
  workers.record(images, {.inputs = {x.images}, .rule = rule});
  return parts;
}

Value World::reduce(Value feedback, int64_t shift, double scale, const ScatterOptions& options) {
  ReduceOptions backward = options.backward;
  backward.weights = usable_weights(loop(), backward.weights);
  const bool is_compressed = backward.compression.kind != Compression::Kind::kNone;
  loop().check_agreement(fmt::format("the backward pass of scatter() of {} with compression {}", shape_text(feedback),
                                     static_cast<int>(backward.compression.kind)));
  loop().note_outgoing(
      fmt::format("gradients of what the server has sent ({}), to the server", feedback.shape().text()));
  // Compression and the zeroing of invalid feedback work in place, so feedback that others refer to is copied first.
  const bool needs_copy = (is_compressed || screening_) && !is_exclusive(feedback);
  const Value sent = needs_copy ? loop().tape(Place::kWorkers).copy(feedback) : feedback;
  Tape& server = loop().tape(Place::kServer);
  const int64_t k = options.batches;
  const Value sums = server.empty(k * sent.batch(), sent.shape());
  collectives::reduce(*this, tensor_of(sent), shift, static_cast<float>(scale), batch_of({sums}).as_replicas(k).x, k,
                      backward, options.name.empty() ? MessageKind::kFeedback : MessageKind::named(options.name));
  // A plain sum can be differentiated once more: its backward pass is scatter() again.
  const bool is_plain =
      !is_compressed && backward.weights.empty() && backward.aggregation.rule == Aggregation::Rule::kMean;
  const auto rule = [this, k, shift, name = options.name](const BackwardContext& c) {
    return std::vector{scatter(Samples{c.dy[0]}, {.batches = k, .shifts = {shift}, .name = name}).front().images};
  };
  return server.record(
      {sums},
      {.inputs = {feedback},
       .rule = rule,
       .obstacle = is_plain ? "" : "cannot differentiate feedback that was compressed, weighted or aggregated"});
}

Value World::gather(const Value& x, std::vector<bool>* accepted) {
  checked_tape("gather()", {x}, &loop().tape(Place::kWorkers));
  if (x.classes() > 0) {  // Labels travel as one-hot vectors.
    const Value one_hot = x.one_hot();
    one_hot.impl().origin = x.impl().origin;
    return gather(one_hot, accepted).argmax();
  }
  loop().check_agreement("gather() of " + shape_text(x));
  loop().note_outgoing(x, "the server");
  const int64_t N = std::ssize(membership_.owners());
  Tape& server = loop().tape(Place::kServer);
  const Value y = empty_like(server, {x}, N * x.batch()).images;
  const std::vector<bool> is_valid = collectives::gather(*this, tensor_of(x), batch_of({y}).as_replicas(N).x);
  if (accepted) *accepted = is_valid;
  return server.record({y}, {{x}, [this](const BackwardContext& c) { return std::vector{scatter(c.dy[0])}; }});
}

Value World::gather(const Value& x, const SendOptions& options) {
  const MessageKind kind = begin_send(loop(), "gather()", x, Place::kWorkers, options);
  loop().note_outgoing(x, "the server");
  // NOLINTNEXTLINE(performance-unnecessary-copy-initialization): `x` may be SendOptions::lost itself
  const Value original = x;
  if (options.lost) decoded(original, options);
  const bool is_lossless = options.compression.kind == Compression::Kind::kNone;
  const Value sent = is_lossless ? original : loop().tape(Place::kWorkers).copy(original);
  const int64_t N = std::ssize(membership_.owners());
  Tape& server = loop().tape(Place::kServer);
  const Value y = empty_like(server, {original}, N * original.batch()).images;
  collectives::gather(*this, tensor_of(sent), batch_of({y}).as_replicas(N).x, options.compression, kind);
  const auto rule = [this, name = options.name](const BackwardContext& c) {
    return std::vector{scatter(Samples{c.dy[0]}, {.name = name}).front().images};
  };
  return server.record({y}, {{original}, rule});
}

Value World::broadcast(const Value& x, const SendOptions& options) {
  begin_send(loop(), "broadcast()", x, Place::kServer, options);
  const Value y =
      scatter(Samples{x}, {.batches = 1, .compression = options.compression, .name = options.name}).front().images;
  if (options.lost) decoded(x, options);
  return y;
}

Value World::mix(const Value& x, const Mixing& matrix, const SendOptions& options) {
  Tape& workers = loop().tape(Place::kWorkers);
  note(workers, matrix);
  const MessageKind kind = begin_send(loop(), "mix()", x, Place::kWorkers, options);
  const int64_t N = std::ssize(membership_.owners());
  if (matrix.workers() != N)
    fail(ErrorCode::kUsage,
         "mix() expected a matrix for the {} workers that hold a model now, got one for {}; size it with "
         "membership().owners()",
         N, matrix.workers());
  loop().note_outgoing(x, "other sites, by way of the server");
  // NOLINTNEXTLINE(performance-unnecessary-copy-initialization): `x` may be SendOptions::lost itself
  const Value original = x;
  const Value arriving = decoded(original, options);
  const Value y = workers.empty(sizes_of(original));
  std::vector<int> ranks;
  for (int64_t n = 0; n < N; ++n) ranks.push_back(membership_.owner_rank(n));
  collectives::sum_rows(*this, {tensor_of(original), tensor_of(arriving), options.compression, options.name},
                        with_identity_rows(matrix), ranks, tensor_of(y));
  accounting_->record_mix(matrix, options.compression.bytes(y.batch(), y.shape().size()), kind, Route::kPeers);
  return without_gradient(y, original, "mix()");
}

Value World::average(const Value& x, const std::vector<double>& weights, const SendOptions& options) {
  const int64_t N = std::ssize(membership_.owners());
  const Mixing matrix = Mixing::average(N, usable_weights(loop(), weights), /*receives=*/std::vector(N, false));
  note(loop().tape(Place::kWorkers), matrix);
  const MessageKind kind = begin_send(loop(), "average()", x, Place::kWorkers, options);
  loop().note_outgoing(x, "the server");
  // NOLINTNEXTLINE(performance-unnecessary-copy-initialization): `x` may be SendOptions::lost itself
  const Value original = x;
  const Value arriving = decoded(original, options);
  std::vector<int64_t> senders;
  for (const int64_t n : matrix.mean().column) senders.push_back(membership_.owners()[n]);
  if (options.lost && std::ssize(senders) < N) {
    const Value sends = from_workers(
        1, {}, [&](int64_t worker) { return std::vector{weights[membership_.owner_index(worker)] > 0 ? 1.f : 0.f}; });
    *options.lost = original.detach() - sends * arriving;
  }
  const Value y = loop().tape(Place::kServer).empty(sizes_of(original));
  collectives::sum_rows(*this, {tensor_of(original), tensor_of(arriving), options.compression, options.name},
                        matrix.mean(), {Membership::server_rank()}, tensor_of(y));
  accounting_->record_gather(senders, tensor_of(original), options.compression, kind);
  return without_gradient(y, original, "average()");
}

Samples World::send(int64_t worker, const Samples& x) {
  check_sendable("send()", x, loop().tape(Place::kServer));
  loop().check_agreement(fmt::format("send() of {} to worker {}", shape_text(x.images), worker));
  Samples received;
  Batch to;
  on({worker}, [&] {
    received = empty_like(loop().tape(Place::kWorkers), x, x.images.batch());
    to = batch_of(received);
  });
  collectives::send(*this, worker, batch_of(x), x.labels.defined(), to);
  return received;
}

Value World::recv(int64_t worker, const Value& x) {
  checked_tape("recv()", {x}, &loop().tape(Place::kWorkers));
  loop().check_agreement(fmt::format("recv() of {} from worker {}", shape_text(x), worker));
  loop().note_outgoing(x, "the server");
  Tensor from;
  on({worker}, [&] { from = tensor_of(x); });
  return loop().tape(Place::kServer).copy(collectives::recv(*this, worker, from), x.batch(), x.shape());
}

void World::exchange(const Model& model, SwapKind kind, OptimizerState optimizer_state) {
  // Add both options, packed into one number, to the hash by which the ranks check that they agree.
  loop().tape(Place::kWorkers).note(8 * static_cast<int>(kind) + static_cast<int>(optimizer_state));
  note_weights(loop(), model, "the server and other sites", optimizer_state == OptimizerState::kTransfer);
  collectives::exchange(*this, receiver(loop(), "exchange()", model), kind, optimizer_state);
  if (loop().is_own) device_->flush();
}

void World::mix(const Model& model, const Mixing& matrix, const MixOptions& options) {
  if (options.precision == Precision::kBf16 && options.route != Route::kServer)
    fail(ErrorCode::kUsage, "mix() sends bfloat16 only by way of the server; set .route = Route::kServer");
  note(loop().tape(Place::kWorkers), matrix);
  note_weights(loop(), model, "the server and other sites", options.optimizer_state == OptimizerState::kTransfer);
  collectives::mix(*this, receiver(loop(), "mix()", model), matrix, kind_of(model), options.route,
                   options.optimizer_state, options.precision);
}

void World::average(const Model& model, const std::vector<double>& weights) {
  mix(model, Mixing::average(std::ssize(membership_.owners()), usable_weights(loop(), weights)),
      {.route = Route::kServer});
}

void World::average(const Model& model, const Mixing& matrix, const Model& server, const AverageOptions& options) {
  note(loop().tape(Place::kWorkers), matrix);
  const bool has_receivers = std::ranges::any_of(std::views::iota(int64_t{0}, matrix.workers()),
                                                 [&](int64_t row) { return !matrix.identity_row(row); });
  note_weights(loop(), model, has_receivers ? "the server and other sites" : "the server",
               options.with_optimizer_state);
  BatchedModel& models = receiver(loop(), "average()", model);
  collectives::average(*this, models, matrix, receiver(loop(), "average()", server, Place::kServer), kind_of(model),
                       options);
}

void World::all_reduce(const Model& model) {
  ModelImpl& impl = begin_collective(loop(), "all_reduce()", model);
  if (!impl.has_gradients)
    fail(ErrorCode::kUsage, "the {} has no gradients; call all_reduce() between backward(loss) and step()",
         impl.name());
  loop().note_outgoing(fmt::format("the gradients of the {}, to everybody", impl.name()));
  loop().own_state.share(impl.batched);
  collectives::all_reduce(*this, impl.batched);
}

void World::broadcast(const Model& server, const Model& model, Precision precision) {
  const BatchedModel& source = begin_collective(loop(), "broadcast()", server, Place::kServer).batched;
  collectives::broadcast(*this, source, receiver(loop(), "broadcast()", model), kind_of(model), precision);
}

void World::send(int64_t worker, const Model& server, const Model& model, Precision precision) {
  loop().tape(Place::kWorkers).note(static_cast<double>(worker));
  BatchedModel& source = begin_collective(loop(), "send()", server, Place::kServer).batched;
  collectives::send(*this, worker, source, receiver(loop(), "send()", model), kind_of(model), precision);
}

void World::recv(int64_t worker, const Model& model, const Model& server, Precision precision) {
  loop().tape(Place::kWorkers).note(static_cast<double>(worker));
  BatchedModel& source = begin_collective(loop(), "recv()", model).batched;
  note_weights(loop(), model, "the server");
  collectives::recv(*this, worker, source, receiver(loop(), "recv()", server, Place::kServer), kind_of(model),
                    precision);
}

}  // namespace agon
