#include "engine/autograd/model.h"

#include <algorithm>
#include <cmath>
#include <filesystem>

#include "engine/autograd/tape.h"
#include "engine/diverged.h"
#include "engine/nn/graph/executor.h"
#include "engine/nn/graph/model_file.h"
#include "engine/text.h"

namespace agon {
namespace {

/// Returns the number of trained parameters in the layers of a network or of a part.
int64_t own_parameters(const Network& network) {
  int64_t count = 0;
  for (const Network::Node& node : network.nodes()) count += node.weights().size();
  return count;
}

/// Accumulates weight gradients: adds `scale` times the gradients [replicas, parameters] that `compute` writes to the
/// gradients of `model`. Pass `is_complete` if `compute` writes every element; otherwise its buffer is zeroed first.
void add_gradients(ModelImpl& model, double scale, bool is_complete,
                   const std::function<void(const StridedPtr<float>&)>& compute) {
  Tape& tape = *model.tape;
  const int64_t R = tape.math.replicas;
  const int64_t P = model.batched.network().parameters();
  // The first term is written directly to the model's gradients. Later terms go to a temporary, and are then added.
  const bool is_first = !std::exchange(model.has_gradients, true);
  if (is_first) model.gradient_scale = scale;
  const Value term = is_first ? Value() : tape.empty(P, {});
  const StridedPtr<float> sums = model.batched.gradients();
  const StridedPtr<float> to = is_first ? sums : tensor_of(term).block();
  if (!is_complete) tape.run(ops::Fill{R, P, to});
  if (R > 0) compute(to);
  if (!is_first)
    tape.run(ops::Axpby{.replicas = R,
                        .count = P,
                        .x = to,
                        .y = sums,
                        .a = 1,
                        .b = static_cast<float>(scale / model.gradient_scale),
                        .intra_op = model.batched.intra_op()});
}

/// Returns true if `x` was computed by a model that may get gradients.
bool depends_on_training(const Value& x) {
  const std::shared_ptr<TapeNode>& node = x.impl().node;
  return node && std::ranges::any_of(node->models,
                                     [](const ModelImpl* model) { return model->training && model->batched.trains(); });
}

/// Holds one forward pass of a model, and differentiates it once or twice.
struct ModelCall : std::enable_shared_from_this<ModelCall> {
  ModelCall(std::shared_ptr<ModelImpl> impl, const CallOptions& options, bool can_fuse_step)
      : model(std::move(impl)),
        can_fuse_step(can_fuse_step),
        network(options.part ? *options.part : batched.network()),
        pass{.groups = options.groups,
             .training = model->training || model->calibration_momentum > 0,
             .calibration_momentum = model->calibration_momentum,
             .augmentation = static_cast<float>(options.augmentation),
             .part = options.part,
             .has_all_losses = true} {
    if (options.key)
      pass.key = *options.key;
    else if (network.find([](const Network::Node& node) { return node.traits.random; }))
      pass.key = tape.next_key(RandomStream::kDropout);
  }

  /// Runs the network, records the call on the tape, and returns the network's outputs.
  std::vector<Value> forward(const std::vector<Value>& inputs, const Value& labels) {
    x = tensor_of(inputs[0]);
    for (size_t i = 1; i < inputs.size(); ++i) pass.inputs.push_back(tensor_of(inputs[i]));
    saved.push_back(labels);
    pass.labels = labels_of(labels);
    // Save the activations only if a backward pass is likely: in training mode, or if an input comes from a model that
    // trains. Otherwise only grad() can ask for one, and backward() then recomputes them.
    const bool allows_backward = is_grad_enabled() && batched.is_differentiable();
    const bool saves_activations =
        allows_backward && (pass.training || std::ranges::any_of(inputs, depends_on_training));
    const Value activations = run(saves_activations);
    std::vector<Value> y;
    for (size_t i = 0; i < network.outputs().size(); ++i) {
      y.push_back(part_of(activations, batched.output(i), network.output(i)));
      y.back().impl().is_probability = network.outputs_probabilities(i);
    }
    if (allows_backward && backward_reads_buffers()) {  // Copy the buffers, which later calls may change.
      pass.state = tensor_of(saved.emplace_back(workspace(network.state()))).block();
      tape.math.assign({pass.state, {network.state()}}, View(batched.state(), {network.state()}));
    }
    if (pass.training && network.state() > 0) ++tape.changes;  // The pass has updated the buffers.
    if (batched.is_differentiable())
      record(y, {.inputs = inputs,
                 .rule = std::bind_front(&ModelCall::backward, shared_from_this()),
                 .can_fuse_step = can_fuse_step});
    else  // The outputs do not keep the model alive.
      tape.record(y, {.inputs = inputs,
                      .obstacle = fmt::format("cannot backpropagate through the {}, which is for forward passes only; "
                                              "for gradients, load() its weights into a model of a World",
                                              network.name())});
    return y;
  }

