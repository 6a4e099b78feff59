#include "algorithms/train/trainer.h"

#include <algorithm>
#include <nlohmann/json.hpp>
#include <optional>
#include <ranges>
#include <set>
#include <utility>
#include <vector>

#include "algorithms/core/options.h"
#include "algorithms/core/registry.h"
#include "algorithms/settings/complete_settings.h"
#include "algorithms/train/checkpointer.h"
#include "algorithms/train/deadline.h"
#include "algorithms/train/fingerprint.h"
#include "algorithms/train/membership_manager.h"
#include "algorithms/train/participation.h"
#include "algorithms/train/plan.h"
#include "algorithms/train/progress_logger.h"
#include "algorithms/train/run_outputs.h"
#include "algorithms/train/stopwatch.h"
#include "datasets/held_out.h"
#include "engine/comm/transport.h"
#include "engine/distributed/training_loop.h"
#include "engine/nn/graph/self_check.h"
#include "kernels/runtime/log.h"

namespace agon {

// Every rank runs this code. Most steps contain collectives, so they must happen in the same order on all ranks.
struct Trainer::Impl {
  /// Lists what a rank can request between two iterations, by rising priority.
  enum ControlRequest : uint8_t { kContinue, kSave, kStop };

  /// Holds what the caller has given to the Trainer, so that a rollback can give it to the next Impl.
  struct Inputs {
    std::shared_ptr<Communicator> processes;
    std::string checkpoint_folder = {};
    std::string resumed_from = {};  ///< Argument of resume_from().
    ExtractorCallback extractor_callback = {};
    std::atomic<int64_t>* progress_counter = nullptr;
  };

  /// Builds the run from complete settings.
  Impl(const Settings& run_settings, const DataSource& run_data, const std::shared_ptr<Communicator>& ranks,
       bool rolls_back = false)
      : inputs{ranks},
        rolled_back(rolls_back),
        settings(run_settings),
        data(run_data),
        context(settings, data, ranks),
        program(make_algorithm(context)),
        fingerprint(run_fingerprint(settings, context, data)),
        outputs(context, *program, data, observers),
        run(context.config().run),
        checkpointer(context, observers, fingerprint, run.keep_checkpoints),
        membership(settings, context, *program, observers, checkpointer, rolls_back),
        progress(context, *program, observers) {
    context.schedule() = RunSchedule(iterations_of(settings), run.rescheduled);
    if (data.test && !data.sites) check_alike(data.train, data.train.name(), *data.test, data.test->name());
    // Run the self-check once for each network.
    std::set<const Network*> checked;
    std::vector<BatchedModel*> models{std::from_range, context.state().models() | std::views::values};
    for (const Model& model : context.world().loop().models)
      if (!model.impl().holders.empty()) models.push_back(&model.batched());
    for (BatchedModel* model : models)
      if (!rolls_back && model->capacity() > 0 && checked.insert(&model->network()).second) self_check(*model);
    check_fingerprints_agree(processes(), fingerprint);
    // Sites in other processes have their settings from the server, which keeps its own keys to itself.
    if (!rolls_back && (!data.sites || !context.config().data.sites.empty()))
      check_settings_agree(processes(), settings);
  }

  // ---- The loop -----------------------------------------------------------------------------------------------------

  /// Runs the next iteration and the actions that follow it. Returns false if there is none, or if a rank stops.
  bool step(bool stop) {
    if (iteration() >= deadline_check) keep_deadline();
    if (!unfinished() || !handle_requests(stop)) return false;
    run_iteration();
    run_periodic_actions();
    return true;
  }

  /// Runs `action`, and returns true if it completes. If a process fails meanwhile, removes that process's workers and
  /// returns false. With an asynchronous transport (NCCL), rethrows the ProcessFailure instead.
  bool attempt(const std::function<void()>& action) {
    try {
      action();
      return true;
    } catch (const ProcessFailure&) {
      if (transport().is_asynchronous()) throw;  // The Trainer rolls back.
      recover();
      return false;
    } catch (const Error&) {
      transport().check_failures();  // Undelivered buffers cause errors of their own, such as invalid labels.
      throw;
    }
  }

