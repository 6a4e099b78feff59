// World's tapes, models and scopes. See world_values.cpp for the collectives on them.
#include "engine/distributed/training_loop.h"

#include "engine/comm/transport.h"
#include "engine/distributed/replicas.h"
#include "engine/diverged.h"
#include "engine/io/checksum.h"
#include "engine/nn/graph/gradcheck.h"
#include "engine/nn/graph/self_check.h"
#include "engine/nn/optim/ema.h"
#include "engine/text.h"

#include <cmath>
#include <cstring>
#include <mutex>
#include <set>
#include "engine/distributed/collectives.h"
#include "engine/distributed/iteration_rng.h"
#include "engine/sim/cost_trace.h"
#include "kernels/runtime/profiler.h"

namespace agon {
namespace {

/// Calls check_layers_queue() unless a network with the same description of its `layers` has passed it. The check takes
/// seconds for a large network, and each dry run of a program builds its networks anew.
void check_layers_once(const std::shared_ptr<const Network>& network, const std::string& layers) {
  static std::mutex mutex;
  static std::set<uint64_t> passed;
  const uint64_t key = checksum64(layers.data(), layers.size());
  const std::lock_guard lock(mutex);
  if (passed.contains(key)) return;
  check_layers_queue(network);
  passed.insert(key);
}

/// Records the operations of the server or of the workers. Reading values and saving or loading models are collective.
class WorldTape final : public Tape {
 public:
  WorldTape(World& world, Place place)
      : Tape(world.shared_device(), place == Place::kServer && world.is_server(),
             /*intra_op=*/place == Place::kServer || world.membership().workers() == 1),
        world_(world) {
    on_server = place == Place::kServer;
    iteration = 0;
  }

  std::vector<float> read(const Value& value) override {
    const Tensor x = memory_of(value);
    world_.loop().check_agreement(fmt::format("item() or to_host() of [{}, {}] on the {}", x.batch, x.shape.text(),
                                              on_server ? "server" : "workers"));
    if (!on_server && value.impl().origin) world_.loop().note_outgoing(value, "everybody");
    std::vector<float> values = Tape::read(value);
    if (!world_.device().holds_data()) {  // Ones are valid weights and divisors, and 0 is a valid label.
      std::ranges::fill(values, value.classes() > 0 ? 0.f : 1.f);
      world_.loop().may_be_steered |= !is_read_only;
    }
    world_.transport().check_failures();
    if (!on_server) return collectives::all_gather(world_, std::move(values), x.size_per_replica());
    return from_root(std::move(values), x.size_per_replica());
  }

  std::optional<GeneratorWeights> fetch(const BatchedModel& model, int64_t worker) override {
    if (!on_server) {
      world_.loop().check_agreement(fmt::format("save() of the {} of worker {}", model.network().name(), worker));
      world_.loop().note_outgoing(fmt::format("the weights of the {}, to the server", model.network().name()));
    }
    const auto values = on_server ? Tape::fetch(model, worker) : fetch_model(world_, model, worker);
    world_.transport().check_failures();
    return world_.is_server() ? values : std::nullopt;
  }

  void distribute(BatchedModel& model, const std::function<GeneratorWeights()>& read) override {
    const Network& network = model.network();
    // A program's constructor must not communicate, so there each process reads the weights for itself.
    if (world_.loop().program_code == TrainingLoop::ProgramCode::kConstructor) {
      if (model.replicas() > 0 && world_.device().holds_data()) Tape::distribute(model, read);
      return;
    }
    world_.loop().check_agreement("load() of the " + network.name());
    GeneratorWeights values;
    world_.loop().on_root([&] { values = read(); });
    if (!on_server)
      values = {from_root(values.weights, network.parameters()), from_root(values.state, network.state())};
    Tape::distribute(model, [&] { return values; });
  }

 private:
  RandomKey new_key(RandomStream stream) override {
    IterationRng& rng = world_.rng();
    RandomKey key = on_server ? rng.next_server_key(stream) : rng.next_worker_key(stream, scope().first);
    if (is_in_loop) return key;
    // Outside a loop, the numbers depend on the number of finished loops instead of the iteration, so that loading a
    // checkpoint does not change them.
    key.iteration = nullptr;
    key.seed += static_cast<uint64_t>(world_.loop().loops) << 48;  // high bits, to stay clear of other runs' seeds
    return key;
  }