  /// Runs the layers. With `saves`, returns a new block of memory that holds the activations and the outputs. Otherwise
  /// returns an undefined value, and the outputs stay in the model's workspace until its next pass.
  Value run(bool saves) {
    pass.saves_activations = saves;
    Value activations;
    if (saves) {
      memory = batched.pass_memory(x.batch, pass);
      activations = saved.emplace_back(workspace(memory.activations));
      pass.activations = tensor_of(activations).block();
    }
    batched.forward(x, pass);
    return activations;
  }

  /// Implements the backward rule of forward(): returns the gradients of the inputs, and accumulates or applies those
  /// of the weights. If the result may be differentiated again, records double_backward() as its rule.
  std::vector<Value> backward(BackwardContext& c) {
    if (!pass.saves_activations) run(/*saves=*/true);
    const Value gradients = workspace(memory.gradients);
    // A second derivative reads dy again, so a recorded pass must not overwrite it.
    make_current(gradients, /*reusable_dy=*/c.records ? std::span<const Value>() : c.dy);
    set_output_gradients(c.dy);
    if (c.fuses_step) {
      batched.optimizer().backward_and_step(*c.weight_scale);
      return {};
    }
    const Grads wanted = wanted_by(c);
    batched.begin_backward(wanted);
    std::vector<Tensor> found(network.inputs());
    with_weight_gradients(c, covers_all_weights(), [&](const Executor::WithGradients& with_gradients) {
      found = batched.executor().backward_with({}, wanted, with_gradients);
    });
    if (!c.records) return input_gradients(c, found, gradients);

    const std::vector<Value> dx = input_gradients(c, found, /*block=*/{});
    record_backward(c, dx);
    return dx;
  }

  /// Records that backward() has computed `dx` from the network's inputs and the gradients of its outputs.
  void record_backward(const BackwardContext& c, const std::vector<Value>& dx) {
    std::vector<Value> inputs_and_dy = c.inputs;
    // The tape takes no undefined values, so an empty constant stands for a gradient that has not arrived.
    for (const Value& dy : c.dy) inputs_and_dy.push_back(dy.defined() ? dy : tape.borrow({}));
    record(dx, {.inputs = inputs_and_dy,
                .rule = std::bind_front(&ModelCall::double_backward, shared_from_this()),
                .obstacle = double_backward_error()});
  }

  /// Returns why the gradients of this call cannot be differentiated, or "" if they can.
  std::string double_backward_error() const {
    const char* remedy = nullptr;
    if (!network.twice_differentiable())
      remedy = "pass {.twice_differentiable = true} to sequential()";
    else if (!pass.training && network.state() > 0)
      remedy = "call train() first";
    return remedy ? fmt::format("cannot differentiate a gradient of the {}; {}", network.name(), remedy) : "";
  }

