// What a World keeps for its values and models.
#pragma once

#include <list>
#include <set>

#include "engine/autograd/tape.h"
#include "engine/distributed/own_state.h"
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
  /// Checks that all ranks are at the same `call` in the same iteration, and have run the same operations on their
  /// workers since the last check. Otherwise throws Error(kUsage) on every rank. Every collective begins with this
  /// check, so mismatched calls fail instead of hanging. Does not wait for the device. Under a Trainer, whose ranks may
  /// not trust each other, the ranks are not compared.
  void check_agreement(const std::string& call);
  /// Throws Error(kUsage) if a Program makes `call`, such as next_iteration(), which only the Trainer may make for it.
  void check_runs_loop(const char* call) const;
  /// Records that the data described by `what` leaves the workers. Throws Error(kUsage) if `allowed_outgoing` is set
  /// and does not list it.
  void note_outgoing(std::string what);
  /// Records, as above, that the workers send their tensor `x` to `receiver`, such as "the server".
  void note_outgoing(const Value& x, const char* receiver);
  /// Runs `body` between two iterations, without an effect on the run: the models are in evaluation mode, random
  /// numbers and batches are the same each time, and nothing is counted. Changing a model, a buffer or a metric is an
  /// error.
  void preview(const std::function<void()>& body);
  /// Registers a new data loader, and returns its position in batches, which is saved in checkpoints.
  int64_t& add_position();
  /// Runs `work` on rank 0 only. If it throws an Error, rethrows that on every rank. Collective.
  void on_root(const std::function<void()>& work) const;
  /// Appends the `description` of a new model, data loader or buffer to `fingerprint`, and checks that all ranks create
  /// the same object with the same `options`.
  void register_object(const std::string& description, const std::string& options = "");
  /// Says on which workers a new model lives, and what it follows.
  struct Residence {
    Place place;
    std::vector<int64_t> holders = {};       ///< sorted; empty: all workers
    const BatchedModel* original = nullptr;  ///< the model of which it is the moving average
  };
  /// Creates and registers a model.
  Model add_model(std::shared_ptr<const Network> network, ModelOptions options, const Residence& residence);
  /// Returns a Model for replicas that are registered already.
  Model adopt(BatchedModel& batched);
  /// Returns a model that has gradients from Model::backward(), or null.
  const Model* with_gradients() const;
  /// Resizes the workers' tape after the set of workers that hold a model has changed.
  void follow_membership();
  /// Ends an iteration, and begins number `iteration`.
  void begin_iteration(int64_t iteration);
  /// Ends a training loop. Until the next loop, random numbers depend on the number of loops, not on the iteration.
  void end_loop();
  /// Returns a hash of what a dry run has declared, computed and sent, which tells programs apart.
  std::string digest() const;
  /// Returns a string that changes whenever the state that a checkpoint would save changes.
  std::string state_version() const;

  World& world;
  OwnState own_state{world};
  bool is_own = false;                     ///< true if the user's code runs the training loop, false if a Trainer does
  Precision precision = Precision::kFp32;  ///< of the models that state none
  /// Says which code of a Program is running. Its constructor declares all state, and is not collective, because a
  /// site that rejoins runs it alone.
  enum class ProgramCode { kNone, kConstructor, kMethod } program_code = ProgramCode::kNone;
  std::set<std::string> outgoing;  ///< describes each kind of tensor that has left the workers through the tape
  std::optional<std::set<std::string>> allowed_outgoing;  ///< if set, the only entries that `outgoing` may get
  std::set<std::string> traffic_names;                    ///< the SendOptions::name of each message so far
  bool may_be_steered = false;  ///< an iteration of a dry run has read values, on which later ones may depend
  std::array<std::shared_ptr<Tape>, 2> tapes;  ///< the server's tape, then the workers'
  std::vector<int64_t> owners;                 ///< the workers for which the workers' tape is currently sized
  std::vector<Model> models;
  std::list<TensorBuffer> buffers;  ///< the memory of each Variable
  std::deque<int64_t> positions;    ///< the position of each data loader, in batches
  /// Holds a checkpoint's positions until the next iteration, so that batches before it are the same after a resume.
  std::map<size_t, int64_t> restored_positions;
  std::string fingerprint;  ///< one line for each register_object()
  /// Holds a folder of checkpoints, which rank 0 has locked, and the path of the last checkpoint read or written.
  struct Checkpoints {
    Folder folder;
    std::string latest = {};
  };
  std::map<std::string, Checkpoints> checkpoints;  ///< by the folder's absolute path
  std::string checkpoint_version;                  ///< state_version() at the last save or load in this iteration
  int64_t loops = 0;                               ///< number of training loops that have ended
  bool may_resume = false;                         ///< load_checkpoint() was called
  uint64_t calls = 0;                              ///< hash of the declarations and, in a dry run, of the collectives
  bool has_disagreed = false;                      ///< check_agreement() has found a mismatch between the ranks
};

}  // namespace agon
