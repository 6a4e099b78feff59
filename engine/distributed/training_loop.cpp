// World's functions on Values and Models.
#include "engine/distributed/training_loop.h"

#include "engine/comm/transport.h"
#include "engine/distributed/replicas.h"
#include "engine/io/checksum.h"
#include "engine/nn/graph/gradcheck.h"
#include "engine/nn/graph/self_check.h"
#include "engine/nn/optim/ema.h"
#include "engine/text.h"

#include <cmath>
#include <cstring>

namespace agon {
namespace {

class WorldTape final : public Tape {
 public:
  WorldTape(World& world, Place place, Scratch& memory)
      : Tape({world.device(), memory.replicas(), place == Place::kServer || world.membership().workers() == 1, memory}),
        world_(world) {
    on_server = place == Place::kServer;
    participants = on_server ? 1 : world.membership().workers();
    iteration = 0;
  }

  RandomKey next_key(RandomStream stream) override {
    RandomKey key = on_server ? world_.rng().server_key(stream) : world_.rng().worker_key(stream);
    key.seed += 0x9e3779b97f4a7c15 * static_cast<uint64_t>(draws++);  // RandomKey::draw would allow only 255 passes
    if (!is_in_loop) key.iteration = nullptr;  // Draws outside a loop do not depend on a loaded checkpoint.
    return key;
  }

  std::vector<float> read(const Tensor& x) override {
    world_.loop().check_agreement(fmt::format("item() or to_host() of [{}, {}] on the {}", x.batch, x.shape.text(),
                                              on_server ? "server" : "workers"));
    std::vector<float> values = Tape::read(x);
    world_.transport().check_failures();
    if (!on_server) return world_.all_gather(std::move(values), x.size_per_replica());
    return from_root(std::move(values), x.size_per_replica());
  }

  std::optional<GeneratorWeights> fetch(const BatchedModel& model, int64_t worker) override {
    if (!on_server)
      world_.loop().check_agreement(fmt::format("save() of the {} of worker {}", model.network().name(), worker));
    const auto values = on_server ? Tape::fetch(model, worker) : fetch_model(world_, model, worker);
    world_.transport().check_failures();
    return world_.is_server() ? values : std::nullopt;
  }

  void distribute(BatchedModel& model, const std::function<GeneratorWeights()>& read) override {
    const Network& network = model.network();
    world_.loop().check_agreement("load() of the " + network.name());
    GeneratorWeights values;
    world_.loop().on_root([&] { values = read(); });
    if (!on_server)
      values = {from_root(values.weights, network.parameters()), from_root(values.state, network.state())};
    Tape::distribute(model, [&] { return values; });
  }

 private:
  std::vector<float> from_root(std::vector<float> values, int64_t count) const {
    values.resize(count);
    world_.processes().broadcast(values.data(), values.size() * sizeof(float));
    return values;
  }