  /// Prepares the first iteration of a new, resumed or rejoined run.
  void begin() {
    progress.publish_iteration();
    if (!resumed && iteration() == 0) {
      checkpointer.check_room();
      outputs.initialize();
    }
    if (rolled_back)
      membership.roll_back(workers_without_state);
    else if (resumed)
      membership.resume(workers_without_state, sites_can_rejoin());
    progress.begin_interval(training_time.seconds());
    saved = iteration() > 0;  // A resumed run already has this checkpoint.
    outputs.begin();
    const RunSchedule& schedule = context.schedule();
    const bool has_fixed_end = schedule.longest_after(schedule.last()) == 0;  // as a finished run has recorded it
    if (iteration() == 0 && context.world().is_server() && has_fixed_end)
      log_info("repeating the {} iterations in run.rescheduled, without a deadline; remove that key to get one",
               schedule.last());

    elapsed_time.start();
    training_time.start();
  }

  /// Agrees with the other ranks on what happens before the next iteration, and does it. Returns false to stop.
  bool handle_requests(bool stop) {
    ControlRequest local_request = kContinue;
    if (stop)
      local_request = kStop;
    else if (checkpointer.is_overdue())
      local_request = kSave;
    uint8_t request = processes().sync_control(iteration(), local_request);
    if (const std::vector<int> ranks = processes().rejoined_ranks(); !ranks.empty())
      untimed([&] {
        membership.readmit(ranks);
        // The ranks that are back have missed the request, the schedule, and this iteration's checkpoint and samples.
        request = static_cast<uint8_t>(processes().broadcast(request));
        keep_deadline();
        saved = sampled = false;
      });
    if (request == kSave) untimed([&] { save_checkpoint(); });
    return request != kStop;
  }

  /// Shortens or lengthens the run so that it ends after run.minutes. Rank 0 decides by its own clock, and broadcasts
  /// the new schedule and the iteration of the next check. Collective.
  void keep_deadline() {
    if (run.minutes == 0) return;
    synchronize();
    if (context.world().is_server()) fit_schedule_to_deadline();
    broadcast_schedule();
    const int64_t last = context.schedule().last();
    const bool is_cut_below_half = 2 * last < iterations_of(settings);
    if (iteration() == last && is_cut_below_half)
      log_warning("warning: the deadline has cut the run from {} to {} iterations, so the generator may be poor",
                  iterations_of(settings), last);
  }

  /// Moves the end of the schedule according to the speed so far, and sets deadline_check. Rank 0 only.
  void fit_schedule_to_deadline() {
    RunSchedule& schedule = context.schedule();
    const std::string changes_before = schedule.text();
    for (Stopwatch* watch : {&elapsed_time, &training_time}) watch->start();  // Brings seconds() up to date.
    deadline_check = deadline.update(schedule, iteration(), elapsed_time.seconds(), training_time.seconds(),
                                     program->min_iterations(/*turns=*/1));
    deadline_check = std::min(deadline_check, schedule.last());
    // Fix the end once it is reached, so that a resumed or repeated run is not lengthened.
    if (iteration() == schedule.last() && schedule.longest_after(iteration()) > 0)
      schedule.end_at(iteration(), iteration());
    const bool is_first_cut = changes_before.empty() && schedule.last() < iterations_of(settings);
    if (is_first_cut)
      log_info("the run would overrun its {:g} minutes; shortening it from {} to about {} iterations", run.minutes,
               iterations_of(settings), schedule.last());
    if (schedule.text() != changes_before)
      for (const auto& observer : observers) observer->on_reschedule(rescheduled_settings());
  }

  /// Gives all ranks the schedule and the deadline_check of rank 0. Collective.
  void broadcast_schedule() {
    RunSchedule& schedule = context.schedule();
    // The new schedule must not move this rank backward. After a failure, which resets deadline_check to 0, that is
    // allowed, because a change may have been lost.
    const int64_t reached = deadline_check > 0 ? schedule.position(iteration()) : 0;
    schedule = RunSchedule(iterations_of(settings), processes().broadcast(schedule.text()));
    if (schedule.position(iteration()) < reached)
      throw InvalidState(fmt::format("the server has turned the schedule back in iteration {}", iteration()));
    deadline_check = std::max<int64_t>(1, processes().broadcast(deadline_check));
  }

  Settings rescheduled_settings() const {
    Settings result = settings;
    result.set(fmt::format("run.rescheduled=\"{}\"", context.schedule().text()));
    return result;
  }

  void run_iteration() {
    context.world().next_iteration();
    program->run_iteration();
    context.device()->flush();
    context.trace().finish(context.membership().alive());
    membership.apply_schedule();
    membership.report_incidents();
    saved = sampled = false;
    progress.publish_iteration();
  }

