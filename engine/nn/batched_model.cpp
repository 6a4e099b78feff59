#include "engine/nn/batched_model.h"

#include <algorithm>
#include <cmath>
#include <numeric>

#include "engine/random.h"
#include "engine/sim/cost_trace.h"
#include "kernels/runtime/counting_device.h"

namespace agon {
namespace {

constexpr double kRmsPropDecay = 0.99;  // PyTorch's

std::vector<float> initial_weights(const Network& network, const ModelOptions& options, uint32_t replica,
                                   bool trained) {
  std::vector<float> values(trained ? network.parameters() : network.state());
  uint32_t draw = 0;
  for (const Network::Step& step : network.steps())
    for (size_t i = 0; i < step.parameters.size(); ++i, ++draw) {
      const Parameter& p = step.parameters[i];
      if (p.trained() != trained) continue;
      HostRandom random(options.seed, RandomStream::kInit, replica, options.init_stream, draw);
      const std::span<float> target(values.data() + step.offsets[i], static_cast<size_t>(p.size()));
      const double fan_in = static_cast<double>(p.fan_in), fan_out = static_cast<double>(p.fan_out);
      const auto uniform = [&](double bound) {
        for (float& w : target) w = static_cast<float>((2 * random.uniform() - 1) * bound);
      };
      const auto normal = [&](double stddev) {
        for (float& w : target) w = static_cast<float>(random.normal() * stddev);
      };
      switch (p.role) {
        case Parameter::Role::kWeight:
          if (options.init == Init::kGlorot) uniform(std::sqrt(6.0 / (fan_in + fan_out)));
          if (options.init == Init::kTorch) uniform(1.0 / std::sqrt(fan_in));
          if (options.init == Init::kNormal) normal(0.02);
          break;
        case Parameter::Role::kBias:
          if (options.init == Init::kTorch) uniform(1.0 / std::sqrt(fan_in));
          break;
        case Parameter::Role::kTable:
        case Parameter::Role::kFixedTable:
          normal(1.0);
          break;
        case Parameter::Role::kGain:
        case Parameter::Role::kRunningVar:
          std::fill(target.begin(), target.end(), 1.f);
          break;
        case Parameter::Role::kShift:
        case Parameter::Role::kRunningMean:
          break;
      }
    }
  return values;
}

/// The left one of a spectrally normalized layer, behind which stands the right one.
bool is_singular_vector(const Parameter& parameter) { return parameter.name.ends_with("parametrizations.weight.0._u"); }

/// Finds those of a replica's weights, from where they are in its state.
void find_singular_vectors(const Network& network, std::span<const float> weights, std::vector<float>& state) {
  constexpr int kSteps = 15;  // of power iteration, as many as PyTorch makes for a new layer
  const auto normalize = [](std::span<float> x) {
    double square = 0;
    for (const float value : x) square += double{value} * value;
    if (square > 0)
      for (float& value : x) value = static_cast<float>(value / std::sqrt(square));
  };
  for (const Network::Step& step : network.steps())
    for (size_t i = 0, original = 0; i < step.parameters.size(); ++i) {
      if (step.parameters[i].name.ends_with("parametrizations.weight.original")) original = i;
      if (!is_singular_vector(step.parameters[i])) continue;
      const auto part = [&](size_t p) {
        return std::span(state).subspan(static_cast<size_t>(step.offsets[p]),
                                        static_cast<size_t>(step.parameters[p].size()));
      };
      const std::span<float> u = part(i), v = part(i + 1);
      const float* const W = weights.data() + step.offsets[original];  // [v, u]
      normalize(v);
      for (int t = 0; t < kSteps; ++t) {
        std::fill(u.begin(), u.end(), 0.f);
        for (size_t row = 0; row < v.size(); ++row)
          for (size_t column = 0; column < u.size(); ++column) u[column] += W[row * u.size() + column] * v[row];
        normalize(u);
        for (size_t row = 0; row < v.size(); ++row)
          v[row] = std::inner_product(u.begin(), u.end(), W + row * u.size(), 0.f);
        normalize(v);
      }
    }
}

/// Weights begin .. end - 1 of a replica.
struct Range {
  int64_t begin = 0, end = 0;
  int64_t size() const { return end - begin; }
  bool holds(int64_t i) const { return i >= begin && i < end; }
};

/// The weights of a layer whose gradients pass through memory when the layer learns: all that it has but the first
/// parameter of one that steps itself. They follow each other in the arena.
Range through_memory(const Network::Step& step) {
  Range range;
  for (size_t p = step.layer->fuses_optimizer() ? 1 : 0; p < step.parameters.size(); ++p) {
    if (!step.parameters[p].trained()) continue;
    if (range.size() == 0) range.begin = step.offsets[p];
    range.end = step.offsets[p] + step.parameters[p].size();
  }
  return range;
}

}  // namespace

struct BatchedModel::Layout : PassLayout {
  PassFlops flops = {};  // where somebody is told of them
};

BatchedModel::BatchedModel(std::shared_ptr<Device> device, std::shared_ptr<const Network> network,
                           const ModelOptions& options, const std::vector<int64_t>& replica_ids)
    : device_(std::move(device)),
      network_(std::move(network)),
      options_(options),
      replicas_(options.replicas),
      capacity_(options.replicas) {
  const int64_t R = replicas_, P = network_->parameters(), S = network_->state();
  weights_ = Buffer<float>(device_, R * P);
  state_ = Buffer<float>(device_, R * S);
  if (options_.trains) {
    const OptimizerOptions& optimizer = options_.optimizer;
    if (optimizer.moments() > 0) moment1_ = Buffer<float>(device_, R * P);
    if (optimizer.moments() > 1) moment2_ = Buffer<float>(device_, R * P);
    learning_rates_ = Buffer<float>(device_, R);
    learning_rates_.set(std::vector<float>(R, static_cast<float>(optimizer.learning_rate)));
    step_counts_ = Buffer<int32_t>(device_, R);
  }
  if (dynamic_cast<CountingDevice*>(device_.get())) return;  // it would not keep them
  std::vector<float> weights, state;
  for (int64_t r = 0; r < R; ++r) {
    if (r == 0 || !options_.shared_init) {
      const int64_t id = options_.shared_init ? 0 : replica_ids.empty() ? r : replica_ids[r];
      weights = initial_weights(*network_, options_, static_cast<uint32_t>(id), true);
      state = initial_weights(*network_, options_, static_cast<uint32_t>(id), false);
      agon::find_singular_vectors(*network_, weights, state);
    }
    set_replica(r, weights, state);
  }
}

BatchedModel::~BatchedModel() = default;
BatchedModel::BatchedModel(BatchedModel&&) noexcept = default;

PassFlops count_flops(std::shared_ptr<const Network> network, int64_t batch, int64_t groups) {
  const auto device = std::make_shared<CountingDevice>();
  BatchedModel one(device, network, {});
  const TensorBuffer x(device, 1, batch, network->input());
  const LabelBuffer labels(device, 1, batch);
  const auto counted = [&](auto pass) {
    const double before = device->total().flops;
    pass();
    return device->total().flops - before;
  };
  PassFlops flops;
  flops.forward = counted([&] { one.forward(x, {.groups = groups, .labels = labels}); });
  for (const Grads wanted : {Grads::kInput, Grads::kParams, Grads::kBoth})
    flops.backward[static_cast<int>(wanted)] = counted([&] { one.backward(wanted); });
  return flops;
}

void BatchedModel::record_work(double flops, int64_t floats_a_weight) const {
  if (options_.trace)
    options_.trace->compute(options_.of_server, network_->name(), flops,
                            static_cast<double>(floats_a_weight * network_->parameters()) * sizeof(float));
}

const BatchedModel::Layout& BatchedModel::layout(int64_t batch, int64_t groups) {
  for (const auto& known : layouts_)
    if (known->batch == batch && known->groups == groups) return *known;
  layouts_.push_back(
      std::make_unique<Layout>(Layout{{*network_, batch, groups, options_.trains || options_.differentiable}}));
  if (options_.trace) layouts_.back()->flops = count_flops(network_, batch, groups);
  return *layouts_.back();
}

Executor BatchedModel::executor() const {
  const LayerContext common{.device = *device_,
                            .replicas = replicas_,
                            .batch = latest_->batch,
                            .groups = latest_->groups,
                            .training = latest_pass_.training,
                            .calibration_momentum = latest_pass_.calibration_momentum,
                            .split = options_.split,
                            .precision = options_.precision,
                            .x = latest_input_,
                            .labels = latest_pass_.labels.block(),
                            .key = latest_pass_.key};
  const int64_t stride = workspace_stride(), S = network_->state();
  float* const memory = workspace_.data() + first_ * stride;
  Executor executor{.network = *network_,
                    .layout = *latest_,
                    .common = common,
                    .weights = weights(),
                    .state = {state_.data() + first_ * S, S},
                    .activations = {memory, stride},
                    .scratch = {memory + latest_->activations, stride}};
  executor.common.key.draw *= Network::kMaxLayers;
  return executor;
}

Tensor BatchedModel::forward(const Tensor& x, const Pass& pass) {
  if (x.row_size() != network_->input().size() || (x.replicas != replicas_ && x.replicas != 1))
    fail(ErrorCode::kUsage, "expected [{}, B, {}] as input of the {}, got [{}, {}, {}]", replicas_,
         network_->input().text(), network_->name(), x.replicas, x.batch, x.shape.text());
  if (network_->takes_labels() && !pass.labels && replicas_ > 0)
    fail(ErrorCode::kUsage, "the {} needs class labels, but was given none", network_->name());
  if (pass.groups < 1 || x.batch % pass.groups != 0)
    fail(ErrorCode::kUsage, "{} samples do not make {} groups of equal size, in the {}", x.batch, pass.groups,
         network_->name());
  latest_ = &layout(x.batch, pass.groups);
  counted_ = &layout(pass.counted > 0 ? pass.counted : x.batch, pass.groups);
  record_work(counted_->flops.forward, 1);
  if (replicas_ == 0) return {nullptr, 0, x.batch, network_->output(), 0};
  const int64_t needed = (latest_->activations + latest_->scratch) * capacity_;
  if (needed > workspace_.size()) workspace_ = Buffer<float>(device_, needed);
  latest_input_ = x;
  latest_input_.shape = network_->input();
  latest_input_.replicas = replicas_;
  if (x.replicas == 1 && replicas_ > 1) latest_input_.stride = 0;
  latest_pass_ = pass;
  const Executor way = executor();
  way.forward();
  return way.output();
}

Tensor BatchedModel::step_output(size_t step) const { return executor().output(step); }

void BatchedModel::check_training_pass(Grads wanted) const {
  const bool can = options_.trains || (options_.differentiable && wanted == Grads::kInput);
  if (!can || !latest_ || !latest_pass_.training)
    fail(ErrorCode::kUsage, "the {} was asked for gradients without a forward pass in training mode", network_->name());
}

Tensor BatchedModel::output_gradient() {
  if (replicas_ == 0) return {};
  check_training_pass(Grads::kInput);
  return executor().output_gradient();
}

Tensor BatchedModel::backward(Grads wanted) { return backward(output_gradient(), wanted); }

Tensor BatchedModel::backward(const Tensor& dy, Grads wanted) { return backward(dy, wanted, nullptr); }

void BatchedModel::train_step(const Tensor& dy, double grad_scale, const Noise& noise) {
  if (replicas_ > 0) {
    check_training_pass(Grads::kParams);
    int64_t max = 0;
    for (const Network::Step& step : network_->steps()) max = std::max(max, through_memory(step).size());
    gradients(max);
  }
  ops::Optimizer optimizer = begin_step(grad_scale);
  optimizer.noise = static_cast<float>(noise.stddev), optimizer.key = noise.key;
  backward(dy, Grads::kParams, &optimizer);
  record_work(0, 2 + 2 * options_.optimizer.moments());  // reads and writes weights and moments
}

void BatchedModel::add_norms(const Tensor& dy, const StridedPtr<float>& squares) {
  backward(dy, Grads::kParams, nullptr, squares);
}

void BatchedModel::backward_clipped(const Tensor& dy, const StridedPtr<float>& squares, float max_norm) {
  if (latest_) record_work(counted_->flops.backward[static_cast<int>(Grads::kParams)], 1);
  if (replicas_ == 0) return;
  check_training_pass(Grads::kParams);
  std::vector<std::pair<int64_t, int64_t>> dropped;  // (replica, sample)
  for (int64_t r = 0; r < replicas_; ++r) {
    std::vector<float> values = to_host<float>(*device_, squares.at(r), dy.batch);
    for (int64_t b = 0; b < dy.batch; ++b) {
      const bool finite = std::isfinite(values[b]);
      if (!finite) dropped.emplace_back(r, b);
      values[b] = finite ? std::max(1.f, std::sqrt(values[b]) / max_norm) : 1.f;
    }
    device_->upload(squares.at(r), values.data(), values.size() * sizeof(float));
  }
  const StridedPtr<float> sums = gradients();
  executor().backward(dy, Grads::kParams, [&](const Network::Step& step, LayerContext& c) {
    if (!step.parameters.empty()) {
      // A factor of zero would not remove a sample: 0 * inf is NaN.
      for (const auto& [r, b] : dropped)
        for (const Tensor& t : {c.x, c.y, c.dy})
          device_->run(ops::Fill{.replicas = 1, .count = t.row_size(), .y = {t.rows(b, 1).block().at(r), t.stride}});
      for (const int64_t offset : step.offsets) c.gradients.push_back({sums.data + offset, sums.stride});
      c.divisors = squares;
      c.scratch = sample_gradients();
    }
    step.layer->backward(c);
  });
}

StridedPtr<float> BatchedModel::sample_gradients() {
  if (!sample_gradients_) {
    int64_t largest = 1;
    for (const Network::Step& step : network_->steps()) largest = std::max(largest, through_memory(step).size());
    sample_gradients_ = Buffer<float>(device_, capacity_ * largest);
  }
  const int64_t stride = sample_gradients_.size() / capacity_;
  return {sample_gradients_.data() + first_ * stride, stride};
}

StridedPtr<float> BatchedModel::gradients(int64_t count) {
  if (capacity_ * count > gradients_.size()) gradients_ = Buffer<float>(device_, capacity_ * count);
  const int64_t stride = capacity_ > 0 ? gradients_.size() / capacity_ : 0;
  return {gradients_.data() + first_ * stride, stride};
}

Tensor BatchedModel::backward(const Tensor& dy, Grads wanted, const ops::Optimizer* optimizer,
                              const StridedPtr<float>& squares) {
  if (latest_) record_work(counted_->flops.backward[static_cast<int>(wanted)], 1);
  if (replicas_ == 0) return {nullptr, 0, dy.batch, network_->input(), 0};
  check_training_pass(wanted);
  if (!squares && dy.replicas * dy.batch < replicas_ * latest_->batch)
    fail(ErrorCode::kUsage, "the {} was given gradients for {} of its {} samples", network_->name(),
         dy.replicas * dy.batch, replicas_ * latest_->batch);
  Executor way = executor();
  if (squares) way.common.batch = way.common.x.batch = dy.batch;
  return way.backward(dy, wanted, [&](const Network::Step& step, LayerContext& c) {
    c.squares = squares;
    if (squares && !step.parameters.empty()) c.scratch = sample_gradients();
    const Range range = optimizer || squares ? through_memory(step) : Range{0, network_->parameters()};
    if (wanted != Grads::kInput) {
      const StridedPtr<float> memory = gradients(range.size());
      for (size_t p = 0; p < step.parameters.size(); ++p)
        c.gradients.push_back(step.parameters[p].trained() && range.holds(step.offsets[p])
                                  ? StridedPtr<float>{memory.data + step.offsets[p] - range.begin, memory.stride}
                                  : StridedPtr<float>{});
      if (optimizer && step.layer->fuses_optimizer()) c.optimizer = optimizer->from(step.offsets[0]);
    }
    step.layer->backward(c);
    if (optimizer && !c.optimizer && range.size() > 0)
      device_->run(ops::Step{.replicas = replicas_,
                             .count = range.size(),
                             .g = gradients(range.size()),
                             .optimizer = optimizer->from(range.begin),
                             .split = options_.split});
  });
}

void BatchedModel::penalize(const Tensor& x, const Pass& pass, double weight, double target,
                            const StridedPtr<float>& value) {
  // With g = J^T e, e the first output, and r the penalty's derivative with respect to g, the penalty's gradient is
  // that of e^T J r: J r is a pass of r through the network's derivative, whose backward pass is the ordinary one.
  forward(x, pass);
  const int64_t P = network_->parameters(), heads = network_->output().size();
  const auto first_output = [&] {
    const Tensor e = output_gradient();
    device_->run(ops::Fill{.replicas = replicas_, .count = e.size_per_replica(), .y = e.block()});
    device_->run(ops::Axpby{.replicas = replicas_,
                            .count = 1,
                            .x = {one_.data(), 0},
                            .y = e.block(),
                            .a = 0.f,
                            .rows = e.batch,
                            .y_step = heads});
    return e;
  };
  if (replicas_ > 0) {
    const int64_t needed = capacity_ * (latest_->activations + x.size_per_replica());
    if (needed > slopes_.size()) slopes_ = Buffer<float>(device_, needed);
    if (!slope_gradients_) slope_gradients_ = Buffer<float>(device_, capacity_ * P);  // a bias's stay 0
    if (!one_) one_ = Buffer<float>(device_, 1), one_.set(std::vector<float>{1.f});
    first_output();
  }
  const Tensor g = backward(Grads::kInput);
  record_work(latest_->flops.forward + latest_->flops.backward[static_cast<int>(Grads::kParams)], 2);
  if (replicas_ == 0) return;

  const int64_t stride = slopes_.size() / capacity_;
  float* const memory = slopes_.data() + first_ * stride;
  const Tensor r{memory, replicas_, x.batch, network_->input(), stride};
  device_->run(ops::GradientPenalty{.replicas = replicas_,
                                    .batch = x.batch,
                                    .cols = x.row_size(),
                                    .g = g.block(),
                                    .slope = r.block(),
                                    .value = value,
                                    .weight = static_cast<float>(weight),
                                    .target = static_cast<float>(target)});
  const Executor at = executor();
  Executor derivative = at;
  derivative.at = &at;
  derivative.common.x = r;
  derivative.activations = {memory + x.size_per_replica(), stride};
  derivative.forward();
  const StridedPtr<float> found{slope_gradients_.data() + first_ * P, P}, sum = gradients();
  derivative.backward(first_output(), Grads::kParams, [&](const Network::Step& step, LayerContext& c) {
    for (size_t p = 0; p < step.parameters.size(); ++p)
      c.gradients.push_back(step.parameters[p].trained() && !step.parameters[p].shifts()
                                ? StridedPtr<float>{found.data + step.offsets[p], found.stride}
                                : StridedPtr<float>{});
    step.layer->backward(c);
  });
  device_->run(ops::Axpby{.replicas = replicas_, .count = P, .x = found, .y = sum, .split = options_.split});
}

ops::Optimizer BatchedModel::begin_step(double grad_scale) {
  const OptimizerOptions& o = options_.optimizer;
  using Kind = ops::Optimizer::Kind;
  const bool adam = o.kind == "adam", sgd = o.kind == "sgd", rms_prop = o.kind == "rmsprop";
  if (!adam && !sgd && !rms_prop)
    fail(ErrorCode::kUsage, "unknown optimizer \"{}\", expected adam, sgd or rmsprop", o.kind);
  if (replicas_ > 0) device_->run(ops::Count{replicas_, step_block()});
  const int64_t P = network_->parameters();
  const auto block = [&](const Buffer<float>& buffer) {
    return buffer ? StridedPtr<float>{buffer.data() + first_ * P, P} : StridedPtr<float>{};
  };
  return {.kind = adam  ? Kind::kAdam
                  : sgd ? Kind::kSgd
                        : Kind::kRmsProp,
          .w = block(weights_),
          .m = rms_prop ? StridedPtr<float>{} : block(moment1_),
          .v = rms_prop ? block(moment1_) : block(moment2_),
          .learning_rate = learning_rate_block(),
          .steps = step_block(),
          .beta1 = static_cast<float>(adam ? o.beta1 : o.momentum),
          .beta2 = static_cast<float>(adam ? o.beta2 : kRmsPropDecay),
          .epsilon = static_cast<float>(o.epsilon),
          .scale = static_cast<float>(grad_scale),
          .clip = static_cast<float>(o.clip)};
}

void BatchedModel::step_with(const StridedPtr<float>& gradients, double grad_scale) {
  record_work(0, 3 + 2 * options_.optimizer.moments());  // reads and writes weights and moments, reads gradients
  const ops::Optimizer optimizer = begin_step(grad_scale);
  if (replicas_ > 0)
    device_->run(ops::Step{.replicas = replicas_,
                           .count = network_->parameters(),
                           .g = gradients,
                           .optimizer = optimizer,
                           .split = options_.split});
}

std::vector<BatchedModel::Arena> BatchedModel::arenas() const {
  std::vector<Arena> list{{"weights", network_->parameters(), weights_.data(), false}};
  const OptimizerOptions& optimizer = options_.optimizer;
  if (network_->state() > 0) list.push_back({"state", network_->state(), state_.data(), false});
  if (options_.trains && optimizer.moments() > 0)
    list.push_back({"moment1", network_->parameters(), moment1_.data(), true});
  if (options_.trains && optimizer.moments() > 1)
    list.push_back({"moment2", network_->parameters(), moment2_.data(), true});
  return list;
}

std::vector<float> BatchedModel::replica_weights(int64_t replica) const {
  return to_host<float>(*device_, weights_.data() + replica * network_->parameters(), network_->parameters());
}

std::vector<float> BatchedModel::replica_state(int64_t replica) const {
  return to_host<float>(*device_, state_.data() + replica * network_->state(), network_->state());
}

void BatchedModel::set_replica(int64_t replica, std::span<const float> weights, std::span<const float> state) {
  if (static_cast<int64_t>(weights.size()) != network_->parameters() ||
      static_cast<int64_t>(state.size()) != network_->state())
    fail(ErrorCode::kData, "expected {} weights and {} running statistics for the {}, got {} and {}",
         network_->parameters(), network_->state(), network_->name(), weights.size(), state.size());
  device_->upload(weights_.data() + replica * network_->parameters(), weights.data(), weights.size_bytes());
  if (!state.empty()) device_->upload(state_.data() + replica * network_->state(), state.data(), state.size_bytes());
}

void BatchedModel::find_singular_vectors() {
  const auto has_some = [](const Network::Step& step) {
    return std::ranges::any_of(step.parameters, is_singular_vector);
  };
  if (!network_->find(has_some) || dynamic_cast<CountingDevice*>(device_.get())) return;
  for (int64_t r = 0; r < replicas_; ++r) {
    const std::vector<float> weights = replica_weights(r);
    std::vector<float> state = replica_state(r);
    agon::find_singular_vectors(*network_, weights, state);
    set_replica(r, weights, state);
  }
}

void BatchedModel::copy_from(const BatchedModel& other, int64_t first, int64_t count, int64_t to) {
  const std::vector<Arena> mine = arenas(), theirs = other.arenas();
  for (size_t i = 0; i < mine.size() && i < theirs.size(); ++i)  // weights, then state if there is any
    if (!mine[i].moment && mine[i].name == theirs[i].name)
      device_->copy(mine[i].data + to * mine[i].count, theirs[i].data + first * mine[i].count,
                    static_cast<size_t>(count * mine[i].count) * sizeof(float));
}

double OptimizerOptions::rate(int64_t iteration) const {
  if (iteration <= warmup) return learning_rate * static_cast<double>(iteration) / static_cast<double>(warmup + 1);
  if (schedule == Schedule::kConstant) return learning_rate;
  const double all = static_cast<double>(last - warmup);  // the last iteration still learns a little
  const double left = std::max(0.0, static_cast<double>(last - iteration + 1) / std::max(1.0, all));
  return learning_rate * (schedule == Schedule::kLinear ? left : (1 - std::cos(std::acos(-1.0) * left)) / 2);
}

void BatchedModel::follow_schedule(int64_t iteration) {
  if (!options_.trains || !options_.optimizer.scheduled()) return;
  const auto rate = static_cast<float>(options_.optimizer.rate(iteration));
  set_learning_rates(std::vector<float>(capacity_, rate));
}

void BatchedModel::ema_update(const BatchedModel& other, double decay) {
  if (replicas_ == 0) return;
  const auto kept = static_cast<float>(decay);
  device_->run(ops::Axpby{.replicas = replicas_,
                          .count = network_->parameters(),
                          .x = other.weights(),
                          .y = weights(),
                          .a = kept,
                          .b = 1.f - kept,  // of the rounded one, or the average would shrink
                          .split = options_.split});
  copy_running_stats(other);
}

void BatchedModel::copy_running_stats(const BatchedModel& other) {
  const int64_t count = replicas_ * network_->state();
  if (count > 0) device_->copy(state_.data(), other.state_.data(), static_cast<size_t>(count) * sizeof(float));
}

void BatchedModel::reset_optimizers() {
  for (const Arena& arena : arenas())
    if (arena.moment)
      device_->run(ops::Fill{.replicas = capacity_, .count = arena.count, .y = {arena.data, arena.count}});
  set_steps(std::vector<int32_t>(capacity_, 0));
}

void BatchedModel::copy_replica(int64_t from, int64_t to) {
  for (const Arena& arena : arenas())
    device_->copy(arena.data + to * arena.count, arena.data + from * arena.count,
                  static_cast<size_t>(arena.count) * sizeof(float));
  if (options_.trains) {
    device_->copy(step_counts_.data() + to, step_counts_.data() + from, sizeof(int32_t));
    device_->copy(learning_rates_.data() + to, learning_rates_.data() + from, sizeof(float));
  }
}

void BatchedModel::set_replicas(int64_t replicas) {
  if (replicas < 0 || replicas > capacity_)
    fail(ErrorCode::kUsage, "a batched model made for {} replicas cannot hold {}", capacity_, replicas);
  device_->synchronize();
  first_ = 0, replicas_ = replicas;
  latest_ = nullptr;
}

ReplicaSlice::ReplicaSlice(BatchedModel& model, int64_t first, int64_t count)
    : model_(model), first_before_(model.first_), replicas_before_(model.replicas_) {
  if (first < 0 || count < 0 || first + count > first_before_ + replicas_before_)
    fail(ErrorCode::kUsage, "replicas {} to {} were asked for, but the batched model has {}", first, first + count - 1,
         replicas_before_);
  model.first_ = first, model.replicas_ = count;
  model.latest_ = nullptr;
}

ReplicaSlice::~ReplicaSlice() {
  model_.first_ = first_before_, model_.replicas_ = replicas_before_;
  model_.latest_ = nullptr;
}

BatchedModel::Memory BatchedModel::memory() const {
  const auto bytes = [](int64_t floats) { return floats * static_cast<int64_t>(sizeof(float)); };
  return {bytes(weights_.size() + state_.size()),
          bytes(gradients_.size() + slope_gradients_.size() + sample_gradients_.size()),
          bytes(moment1_.size() + moment2_.size()), bytes(workspace_.size() + slopes_.size())};
}

int64_t BatchedModel::model_floats(bool with_optimizer_state) const {
  int64_t floats = 0;
  for (const Arena& arena : arenas()) floats += !arena.moment || with_optimizer_state ? arena.count : 0;
  return floats;
}

}  // namespace agon