  /// Backpropagates through backward(), whose inputs are those of the network, and then the gradients of its outputs.
  ///
  /// Let J be the network's Jacobian, e the gradients of its outputs, and r what arrives for g = J^T e. The result is
  /// the gradient of e^T J r with r held constant. J r is a forward pass of r through the linearized network. The
  /// weights enter it directly, and through the inputs of the layers whose Jacobians vary.
  std::vector<Value> double_backward(BackwardContext& c) {
    const Value gradients = workspace(memory.gradients);
    const Value activations = workspace(memory.activations);
    make_current(gradients, /*reusable_dy=*/{});
    const Grads wanted = wanted_by(c);
    const size_t input_count = network.inputs();
    const std::span<const Value> output_gradients = std::span(c.inputs).subspan(input_count);  // e
    const bool is_curved = network.is_curved();
    const PassFlops& flops = batched.pass_flops();
    // The cost is one forward pass and one backward pass, plus a second backward pass if the Jacobian varies.
    batched.record_compute(flops.forward + (1 + is_curved) * flops.backward[static_cast<int>(wanted)], 2 + is_curved);
    std::vector<Value> tangents;  // r
    for (size_t i = 0; i < input_count; ++i)
      tangents.push_back(c.dy[i].defined() ? c.dy[i] : full_like(c.inputs[i], 0));
    std::vector<Tensor> found(c.inputs.size());  // the gradients of the network's inputs, and then those of e
    Executor::Curvatures curvatures;
    // Compute J r, and backpropagate e through that linearized pass.
    with_weight_gradients(c, /*is_complete=*/false, [&](const Executor::WithGradients& with_gradients) {
      const Executor primal = batched.executor();
      Executor linearized = primal;
      linearized.primal = &primal;
      linearized.activations = tensor_of(activations).block();
      std::ranges::transform(tangents, linearized.inputs.begin(), tensor_of);
      linearized.forward();
      set_output_gradients(output_gradients);
      model->scratch.release();
      curvatures = linearized.double_backward(batched.math(model->scratch), wanted, with_gradients);
      for (size_t i = 0; i < output_gradients.size(); ++i) found[input_count + i] = linearized.output(i);  // J r
    });
    // Backpropagate what has reached the inputs of the layers whose Jacobians vary through the ordinary network.
    if (is_curved)
      with_weight_gradients(c, covers_all_weights(), [&](const Executor::WithGradients& with_gradients) {
        set_output_gradients({});
        std::ranges::copy(batched.executor().backward_with(curvatures, wanted, with_gradients), found.begin());
      });
    const std::vector<Value> dx = input_gradients(c, found, /*block=*/{});
    // Record what dx depends on, so that backpropagating through it fails instead of treating it as a constant.
    std::vector<Value> dependencies = std::move(tangents);
    std::ranges::copy(c.inputs, std::back_inserter(dependencies));
    record(dx, {.inputs = dependencies, .obstacle = "cannot compute a third derivative"});
    return dx;
  }

  Value workspace(int64_t floats) const { return tape.empty(std::max<int64_t>(floats, 1), {}); }

  /// Returns `tensor` as a view of `block` if it lies there, and as a copy otherwise.
  Value part_of(const Value& block, const Tensor& tensor, const Shape& shape) const {
    const Tensor whole = block.defined() ? tensor_of(block) : Tensor();
    const float* const start = tensor.data;
    // A workspace() is a batch of single floats, so `whole.batch` is its length.
    const bool is_inside = whole && !std::less()(start, whole.data) && std::less()(start, whole.data + whole.batch);
    return is_inside ? tape.view(block, start - whole.data, x.batch, shape) : tape.copy(tensor, x.batch, shape);
  }

  /// Returns true if the backward pass reads a layer's buffers. Batch norm in training mode does not, because it saves
  /// the statistics of its batch.
  bool backward_reads_buffers() const {
    return network.find([&](const Network::Node& node) {
      const auto is_buffer = [](const Parameter& parameter) { return !parameter.trained() && !parameter.frozen; };
      return std::ranges::any_of(node.parameters, is_buffer) && !(pass.training && node.traits.batch_statistics);
    });
  }

  bool covers_all_weights() const { return own_parameters(network) == own_parameters(batched.network()); }

  void record(const std::vector<Value>& outputs, TapeEntry entry) const {
    if (!pass.part || network.parameters() > 0) entry.model = model;  // A frozen part outlasts the model's steps.
    if (!pass.training)
      entry.weight_obstacle = fmt::format(
          "the {} was called in evaluation mode, so it gets no gradients; call train() first", network.name());
    tape.record(outputs, std::move(entry));
  }

  Grads wanted_by(const BackwardContext& c) const {
    bool needs_input = false;
    for (size_t i = 0; i < network.inputs(); ++i) needs_input |= c.needs[i];
    if (!c.weight_scale) return Grads::kInput;
    return needs_input ? Grads::kBoth : Grads::kParams;
  }

  /// Makes this call the model's current pass, with `gradients` as the workspace of its backward pass. Output gradients
  /// in `reusable_dy` that nothing else refers to are used in place, which saves a copy.
  void make_current(const Value& gradients, std::span<const Value> reusable_dy) const {
    BatchedModel::Pass backward = pass;
    backward.gradients = tensor_of(gradients).block();
    for (const Value& gradient : reusable_dy) {
      const bool may_overwrite = gradient.defined() && is_exclusive(gradient);
      backward.output_gradients.push_back(may_overwrite ? tensor_of(gradient) : Tensor());
    }
    batched.select(x, backward);
  }