  /// Logs, evaluates, writes samples and saves a checkpoint, each if it is due after this iteration.
  void run_periodic_actions() {
    const bool logs = due(run.log_every) || iteration() == context.schedule().last();
    if (!logs && !due(run.evaluate_every) && !due(run.sample_every) && !due(run.checkpoint_every)) return;
    // A server without workers runs ahead of them, and waiting for them counts as training time. After the barrier,
    // every rank has received all its messages, so nothing that is logged or saved depends on an undelivered message.
    synchronize();
    if (context.world().is_distributed()) processes().barrier();
    if (logs) untimed([&] { progress.log(training_time.seconds(), checkpointer.latest()); });
    if (due(run.evaluate_every)) untimed([&] { evaluate(); });
    if (due(run.sample_every)) untimed([&] { write_samples(); });
    if (due(run.checkpoint_every)) untimed([&] { save_checkpoint(); });
    // The other ranks wait for rank 0 here, and not in a queued transfer, which has a deadline.
    if (transport().is_asynchronous()) untimed([&] { processes().barrier(); });
  }

  /// Ends the run, and returns its result. Saves a checkpoint, evaluates and writes samples, unless that was already
  /// done after the last iteration, and checks the final generator for collapse.
  RunResult finish() {
    pause_timing();
    if (!saved) save_checkpoint();
    if (!unfinished() && run.evaluate_every > 0 && evaluated_at != iteration()) {
      evaluate();
      save_checkpoint();  // Stores what the evaluation has selected: the top mixture and the best generator.
    }
    if (!sampled) write_samples();
    progress.publish_saving();  // Observers will write the generator, which may be large.
    RunResult result = gather_result();
    // Sites check the final generator on their own images. Rank 0 keeps the result in case all of them fail meanwhile.
    if (data.sites && context.world().is_server() && !unfinished()) unchecked = result;
    if (data.sites && context.world().is_distributed()) outputs.broadcast(result);
    if (!unfinished()) outputs.diagnose(result);
    membership.report_incidents();
    membership.check_consistency();
    processes().final_barrier();
    return result;
  }

  /// Continues without the workers of the processes that have failed.
  void recover() {
    training_time.stop();
    progress.publish_iteration();
    membership.remove_failed_workers(checkpointer.latest());
    // The ranks were interrupted at different points, so all of them must repeat these actions.
    saved = sampled = false;
    deadline_check = 0;
    evaluated_at = -1;
    // If the remaining sites fail too, the next checkpoint tells which sites a resumed run can do without.
    if (data.sites) checkpointer.make_overdue();
    training_time.start();
  }

  // ---- Actions between iterations -----------------------------------------------------------------------------------

  void evaluate() {
    evaluated_at = iteration();
    outputs.evaluate(training_time.seconds());
  }

  void write_samples() {
    sampled = true;
    outputs.write_samples();
  }

  void save_checkpoint() {
    saved = true;
    if (!checkpointer.enabled()) return;
    progress.publish_saving();
    membership.report_incidents();
    nlohmann::json state = {{"seconds_training", training_time.seconds()}, {"events", to_json(membership.events())}};
    outputs.save_state(state);
    checkpointer.save(state, [&] {
      RunResult result = gather_result();
      result.summary.interrupted = true;  // This is the result if the run never continues.
      if (context.world().is_server()) notify(&Observer::on_checkpoint, result);
    });
    progress.publish_iteration();
  }

  /// Returns the callbacks that check whether a checkpoint belongs to this run, and that restore the trainer's state.
  CheckpointTarget checkpoint_target() {
    const auto load_state = [this](const UntrustedJson& state) {
      training_time.set_seconds(state.at("seconds_training").number(0, 1e12));
      outputs.load_state(state);
      elapsed_time.set_seconds(training_time.seconds() + state.at("seconds_evaluating").number(0, 1e12));
      membership.set_events(events_from_json(state.at("events"), context.workload().workers));
    };
    const auto mismatch = [this](const std::string& stored) -> std::string {
      // The batch size may change on resume, unless there are per-worker buffers, whose size depends on it.
      if (context.state().rows().empty() ? is_resumable(stored, fingerprint) : stored == fingerprint) return "";
      return fingerprint_difference(stored, fingerprint) + changed_data_advice(stored, fingerprint);
    };
    return {context.world(), mismatch, load_state, sites_can_rejoin() ? &workers_without_state : nullptr,
            context.is_site()};
  }

