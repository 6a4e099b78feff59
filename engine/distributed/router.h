#pragma once

#include <optional>
#include <tuple>
#include <vector>

#include "engine/distributed/message_batch.h"
#include "engine/distributed/world.h"
#include "engine/nn/graph/batched_model.h"

namespace agon {

/// Refers to the arrays of several models in device memory. Each array has one row per model.
struct ModelArrays {
  /// Refers to `count` values per model. The array is absent if that is 0.
  template <class T>
  struct Array {
    ReplicaRows<T> rows = {};
    int64_t count = 0;
  };
  Array<float> weights = {}, state = {}, moment1 = {}, moment2 = {};
  Array<int32_t> steps = {};  ///< the optimizer's step counts, which are neither rounded nor averaged
  Array<float> rates = {};    ///< its learning rates; only for models that are copied in fp32

  /// Returns the weights and state of `models` and, if they train, the requested parts of their optimizer.
  static ModelArrays of(const BatchedModel& models, bool with_optimizer_state, bool with_rates = false);
  /// Calls function(arrays.weights...), and likewise for each other array that all the arguments have.
  template <class Function, class... Arrays>
  static void for_each(Function function, Arrays&... arrays) {
    const auto call = [&](auto member) {
      if ((((arrays.*member).count > 0) && ...)) function(arrays.*member...);
    };
    std::apply([&](auto... members) { (call(members), ...); },
               std::tuple{&ModelArrays::weights, &ModelArrays::state, &ModelArrays::moment1, &ModelArrays::moment2,
                          &ModelArrays::steps, &ModelArrays::rates});
  }
};

/// Queues the copy of row source[r] of `from` to row r of `to`, unless source[r] is -1, for each array that both have.
/// Throws Error(kUsage) if a row does not exist.
void copy_rows(Device& device, const ModelArrays& from, const ModelArrays& to, const std::vector<int64_t>& source);
/// Overwrites row `row` of `arrays` with a newly initialized model like `models`.
void reinitialize(const BatchedModel& models, const ModelArrays& arrays, int64_t row);

/// Returns whether none of the `values` in host memory is NaN or infinite.
bool all_finite(std::span<const float> values);

/// Queues out = `matrix` in, for a matrix from selection() and rows of `count` values.
void select_rows(Device& device, int64_t count, StridedPtr<const float> in, StridedPtr<float> out,
                 std::shared_ptr<const ops::Mix::Rows> matrix);
void select_rows(Device& device, int64_t count, StridedPtr<const int32_t> in, StridedPtr<int32_t> out,
                 std::shared_ptr<const ops::Mix::Rows> matrix);
/// Queues out = `matrix` in for rows of `count` values, with the sums replaced as `aggregation` says.
void aggregate(Device& device, const Aggregation& aggregation, int64_t count, StridedPtr<const float> in,
               StridedPtr<float> out, std::shared_ptr<const ops::Mix::Rows> matrix);

/// Moves the data of World's collectives, and records nothing. Models take one route, of three stages:
///
///   screen    moves the senders' models to the server, which drops invalid ones; does nothing without screening
///   combine   brings the models of each sum to one rank, which computes it; left out if models are only copied
///   deliver   sends the results to their receivers
///
/// A stage takes the models from wherever the last one has left them. The stages are collective.
class Router {
 public:
  /// Identifies a row of ModelArrays on some rank.
  struct Location {
    int rank;
    Replica replica;  ///< valid on `rank` only
  };
  /// Describes where some models are. They are valid until the stage that produced them runs again.
  struct Models {
    ModelArrays arrays;                      ///< this rank's part
    std::vector<Location> at;                ///< [models]
    std::vector<int64_t> workers = {};       ///< [models], who has sent each; empty for sums
    Precision precision = Precision::kFp32;  ///< in which they travel; they are rounded to it
    bool is_copy = false;                    ///< whether `arrays` is the router's memory
  };
  /// Describes where deliver() puts a model.
  struct Target {
    int64_t model;  ///< index into Models::at
    Location to;
  };
  /// Selects the random draw of stochastic rounding.
  enum class Leg : uint32_t { kUpload, kDownload };

  /// Keeps a reference to `world`, which must outlive it.
  explicit Router(World& world) : world_(world) {}

  /// Returns where the replica of `worker` is.
  Location location_of(int64_t worker) const;
  /// Returns the models of all owners, whose local replicas are `arrays`, after rounding those to `precision`.
  Models of_owners(const ModelArrays& arrays, Precision precision = Precision::kFp32);

