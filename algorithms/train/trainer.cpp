#include "algorithms/train/trainer.h"

#include <spdlog/spdlog.h>
#include <algorithm>
#include <charconv>
#include <chrono>
#include <cmath>
#include <cstring>
#include <filesystem>
#include <nlohmann/json.hpp>
#include <set>

#include "algorithms/train/checkpoint.h"
#include "algorithms/train/fingerprint.h"
#include "algorithms/train/membership_manager.h"
#include "algorithms/train/plan.h"
#include "algorithms/train/run_evaluator.h"
#include "datasets/held_out.h"
#include "engine/io/files.h"

namespace agon {
namespace {

using Clock = std::chrono::steady_clock;

double seconds_since(Clock::time_point start) { return std::chrono::duration<double>(Clock::now() - start).count(); }

/// Adds the time of its life to a number of seconds.
class Stopwatch {
 public:
  explicit Stopwatch(double& seconds) : seconds_(seconds) {}
  ~Stopwatch() { seconds_ += seconds_since(start_); }
  Stopwatch(const Stopwatch&) = delete;
  Stopwatch& operator=(const Stopwatch&) = delete;

 private:
  double& seconds_;
  const Clock::time_point start_ = Clock::now();
};

}  // namespace

nlohmann::json Summary::to_json() const {
  nlohmann::json json = {{"iterations", iterations},
                         {"seconds_training", seconds_training},
                         {"seconds_evaluating", seconds_evaluating},
                         {"iterations_per_second", iterations_per_second},
                         {"seconds_simulated", seconds_simulated},
                         {"workers", workers},
                         {"parameters",
                          {{"generator", generator_parameters},
                           {"embedding", embedding_parameters},
                           {"discriminator", discriminator_parameters}}},
                         {"flops", flops_json(comm_stats, iterations)},
                         {"traffic", comm_stats.to_json()},
                         {"worker_bytes", comm_stats.busiest_worker_bytes()},
                         {"scores", scores_json ? *scores_json : nlohmann::json::object()},
                         {"weights_hash", weights_hash},
                         {"device", device},
                         {"events", agon::to_json(events)},
                         {"interrupted", interrupted}};
  if (best) json["best"] = *best;
  if (privacy) json["privacy"] = {{"epsilon", privacy->epsilon}, {"delta", privacy->delta}};
  return json;
}

struct Trainer::Impl {
  Impl(const Settings& settings, const DataSource& data, std::shared_ptr<Communicator> processes)
      : settings(settings),
        data(data),
        context(settings, data, std::move(processes)),
        fingerprint(run_fingerprint(settings, context, data)),
        algorithm(make_algorithm(context)),
        run_evaluator(this->settings, this->data, context, *algorithm),
        membership(settings, context, *algorithm,
                   [this](const Event& event) {
                     for (auto& observer : observers) observer->happened(event);
                   }),
        iterations(iterations_of(settings)),
        evaluate_every(settings.integer("run.evaluate_every", 0)),
        log_every(settings.integer("run.log_every", 0)),
        sample_every(settings.integer("run.sample_every", 0)),
        checkpoint_every(settings.integer("run.checkpoint_every", 0)),
        keep_checkpoints(settings.integer("run.keep_checkpoints", 1)) {
    if (data.test && !data.sites) check_alike(data.train, data.train.name(), *data.test, data.test->name());
    // Each process derives from its data when it swaps models: with other data they would wait for each other.
    if (const std::string first = world().processes().broadcast(fingerprint); first != fingerprint)
      fail(ErrorCode::kData, "process {} does not see the same data and settings as the first one: {}",
           world().processes().rank(), fingerprint_difference(first, fingerprint));
    check_same_settings();
    if (context.privacy()) dry_run(settings, shape_of(data));
  }