  RunResult gather_result() {
    RunResult result = outputs.gather();
    const double seconds = training_time.seconds();
    result.summary.seconds_training = seconds;
    if (seconds > 0) result.summary.iterations_per_second = static_cast<double>(iteration() - rejoined_at) / seconds;
    membership.report_incidents();
    result.summary.events = membership.events();
    add_participation(context, *program, data, result.summary);
    return result;
  }

  /// Passes a result to the observers. Moves its weights out.
  void notify(void (Observer::*callback)(const Summary&, const TrainedModels&), RunResult& result) {
    const TrainedModels models = outputs.models(result);
    for (const auto& observer : observers) ((*observer).*callback)(result.summary, models);
  }

  // ---- Helpers ------------------------------------------------------------------------------------------------------

  Communicator& processes() const { return context.world().processes(); }
  Transport& transport() const { return context.world().transport(); }
  int64_t iteration() const { return context.world().iteration(); }
  bool unfinished() const { return iteration() < context.schedule().last() && membership.can_continue(); }
  bool due(int64_t interval) const { return interval > 0 && iteration() % interval == 0; }
  /// Returns whether a site that has lost its models can continue with copies of another site's.
  bool sites_can_rejoin() const {
    return data.sites && context.world().is_distributed() && context.state().allows_rejoin();
  }

  /// Waits for the device, and throws if one of its transfers has failed.
  void synchronize() {
    context.device()->synchronize();
    transport().check_failures();
  }
  void pause_timing() {
    synchronize();
    training_time.stop();
  }
  /// Runs `action` without counting it as training time.
  template <class Action>
  void untimed(Action action) {
    pause_timing();
    action();
    training_time.start();
  }

  // The run.
  Inputs inputs;
  const bool rolled_back;  // This Impl replaces one that a process failure has interrupted.
  const Settings settings;
  const DataSource data;
  TrainContext context;
  const std::unique_ptr<Program> program;
  const std::string fingerprint;
  Observers observers;
  RunOutputs outputs;
  const RunConfig::Run& run;

  // The actions around the algorithm.
  Checkpointer checkpointer;
  MembershipManager membership;
  ProgressLogger progress;
  Stopwatch training_time;
  Stopwatch elapsed_time;  // Includes the actions between iterations.
  Deadline deadline{60 * run.minutes};
  int64_t deadline_check = 0;          // Iteration after which keep_deadline() is due.
  std::optional<RunResult> unchecked;  // The result of a finished run, in case no site survives the final check.

  // How this rank entered the run.
  bool resumed = false;
  bool has_begun = false;
  std::vector<int64_t> workers_without_state;  // See CheckpointTarget.
  int64_t rejoined_at = 0;                     // Iterations that the run had completed without this rank.