  World& world_;
};

/// Returns `shape`. Throws Error(kUsage) for {n}, which is a column of pixels, but looks like a vector.
const Shape& unambiguous(const Shape& shape) {
  if (shape.height > 1 && shape.height == shape.size())
    fail(ErrorCode::kUsage, "got the shape {{{0}}}; write {{.channels = {0}}}, and reshape() that if you mean a height",
         shape.height);
  return shape;
}

/// Returns a constant [batch, shape] whose replica r has the elements values_of(r).
Value upload(Tape& tape, int64_t batch, const Shape& shape, std::optional<MemoryFormat> format,
             const std::function<std::vector<float>(int64_t)>& values_of) {
  const Value x = tape.empty(batch, unambiguous(shape));
  for (int64_t r = 0; r < tape.math.replicas; ++r)
    from_host(tape.math.device, {tensor_of(x).block().at(r), 1, batch, shape}, values_of(r));
  return convert_format(x, format, /*to_format=*/false).detach();
}

/// Returns the workers' replicas for a collective `call`, after the ranks have agreed on it.
ModelImpl& begin_collective(TrainingLoop& loop, const std::string& call, const Model& model) {
  ModelImpl& impl = model.impl();
  if (impl.tape.get() != &loop.tape(Place::kWorkers))
    fail(ErrorCode::kUsage, "{} expected a worker_model() of this World, got the {}", call, impl.name());
  loop.check_agreement(fmt::format("{} of the {} (model {})", call, impl.name(), impl.number));
  loop.world.device().flush();  // What comes before is then the same CUDA graph, whoever gets which model.
  return impl;
}

}  // namespace

TrainingLoop::TrainingLoop(World& world)
    : world(world),
      memory{Scratch(world.shared_device(), world.is_server()),
             Scratch(world.shared_device(), std::ssize(world.membership().local_workers()))},
      tapes{std::make_shared<WorldTape>(world, Place::kServer, memory[0]),
            std::make_shared<WorldTape>(world, Place::kWorkers, memory[1])} {}

TrainingLoop::~TrainingLoop() {
  for (const auto& tape : tapes) tape->is_open = false;
}

void TrainingLoop::check_agreement(const std::string& call) {
  if (!world.is_distributed()) return;
  struct Signature {
    uint64_t call, history;
    char text[240];
  };
  const std::string text = fmt::format("{} in iteration {}", call, world.iteration());
  Signature own{checksum64(text.data(), text.size()), std::exchange(tape(Place::kWorkers).history, 0), {}};
  text.copy(own.text, sizeof(own.text));
  std::vector<Signature> all(world.is_server() ? world.processes().size() : 0);
  std::vector<Communicator::Incoming> in;
  for (int rank = 1; rank < std::ssize(all); ++rank) in.push_back({rank, &all[rank], sizeof(Signature)});
  world.processes().exchange(std::vector(!world.is_server(), Communicator::Outgoing{0, &own, sizeof(own)}), in);
  has_disagreed = true;  // unless the next call returns
  on_root([&] {
    constexpr const char* kAdvice =
        "Every process must make the same calls with the same arguments, outside any `if (world.is_server())`";
    for (size_t rank = 1; rank < all.size(); ++rank) {
      const Signature& other = all[rank];
      if (other.call != own.call)
        fail(ErrorCode::kUsage, "rank 0 is at {}, but rank {} is at {}. {}", text, rank,
             std::string(other.text, strnlen(other.text, sizeof(other.text))), kAdvice);
      if (other.history != own.history)
        fail(ErrorCode::kUsage,
             "ranks 0 and {} have used different operations, shapes or constants on the workers before {}. {}", rank,
             text, kAdvice);
    }
  });
  has_disagreed = false;
}

void TrainingLoop::on_root(const std::function<void()>& work) const {
  std::string outcome;  // the code and the message of an error
  try {
    if (world.is_server()) work();
  } catch (const Error& error) {
    outcome = fmt::format("{}{}", error.exit_code(), error.what());
  }
  outcome = world.processes().broadcast(outcome);
  if (!outcome.empty()) throw Error(static_cast<ErrorCode>(std::clamp(outcome[0] - '0', 2, 4)), outcome.substr(1));
}

void TrainingLoop::declare(const std::string& description, const std::string& options) {
  check_agreement("the creation of " + description + options);
  if (!checkpoints.empty())
    fail(ErrorCode::kUsage,
         "{} was created after load_checkpoint() or save_checkpoint(), so it could not be restored; create it before",
         description);
  fingerprint += "\n" + description;
}

Model TrainingLoop::add_model(std::shared_ptr<const Network> network, ModelOptions options, Place place) {
  if (!network || !network->differentiates_all_inputs() || network->layer_list().empty())
    fail(ErrorCode::kUsage, "expected a network from sequential() or make_network()");
  if (options.replicas != 1 || options.seed != 0)
    fail(ErrorCode::kUsage, "the World sets the replicas and the seed of the {}; remove these options",
         network->name());
  check_layers_queue(network);
  const auto hash = [](const auto& data) {
    return checksum64(data.data(), data.size() * sizeof(data[0])) & 0xffffffff;
  };
  const auto numbers = [](auto... values) { return std::array{static_cast<double>(values)...}; };
  const OptimizerOptions& o = options.optimizer;
  declare(fmt::format("the {} on the {} ({} parameters, layers {:08x})", network->name(),
                      place == Place::kServer ? "server" : "workers", network->parameters(),
                      hash(network->fingerprint() + network->layer_list())),
          fmt::format(" with options {:08x}",
                      hash(numbers(o.kind, o.learning_rate, o.beta1, o.beta2, o.epsilon, o.momentum, o.weight_clip,
                                   o.weight_decay, o.decoupled_weight_decay, o.schedule.kind, o.schedule.iterations,
                                   o.schedule.burn_in.iterations, options.init, options.shared_init, options.precision,
                                   options.trains))));
  options.seed = world.rng().seed();
  options.init_stream = static_cast<uint32_t>(models.size());
  options.differentiable = true;
  const std::string name = fmt::format("{} (model {})", network->name(), models.size());
  const Model& model =
      models.emplace_back(tape(place).shared_from_this(),
                          world.state().add_model(name, network, options, place, world.membership().local_workers()));
  self_check(model.batched());
  model.impl().number = std::ssize(models) - 1;
  world.state().add("mode of the " + name, model.impl().training);
  return model;
}

std::string TrainingLoop::state_version() const {
  std::string text = fmt::format("{} {}", tapes[0]->changes + tapes[1]->changes, json_text(world.state().values()));
  for (const RegisteredValue& buffer : buffers) text += fmt::format(" {}", buffer.value.impl().serial);
  return text;
}

void TrainingLoop::begin_iteration(int64_t iteration) {
  if (const std::string saved = std::exchange(checkpoint_version, ""); !saved.empty() && saved != state_version())
    fail(ErrorCode::kUsage,
         "a model, its mode, a data loader or registered state changed after save_checkpoint() or after "
         "load_checkpoint(), so a resumed run would differ; save at the end of an iteration, and change them only "
         "before loading or within an iteration. In training mode, a call changes a model's batch statistics");
  world.device().flush();
  for (const auto& tape : tapes) tape->begin_iteration(iteration);
  for (const Model& model : models) model.impl().batched.optimizer().follow_schedule(iteration);
}

void TrainingLoop::end_loop() {
  world.device().flush();
  ++loops;
  for (const auto& tape : tapes) {
    tape->iteration = world.iteration();
    tape->is_in_loop = false;
    tape->draws = loops << 32;
  }
}

TrainingLoop& World::loop() const {
  if (!loop_)
    fail(ErrorCode::kUsage,
         "values and models need a World of one's own; in an algorithm, use TrainContext::add_model()");
  return *loop_;
}

Model World::server_model(std::shared_ptr<const Network> network, const ModelOptions& options) {
  return loop().add_model(std::move(network), options, Place::kServer);
}

Model World::worker_model(std::shared_ptr<const Network> network, const ModelOptions& options) {
  return loop().add_model(std::move(network), options, Place::kWorkers);
}

Model World::ema_model(const Model& model, double decay) {
  const BatchedModel& source = model.batched();
  const Place place = source.on_server() ? Place::kServer : Place::kWorkers;
  if (!(decay >= 0 && decay < 1) || model.impl().tape.get() != &loop().tape(place))
    fail(ErrorCode::kUsage, "ema_model() expected a model of this World and a decay in [0, 1), got {}", decay);
  loop().tape(place).note(decay);
  const Model average =
      loop().add_model(source.shared_network(), {.precision = source.precision(), .trains = false}, place);
  ema_update(average.impl().batched, source, 0);
  return model.impl().averages.emplace_back(average, decay).first;
}

Value World::randn(int64_t batch, const Shape& shape, Place place) {
  return randn_like(loop().tape(place).borrow({.batch = batch, .shape = unambiguous(shape)}));
}

Value World::rand(int64_t batch, const Shape& shape, Place place) {
  return rand_like(loop().tape(place).borrow({.batch = batch, .shape = unambiguous(shape)}));
}

Value World::full(int64_t batch, const Shape& shape, double value, Place place) {
  return full_like(loop().tape(place).borrow({.batch = batch, .shape = unambiguous(shape)}), value);
}

Value World::random_labels(int64_t batch, int64_t classes, Place place) {
  Tape& tape = loop().tape(place);
  const Value labels = tape.empty(batch, {});
  return tape.one_hot(randint(*device_, as_labels(labels), classes, tape.next_key(RandomStream::kLabels)), batch,
                      classes);
}

Value World::from_host(int64_t batch, const Shape& shape, const std::vector<float>& values,
                       std::optional<MemoryFormat> format) {
  return upload(loop().tape(Place::kServer), batch, shape, format, [&](int64_t) { return values; });
}

Value World::from_workers(int64_t batch, const Shape& shape,
                          const std::function<std::vector<float>(int64_t worker)>& values,
                          std::optional<MemoryFormat> format) {
  return upload(loop().tape(Place::kWorkers), batch, shape, format,
                [&](int64_t r) { return values(membership_.local_workers()[r]); });
}

Value World::scatter(const Value& x) {
  tape_of("scatter()", {x}, &loop().tape(Place::kServer));
  loop().check_agreement("scatter() of " + shape_text(x));
  const int64_t N = membership_.workers();
  if (x.batch() % N != 0)
    fail(ErrorCode::kUsage, "scatter() expected a batch of equal parts for {} workers, got {}", N, shape_text(x));
  Tape& workers = loop().tape(Place::kWorkers);
  const Value y = workers.empty(x.batch() / N, x.shape());
  scatter(Batch{tensor_of(x), {}}.as_replicas(N), {{.shift = N - 1, .to = {tensor_of(y), {}}}});
  y.impl().is_probability = x.impl().is_probability;
  return workers.record({y}, {{x}, [this](const BackwardContext& c) { return std::vector{gather(c.dy[0])}; }});
}

Value World::gather(const Value& x) {
  tape_of("gather()", {x}, &loop().tape(Place::kWorkers));
  loop().check_agreement("gather(), or the backward pass of scatter(), of " + shape_text(x));
  const int64_t N = membership_.workers();
  Tape& server = loop().tape(Place::kServer);
  const Value y = server.empty(N * x.batch(), x.shape());
  gather(tensor_of(x), Batch{tensor_of(y), {}}.as_replicas(N).x);
  y.impl().is_probability = x.impl().is_probability;
  return server.record({y}, {{x}, [this](const BackwardContext& c) { return std::vector{scatter(c.dy[0])}; }});
}

Value World::broadcast(const Value& x) {
  tape_of("broadcast()", {x}, &loop().tape(Place::kServer));
  return scatter(cat(std::vector(membership_.workers(), x), Dim::kBatch));
}

void World::exchange(const Model& model, SwapKind kind, OptimizerState optimizer_state) {
  loop().tape(Place::kWorkers).note(8 * static_cast<int>(kind) + static_cast<int>(optimizer_state));
  ModelImpl& impl = begin_collective(loop(), "exchange()", model);
  impl.change_weights("exchange()");
  exchange(impl.batched, kind, optimizer_state);
  device_->flush();
}

void World::average(const Model& model, const std::vector<double>& weights) {
  const int64_t N = membership_.workers();
  const auto is_positive = [](double weight) { return weight > 0 && std::isfinite(weight); };
  if (!weights.empty() && (std::ssize(weights) != N || !std::ranges::all_of(weights, is_positive)))
    fail(ErrorCode::kUsage, "average() expected a positive weight for each of {} workers, got [{}]", N,
         fmt::join(weights, ", "));
  for (const double weight : weights) loop().tape(Place::kWorkers).note(weight);
  ModelImpl& impl = begin_collective(loop(), "average()", model);
  impl.change_weights("average()");
  mix(impl.batched, Mixing::average(N, weights), MessageKind::kGenerators, Route::kServer, OptimizerState::kKeep);
}

void World::all_reduce(const Model& model) {
  ModelImpl& impl = begin_collective(loop(), "all_reduce()", model);
  if (!impl.has_gradients)
    fail(ErrorCode::kUsage, "the {} has no gradients; call all_reduce() between backward(loss) and step()",
         impl.name());
  all_reduce(impl.batched);
}

}  // namespace agon