  /// Returns rank 0's `count` values on every rank. Collective.
  std::vector<float> from_root(std::vector<float> values, int64_t count) const {
    values.resize(count);
    world_.processes().broadcast(values.data(), values.size() * sizeof(float));
    return values;
  }

  World& world_;
};

/// Returns `shape`. Throws Error(kUsage) for a shape written as {n}: it looks like a vector, but n sets the height.
Shape unambiguous(const Shape& shape) {
  if (shape.height > 1 && shape.height == shape.size())
    fail(ErrorCode::kUsage, "got the shape {{{0}}}; write {{.channels = {0}}}, and reshape() that if you mean a height",
         shape.height);
  return shape;
}

/// Returns a constant [batch, shape] whose replica r has the elements values_of(r).
Value upload(Tape& tape, int64_t batch, const Shape& shape, std::optional<MemoryFormat> format,
             const std::function<std::vector<float>(int64_t)>& values_of) {
  const Value x = tape.empty(batch, unambiguous(shape));
  tape.note(static_cast<double>(batch * shape.size()));
  for (int64_t r = 0; r < tape.math.replicas; ++r)
    from_host(tape.math.device, {tensor_of(x).block().at(r), 1, batch, shape}, values_of(r));
  return convert_format(x, format, /*to_format=*/false).detach();
}

/// Throws Error(kUsage) if `options` changes an option that its kind of optimizer ignores, such as `beta1` for SGD.
void check_options_apply(const OptimizerOptions& options, const std::string& model) {
  const OptimizerOptions defaults;
  const bool is_adam = options.kind == OptimizerKind::kAdam;
  const bool is_sgd = options.kind == OptimizerKind::kSgd;
  const auto reject_if = [&](bool is_ignored, const char* option) {
    if (is_ignored)
      fail(ErrorCode::kUsage, "the option {} would have no effect on the {} optimizer of the {}; remove it", option,
           optimizer_name(options.kind), model);
  };
  reject_if(!is_adam && options.beta1 != defaults.beta1, "beta1");
  reject_if(!is_adam && options.beta2 != defaults.beta2, "beta2");
  reject_if(is_sgd && options.epsilon != defaults.epsilon, "epsilon");
  reject_if(!is_sgd && options.momentum != defaults.momentum, "momentum");
  reject_if(options.decoupled_weight_decay && options.weight_decay == 0, "decoupled_weight_decay");
}

/// Throws Diverged on all ranks if a weight of one of the models is NaN or infinite. Waits for the device.
void check_weights_are_finite(const TrainingLoop& loop) {
  for (const Model& model : loop.models) {
    const BatchedModel& batched = model.batched();
    if (!batched.trains() || batched.network().parameters() == 0 || !model.impl().holders.empty()) continue;
    Tape& tape = *model.impl().tape;
    // Reduce each replica's weights to their sum on the device. A NaN or infinite weight makes the sum non-finite.
    const Value sum = tape.empty(1, {});
    tape.math.assign(tensor_of(sum), View(batched.weights(), {batched.network().parameters()}));
    const std::vector<float> sums = to_host(loop.world.device(), tensor_of(sum));
    const bool is_finite_here = GeneratorWeights{sums, {}}.is_finite();
    if (loop.world.processes().any(!is_finite_here))
      throw Diverged(
          "training diverged: a weight of the {} is NaN or infinite at iteration {}; try a lower learning rate",
          model.impl().name(), loop.world.iteration());
  }
}

void add_to_digest(uint64_t& digest, const std::string& text) {
  digest = 31 * digest + checksum64(text.data(), text.size());
}

void apply_restored_positions(TrainingLoop& loop) {
  for (const auto& [number, position] : std::exchange(loop.restored_positions, {})) loop.positions[number] = position;
}

/// Splits this rank's part of `workers` into ranges of consecutive replicas, each of at most `chunk` if that is
/// positive. Returns one empty range if none of the workers is local.
std::vector<TapeScope> scopes_of(const World& world, const std::vector<int64_t>& workers, int64_t chunk) {
  const Membership& membership = world.membership();
  std::vector<TapeScope> scopes;
  for (const int64_t worker : workers) {
    const Replica replica = membership.replica_of(worker);
    if (!replica) continue;
    const bool extends_last = !scopes.empty() && replica.index() == scopes.back().first + scopes.back().replicas &&
                              scopes.back().replicas != chunk &&
                              world.state().are_adjacent(membership.local_workers()[replica.index() - 1], worker);
    if (!extends_last) scopes.push_back({.first = replica.index()});
    ++scopes.back().replicas;
  }
  if (scopes.empty()) scopes.emplace_back();
  return scopes;
}

/// Restricts the tapes and the cost trace to some workers while it exists.
class ActiveWorkers {
 public:
  ActiveWorkers(World& world, const std::vector<int64_t>& workers)
      : world_(world), are_all_(workers == world.membership().owners()) {
    world.loop().tape(Place::kServer).is_suspended = true;
    if (!are_all_) world.trace().set_active_workers(workers);
    for (const Model& model : world.loop().models)
      if (ModelImpl& impl = model.impl(); !impl.holders.empty())
        impl.is_present =
            std::ranges::all_of(workers, [&](int64_t worker) { return world.state().holds(worker, impl.batched); });
  }
  ~ActiveWorkers() {
    for (const Model& model : world_.loop().models) model.impl().is_present = model.impl().holders.empty();
    Tape& tape = world_.loop().tape(Place::kWorkers);
    tape.enter(tape.whole());
    world_.loop().tape(Place::kServer).is_suspended = false;
    world_.trace().pause(false);
    if (!are_all_) world_.trace().set_active_workers(world_.membership().owners());
  }
  ActiveWorkers(const ActiveWorkers&) = delete;

