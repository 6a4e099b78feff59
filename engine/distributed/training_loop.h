// What a World keeps for its values and models.
#pragma once

#include <list>
#include <set>

#include "engine/autograd/tape.h"
#include "engine/distributed/state_registry.h"
#include "engine/io/folder.h"

namespace agon {

/// Holds the tapes and the models of a World, and checks that its ranks agree.
struct TrainingLoop {
  /// Keeps a reference to `world`, which owns this object.
  explicit TrainingLoop(World& world);
  /// Invalidates all values and models.
  ~TrainingLoop();

  /// Returns the tape of a place.
  Tape& tape(Place place) const { return *tapes[place == Place::kWorkers]; }
  /// Throws Error(kUsage) on every rank unless all are at the same `call` in the same iteration, and their workers have
  /// computed the same since the last one. Every collective begins with it, so none can wait for a rank that is in
  /// another. Waits for the other hosts, but not for the device. Compares only if `is_own`, because a Trainer's ranks
  /// may not trust each other.
  void check_agreement(const std::string& call);
  /// Throws Error(kUsage) if the code of a Program makes a `call` that is the Trainer's task.
  void check_runs_loop(const char* call) const;
  /// Adds to `outgoing`. Throws Error(kUsage) unless `allowed_outgoing` has it.
  void note_outgoing(std::string what);
  /// Notes that the elements of the workers' `x` go to the `receiver`.
  void note_outgoing(const Value& x, const char* receiver);
  /// Runs `body` between two iterations, without an effect on the run: the models are in evaluation mode, random
  /// numbers and batches are the same each time, and nothing is counted. Changing a model, a buffer or a metric is an
  /// error.
  void preview(const std::function<void()>& body);
  /// Returns the position of a new data loader, in batches. Checkpoints hold it.
  int64_t& add_position();
  /// Runs `work` on rank 0, and throws its Error on every rank. Collective.
  void on_root(const std::function<void()>& work) const;
  /// Adds a model, a data loader or a buffer to `fingerprint`, and checks that the ranks agree on it and on its
  /// `options`.
  void declare(const std::string& description, const std::string& options = "");
  /// Creates and registers a model.
  Model add_model(std::shared_ptr<const Network> network, ModelOptions options, Place place);
  /// Returns a Model for replicas that are registered already.
  Model adopt(BatchedModel& batched);
  /// Returns a model that has gradients from Model::backward(), or null.
  const Model* with_gradients() const;
  /// Adapts the workers' tape to the model owners.
  void follow_membership();
  /// Ends an iteration, and begins number `iteration`.
  void begin_iteration(int64_t iteration);
  /// Ends a loop. What is drawn until the next one depends only on the number of loops so far.
  void end_loop();
  /// Returns a hash of what a dry run has declared, computed and sent, which tells programs apart.
  std::string digest() const;
  /// Returns a text that changes whenever something does that a checkpoint holds.
  std::string state_version() const;

  World& world;
  bool is_own = false;  ///< the program runs the loop itself, and not a Trainer
  /// Says which code of a Program is running. Its constructor declares all state, and is not collective, because a
  /// site that rejoins runs it alone.
  enum class ProgramCode { kNone, kConstructor, kMethod } program_code = ProgramCode::kNone;
  std::set<std::string> outgoing;  ///< describes each kind of tensor that has left the workers through the tape
  std::optional<std::set<std::string>> allowed_outgoing;
  std::array<std::shared_ptr<Tape>, 2> tapes;
  std::vector<int64_t> owners;  ///< that the workers' tape is for
  std::vector<Model> models;
  std::list<TensorBuffer> buffers;  ///< of the Variables
  std::deque<int64_t> positions;    ///< of the data loaders, in batches
  /// Holds a checkpoint's positions until the next iteration, so that batches before it are the same after a resume.
  std::map<size_t, int64_t> restored_positions;
  std::string fingerprint;  ///< one line for each declare()
  /// Holds a folder of checkpoints, which rank 0 has locked, and the last one that was read or written.
  struct Checkpoints {
    Folder folder;
    std::string latest = {};
  };
  std::map<std::string, Checkpoints> checkpoints;  ///< by the folder's absolute path
  std::string checkpoint_version;                  ///< state_version() at the last save or load in this iteration
  int64_t loops = 0;                               ///< that have ended
  bool may_resume = false;                         ///< load_checkpoint() was called
  uint64_t calls = 0;                              ///< hash of the declarations and, in a dry run, of the collectives
  bool has_disagreed = false;
};

}  // namespace agon