  // What has been done for the current iteration.
  bool saved = false;
  bool sampled = false;
  int64_t evaluated_at = -1;
};

Trainer::Trainer(const Settings& settings, const DataSource& data, const std::shared_ptr<Communicator>& processes) {
  const DataShape shape = shape_of(data);
  const Settings complete = is_complete(settings, shape) ? settings : complete_settings(settings, shape, *processes);
  if (needs_auto_config(settings)) warn_about_memory(complete, shape, *processes);
  impl_ = std::make_unique<Impl>(complete, data, processes);
}
Trainer::~Trainer() = default;

void Trainer::add_observer(std::shared_ptr<Observer> observer) { impl_->observers.push_back(std::move(observer)); }

void Trainer::set_checkpoint_folder(const std::string& folder) {
  impl_->inputs.checkpoint_folder = folder;
  impl_->checkpointer.set_folder(folder);
  impl_->outputs.set_extractor_output(folder, impl_->inputs.extractor_callback);
}

void Trainer::set_extractor_callback(ExtractorCallback callback) {
  impl_->inputs.extractor_callback = std::move(callback);
  impl_->outputs.set_extractor_output(impl_->inputs.checkpoint_folder, impl_->inputs.extractor_callback);
}

void Trainer::set_progress_counter(std::atomic<int64_t>& counter) {
  impl_->inputs.progress_counter = &counter;
  impl_->progress.set_counter(counter);
}

void Trainer::open_input_files(bool resumes) { impl_->outputs.check_inputs(resumes); }

bool Trainer::resume() {
  impl_->has_begun = false;
  impl_->resumed = impl_->checkpointer.load_latest(impl_->checkpoint_target());
  return impl_->resumed;
}

void Trainer::resume_from(const std::string& checkpoint) {
  impl_->has_begun = false;
  Checkpointer::load(checkpoint, impl_->checkpoint_target());
  impl_->inputs.resumed_from = checkpoint;
  impl_->resumed = true;
}

void Trainer::rejoin_at(int64_t iteration) {
  impl_->context.rng().set_iteration(iteration);
  impl_->rejoined_at = iteration;
  impl_->deadline_check = INT64_MAX;  // until the others readmit this rank
}

bool Trainer::step() {
  bool stepped = false;
  run_despite_failures([&] { stepped = impl_->step(/*stop=*/false); });
  return stepped;
}

Summary Trainer::fit(const std::atomic<bool>& stop) {
  RunResult result;
  try {
    run_despite_failures([&] {
      while (impl_->step(stop)) continue;
      result = impl_->finish();
    });
  } catch (const AllWorkersFailed&) {
    if (!impl_ || !impl_->unchecked) throw;
    log_warning("warning: all sites left before they had checked the final generator; look at its samples");
    result = std::move(*impl_->unchecked);
  }
  impl_->has_begun = false;
  result.summary.interrupted = impl_->unfinished();
  if (context().world().is_server() || data().sites) impl_->notify(&Observer::on_train_end, result);
  return result.summary;
}

void Trainer::run_despite_failures(const std::function<void()>& action) {
  while (true) {
    const bool begins = !std::exchange(impl_->has_begun, true);
    if (begins)
      for (const auto& observer : impl_->observers) observer->on_train_begin(*this);
    try {
      if (begins) impl_->begin();
      if (impl_->attempt(action)) return;
      continue;  // attempt() has removed the failed workers, and the others go on from their current state.
    } catch (const ProcessFailure&) {
      // With an asynchronous transport, that state may be corrupt, so the run can only go on from a checkpoint.
      const bool can_roll_back = impl_->transport().is_asynchronous() && impl_->checkpointer.enabled();
      if (!can_roll_back) throw;
    }
    roll_back();
  }
}

// Rebuilds the whole run from the last checkpoint. The device may have computed with buffers that were never
// delivered, so nothing that it holds is kept.
void Trainer::roll_back() {
  const Settings settings = impl_->rescheduled_settings();
  const DataSource data = impl_->data;
  const Impl::Inputs inputs = impl_->inputs;
  const Observers observers = impl_->observers;
  const int64_t failed_at = iteration();
  const bool has_checkpoint = !impl_->checkpointer.latest().empty();  // Only rank 0 knows.
  if (inputs.progress_counter) *inputs.progress_counter = -1;
  while (true) {
    try {
      impl_.reset();
      inputs.processes->reconfigure();
      impl_ = std::make_unique<Impl>(settings, data, inputs.processes, /*rolls_back=*/true);
      impl_->observers = observers;
      set_checkpoint_folder(inputs.checkpoint_folder);
      set_extractor_callback(inputs.extractor_callback);
      if (inputs.progress_counter) set_progress_counter(*inputs.progress_counter);
      if (inputs.processes->broadcast(int64_t{has_checkpoint}))
        resume();
      else if (!inputs.resumed_from.empty())
        resume_from(inputs.resumed_from);
      break;
    } catch (const ProcessFailure&) {  // Another process has failed: start over.
    }
  }
  impl_->checkpointer.make_overdue();  // Save soon, so that the checkpoint records this failure.
  if (inputs.processes->rank() == 0)
    log_warning("a process failed at iteration {}; rolling back to iteration {}", failed_at, iteration());
}

Summary Trainer::fit() {
  const std::atomic<bool> never{false};
  return fit(never);
}

Generator Trainer::generator() const { return impl_->outputs.generator(); }

int64_t Trainer::iteration() const { return impl_->iteration(); }
double Trainer::seconds_simulated() const { return impl_->context.trace().clock().seconds(); }
const Settings& Trainer::settings() const { return impl_->context.settings(); }
const DataSource& Trainer::data() const { return impl_->data; }
Program& Trainer::algorithm() { return *impl_->program; }
TrainContext& Trainer::context() { return impl_->context; }
const TrainContext& Trainer::context() const { return impl_->context; }

}  // namespace agon