  /// Copies the output gradients `dy` into the buffers that the backward pass reads, unless they are already there.
  /// Missing gradients are set to zero.
  void set_output_gradients(std::span<const Value> dy) const {
    for (size_t i = 0; i < network.outputs().size() && x.replicas > 0; ++i) {
      const Tensor to = batched.output_gradient(i);
      const Tensor from = i < dy.size() && dy[i].defined() ? tensor_of(dy[i]) : Tensor();
      if (!from)
        tape.run(ops::Fill{x.replicas, to.size_per_replica(), to.block()});
      else if (from.data != to.data)
        tape.math.assign(to, from);
    }
  }

  /// Wraps the input gradients that a backward pass has `found` as Values: views if they lie in `block`, and copies
  /// otherwise. Gradients that `c` does not need stay undefined.
  std::vector<Value> input_gradients(const BackwardContext& c, const std::vector<Tensor>& found,
                                     const Value& block) const {
    std::vector<Value> dx(found.size());
    for (size_t i = 0; i < dx.size(); ++i) {
      if (!c.needs[i]) continue;
      dx[i] = part_of(block, found[i], c.inputs[i].shape());
      dx[i].impl().has_own_elements = true;
    }
    return dx;
  }

  /// Calls `backward` if there are replicas, and adds the gradients of the weights to the model's if `c` wants them.
  void with_weight_gradients(const BackwardContext& c, bool is_complete,
                             const std::function<void(const Executor::WithGradients&)>& backward) const {
    if (c.weight_scale)
      add_gradients(*model, *c.weight_scale, is_complete,
                    [&](const StridedPtr<float>& to) { backward(Executor::writing_to(to)); });
    else if (x.replicas > 0)
      backward([](const Network::Node&, LayerContext&, const auto& compute) { compute(); });
  }

