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
  /// Refers to one array with `count` values per model. A count of 0 means that the models do not have this array.
  template <class T>
  struct Array {
    ReplicaRows<T> rows = {};
    int64_t count = 0;
  };
  Array<float> weights = {}, state = {}, moment1 = {}, moment2 = {};
  Array<int32_t> steps = {};  ///< the optimizer's step counts, which are neither rounded nor averaged
  Array<float> rates = {};    ///< the optimizer's learning rates; only for models that are copied in fp32

  /// Returns the weights and state of `models` and, if they train, the requested parts of their optimizer.
  static ModelArrays of(const BatchedModel& models, bool with_optimizer_state, bool with_rates = false);
  /// Calls `function` once for each kind of array (weights, state, ...) that is present in all of `arrays`, with that
  /// array of each argument. For example, for_each(f, a, b) calls f(a.weights, b.weights), f(a.state, b.state), ...
  template <class Function, class... Arrays>
  static void for_each(Function function, Arrays&... arrays) {
    const auto call = [&](auto member) {
      const bool is_present_in_all = (((arrays.*member).count > 0) && ...);
      if (is_present_in_all) function(arrays.*member...);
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

/// Queues the copies out[r] = in[source[r]], where `matrix` is selection(source). Rows have `count` values.
void select_rows(Device& device, int64_t count, StridedPtr<const float> in, StridedPtr<float> out,
                 std::shared_ptr<const ops::Mix::Rows> matrix);
void select_rows(Device& device, int64_t count, StridedPtr<const int32_t> in, StridedPtr<int32_t> out,
                 std::shared_ptr<const ops::Mix::Rows> matrix);
/// Queues the product out = `matrix` * in, for rows of `count` values. If `aggregation` selects a Byzantine-robust
/// rule, such as the median, that rule takes the place of each weighted sum.
void aggregate(Device& device, const Aggregation& aggregation, int64_t count, StridedPtr<const float> in,
               StridedPtr<float> out, std::shared_ptr<const ops::Mix::Rows> matrix);

/// Moves the data of World's collectives between ranks. Accounting counts the traffic separately. Models pass through
/// up to three stages:
///
///   screen    moves the senders' models to the server, which drops invalid ones; only after World::enable_screening()
///   combine   brings the models of each weighted sum to one rank, which computes it; skipped if models are only copied
///   deliver   sends the results to their receivers
///
/// A stage takes the models from wherever the previous stage has left them. The stages are collective.
class Router {
 public:
  /// Identifies a row of ModelArrays on some rank.
  struct Location {
    int rank;
    Replica replica;  ///< valid on `rank` only
  };
  /// Describes a set of models that are spread over the ranks. If a stage has returned them, their memory is valid
  /// until that stage runs again.
  struct Models {
    ModelArrays arrays;                      ///< the memory of the models that are on this rank
    std::vector<Location> at;                ///< [models], where each model is
    std::vector<int64_t> workers = {};       ///< [models], the worker that has sent each model; empty for sums
    Precision precision = Precision::kFp32;  ///< the models are rounded to this precision, and sent in it
    bool is_copy = false;                    ///< whether `arrays` is separate memory, and not the workers' replicas
  };
  /// Describes where deliver() puts a model.
  struct Target {
    int64_t model;  ///< index into Models::at
    Location to;
  };
  /// Says whether models travel to or from the server. Stochastic rounding uses other random numbers for each.
  enum class Leg : uint32_t { kUpload, kDownload };

  /// Keeps a reference to `world`, which must outlive it.
  explicit Router(World& world) : world_(world) {}

  /// Returns where the replica of `worker` is.
  Location location_of(int64_t worker) const;
  /// Returns where the models of all workers are; `arrays` are the local replicas.
  Models of_owners(const ModelArrays& arrays) const;
  /// Works like of_owners(), and rounds the models with the indices `senders` to `precision`. No other may be sent.
  Models of_senders(const ModelArrays& arrays, const std::vector<int64_t>& senders, Precision precision);
  /// Returns the models that occur in the rows of `matrix` that change a model, in the order of their first occurrence.
  static std::vector<int64_t> senders_in(const Mixing& matrix);

  // Stage 1 (screening.cpp). Only the server learns what is dropped, unless stated otherwise.

  /// Moves the models with the indices `senders` to the server, and returns which of them are valid, e.g. free of NaNs.
  /// `like` gives their network and optimizer. Without World::enable_screening(), moves nothing and accepts all.
  std::vector<bool> screen(Models& models, const std::vector<int64_t>& senders, const BatchedModel& like);
  /// Checks all `models` as screen() does, and replaces the invalid ones with newly initialized models.
  void screen_or_replace(Models& models, const BatchedModel& like);
  /// Checks the models that `matrix` sends as screen() does, and returns the matrix without the invalid ones. If a
  /// worker would receive no valid model from another worker, its row becomes empty on every rank, so it keeps its own
  /// model.
  std::shared_ptr<const ops::Mix::Rows> screen_mixing(Models& models, const BatchedModel& like, const Mixing& matrix);
  /// Moves the workers' gradients, which are stored as ModelArrays::weights, to the server, and zeroes each worker's
  /// gradients if any of them is not finite. Does nothing without World::enable_screening().
  void screen_gradients(const std::string& subject, Models& gradients);
  /// Zeroes the server's `rows` [senders, count] that are not finite, and returns which are kept. Not a collective.
  std::vector<bool> screen_gradients(const std::string& subject, const std::vector<int64_t>& senders,
                                     StridedPtr<float> rows, int64_t count);
  /// Works like the overload above, for `rows` that this rank has received, even if it is not the server's.
  std::vector<bool> screen_received(const std::string& subject, const std::vector<int64_t>& senders,
                                    StridedPtr<float> rows, int64_t count);

  // Stages 2 and 3.

  /// Returns the weighted sums `matrix` * `models`. Sum i must have at least one term, and is computed on ranks[i]. It
  /// takes the optimizer's step count from the model of its first term.
  Models combine(const Models& models, const ops::Mix::Rows& matrix, const std::vector<int>& ranks,
                 const Aggregation& aggregation = {});
  /// Copies `models` to the rows of `to` that `targets` name. Because a peer may fail meanwhile, a rank overwrites no
  /// row until all its models have arrived. If `atomic`, it also waits until all other ranks have received theirs.
  void deliver(const Models& models, const ModelArrays& to, const std::vector<Target>& targets, bool atomic = false);
  /// Computes `matrix` * `models` with combine(), and writes row i to worker i's replica in `to` with deliver().
  ///   averages: false if each row has at most one term, so that models are only copied
  ///   root: the rank that computes the sums. If it is given, adjacent equal rows are computed once, so all ranks must
  ///     have the same matrix. Without it, each receiver computes its own sum.
  /// If screen() has moved the models to the server, the server computes all sums.
  void mix(const Models& models, const ModelArrays& to, const std::shared_ptr<const ops::Mix::Rows>& matrix,
           bool averages, std::optional<int> root);

  // Building blocks, also for batches and feedback.

  /// Rounds `replicas` rows of `arrays`, from row `first` on, to `precision`.
  void round_to(Precision precision, Leg leg, const ModelArrays& arrays, int64_t replicas, int64_t first = 0);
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
  /// Says that `rank` needs a copy of the model with the index `model`.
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
  /// Rounds these `rows` of `arrays` to `precision`, with one operation for each run of adjacent rows.
  void round_rows(Precision precision, Leg leg, const ModelArrays& arrays, std::vector<int64_t> rows);
  /// Returns arrays with the widths of those in `like`, and `rows` rows each, whose memory is in `storage`.
  ModelArrays allocate(Storage& storage, ModelArrays like, int64_t rows);
  /// Sends each requested model to the rank that requests it. `from` holds this rank's models, and `at` says where
  /// every model is. Returns the copies that this rank receives, in `storage` and in the order of its requests.
  ModelArrays transfer(const ModelArrays& from, const std::vector<Location>& at, const std::vector<Request>& requests,
                       Storage& storage, Precision precision);
  /// Moves the models with the indices `senders` to the server, in this order. The other models become unavailable.
  void move_to_server(Models& models, const std::vector<int64_t>& senders);
  int rank() const { return world_.processes().rank(); }

  World& world_;
  Buffer<std::byte> packed_;  // storage of MessageBatch
  Storage staging_;           // data received from other ranks
  Storage sums_;              // results of combine()
  Storage pending_;           // new models, until all have arrived
};

}  // namespace agon