  /// All processes decide by these, but for what belongs to a machine.
  void check_same_settings() {
    static const std::set<std::string> own = {"run.device", "run.threads", "run.plugins",    "run.keep_checkpoints",
                                              "data.path",  "data.sites",  "eval.extractor", "generator.init_from"};
    if (world().processes().size() == 1) return;
    Settings first = settings;
    first.read_toml(world().processes().broadcast(settings.to_toml()), "the first process");
    for (const Settings::Option& option : settings.options())
      if (!own.contains(option.key) && first.raw(option.key) != settings.raw(option.key))
        fail(ErrorCode::kUsage, "{} is {} in process {}, but {} in the first one; give all the same settings",
             option.key, settings.raw(option.key).dump(), world().processes().rank(), first.raw(option.key).dump());
  }

  World& world() { return context.world(); }
  /// Workers of sites begin again with copies of others' models, unless there are fewer discriminators than workers.
  bool can_get_copies() {
    const char* key = "algorithm.discriminators";
    return data.sites && world().is_distributed() && !(settings.has(key) && settings.integer(key) > 0);
  }

  // ---- From the first iteration to the last -------------------------------------------------------------------------

  Summary run(const std::atomic<bool>& stop) {
    begin();
    while (!finish(stop)) {  // a process was lost
      membership.drop_lost_workers(
          last_checkpoint.empty() ? "" : "; go on from the last checkpoint with --resume: " + last_checkpoint);
      if (DpSgd* privacy = context.privacy()) {  // some may have been ahead, and make steps again
        privacy->set_replayed_iterations(privacy->replayed_iterations() + Communicator::kMaxLead);
        account(charged);
      }
      saved = sampled = false, last_evaluation = -1;  // or some would do again what others had begun
      if (data.sites) last_saved = {};  // if all others are lost, too, the next checkpoint tells who may stay away
      training.emplace(seconds);
    }
    result.summary.interrupted = unfinished();
    if (world().is_server()) {
      const Generator& generator = run_evaluator.show(std::move(result.generators));
      for (auto& observer : observers) observer->finished(result.summary, generator);
    }
    return result.summary;
  }

  /// Reads generator.init_from, where the server is.
  void open_start() {
    const std::string path = settings.text("generator.init_from");
    if (!path.empty() && world().is_server() && !start) start = read_generator(path, context.gan().generator);
  }
  /// All generators get the weights of that one.
  void begin_from_start() {
    if (!world().processes().broadcast(int64_t{!settings.text("generator.init_from").empty()})) return;
    open_start();
    const Network& network = *context.gan().generator.network;
    std::vector<float> all(network.parameters() + network.state());
    if (start)
      std::copy(start->state.begin(), start->state.end(),
                std::copy(start->weights.begin(), start->weights.end(), all.begin()));
    const std::string bytes =
        world().processes().broadcast(std::string(reinterpret_cast<char*>(all.data()), all.size() * sizeof(float)));
    std::memcpy(all.data(), bytes.data(), std::min(bytes.size(), all.size() * sizeof(float)));
    const std::span<const float> weights = std::span(all).first(network.parameters()),
                                 state = std::span(all).subspan(weights.size());
    for (const auto& [name, model] : context.state().models())
      for (int64_t r = 0; model->shared_network() == context.gan().generator.network && r < model->replicas(); ++r)
        model->set_replica(r, weights, state);
  }

  void begin() {
    set_progress_counter(world().iteration());
    if (!resumed && world().iteration() == 0) begin_from_start();
    if (resumed) membership.resume(bare, can_get_copies());
    logged_seconds = seconds, logged_iteration = world().iteration();
    saved = world().iteration() > 0;  // a run that goes on has its checkpoint
    if (DpSgd* privacy = context.privacy()) {
      const std::string file = charged_file();
      const int64_t made = world().iteration();
      const int64_t count = file.empty() ? made : read_charged(file, made, privacy->fingerprint());
      privacy->set_replayed_iterations(world().processes().broadcast(count - made));
    }
    // Training data decide, and those of sites are not here.
    if (algorithm->needs_evaluator() && !data.sites) {
      const Stopwatch watch(seconds_evaluating);
      algorithm->set_evaluator(run_evaluator.evaluator());
    }
    training.emplace(seconds);
  }

