// What a World keeps for a training loop of one's own.
#pragma once

#include <list>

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
  /// another. Waits for the other hosts, but not for the device.
  void check_agreement(const std::string& call);
  /// Runs `work` on rank 0, and throws its Error on every rank. Collective.
  void on_root(const std::function<void()>& work) const;
  /// Adds a model, a data loader or a buffer to `fingerprint`, and checks that the ranks agree on it and on its
  /// `options`.
  void declare(const std::string& description, const std::string& options = "");
  /// Creates and registers a model.
  Model add_model(std::shared_ptr<const Network> network, ModelOptions options, Place place);
  /// Ends an iteration, and begins number `iteration`.
  void begin_iteration(int64_t iteration);
  /// Ends a loop. What is drawn until the next one depends only on the number of loops so far.
  void end_loop();
  /// Returns a text that changes whenever something does that a checkpoint holds.
  std::string state_version() const;

  /// Holds a variable of World::register_buffer(), and the copy that is checkpointed.
  struct RegisteredValue {
    std::string name;
    Value& value;
    Tape& tape;
    TensorBuffer copy;
  };

  World& world;
  std::array<Scratch, 2> memory;
  std::array<std::shared_ptr<Tape>, 2> tapes;
  std::vector<Model> models;
  std::list<RegisteredValue> buffers;
  std::string fingerprint;  ///< one line for each declare()
  /// Holds a folder of checkpoints, which rank 0 has locked, and the last one that was read or written.
  struct Checkpoints {
    Folder folder;
    std::string latest = {};
  };
  std::map<std::string, Checkpoints> checkpoints;  ///< by the folder's absolute path
  std::string checkpoint_version;                  ///< state_version() at the last save or load in this iteration
  int64_t loaders = 0;                             ///< data loaders so far
  int64_t loops = 0;                               ///< that have ended
  bool may_resume = false;                         ///< load_checkpoint() was called
  bool has_disagreed = false;
};

}  // namespace agon