 private:
  World& world_;
  const bool are_all_;
};

/// Holds a snapshot of the state that TrainingLoop::preview() may change, so that it can be restored afterwards.
class TrainingState {
 public:
  explicit TrainingState(const TrainingLoop& loop)
      : trace_(loop.world.trace()), positions_(loop.positions), is_in_loop_(loop.tapes[0]->is_in_loop) {
    for (const Model& model : loop.models) {
      ModelState& state = models_.emplace_back(ModelState{model.impl().training, model.impl().has_stale_buffers});
      const BatchedModel& batched = model.batched();
      for (int64_t r = 0; batched.network().state() > 0 && r < batched.replicas(); ++r)
        state.buffers.push_back(batched.replica_state(r));
    }
  }

  void restore(TrainingLoop& loop) const {
    loop.world.trace() = trace_;
    std::ranges::copy(positions_, loop.positions.begin());
    for (const auto& tape : loop.tapes) {
      tape->is_in_loop = is_in_loop_;
      tape->is_read_only = false;
    }
    for (size_t i = 0; i < models_.size(); ++i) {
      const auto& [training, has_stale_buffers, buffers] = models_[i];
      ModelImpl& model = loop.models[i].impl();
      model.training = training;
      model.has_stale_buffers = has_stale_buffers;
      for (int64_t r = 0; r < std::ssize(buffers); ++r)
        if (model.batched.replica_state(r) != buffers[r])
          model.batched.set_replica(r, model.batched.replica_weights(r), buffers[r]);
    }
  }