  /// Trains until the last iteration, or until `stop` is set, and concludes. False if a process was lost meanwhile.
  bool finish(const std::atomic<bool>& stop) {
    try {
      while (unfinished()) {
        enum Wish : uint8_t { kGoOn, kSave, kStop };  // the largest wish of all processes counts
        const uint8_t own = stop ? kStop : checkpoint_is_overdue() ? kSave : kGoOn;
        uint8_t wish = world().processes().sync_control(world().iteration(), own);
        if (const std::vector<int> back = world().processes().rejoined_ranks(); !back.empty())
          apart([&] {
            membership.admit(back);
            if (DpSgd* privacy = context.privacy())
              privacy->set_replayed_iterations(world().processes().broadcast(privacy->replayed_iterations()));
            wish = static_cast<uint8_t>(world().processes().broadcast(wish));
            saved = sampled = false;
          });
        if (wish == kStop) break;
        if (wish == kSave) apart([&] { checkpoint(); });
        iterate();
        report();
      }
      apart([&] {
        conclude();
        account(world().iteration());
        set_progress_counter(-1);  // a large generator is written once more
        result = present_result();
        membership.compare_records();
        world().processes().final_barrier();
      });
      training.reset();
      return true;
    } catch (const ProcessFailure&) {
      training.reset();
      set_progress_counter(world().iteration());
      return false;
    }
  }

  bool unfinished() { return world().iteration() < iterations && world().membership().size() > 0; }
  bool due(int64_t every) { return every > 0 && world().iteration() % every == 0; }

  /// Does something that is no training, while the clock of training stands still.
  template <class Work>
  void apart(Work work) {
    context.device()->synchronize();
    training.reset();
    work();
    training.emplace(seconds);
  }