  const std::shared_ptr<ModelImpl> model;
  const bool can_fuse_step;
  Tape& tape = *model->tape;
  BatchedModel& batched = model->batched;
  const Network& network;
  Tensor x;
  BatchedModel::Pass pass;
  BatchedModel::PassMemory memory = {};
  std::vector<Value> saved;  // the memory that `pass` refers to
};

/// Returns the network of `model`, rebuilt for the image size of `inputs`. Returns null if the inputs have the original
/// size, or if they differ in more than height and width. The most recently used sizes are cached.
std::shared_ptr<const Network> resized_network(ModelImpl& model, const std::vector<Value>& inputs) {
  const Network& original = model.batched.network();
  if (inputs.size() < original.inputs()) return nullptr;
  std::vector<Shape> shapes;
  for (size_t i = 0; i < original.inputs(); ++i) {
    const Shape found = inputs[i].shape();
    const Shape usual = original.input(i);
    if (found.channels != usual.channels || found.flat() != usual.flat()) return nullptr;  // check_inputs() explains
    shapes.push_back(found);
  }
  const auto first_mismatch = [&](const Network& network) {
    size_t i = 0;
    while (i < shapes.size() && shapes[i] == network.input(i)) ++i;
    return i;
  };
  const auto takes_shapes = [&](const auto& network) { return first_mismatch(*network) == shapes.size(); };
  const size_t changed = first_mismatch(original);
  if (changed == shapes.size()) return nullptr;

  auto& cache = model.resized;
  const auto cached = std::ranges::find_if(cache, takes_shapes);
  if (cached != cache.end()) {
    cache.splice(cache.begin(), cache, cached);  // Move it to the front, as the most recently used.
    return cache.front();
  }
  try {
    cache.push_front(original.resized(shapes));
  } catch (const Error& error) {
    fail(error.code(), "expected [{}, {}] as the {} of the {}, got {}, a size that its layers cannot take: {}",
         inputs[changed].batch(), original.input(changed).text(), original.values()[changed].name, model.name(),
         shape_text(inputs[changed]), error.what());
  }
  constexpr size_t kMaxSizes = 4;  // enough for several scales
  if (cache.size() > kMaxSizes) cache.pop_back();
  return cache.front();
}

/// Throws Error(kUsage) unless `inputs`, with the labels last, have the number, place and shapes that `network` takes.
void check_inputs(const ModelImpl& model, const Network& network, const std::vector<Value>& inputs, int64_t groups) {
  if (inputs.size() != network.inputs() + network.takes_labels())
    fail(ErrorCode::kUsage, "the {} expected {} input(s){}, got {} value(s)", model.name(), network.inputs(),
         network.takes_labels() ? " and labels" : "", inputs.size());
  checked_tape("the " + model.name(), inputs, model.tape.get());
  const int64_t batch = inputs[0].batch();
  for (size_t i = 0; i < network.inputs(); ++i) {
    const Shape found = inputs[i].shape();
    const Shape expected = network.input(i);
    if (found == expected && inputs[i].batch() == batch) continue;
    const char* advice = "";
    if (inputs[i].classes() > 0)
      advice = "; call one_hot() on them";
    else if (found != expected && found.size() == expected.size())
      advice = "; a shape is {height, width, channels}, and reshape() changes it";
    fail(ErrorCode::kUsage, "expected [{}, {}] as the {} of the {}, got {}{}", batch, expected.text(),
         network.values()[i].name, model.name(), shape_text(inputs[i]), advice);
  }
  for (const Network::Node& node : network.nodes()) {
    const Value& labels = inputs.back();
    if (node.traits.classes > 0 && (labels.classes() != node.traits.classes || labels.batch() != batch))
      fail(ErrorCode::kUsage, "expected {} labels of {} classes for the {}, got {}{}", batch, node.traits.classes,
           model.name(), shape_text(labels), labels.classes() == 0 ? "; call argmax() on one-hot vectors" : "");
    const bool has_one_value_per_channel = node.in.flat() && batch == groups;
    if (node.traits.batch_statistics && model.training && has_one_value_per_channel)
      fail(ErrorCode::kUsage, "{} expected more than one value per channel in training; use a larger batch, or eval()",
           node.spec.where);
  }
  if (!model.training && model.calibration_momentum == 0) model.check_buffers();
}

/// Returns the index of a value of `network`. Throws Error(kUsage) if none has this `name`.
size_t value_named(const Network& network, const std::string& name) {
  std::vector<std::string> names;
  for (size_t i = 0; i < network.values().size(); ++i) {
    const std::string& candidate = network.values()[i].name;
    if (candidate.empty()) continue;
    if (candidate == name) return i;
    names.push_back(candidate);
  }
  fail(ErrorCode::kUsage, "the {} has no layer or input named \"{}\"; did you mean \"{}\"?", network.name(), name,
       nearest(name, names));
}

/// Throws Error(kUsage) unless layers compute the value `to` of `network` from the value `from` alone.
void check_depends_only_on(const Network& network, size_t to, size_t from) {
  const std::string& input = network.values()[from].name;
  if (to <= from) fail(ErrorCode::kUsage, "part() expected an output after \"{}\" in the {}", input, network.name());
  // Walk the graph backward from `to`, the latest value first. Every path must end at `from`.
  std::set<size_t> needed{to};
  while (!needed.empty()) {
    const size_t value = needed.extract(std::prev(needed.end())).value();
    if (value == from) continue;
    const Network::Node* const node = network.producer(value);
    if (!node || node->traits.classes > 0)
      fail(ErrorCode::kUsage, "part() expected layers of the {} that need only \"{}\", but they also need {}",
           network.name(), input, node ? "labels" : '"' + network.values()[value].name + '"');
    needed.insert(node->inputs.begin(), node->inputs.end());
  }
}

/// Returns true if the buffers of `network` are valid only for the weights with which they were computed.
bool has_buffers_of_weights(const Network& network) {
  return network.find([](const Network::Node& node) {
    return !node.spec.frozen && (node.traits.batch_statistics || node.traits.stateful);
  });
}

/// Returns a view [R, 1, P] of an arena of `model`.
Tensor as_vector(const ModelImpl& model, const StridedPtr<float>& arena) {
  return {arena.data, model.batched.replicas(), 1, {.channels = model.batched.network().parameters()}, arena.stride};
}

/// Returns the memory of `x`. Throws Error(kUsage) unless it has one number for each weight of `model`.
Tensor checked_vector(const char* call, const ModelImpl& model, const Value& x) {
  checked_tape(call, {x}, model.tape.get());
  model.check_present();
  if (const int64_t P = model.batched.network().parameters(); sizes_of(x) != Sizes{1, 1, 1, P})
    fail(ErrorCode::kUsage, "{} expected [1, {} features] for the {}, got {}", call, P, model.name(), shape_text(x));
  return tensor_of(x);
}

void check_has_gradients(const ModelImpl& model) {
  if (!model.has_gradients)
    fail(ErrorCode::kUsage, "the {} has no gradients; call backward(loss) first, or step(loss)", model.name());
}

void check_trains(const ModelImpl& model) {
  model.tape->check_may_change("training a model, or setting its learning rate,");
  if (!model.batched.trains() || model.batched.network().parameters() == 0)
    fail(ErrorCode::kUsage, "the {} does not train: it is an EMA, has {{.trains = false}}, or has no parameters",
         model.name());
}

void check_can_step(const ModelImpl& model) {
  if (model.tape->iteration == 0)
    fail(ErrorCode::kUsage, "cannot step the {} outside an iteration; begin each with world.next_iteration()",
         model.name());
  model.tape->check_can_compute();
  const Optimizer& optimizer = model.batched.optimizer();
  const LrSchedule& schedule = optimizer.options().schedule;
  if (schedule.kind != LrSchedule::Kind::kConstant && optimizer.position() > schedule.iterations)
    fail(ErrorCode::kUsage,
         "the learning rate of the {} is 0 in iteration {}, because its schedule has {}; set LrSchedule::iterations",
         model.name(), optimizer.position(), schedule.iterations);
}

/// Updates the EMAs of `model`, and their EMAs in turn, after `call` has changed its weights. With `copies`, the EMAs
/// restart from a copy of the new weights.
void update_averages(ModelImpl& model, const char* call, bool copies) {
  for (auto& [average, ema] : model.averages) {
    average.impl().change_weights(call);
    if (copies)
      ema_update(average.batched(), model.batched, 0);
    else
      ema.update(model.batched, model.tape->iteration);
    average.impl().has_stale_buffers = !copies && has_buffers_of_weights(model.batched.network());
    update_averages(average.impl(), call, copies);
  }
}

/// Takes the optimizer step, unless the backward pass has already applied it, and updates the EMAs.
void finish_step(ModelImpl& model) {
  if (std::exchange(model.has_gradients, false)) model.batched.optimizer().step(model.gradient_scale);
  model.has_used_gradients = true;
  model.change_weights("step()");
  update_averages(model, "step()", /*copies=*/false);
}

/// Checks the arguments of backward() or step(), and backpropagates `loss` to `models`. With `steps`, the backward pass
/// may apply the optimizer step itself.
void backpropagate_loss(const std::vector<Model>& models, const Value& loss, bool steps) {
  if (tensor_of(loss).size_per_replica() != 1)
    fail(ErrorCode::kUsage, "expected a loss with one element, got {}; take its mean()", shape_text(loss));
  std::set<const ModelImpl*> distinct;
  for (const Model& model : models) {
    check_trains(model.impl());
    model.impl().check_present();
    if (steps) check_can_step(model.impl());
    const bool has_used_loss =
        model.impl().has_gradients && loss.impl().node && model.impl().last_loss.lock() == loss.impl().node;
    if (has_used_loss)
      fail(ErrorCode::kUsage,
           "the {} already has the gradients of this loss; after backward(loss), call step() without it",
           model.impl().name());
    distinct.insert(&model.impl());
  }
  if (models.empty() || distinct.size() < models.size())
    fail(ErrorCode::kUsage, "expected one or more models, each once; a copy of a Model is the same model");
  backpropagate(loss, {}, distinct, steps);
  for (const Model& model : models) model.impl().last_loss = loss.impl().node;
}

}  // namespace

void ModelImpl::check_buffers() const {
  if (has_stale_buffers)
    fail(ErrorCode::kUsage,
         "the EMA of the {} has the batch statistics or singular vectors of other weights; first call "
         "ema.update_bn(8, [&] {{ ema(inputs); }}), with new inputs in each pass",
         name());
}

void ModelImpl::check_present() const {
  if (!is_present)
    fail(ErrorCode::kUsage, "the {} lives only on the workers [{}]; use it within world.on() of some of these", name(),
         fmt::join(holders, ", "));
}

void ModelImpl::change_weights(const char* call) {
  if (has_gradients) fail(ErrorCode::kUsage, "the {} has gradients from backward(); step() it before {}", name(), call);
  tape->check_can_compute();
  if (std::string_view(call) != "update_bn()") tape->check_may_change(call);  // A preview restores the buffers.
  batched.unfix_weights();
  changed_by = call;
  ++version;
  tape->note(static_cast<double>(number));
  ++tape->changes;
}

Model::Model(std::shared_ptr<Tape> tape, BatchedModel& batched)
    : impl_(new ModelImpl{std::move(tape), batched, batched.trains()}) {}

Model::Model(BatchedModel& batched, const RandomKey& key)
    : Model(std::make_shared<Tape>(batched.shared_device(), batched.replicas(), batched.intra_op(), key), batched) {}

ModelImpl& Model::impl() const {
  impl_->tape->check_open();
  return *impl_;
}

BatchedModel& Model::batched() const { return impl().batched; }

std::vector<Value> Model::outputs(std::vector<Value> inputs, const CallOptions& requested) const {
  impl().check_present();
  CallOptions options = requested;
  if (!requested.part) options.part = resized_network(impl(), inputs);
  const Network& network = options.part ? *options.part : batched().network();
  check_inputs(impl(), network, inputs, options.groups);
  const Value labels = network.takes_labels() ? inputs.back() : Value();
  inputs.resize(network.inputs());
  // Add the model and its mode to the hash that detects ranks which run different computations.
  impl_->tape->note(static_cast<double>(2 * impl_->number + impl_->training));
  // The optimizer step can be fused into the backward pass only if the network was not resized.
  const bool can_fuse_step = options.part == requested.part;
  return std::make_shared<ModelCall>(impl_, options, can_fuse_step)->forward(inputs, labels);
}

std::vector<Value> Model::each(const std::vector<Value>& batches) const {
  for (const Value& x : batches)
    if (sizes_of(x) != sizes_of(batches[0]))
      fail(ErrorCode::kUsage, "each() expected equal sizes, got {} and {}", shape_text(batches[0]), shape_text(x));
  const int64_t count = std::ssize(batches);
  return outputs({cat(batches, Dim::kBatch)}, {.groups = count}).front().chunk(count);
}

std::function<Value(const Value&)> Model::part(const std::string& input, const std::string& output) const {
  const std::shared_ptr<const Network> whole = batched().shared_network();
  const size_t from = value_named(*whole, input);
  const size_t to = output.empty() ? whole->outputs()[0] : value_named(*whole, output);
  check_depends_only_on(*whole, to, from);
  const std::vector<size_t> extra_inputs = from == 0 ? std::vector<size_t>() : std::vector{from};
  const auto layers = std::make_shared<Network>(whole, std::vector{to}, extra_inputs);
  return [model = *this, layers](const Value& x) {
    std::vector<Value> inputs{x};
    // Every part takes the network's first input. A part that starts later does not read it, so pass a placeholder.
    if (layers->inputs() > 1) inputs.insert(inputs.begin(), model.impl().tape->empty(x.batch(), layers->input()));
    return model.outputs(inputs, {.part = layers}).front();
  };
}

void Model::train(bool training) const { impl().training = training; }
void Model::step(const Value& loss) const { agon::step({*this}, loss); }
void Model::backward(const Value& loss) const { agon::backward({*this}, loss); }

void Model::step() const {
  check_has_gradients(impl());
  check_can_step(*impl_);
  finish_step(*impl_);
}

void Model::set_learning_rate(double rate) const {
  check_trains(impl());
  if (!(rate >= 0 && std::isfinite(rate)))
    fail(ErrorCode::kUsage, "expected a finite learning rate of at least 0 for the {}, got {}", impl_->name(), rate);
  impl_->tape->note(rate);
  ++impl_->tape->changes;
  batched().optimizer().set_peak_rate(rate);
}

void Model::reset_optimizer() const {
  check_trains(impl());
  impl_->check_present();
  batched().optimizer().reset();
}

Value Model::weights() const {
  impl().check_present();
  Tape& tape = *impl().tape;
  const Tensor all = as_vector(*impl_, batched().weights());
  const auto rule = [model = impl_](BackwardContext& c) {
    add_gradients(*model, c.weight_scale.value(), /*is_complete=*/true, [&](const StridedPtr<float>& to) {
      model->tape->math.assign(as_vector(*model, to), tensor_of(c.dy[0]));
    });
    return std::vector<Value>();
  };
  // A node without inputs counts as freed (see TapeNode::cut()), so pass an empty constant.
  return tape.record({tape.copy(all, 1, all.shape)}, {.inputs = {tape.borrow({})}, .rule = rule, .model = impl_});
}

void Model::set_weights(const Value& weights) const {
  const Tensor from = checked_vector("set_weights()", impl(), weights);
  impl_->change_weights("set_weights()");
  impl_->tape->math.assign(as_vector(*impl_, batched().weights()), from);
  update_averages(*impl_, "set_weights()", /*copies=*/false);
}

Value Model::gradients() const {
  check_has_gradients(impl());
  impl_->has_used_gradients = true;
  const Tensor all = as_vector(*impl_, batched().gradients());
  const Value y = impl_->tape->empty(1, all.shape);
  impl_->tape->math.assign(tensor_of(y), static_cast<float>(impl_->gradient_scale) * Factor(all));
  return y;
}

void Model::set_gradients(const Value& gradients) const {
  check_trains(impl());
  const Tensor from = checked_vector("set_gradients()", *impl_, gradients);
  impl_->tape->math.assign(as_vector(*impl_, batched().gradients()), from);
  impl_->has_gradients = true;
  impl_->gradient_scale = 1;
}

void Model::copy_from(const Model& other) const {
  if (other.impl().tape != impl().tape)
    fail(ErrorCode::kUsage, "copy_from() expected a model in the same place as the {}; use world.broadcast()",
         impl_->name());
  impl_->check_present();
  other.impl().check_present();
  impl_->change_weights("copy_from()");
  batched().copy_from(other.batched(), other.batched().first(), batched().replicas(), batched().first());
  impl_->has_stale_buffers = other.impl().has_stale_buffers;
  update_averages(*impl_, "copy_from()", /*copies=*/false);
}

void Model::update_bn(int64_t passes, const std::function<void()>& call) const {
  if (passes < 1) fail(ErrorCode::kUsage, "update_bn() expected at least 1 pass, got {}", passes);
  impl().change_weights("update_bn()");
  batched().find_singular_vectors();
  // Ends the calibration mode on return, also if `call` throws.
  const std::shared_ptr<void> guard(nullptr, [this](void*) { impl_->calibration_momentum = 0; });
  for (int64_t pass = 1; pass <= passes; ++pass) {
    impl_->calibration_momentum = 1.f / static_cast<float>(pass);  // the cumulative mean
    const int64_t before = impl_->tape->changes;
    call();
    if (impl_->tape->changes == before && batched().network().state() > 0)
      fail(ErrorCode::kUsage, "update_bn() expected a function that calls the {} itself", impl_->name());
  }
  impl_->has_stale_buffers = false;
}

void Model::save(const std::string& path, int64_t worker) const {
  if (path.ends_with(".pt") || path.ends_with(".pth"))
    fail(ErrorCode::kUsage, "save() expected a name that ends in .safetensors, the format that it writes, got {}",
         path);
  impl().check_buffers();
  if (impl_->has_gradients)
    fail(ErrorCode::kUsage, "the {} has gradients from backward() that were never applied; step() it before save()",
         impl_->name());
  const std::optional<GeneratorWeights> values = impl().tape->fetch(batched(), worker);
  if (!values || !batched().device().holds_data()) return;
  if (!values->is_finite())
    throw Diverged("training diverged: a weight of the {} is NaN or infinite; {} was not written", impl_->name(), path);
  make_folder(std::filesystem::absolute(path).parent_path());
  write_model_file(path, model_kind(batched().network()), batched().network(), {*values},
                   describe_model(batched().network()));
}

void Model::load(const std::string& path, const std::string& prefix) const {
  impl().change_weights("load()");
  impl_->tape->distribute(impl_->batched, [&] { return read_model_file(path, batched().network(), prefix); });
  impl_->has_stale_buffers = false;
  update_averages(*impl_, "load()", /*copies=*/true);
}

void backward(const std::vector<Model>& models, const Value& loss) {
  backpropagate_loss(models, loss, /*steps=*/false);
}

void step(const std::vector<Model>& models, const Value& loss) {
  backpropagate_loss(models, loss, /*steps=*/true);
  for (const Model& model : models) finish_step(model.impl());
}

}  // namespace agon
