#include "engine/nn/graph/batched_model.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "engine/nn/graph/executor.h"
#include "engine/nn/graph/folded_weights.h"
#include "engine/nn/graph/init.h"
#include "engine/nn/graph/loss_scaling.h"
#include "engine/sim/cost_trace.h"
#include "kernels/runtime/counting_device.h"

namespace agon {
namespace {

/// Copies the rows of `from`, which have `floats` values each, to `to`. One copy covers all rows and their padding.
void copy_arena_rows(Device& device, const ReplicaRows<float>& to, const ReplicaRows<float>& from, int64_t floats) {
  if (from.replicas == 0 || floats == 0) return;
  device.copy(to.data, from.data,
              static_cast<size_t>((from.replicas - 1) * detail::replica_stride(floats) + floats) * sizeof(float));
}

}  // namespace

bool GeneratorWeights::is_finite() const {
  const auto finite = [](float value) { return std::isfinite(value); };
  return std::ranges::all_of(weights, finite) && std::ranges::all_of(state, finite);
}

struct BatchedModel::Layout : PassLayout {
  const Network* network;              // the model's, or Pass::part
  std::weak_ptr<const Network> owner;  // of `network`; the layout is dropped with it
  bool saves_activations;
  PassFlops flops = {};  // counted only if there is a cost trace
};

// NOLINTNEXTLINE(performance-unnecessary-value-param): one copy of a pointer is nothing beside building a model
PassFlops count_flops(std::shared_ptr<const Network> network, int64_t batch, int64_t groups) {
  const auto device = std::make_shared<CountingDevice>();
  BatchedModel model(device, network, {});
  const TensorBuffer x(device, 1, batch, network->input());
  const LabelBuffer labels(device, 1, batch);
  BatchedModel::Pass pass{.groups = groups, .labels = labels};
  for (size_t i = 1; i < network->inputs(); ++i) pass.inputs.push_back({x.view().data, 1, batch, network->input(i)});
  const auto flops_of = [&](auto work) {
    const double before = device->total().flops;
    work();
    return device->total().flops - before;
  };
  PassFlops flops;
  flops.forward = flops_of([&] { model.forward(x, pass); });
  for (const Grads wanted : {Grads::kInput, Grads::kParams, Grads::kBoth})
    flops.backward[static_cast<int>(wanted)] = flops_of([&] { model.backward(wanted); });
  return flops;
}

BatchedModel::BatchedModel(std::shared_ptr<Device> device, std::shared_ptr<const Network> network,
                           const ModelOptions& options, const std::vector<int64_t>& replica_ids)
    : device_(std::move(device)),
      network_(std::move(network)),
      options_(options),
      replicas_(options.replicas),
      capacity_(options.replicas) {
  if (options_.precision == Precision::kDefault) options_.precision = Precision::kFp32;  // It belongs to no World.
  reserve(weights_, network_->parameters(), &Memory::weights);
  reserve(state_, network_->state(), &Memory::weights);
  if (capacity_ > 0) frozen_ = network_->frozen_on(device_);
  // Frozen parameters are shared between models, so only the first model counts their memory.
  if (frozen_.use_count() == 1) memory_.weights += network_->frozen() * static_cast<int64_t>(sizeof(float));
  optimizer_ = std::make_unique<Optimizer>(*this, options.optimizer);
  if (!device_->holds_data() || !options.initializes) return;
  std::vector<float> weights, state;
  for (int64_t r = 0; r < replicas_; ++r) {
    if (r == 0 || !options.shared_init) {
      int64_t id = 0;  // seeds the initialization
      if (!options.shared_init) id = replica_ids.empty() ? r : replica_ids[r];
      init_parameters(*network_, options.init, options.seed, static_cast<uint32_t>(id), options.init_stream, weights,
                      state);
    }
    set_replica(r, weights, state);
  }
}

BatchedModel::~BatchedModel() = default;
BatchedModel& BatchedModel::operator=(BatchedModel&&) noexcept = default;

BatchedModel::BatchedModel(BatchedModel&& other) noexcept {
  *this = std::move(other);
  optimizer_->model_ = scratch_.model_ = this;
}

StridedPtr<float> BatchedModel::reserve(Buffer<float>& buffer, int64_t count, int64_t Memory::*category) {
  // The last replica is not padded, so a buffer's size determines both its stride and its floats per replica.
  const int64_t reserved = buffer.size() - (capacity_ - 1) * all_rows(buffer).stride;
  if (capacity_ > 0 && count > reserved) {
    buffer = {};  // The old and the new memory need not exist at once.
    buffer = Buffer<float>(device_, (capacity_ - 1) * detail::replica_stride(count) + count);
    memory_.*category += capacity_ * (count - reserved) * static_cast<int64_t>(sizeof(float));
  }
  return active_rows(buffer);
}

ReplicaRows<float> BatchedModel::all_rows(const Buffer<float>& buffer) const {
  return {{buffer.data(), buffer ? detail::replica_stride(buffer.size() / capacity_) : 0}, capacity_};
}

StridedPtr<float> BatchedModel::active_rows(const Buffer<float>& buffer) const {
  return all_rows(buffer).slice(first_, replicas_);
}

StridedPtr<float> BatchedModel::weights() const { return active_rows(weights_); }

StridedPtr<float> BatchedModel::gradients(int64_t count) { return reserve(gradients_, count, &Memory::gradients); }

const PassFlops& BatchedModel::pass_flops() const { return latest_->flops; }

void BatchedModel::record_compute(double flops, int64_t floats_per_weight, int64_t steps) const {
  if (!options_.trace) return;
  const double bytes = static_cast<double>(floats_per_weight * network_->parameters()) * sizeof(float);
  options_.trace->record_compute(options_.on_server, network_->name(), flops, bytes, steps);
}

const BatchedModel::Layout& BatchedModel::layout(int64_t batch, const Pass& pass) {
  const int64_t groups = pass.groups;
  const bool saves = pass.saves_activations && is_differentiable();
  const bool can_fold = folded_ && !pass.training && !saves && !pass.state && replicas_ == capacity_;
  const std::shared_ptr<const Network>& whole = can_fold ? folded_->network() : network_;
  const std::shared_ptr<const Network>& network = pass.part ? pass.part : whole;
  if (groups < 1 || batch % groups != 0)
    fail(ErrorCode::kUsage, "cannot split a batch of {} samples into {} equal groups in the {}", batch, groups,
         network->name());
  std::erase_if(layouts_, [](const auto& cached) { return cached->owner.expired(); });
  for (const auto& cached : layouts_) {
    const bool has_same_batch = cached->batch == batch && cached->groups == groups;
    if (cached->network == network.get() && has_same_batch && cached->saves_activations == saves) return *cached;
  }
  layouts_.push_back(std::make_unique<Layout>(Layout{{*network, batch, groups, saves}, network.get(), network, saves}));
  if (options_.trace) layouts_.back()->flops = count_flops(network, batch, groups);
  return *layouts_.back();
}

Executor BatchedModel::executor() const {
  const LayerContext common{.device = *device_,
                            .replicas = replicas_,
                            .batch = latest_->batch,
                            .groups = latest_->groups,
                            .training = latest_pass_.training,
                            .calibration_momentum = latest_pass_.calibration_momentum,
                            .augmentation = latest_pass_.augmentation,
                            .truncation = latest_pass_.truncation,
                            .intra_op = options_.intra_op,
                            .precision = options_.precision,
                            .scratch = scratch_,
                            .labels = latest_pass_.labels.block(),
                            .key = latest_pass_.key};
  // Unless the pass brings its own memory, the workspace holds the activations, followed by the gradients.
  const StridedPtr<float> workspace = active_rows(workspace_);
  return {.network = *latest_->network,
          .layout = *latest_,
          .common = common,
          .inputs = latest_pass_.inputs,
          .weights = weights(),
          .state = latest_pass_.state ? latest_pass_.state : state(),
          .frozen = frozen(),
          .activations = latest_pass_.activations ? latest_pass_.activations : workspace,
          .gradients = latest_pass_.activations
                           ? latest_pass_.gradients
                           : StridedPtr<float>{workspace.data + latest_->activations, workspace.stride},
          .output_gradients = latest_pass_.output_gradients,
          .folded = folded_ && latest_->network == folded_->network().get() ? folded_.get() : nullptr};
}

BatchedModel::PassMemory BatchedModel::pass_memory(int64_t batch, const Pass& pass) {
  const Layout& planned = layout(batch, pass);
  return {planned.activations, planned.gradients};
}

void BatchedModel::select(const Tensor& x, const Pass& pass) {
  const std::shared_ptr<const Network>& network = pass.part ? pass.part : network_;
  std::vector<Tensor> inputs{x};
  inputs.insert(inputs.end(), pass.inputs.begin(), pass.inputs.end());
  // A missing input becomes an empty tensor, which fails the check below. Without replicas, only `x` is checked.
  inputs.resize(replicas_ > 0 ? network->inputs() : 1);
  for (size_t i = 0; i < inputs.size(); ++i) {
    Tensor& input = inputs[i];
    const bool has_right_size = input.row_size() == network->input(i).size() && input.batch == x.batch;
    const bool has_right_replicas = input.replicas == replicas_ || input.replicas == 1;
    if (!has_right_size || !has_right_replicas)
      fail(ErrorCode::kUsage, "expected [{}, B, {}] as {} of the {}, got [{}, {}, {}]", replicas_,
           network->input(i).text(), network->values()[i].name, network->name(), input.replicas, input.batch,
           input.shape.text());
    if (input.replicas == 1 && replicas_ > 1) input.stride = 0;  // broadcast
    input.shape = network->input(i);
  }
  if (network->takes_labels() && !pass.labels && replicas_ > 0)
    fail(ErrorCode::kUsage, "the {} needs class labels, but was given none; set Pass::labels", network->name());
  const bool enables_random_layers = pass.is_training_step() && device_->holds_data();
  const auto is_random = [](const Network::Node& node) { return node.traits.random && !node.spec.frozen; };
  if (enables_random_layers && pass.key == RandomKey() && network->find(is_random))
    fail(ErrorCode::kUsage, "the {} has a random layer, but was given no key; set Pass::key", network->name());
  if (x.batch < 1 && replicas_ > 0) fail(ErrorCode::kUsage, "expected samples for the {}, got none", network->name());
  latest_ = &layout(x.batch, pass);
  latest_pass_ = pass;  // This keeps the network of `latest_` alive.
  latest_pass_.inputs = std::move(inputs);
  if (replicas_ > 0 && !latest_pass_.activations)
    reserve(workspace_, latest_->activations + latest_->gradients, &Memory::activations);
}

Tensor BatchedModel::forward(const Tensor& x, const Pass& pass) {
  select(x, pass);
  record_compute(latest_->flops.forward, latest_->network->parameters() > 0);
  if (replicas_ == 0) return output();
  const Executor current = executor();
  if (current.folded) folded_->update(device_, current);
  if (folded_ && pass.training) folded_->invalidate();  // The pass changes the state.
  current.forward();
  // Zero the gradients of the additional outputs, in case no loss writes them.
  for (size_t i = 1; i < latest_->output_gradients.size() && !pass.has_all_losses; ++i)
    device_->run(ops::Fill{replicas_, current.output(i).size_per_replica(), current.output_gradient(i).block()});
  return current.output();
}

Tensor BatchedModel::output(size_t index) const {
  if (!latest_) fail(ErrorCode::kUsage, "the {} has no output before a forward pass", network_->name());
  return replicas_ > 0 ? executor().output(index)
                       : Tensor{nullptr, 0, latest_->batch, latest_->network->output(index), 0};
}

Tensor BatchedModel::output_gradient(size_t index) {
  if (replicas_ == 0) return {};
  check_training_pass(Grads::kInput);
  return executor().output_gradient(index);
}

void BatchedModel::check_training_pass(Grads wanted) const {
  const bool in_any_mode = options_.differentiable && wanted == Grads::kInput;
  if (!latest_ || !latest_->saves_activations || !(in_any_mode || (options_.trains && latest_pass_.training)))
    fail(ErrorCode::kUsage, "cannot compute gradients of the {} without a forward pass in training mode",
         network_->name());
}

void BatchedModel::check_output_gradient(const Tensor& dy) const {
  if (dy.replicas * dy.batch < replicas_ * latest_->batch)
    fail(ErrorCode::kUsage, "the {} was given gradients for {} of its {} samples; expected one for each sample",
         network_->name(), dy.replicas * dy.batch, replicas_ * latest_->batch);
  if (const Shape& output = latest_->network->output(); dy.row_size() != output.size())
    fail(ErrorCode::kUsage, "expected gradients of {} for the {}, got {}", output.text(), network_->name(),
         dy.shape.text());
}

bool BatchedModel::begin_backward(Grads wanted) {
  if (latest_) record_compute(latest_->flops.backward[static_cast<int>(wanted)], latest_->network->parameters() > 0);
  if (replicas_ == 0) return false;
  check_training_pass(wanted);
  return true;
}

Tensor BatchedModel::backward(const Tensor& dy, Grads wanted) {
  if (!begin_backward(wanted)) return {nullptr, 0, dy.batch, network_->input(), 0};
  check_output_gradient(dy);
  input_gradients_ = executor().backward({dy}, wanted, [&](const Network::Node& node, LayerContext& c) {
    if (wanted != Grads::kInput) c.gradients = node.gradient_views(gradients(), {0, network_->parameters()});
    run_backward(node, c);
  });
  return input_gradients_.front();
}

Tensor BatchedModel::backward(Grads wanted) {
  // Without replicas, pass the empty output in place of dy. It carries the batch size, which collectives need to size
  // their messages.
  return backward(replicas_ == 0 && latest_ ? output() : output_gradient(), wanted);
}

std::vector<BatchedModel::Arena> BatchedModel::arenas() const {
  const int64_t P = network_->parameters();
  const int moments = options_.trains ? optimizer_->options().moments() : 0;
  std::vector<Arena> list{{Arena::Kind::kWeights, "weights", P, all_rows(weights_), false}};
  if (network_->state() > 0) list.push_back({Arena::Kind::kState, "state", network_->state(), all_rows(state_), false});
  if (moments > 0) list.push_back({Arena::Kind::kMoment1, "moment1", P, all_rows(optimizer_->moment1_), true});
  if (moments > 1) list.push_back({Arena::Kind::kMoment2, "moment2", P, all_rows(optimizer_->moment2_), true});
  return list;
}

int64_t BatchedModel::model_floats(bool with_optimizer_state) const {
  int64_t floats = 0;
  for (const Arena& arena : arenas())
    if (!arena.moment || with_optimizer_state) floats += arena.count;
  return floats;
}

std::vector<float> BatchedModel::replica_weights(int64_t replica) const {
  return to_host<float>(*device_, all_rows(weights_).at(replica), network_->parameters());
}

std::vector<float> BatchedModel::replica_state(int64_t replica) const {
  return to_host<float>(*device_, all_rows(state_).at(replica), network_->state());
}

void BatchedModel::set_replica(int64_t replica, std::span<const float> weights, std::span<const float> state) {
  if (std::ssize(weights) != network_->parameters() || std::ssize(state) != network_->state())
    fail(ErrorCode::kData, "expected {} weights and {} running statistics for the {}, got {} and {}",
         network_->parameters(), network_->state(), network_->name(), weights.size(), state.size());
  if (folded_) folded_->invalidate();
  device_->upload(all_rows(weights_).at(replica), weights.data(), weights.size_bytes());
  if (!state.empty()) device_->upload(all_rows(state_).at(replica), state.data(), state.size_bytes());
}

void BatchedModel::copy_from(const BatchedModel& other, int64_t first, int64_t count, int64_t to) {
  if (other.network().parameters() != network_->parameters() || other.network().state() != network_->state())
    fail(ErrorCode::kUsage, "cannot copy the {} into the {}: expected the same network", other.network().name(),
         network_->name());
  if (folded_) folded_->invalidate();
  copy_arena_rows(*device_, all_rows(weights_).slice(to, count), other.all_rows(other.weights_).slice(first, count),
                  network_->parameters());
  copy_arena_rows(*device_, all_rows(state_).slice(to, count), other.all_rows(other.state_).slice(first, count),
                  network_->state());
}

void BatchedModel::copy_running_stats(const BatchedModel& other) {
  copy_arena_rows(*device_, all_rows(state_).slice(first_, replicas_),
                  other.all_rows(other.state_).slice(other.first_, replicas_), network_->state());
}

void BatchedModel::find_singular_vectors() {
  if (!network_->find([](const Network::Node& node) { return node.traits.stateful; }) || !device_->holds_data()) return;
  for (int64_t r = first_; r < first_ + replicas_; ++r) {
    const std::vector<float> weights = replica_weights(r);
    std::vector<float> state = replica_state(r);
    power_iterate(*network_, weights, state);
    set_replica(r, weights, state);
  }
}

void BatchedModel::fix_weights() { folded_ = std::make_unique<FoldedWeights>(*network_); }

void BatchedModel::unfix_weights() {
  if (std::exchange(folded_, nullptr)) latest_ = nullptr;
}

void BatchedModel::set_replicas(int64_t replicas) {
  if (replicas < 0 || replicas > capacity_)
    fail(ErrorCode::kUsage, "expected at most {} replicas of the {} (its capacity), got {}", capacity_,
         network_->name(), replicas);
  device_->synchronize();
  first_ = 0;
  replicas_ = replicas;
  latest_ = nullptr;
}

void BatchedModel::copy_replica(int64_t from, int64_t to) {
  for (const Arena& arena : arenas())
    copy_arena_rows(*device_, arena.rows.slice(to, 1), arena.rows.slice(from, 1), arena.count);
  if (options_.trains) optimizer_->copy_counters(from, to);
}

ReplicaSlice::ReplicaSlice(BatchedModel& model, int64_t first, int64_t count)
    : model_(model), previous_first_(model.first_), previous_replicas_(model.replicas_) {
  if (first < 0 || count < 0 || first + count > previous_first_ + previous_replicas_)
    fail(ErrorCode::kUsage, "cannot select replicas {} to {} of the {}, which has {}", first, first + count - 1,
         model.network().name(), previous_replicas_);
  model.first_ = first;
  model.replicas_ = count;
  model.latest_ = nullptr;
}

ReplicaSlice::~ReplicaSlice() {
  model_.first_ = previous_first_;
  model_.replicas_ = previous_replicas_;
  model_.latest_ = nullptr;
}

}  // namespace agon