  /// Where a private run says how many iterations it has made, or is about to make; "" if nobody has to.
  std::string charged_file() const {
    return context.privacy() && context.world().is_server() && !checkpoint_folder.empty()
               ? checkpoint_folder + "/charged-iterations"
               : "";
  }
  /// How many were charged by those who made the first `iteration` ones.
  static int64_t read_charged(const std::string& file, int64_t iteration, const std::string& terms) {
    const bool there = std::filesystem::exists(file);
    if (!there && iteration == 0) return 0;
    const std::string text = there ? read_text(file) : "";
    int64_t count = -1;
    const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), count);
    const std::string were = text.substr(static_cast<size_t>(end - text.data()));
    if (count >= iteration && were.starts_with(" privacy.noise_multiplier ") && were != " " + terms)
      fail(ErrorCode::kUsage,
           "{} iterations were made in {} with{}, but this run has {}; what they have told of the data remains told: "
           "give the same settings, or begin in another folder",
           count, file, were, terms);
    if (error != std::errc() || were != " " + terms || count < iteration)
      fail(
          ErrorCode::kData,
          "{} is {}, expected a number of iterations, at least {}: without it the run would claim more privacy than it "
          "gives; bring the file back",
          file, there ? "damaged" : "missing", iteration);
    return count;
  }
  /// Charges iterations before they are made: if the run is killed and makes them again, they count twice.
  void account(int64_t until) {
    charged = until;
    const std::string file = charged_file();
    if (file.empty()) return;
    make_folder(checkpoint_folder);
    write_atomically(
        file, fmt::format("{} {}", until + context.privacy()->replayed_iterations(), context.privacy()->fingerprint()));
  }

  void iterate() {
    const int64_t until =
        world().iteration() + (world().is_distributed() ? Communicator::kMaxLead + 2 : 0);  // of who is ahead
    if (context.privacy() && until >= charged)
      apart([&] {
        constexpr double kSeconds = 10, kLimit = 100;
        const double made = static_cast<double>(world().iteration());
        account(until + static_cast<int64_t>(std::clamp(kSeconds * made / (seconds + 1e-3), 1.0, kLimit)));
      });
    world().next_iteration();
    algorithm->run_iteration();
    context.device()->flush();
    world().trace().finish(world().membership().alive());
    membership.apply_schedule();
    saved = sampled = false;
    set_progress_counter(world().iteration());
  }

  /// Whatever is due after this iteration.
  void report() {
    const bool logs = due(log_every) || world().iteration() == iterations;
    if (!logs && !due(evaluate_every) && !due(sample_every) && !due(checkpoint_every)) return;
    if (world().is_distributed())
      world().processes().barrier();  // a server without workers is ahead; its time is theirs
    if (logs) apart([&] { log(); });
    if (due(evaluate_every)) apart([&] { evaluate(); });
    if (due(sample_every)) apart([&] { draw(); });
    if (due(checkpoint_every)) apart([&] { checkpoint(); });
  }

  /// What has not been done after the last iteration.
  void conclude() {
    if (!saved) checkpoint();
    if (!unfinished() && evaluate_every > 0 && last_evaluation != world().iteration()) {
      evaluate();
      checkpoint();  // with what the scores have decided: the mixture that the run has made, and its best generator
    }
    if (!sampled) draw();
  }

  // ---- What is due --------------------------------------------------------------------------------------------------

  void log() {
    const int64_t i = world().iteration();
    LogRecord record{.iteration = i,
                     .iterations = iterations,
                     .seconds_training = seconds,
                     .seconds_simulated = world().trace().clock().seconds(),
                     .losses = context.state().take_losses(),
                     .privacy = spent()};
    const bool d_is_finite = std::isfinite(record.losses.discriminator.value_or(0));
    if (!d_is_finite || !std::isfinite(record.losses.generator.value_or(0)))
      fail(ErrorCode::kRun, "the {} loss is not a number any more at iteration {}; a lower learning rate may help{}",
           d_is_finite ? "generator's" : "discriminator's", i,
           last_checkpoint.empty() ? "" : ", and the last good checkpoint is " + last_checkpoint);
    const double since = seconds - logged_seconds;
    record.iterations_per_second = since > 0 ? static_cast<double>(i - logged_iteration) / since : 0;
    record.seconds_left =
        record.iterations_per_second > 0 ? static_cast<double>(iterations - i) / record.iterations_per_second : 0;
    logged_seconds = seconds, logged_iteration = i;
    for (auto& observer : observers) observer->logged(record);
  }

  void evaluate() {
    last_evaluation = world().iteration();
    const Stopwatch watch(seconds_evaluating);
    scores = run_evaluator.evaluate(observers);
    if (!scores) return;
    scores_json = std::make_shared<const nlohmann::json>(scores->complete_json());
    for (auto& observer : observers) observer->evaluated(world().iteration(), seconds, *scores);
  }

  void draw() {
    sampled = true;
    run_evaluator.draw(observers);
  }

  /// A run that is stopped in the middle of a long iteration loses all since its last checkpoint. That should be little
  /// more than a minute, and saving should cost no more than a thirtieth of the time.
  bool checkpoint_is_overdue() const {
    return context.world().is_server() && !checkpoint_folder.empty() &&
           seconds_since(last_saved) > std::max(60.0, 30 * seconds_saving);
  }

  void set_progress_counter(int64_t made) {
    if (progress) *progress = made;
  }

  void checkpoint() {
    saved = true;
    if (checkpoint_folder.empty()) return;
    set_progress_counter(-1);
    if (world().is_distributed())
      world().processes().barrier();  // a server without workers may be some iterations ahead
    const Clock::time_point start = Clock::now();
    for (auto& observer : observers) observer->saving();
    nlohmann::json trainer = {{"seconds_training", seconds},
                              {"seconds_evaluating", seconds_evaluating},
                              {"events", to_json(membership.events())},
                              {"scores", *scores_json},
                              {"ranked_first", run_evaluator.ranked_first}};
    if (const auto& best = run_evaluator.best)
      trainer["best"] = {{"worth", best->selection_metric}, {"record", *best->record}};
    try {
      last_checkpoint =
          write_checkpoint(checkpoint_folder, context, {fingerprint, trainer, last_checkpoint}, keep_checkpoints);
    } catch (const ProcessFailure&) {
      throw;
    } catch (const Error&) {
      for (auto& observer : observers) observer->saving();  // who may know why: somebody has moved the folder
      throw;
    }
    Result so_far = present_result();
    if (world().is_server()) {
      so_far.summary.interrupted = true;  // unless it goes on
      const Generator& generator = run_evaluator.show(std::move(so_far.generators));
      for (auto& observer : observers) observer->checkpointed(so_far.summary, generator);
      last_saved = Clock::now(), seconds_saving = seconds_since(start);
    }
    if (world().is_distributed()) world().processes().barrier();  // the others know that it is written
    set_progress_counter(world().iteration());
  }

  /// What a checkpoint is read into.
  CheckpointTarget restoring() {
    return {context, fingerprint,
            [this](const nlohmann::json& trainer) {
              seconds = trainer.at("seconds_training").get<double>();
              seconds_evaluating = trainer.at("seconds_evaluating").get<double>();
              scores_json = std::make_shared<const nlohmann::json>(trainer.value("scores", nlohmann::json::object()));
              run_evaluator.ranked_first = trainer.value("ranked_first", int64_t{-1});
              run_evaluator.best.reset();
              if (const auto best = trainer.find("best"); best != trainer.end())
                run_evaluator.best = {best->at("worth").get<std::pair<double, double>>(),
                                      std::make_shared<const nlohmann::json>(best->at("record"))};
              membership.restore(events_from_json(trainer.at("events")));
            },
            can_get_copies() ? &bare : nullptr};
  }

  // ---- What has come out --------------------------------------------------------------------------------------------

  std::optional<DpSgd::Spent> spent() const {
    return context.privacy() ? std::optional(context.privacy()->spent()) : std::nullopt;
  }

  struct Result {
    Summary summary;
    std::vector<GeneratorShare> generators;
  };

  /// At the server; the other processes lend their generators.
  Result present_result() {
    const GeneratorWeights first = algorithm->generator(0);
    for (float w : first.weights)
      if (!std::isfinite(w))
        fail(ErrorCode::kRun,
             "the generator's weights are not numbers any more after {} iterations; a lower learning rate may help",
             world().iteration());
    const GanConfig& gan = context.gan();
    const int64_t tables = gan.generator.network->table_parameters();
    std::vector<GeneratorShare> generators = run_evaluator.made();  // apart: if it throws, g++ 12 destroys texts twice
    return {{.iterations = world().iteration(),
             .seconds_training = seconds,
             .iterations_per_second = seconds > 0 ? static_cast<double>(world().iteration() - came) / seconds : 0,
             .seconds_evaluating = seconds_evaluating,
             .seconds_simulated = world().trace().clock().seconds(),
             .workers = gan.workers,
             .generator_parameters = gan.generator.network->parameters() - tables,
             .embedding_parameters = tables,
             .discriminator_parameters = gan.discriminator->parameters(),
             .comm_stats = world().comm_stats(),
             .first_exchange = first_exchange(),
             .scores = scores,
             .scores_json = scores_json,
             .best = run_evaluator.best ? run_evaluator.best->record : nullptr,
             .weights_hash = weights_hash(first),
             .device = fmt::format("{}: {}", context.device()->name(), context.device()->description()),
             .events = membership.events(),
             .privacy = spent()},
            std::move(generators)};
  }

  /// If nobody has sent anything: when workers will, other than alone.
  int64_t first_exchange() {
    const int64_t period = world().trace().longest_period();
    const bool silent = world().comm_stats().busiest_worker_bytes() == 0 && world().membership().size() > 1;
    return silent ? period : 0;
  }

  const Settings settings;
  const DataSource data;
  TrainContext context;
  const std::string fingerprint;
  std::unique_ptr<Algorithm> algorithm;
  std::vector<std::shared_ptr<Observer>> observers;
  RunEvaluator run_evaluator;
  MembershipManager membership;
  int64_t charged = 0;  // of a private run: the iteration until which its file charges
  const int64_t iterations, evaluate_every, log_every, sample_every, checkpoint_every, keep_checkpoints;
  std::string checkpoint_folder, last_checkpoint;
  std::atomic<int64_t>* progress = nullptr;
  Clock::time_point last_saved = Clock::now();
  double seconds_saving = 0;          // the last checkpoint
  std::optional<Stopwatch> training;  // while it goes on
  double seconds = 0;                 // of training
  double seconds_evaluating = 0;
  double logged_seconds = 0;
  int64_t logged_iteration = 0;
  int64_t came = 0;  // this process, after so many iterations of the others
  bool resumed = false;
  std::optional<GeneratorWeights> start;  // see open_start()
  std::vector<int64_t> bare;              // see CheckpointTarget
  std::optional<Scores> scores;
  std::shared_ptr<const nlohmann::json> scores_json =
      std::make_shared<const nlohmann::json>(nlohmann::json::object());  // see Summary
  int64_t last_evaluation = -1;
  bool saved = false, sampled = false;  // since the latest iteration
  Result result;                        // in the end
};