 private:
  struct ModelState {
    bool training, has_stale_buffers;
    std::vector<std::vector<float>> buffers = {};  // by replica
  };
  CostTrace trace_;
  std::deque<int64_t> positions_;
  bool is_in_loop_;
  std::vector<ModelState> models_;
};

/// Tells rank 0 which collective a rank is about to make, and what it has computed before.
struct CallSignature {
  uint64_t call;     // hash of the call and the iteration
  uint64_t history;  // hash of the workers' operations since the last check
  char text[240];    // the call in words, for the error message
};

/// Returns the signatures of the other ranks on rank 0, indexed by rank, and nothing elsewhere. Collective.
std::vector<CallSignature> gather_signatures(const World& world, const CallSignature& local) {
  std::vector<CallSignature> by_rank(world.is_server() ? world.processes().size() : 0);
  std::vector<Communicator::Incoming> in;
  for (int rank = 1; rank < std::ssize(by_rank); ++rank) in.push_back({rank, &by_rank[rank], sizeof(CallSignature)});
  std::vector<Communicator::Outgoing> out;
  if (!world.is_server()) out.push_back({.to = 0, .data = &local, .bytes = sizeof(local)});
  world.processes().exchange(out, in);
  return by_rank;
}

/// Throws Error(kUsage) unless all other ranks have the signature `root` of rank 0, which is at the call `text`.
void check_signatures_match(const std::vector<CallSignature>& by_rank, const CallSignature& root,
                            const std::string& text) {
  constexpr const char* kAdvice =
      "Every process must make the same calls with the same arguments, outside any `if (world.is_server())`";
  for (size_t rank = 1; rank < by_rank.size(); ++rank) {
    const CallSignature& other = by_rank[rank];
    if (other.call != root.call)
      fail(ErrorCode::kUsage, "rank 0 is at {}, but rank {} is at {}. {}", text, rank,
           std::string(other.text, strnlen(other.text, sizeof(other.text))), kAdvice);
    if (other.history != root.history)
      fail(ErrorCode::kUsage,
           "ranks 0 and {} have used different operations, shapes or constants on the workers before {}. {}", rank,
           text, kAdvice);
  }
}

/// Returns the low 32 bits of a checksum, which is short enough for messages.
uint64_t short_checksum(const void* data, size_t bytes) { return checksum64(data, bytes) & 0xffffffff; }

/// Returns a hash of the options that must be equal on all ranks.
uint64_t hash_model_options(const ModelOptions& options) {
  const auto as_doubles = [](auto... values) { return std::array{static_cast<double>(values)...}; };
  const OptimizerOptions& optim = options.optimizer;
  const auto numbers = as_doubles(optim.kind, optim.learning_rate, optim.beta1, optim.beta2, optim.epsilon,
                                  optim.momentum, optim.weight_clip, optim.weight_decay, optim.decoupled_weight_decay,
                                  optim.schedule.kind, optim.schedule.iterations, optim.schedule.burn_in.iterations,
                                  options.init, options.shared_init, options.precision, options.trains);
  return short_checksum(numbers.data(), numbers.size() * sizeof(double));
}

/// Registers what checkpoints must hold about `model` besides its replicas.
void register_host_state(StateRegistry& state, const std::string& name, const Model& model,
                         const LrSchedule& schedule) {
  state.add("mode of the " + name, model.impl().training);
  state.add("stale buffers of the " + name, model.impl().has_stale_buffers);
  if (!schedule.varies()) return;  // Without a schedule, the saved learning rates already equal the peak rate.
  Optimizer* const optimizer = &model.batched().optimizer();
  state.add(
      "peak learning rate of the " + name, [optimizer] { return optimizer->options().learning_rate; },
      [optimizer](const UntrustedJson& saved) { optimizer->set_peak_rate(saved.number(0, 1e30)); });
}

/// Sorts `workers` into the order of Membership::owners(). Throws Error(kUsage) unless they are distinct, and each
/// holds a model.
void sort_and_check_workers(std::vector<int64_t>& workers, const Membership& membership) {
  // After sorting, a worker without a model (index -1) comes first, and duplicates are adjacent.
  std::ranges::sort(workers, {}, [&](int64_t worker) { return membership.owner_index(worker); });
  const bool has_worker_without_model = !workers.empty() && membership.owner_index(workers[0]) < 0;
  const bool has_duplicates = std::ranges::adjacent_find(workers) != workers.end();
  if (has_worker_without_model || has_duplicates)
    fail(ErrorCode::kUsage, "on() expected distinct ones of the workers [{}], got [{}]",
         fmt::join(membership.owners(), ", "), fmt::join(workers, ", "));
}

/// Throws Error(kUsage) if a model of the workers has gradients that no step() has applied. They cover only the workers
/// that were active, so they must not enter or leave World::on().
void check_no_worker_gradients(const TrainingLoop& loop) {
  for (const Model& model : loop.models)
    if (model.impl().has_gradients && !model.batched().on_server())
      fail(ErrorCode::kUsage,
           "the {} has gradients from backward() at the border of world.on(); step() it on the same side",
           model.impl().name());
}

}  // namespace

TrainingLoop::TrainingLoop(World& world)
    : world(world),
      tapes{std::make_shared<WorldTape>(world, Place::kServer), std::make_shared<WorldTape>(world, Place::kWorkers)} {}

TrainingLoop::~TrainingLoop() {
  for (const auto& tape : tapes) tape->is_open = false;
}

void TrainingLoop::check_agreement(const std::string& call) {
  if (tape(Place::kServer).is_suspended)
    fail(ErrorCode::kUsage, "{} is collective, so it cannot be within world.on(); move it before or after that", call);
  if (program_code == ProgramCode::kConstructor)
    fail(ErrorCode::kUsage,
         "{} is collective, so it cannot be in a program's constructor; move it to iterate(), under `if "
         "(world.iteration() == 1)`",
         call);
  const bool is_dry_run = !world.device().holds_data();
  if (is_dry_run) add_to_digest(calls, call);
  const bool has_trainer = !is_own;  // A Trainer's ranks may not trust each other, so they are not compared.
  if (has_trainer || !world.is_distributed()) return;

  const std::string text = fmt::format("{} in iteration {}", call, world.iteration());
  CallSignature local{.call = checksum64(text.data(), text.size()),
                      .history = std::exchange(tape(Place::kWorkers).history, 0),
                      .text = {}};
  text.copy(local.text, sizeof(local.text));
  const std::vector<CallSignature> by_rank = gather_signatures(world, local);
  has_disagreed = true;  // stays set if on_root() throws
  on_root([&] { check_signatures_match(by_rank, local, text); });
  has_disagreed = false;
}

void TrainingLoop::check_runs_loop(const char* call) const {
  if (program_code != ProgramCode::kNone)
    fail(ErrorCode::kUsage, "the trainer runs the loop of a program, and saves its checkpoints; remove {}", call);
}

void TrainingLoop::note_outgoing(std::string what) {
  if (allowed_outgoing && !allowed_outgoing->contains(what))
    fail(ErrorCode::kUsage,
         "this site would send {}, which the dry run before the start did not show; nothing of it was sent. A dry "
         "run has no learned values, and skips late iterations unless world.every() or trace().mark_change_at() "
         "names them",
         what);
  outgoing.insert(std::move(what));
}

void TrainingLoop::note_outgoing(const Value& x, const char* receiver) {
  const char* const origin = x.impl().origin;
  note_outgoing(fmt::format("{} ({}), to {}", origin ? origin : "computed values", x.shape().text(), receiver));
}

void TrainingLoop::preview(const std::function<void()>& body) {
  const TrainingState before(*this);
  for (const Model& model : models) model.eval();
  for (const auto& tape : tapes) tape->is_in_loop = tape->is_read_only = true;
  std::ranges::fill(positions, 0);  // Rewind the data loaders, so that every preview sees the same batches.
  try {
    world.rng().with_fixed_numbers(body);
  } catch (const ProcessFailure&) {  // Training survives only this error, so only it requires restoring the state.
    before.restore(*this);
    throw;
  }
  before.restore(*this);
}

int64_t& TrainingLoop::add_position() {
  const size_t number = positions.size();
  world.state().add(
      fmt::format("data loader {}", number),
      [this, number] { return restored_positions.contains(number) ? restored_positions[number] : positions[number]; },
      [this, number](const UntrustedJson& saved) { restored_positions[number] = saved.count(); });
  return positions.emplace_back();
}

void TrainingLoop::on_root(const std::function<void()>& work) const {
  std::string outcome;  // empty on success; otherwise the error's exit code as one digit, followed by its message
  try {
    if (world.is_server()) work();
  } catch (const Error& error) {
    outcome = fmt::format("{}{}", error.exit_code(), error.what());
  }
  outcome = world.processes().broadcast(outcome);
  if (outcome.empty()) return;
  const int exit_code = std::clamp(outcome[0] - '0', 2, 4);  // ErrorCode::kUsage, kData or kRun
  throw Error(static_cast<ErrorCode>(exit_code), outcome.substr(1));
}

void TrainingLoop::register_object(const std::string& description, const std::string& options) {
  if (program_code == ProgramCode::kMethod)
    fail(ErrorCode::kUsage, "{} was created during the run, so no checkpoint would hold it; make it a member",
         description);
  if (program_code == ProgramCode::kNone) check_agreement("the creation of " + description + options);
  if (!checkpoints.empty())
    fail(ErrorCode::kUsage,
         "{} was created after load_checkpoint() or save_checkpoint(), so it could not be restored; create it before",
         description);
  fingerprint += "\n" + description;
  add_to_digest(calls, description + options);
}

// NOLINTNEXTLINE(performance-unnecessary-value-param): runs once for each model
Model TrainingLoop::add_model(std::shared_ptr<const Network> network, ModelOptions options,
                              const Residence& residence) {
  const auto& [place, holders, original] = residence;
  if (!network || !network->differentiates_all_inputs() || network->layer_list().empty())
    fail(ErrorCode::kUsage, "expected a network from sequential() or make_network()");
  if (options.replicas != 1 || options.seed != 0)
    fail(ErrorCode::kUsage, "the World sets the replicas and the seed of the {}; remove these options",
         network->name());
  const std::string layers = network->fingerprint() + network->layer_list();
  check_layers_once(network, layers);
  check_options_apply(options.optimizer, network->name());
  if (options.precision == Precision::kDefault) options.precision = precision;

  // Declare the model with 32-bit hashes of its layers and options, by which ranks and checkpoints are compared.
  register_object(fmt::format("the {} on the {}{} ({} parameters, layers {:08x})", network->name(),
                              place == Place::kServer ? "server" : "workers",
                              holders.empty() ? "" : fmt::format(" [{}]", fmt::join(holders, ", ")),
                              network->parameters(), short_checksum(layers.data(), layers.size())),
                  fmt::format(" with options {:08x}", hash_model_options(options)));

  // Create the replicas. Each model draws its initial weights from a random stream of its own.
  options.seed = world.rng().seed();
  options.init_stream = static_cast<uint32_t>(models.size());
  options.differentiable = true;
  const std::string name = fmt::format("{} (model {})", network->name(), models.size());
  StateRegistry& state = world.state();
  const Model model =
      adopt(holders.empty() ? state.add_model(name, network, options, place, world.membership().local_workers())
                            : state.add_partial_model(name, network, options, holders));
  model.impl().holders = holders;
  model.impl().is_present = holders.empty();
  if (is_own) self_check(model.batched());  // A Trainer checks all its models.
  if (!holders.empty())
    own_state.add_partial_model(name, model.batched());
  else if (place == Place::kWorkers && program_code == ProgramCode::kConstructor)
    own_state.add_model(name, model.batched(), original);
  register_host_state(world.state(), name, model, options.optimizer.schedule);
  return model;
}

Model TrainingLoop::adopt(BatchedModel& batched) {
  const Place place = batched.on_server() ? Place::kServer : Place::kWorkers;
  const Model& model = models.emplace_back(tape(place).shared_from_this(), batched);
  model.impl().number = std::ssize(models) - 1;
  return model;
}

const Model* TrainingLoop::with_gradients() const {
  const auto found = std::ranges::find_if(models, [](const Model& model) { return model.impl().has_gradients; });
  return found == models.end() ? nullptr : &*found;
}

void TrainingLoop::follow_membership() {
  if (owners == world.membership().owners()) return;
  owners = world.membership().owners();
  Tape& workers = tape(Place::kWorkers);
  workers.resize(std::ssize(world.membership().local_workers()));
  workers.participants = std::ssize(owners);
}

std::string TrainingLoop::digest() const {
  return fmt::format("{:016x}", calls ^ (tapes[0]->digest + 3 * tapes[1]->digest));
}

std::string TrainingLoop::state_version() const {
  return fmt::format("{} {}", tapes[0]->changes + tapes[1]->changes, json_text(world.state().values()));
}

void TrainingLoop::begin_iteration(int64_t iteration) {
  const std::string saved_version = std::exchange(checkpoint_version, "");
  if (!saved_version.empty() && saved_version != state_version())
    fail(ErrorCode::kUsage,
         "a model, its mode, a data loader or registered state changed after save_checkpoint() or after "
         "load_checkpoint(), so a resumed run would differ; save at the end of an iteration, and change them only "
         "before loading or within an iteration. In training mode, a call changes a model's batch statistics");
  world.device().flush();
  const Communicator& processes = world.processes();  // Each site logs, and so gets a profile like that of rank 0.
  profile_iteration(world.device(), iteration, processes.is_logging_rank() ? 0 : processes.rank());
  for (const auto& tape : tapes) tape->begin_iteration(iteration);
  apply_restored_positions(*this);
  if (!is_own) return;  // A Trainer does the rest itself.

  constexpr int64_t kCheckPeriod = 100;  // iterations; the checks wait for the device and for all ranks
  const int64_t finished = iteration - 1;
  if (finished > 0 && finished % kCheckPeriod == 0) {
    check_agreement("next_iteration()");
    check_weights_are_finite(*this);
  }
  world.state().follow_schedule(iteration);
}

void TrainingLoop::end_loop() {
  world.device().flush();
  world.rng().draw_counts().clear();
  apply_restored_positions(*this);
  ++loops;
  for (const auto& tape : tapes) {
    tape->iteration = world.iteration();
    tape->is_in_loop = false;
  }
}

Model World::server_model(std::shared_ptr<const Network> network, const ModelOptions& options) {
  return loop().add_model(std::move(network), options, {Place::kServer});
}

Model World::worker_model(std::shared_ptr<const Network> network, const ModelOptions& options) {
  return loop().add_model(std::move(network), options, {Place::kWorkers});
}

Model World::worker_model(std::shared_ptr<const Network> network, const ModelOptions& options,
                          std::vector<int64_t> workers) {
  std::ranges::sort(workers);
  if (workers.empty() || workers.front() < 0 || workers.back() >= membership_.workers() ||
      std::ranges::adjacent_find(workers) != workers.end())
    fail(ErrorCode::kUsage, "worker_model() expected one or more distinct workers from 0 to {}, got [{}]",
         membership_.workers() - 1, fmt::join(workers, ", "));
  return loop().add_model(std::move(network), options, {Place::kWorkers, std::move(workers)});
}

Model World::ema_model(const Model& model, double decay) {
  const BatchedModel& source = model.batched();
  const Place place = source.on_server() ? Place::kServer : Place::kWorkers;
  if (!(decay >= 0 && decay < 1) || model.impl().tape.get() != &loop().tape(place))
    fail(ErrorCode::kUsage, "ema_model() expected a model of this World and a decay in [0, 1), got {}", decay);
  if (!model.impl().holders.empty())
    fail(ErrorCode::kUsage, "ema_model() expected a model of all workers, but the {} lives on some only",
         model.impl().name());
  loop().tape(place).note(decay);
  const Model average = loop().add_model(source.shared_network(), {.precision = source.precision(), .trains = false},
                                         {.place = place, .original = &source});
  return model.impl().averages.emplace_back(average, Ema(average.batched(), source, decay)).first;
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
  const Value labels = tape.empty_labels(batch, classes);
  tape.note(static_cast<double>(batch * classes));
  randint(*device_, labels_of(labels), classes, tape.next_key(RandomStream::kLabels));
  return labels;
}

Value World::from_host(int64_t batch, const Shape& shape, const std::vector<float>& values,
                       std::optional<MemoryFormat> format) {
  return upload(loop().tape(Place::kServer), batch, shape, format, [&](int64_t) { return values; });
}

Value World::from_workers(int64_t batch, const Shape& shape,
                          const std::function<std::vector<float>(int64_t worker)>& values,
                          std::optional<MemoryFormat> format) {
  Tape& tape = loop().tape(Place::kWorkers);
  return upload(tape, batch, shape, format,
                [&](int64_t r) { return values(membership_.local_workers()[tape.scope().first + r]); });
}

KeySource World::worker_keys(uint32_t draw) {
  return [this, draw](RandomStream stream) {
    return rng_->worker_key(stream, draw, loop().tape(Place::kWorkers).scope().first);
  };
}

void World::on(std::vector<int64_t> workers, const std::function<void()>& body, int64_t chunk) {
  TrainingLoop& training = loop();
  if (training.tape(Place::kServer).is_suspended) fail(ErrorCode::kUsage, "world.on() cannot be nested");
  sort_and_check_workers(workers, membership_);
  Tape& tape = training.tape(Place::kWorkers);
  for (const int64_t worker : workers) tape.note(static_cast<double>(worker));  // for check_agreement()
  check_no_worker_gradients(training);
  const ActiveWorkers active(*this, workers);
  // `body` runs once for each range of consecutive local replicas. Every call starts from the same counters, so the
  // counters end up the same on all ranks, however many calls each rank makes.
  const auto draw_counts_before = rng_->draw_counts();
  const auto positions_before = training.positions;
  const auto history_before = tape.history;
  const std::vector<TapeScope> scopes = scopes_of(*this, workers, chunk);
  const bool is_everybody = workers == membership_.owners() && chunk <= 0 && scopes.size() == 1;
  bool is_first_call = true;
  for (TapeScope scope : scopes) {
    rng_->draw_counts() = draw_counts_before;
    std::ranges::copy(positions_before, training.positions.begin());
    tape.history = history_before;
    trace().pause(!is_first_call);  // The first call counts the cost for all `workers`.
    is_first_call = false;
    if (is_everybody)
      scope.id = tape.whole().id;
    else if (workers.size() == 1)
      scope.id = -1 - workers[0];  // a fixed ID per worker, so that its values stay valid in its next on()
    else
      scope.id = tape.new_scope_id();
    // The CPU runs the replicas of consecutive operations in parallel if their number is equal. Flush first, because
    // the queued operations may refer to a different but overlapping range of replicas.
    if (!is_everybody && scope.replicas > 1) device_->flush();
    tape.enter(scope);
    const std::deque<ReplicaSlice> slices = state_->slice_models(scope.first, scope.replicas);
    body();
    check_no_worker_gradients(training);
  }
}

Value World::collect(std::vector<int64_t> workers, const std::function<Value()>& body, int64_t chunk) {
  struct Part {
    Value value;  // keeps `rows` alive
    Tensor rows;
    int64_t first;
  };
  Tape& tape = loop().tape(Place::kWorkers);
  std::vector<Part> parts;
  const auto keep_result = [&] {
    const Value result = body();
    checked_tape("the result of on()", {result}, &tape);
    const Value constant = result.detach();
    parts.push_back({constant, tensor_of(constant), tape.scope().first});
  };
  on(std::move(workers), keep_result, chunk);
  const Value y = tape.full(sizes_of(parts.front().value), 0);
  y.impl().origin = parts.front().value.impl().origin;
  for (const auto& [value, rows, first] : parts) {
    if (sizes_of(value) != sizes_of(y))
      fail(ErrorCode::kUsage, "on() expected results of equal size, got {} and {}", shape_text(y), shape_text(value));
    if (rows.replicas == 0) continue;
    if (rows.replicas > 1) device_->flush();  // as in on()
    const Math math{*device_, rows.replicas, tape.math.intra_op, tape.math.scratch};
    math.assign(Batch{tensor_of(y), {}}.replicas(first, rows.replicas).x, rows);
  }
  return y;
}

Variable World::register_buffer(const std::string& name, const Value& initial) {
  const bool on_server = initial.impl().tape->on_server;
  const Place place = on_server ? Place::kServer : Place::kWorkers;
  Tape& tape = checked_tape("register_buffer()", {initial}, &loop().tape(place));
  loop().register_object(
      fmt::format("the buffer \"{}\" of {} on the {}", name, shape_text(initial), on_server ? "server" : "workers"));
  // The server has one copy of the buffer, and each worker of this rank has its own.
  const auto copies = on_server ? 1 : membership_.workers_of_rank();
  TensorBuffer& buffer = loop().buffers.emplace_back(device_, copies, initial.batch(), initial.shape());
  // Include the buffer in checkpoints. The type of the argument selects the overload for the server or the workers.
  if (on_server)
    state_->add(name, buffer);
  else
    state_->add(name, buffer.view());
  if (!on_server && loop().program_code == TrainingLoop::ProgramCode::kConstructor) loop().own_state.add_buffer(name);
  const Variable variable(tape.shared_from_this(), buffer.view());
  variable.set(initial);
  return variable;
}

Tensor Variable::active_rows() const {
  tape_->check_open();
  return Batch{*rows_, {}}.replicas(tape_->scope().first, tape_->scope().replicas).x;
}

Value Variable::get() const {
  const Tensor rows = active_rows();
  return tape_->copy(rows, rows.batch, rows.shape);
}

void Variable::set(const Value& value) const {
  checked_tape("a buffer", {value}, tape_.get()).check_can_compute();
  tape_->check_may_change("setting a buffer");
  if (value.batch() != rows_->batch || value.shape() != rows_->shape)
    fail(ErrorCode::kUsage, "expected [{}, {}] for a buffer, got {}", rows_->batch, rows_->shape.text(),
         shape_text(value));
  tape_->math.assign(active_rows(), tensor_of(value));
  ++tape_->changes;
}

Metric World::add_metric(const std::string& name, Place place) {
  const std::set<std::string> log_fields{"cells", "iteration",         "iterations_per_second",
                                         "kind",  "seconds_simulated", "seconds_training"};
  if (name.empty() || name.size() > 100 || log_fields.contains(name))
    fail(ErrorCode::kUsage,
         "expected a metric's name of 1 to 100 bytes, and none of [{}], which logs use; got \"{:.100}\"",
         fmt::join(log_fields, ", "), name);
  loop().register_object(
      fmt::format("the metric \"{}\" on the {}", name, place == Place::kServer ? "server" : "workers"));
  if (place == Place::kWorkers) loop().note_outgoing(fmt::format("the metric \"{}\", to everybody", name));
  return {loop().tape(place).shared_from_this(), state_->add_metric(name, place)};
}

std::map<std::string, double> World::take_metrics() {
  loop().check_agreement("take_metrics()");
  return state_->take_metrics();
}

Value Metric::add(const Value& value) const {
  checked_tape("a metric", {value}, tape_.get()).check_can_compute();
  tape_->check_may_change("adding to a metric");
  if (tensor_of(value).size_per_replica() != 1)
    fail(ErrorCode::kUsage, "the metric \"{}\" expected one element, got {}; take its mean()", sums_->name,
         shape_text(value));
  tape_->math.add(View({sums_->sums.data() + tape_->scope().first, 1}, {1}), tensor_of(value));
  sums_->terms += tape_->math.replicas;
  return value;
}

}  // namespace agon