  // Stage 1 (screening.cpp). Only the server learns what is dropped, unless stated otherwise.

  /// Screens the `senders` among `models`, which are replicas of `like`, and returns which of them are accepted.
  std::vector<bool> screen(Models& models, const std::vector<int64_t>& senders, const BatchedModel& like);
  /// Screens all `models`, and replaces those that are dropped with newly initialized ones.
  void screen_or_replace(Models& models, const BatchedModel& like);
  /// Screens the models that `matrix` sends, and returns it without the terms that are dropped. The row of a worker
  /// for which no other model is left becomes empty on every rank.
  std::shared_ptr<const ops::Mix::Rows> screen_mixing(Models& models, const BatchedModel& like, const Mixing& matrix);
  /// Zeroes the gradients in ModelArrays::weights that are not finite.
  void screen_gradients(const std::string& subject, Models& gradients);
  /// Zeroes the server's `rows` [senders, count] that are not finite, and returns which are kept. Not a collective.
  std::vector<bool> screen_gradients(const std::string& subject, const std::vector<int64_t>& senders,
                                     StridedPtr<float> rows, int64_t count);

  // Stages 2 and 3.

  /// Returns `matrix` times `models`. Row i, which must not be empty, is computed on ranks[i] and takes
  /// the step count of its first term.
  Models combine(const Models& models, const ops::Mix::Rows& matrix, const std::vector<int>& ranks,
                 const Aggregation& aggregation = {});
  /// Copies `models` to the `targets` in `to`. A rank receives each model once, and overwrites none until all have
  /// arrived, because a rank may fail in between. If `atomic`, no rank does so until all can.
  void deliver(const Models& models, const ModelArrays& to, const std::vector<Target>& targets, bool atomic = false);
  /// Runs both stages for a `matrix` with a row for each owner's replica in `to`. Unless it `averages`, each row has at
  /// most one term. Sums are computed on the server after screening, else on `root`, else by their receivers. With a
  /// `root`, adjacent equal rows are computed once, so all ranks must then have the same matrix.
  void mix(const Models& models, const ModelArrays& to, const std::shared_ptr<const ops::Mix::Rows>& matrix,
           bool averages, std::optional<int> root);

  // Building blocks, also for batches and feedback.

  /// Rounds the first `replicas` rows of `arrays` to `precision`.
  void round_to(Precision precision, Leg leg, const ModelArrays& arrays, int64_t replicas);
  /// Returns an empty batch of messages. Use one at a time.
  MessageBatch messages(const Compression& compression) { return {world_.transport(), packed_, compression}; }
  /// Returns an empty batch of messages for models that are sent in `precision`.
  MessageBatch messages(Precision precision) {
    return messages(Compression{precision == Precision::kBf16 ? Compression::Kind::kBf16 : Compression::Kind::kNone});
  }
  /// Returns memory for `count` values from other ranks, which is valid until the next call for the same type.
  template <class T>
  T* staging(int64_t count) {
    return reserve<T>(staging_, count);
  }

 private:
  using Storage = std::tuple<Buffer<float>, Buffer<int32_t>>;
  /// Asks for a copy of a model on a rank.
  struct Request {
    int rank;
    int64_t model;
    auto operator<=>(const Request&) const = default;
  };

  /// Returns the start of `storage`, which has at least `count` values of type T.
  template <class T>
  T* reserve(Storage& storage, int64_t count) {
    Buffer<T>& buffer = std::get<Buffer<T>>(storage);
    if (buffer.size() < count) buffer = Buffer<T>(world_.shared_device(), count);
    return buffer.data();
  }
  /// Returns `rows` rows of the same arrays as `like`, in `storage`.
  ModelArrays allocate(Storage& storage, ModelArrays like, int64_t rows);
  /// Serves the `requests` for the models `from` that are `at` these locations. Returns this rank's copies, in the
  /// order of its requests and in `storage`.
  ModelArrays transfer(const ModelArrays& from, const std::vector<Location>& at, const std::vector<Request>& requests,
                       Storage& storage, Precision precision);
  /// Moves the `senders` among `models` to the server, in this order. The others become unavailable.
  void move_to_server(Models& models, const std::vector<int64_t>& senders);
  int rank() const { return world_.processes().rank(); }

  World& world_;
  Buffer<std::byte> packed_;  // storage of MessageBatch
  Storage staging_;           // data received from other ranks
  Storage sums_;              // results of combine()
  Storage pending_;           // new models, until all have arrived
};

}  // namespace agon