Trainer::Trainer(const Settings& settings, const DataSource& data, std::shared_ptr<Communicator> processes)
    : impl_(std::make_unique<Impl>(settings, data, std::move(processes))) {}
Trainer::~Trainer() = default;

void Trainer::set_checkpoint_folder(const std::string& folder) {
  impl_->checkpoint_folder = impl_->run_evaluator.extractor_folder = folder;
}
void Trainer::set_extractor_callback(ExtractorWatch watch) { impl_->run_evaluator.extractor_watch = std::move(watch); }
void Trainer::open_input_files(bool resumes) {
  if (impl_->evaluate_every > 0 && impl_->world().is_server()) {
    check_scorable(impl_->settings, impl_->data);
    const std::string choice = impl_->settings.text("eval.extractor");
    if (choice != "auto" && choice != "none") impl_->run_evaluator.evaluator();
  }
  if (!resumes) impl_->open_start();
}
void Trainer::set_progress_counter(std::atomic<int64_t>& progress) { impl_->progress = &progress; }
void Trainer::add_observer(std::shared_ptr<Observer> observer) { impl_->observers.push_back(std::move(observer)); }

void Trainer::rejoin_at(int64_t iteration) {
  impl_->world().rng().set_iteration(iteration);
  impl_->came = iteration;
}

bool Trainer::resume() {
  std::vector<std::string> damaged;
  impl_->last_checkpoint = read_newest_checkpoint(impl_->checkpoint_folder, impl_->restoring(), damaged);
  impl_->resumed = !impl_->last_checkpoint.empty();
  for (const std::string& reason : damaged) spdlog::warn("passed over a damaged checkpoint: {}", reason);
  return impl_->resumed;
}

void Trainer::resume_from(const std::string& checkpoint) {
  std::vector<std::string> damaged;
  impl_->resumed = read_checkpoint(checkpoint, impl_->restoring(), damaged);
  if (!impl_->resumed) fail(ErrorCode::kData, "{}", damaged.front());
}

Summary Trainer::run(const std::atomic<bool>& stop) {
  for (auto& observer : impl_->observers) observer->started(*this);
  return impl_->run(stop);
}

const Settings& Trainer::settings() const { return impl_->context.settings(); }
const DataSource& Trainer::data() const { return impl_->data; }
Algorithm& Trainer::algorithm() { return *impl_->algorithm; }
TrainContext& Trainer::context() { return impl_->context; }
const TrainContext& Trainer::context() const { return impl_->context; }
int64_t Trainer::iteration() const { return impl_->context.world().iteration(); }
double Trainer::seconds_simulated() const { return impl_->world().trace().clock().seconds(); }

Generator Trainer::generator() const {
  Generator generator(impl_->context.device(), impl_->context.gan().generator);
  generator.set(impl_->run_evaluator.made());
  return generator;
}

}  // namespace agon
