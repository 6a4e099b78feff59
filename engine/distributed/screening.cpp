// The first stage of the route: what a worker sends goes to the server, which drops it if it is invalid.
#include "engine/distributed/screening.h"

#include <algorithm>
#include <cmath>
#include <numeric>

#include "engine/distributed/router.h"

namespace agon {
namespace {

/// Makes a row in device memory readable on the host, without a copy where the device allows it.
class HostRow {
 public:
  HostRow(Device& device, const float* data, int64_t count) {
    device.synchronize();
    if (count > 0 && !device.reads_host_memory()) copy_ = to_host(device, data, count);
    values_ = {copy_.empty() ? data : copy_.data(), static_cast<size_t>(count)};
  }
  /// Refers to row `row` of `array`, or to nothing if the array is absent.
  HostRow(Device& device, const ModelArrays::Array<float>& array, int64_t row)
      : HostRow(device, array.count > 0 ? array.rows.at(row) : nullptr, array.count) {}
  std::span<const float> values() const { return values_; }

 private:
  std::vector<float> copy_;
  std::span<const float> values_;
};

/// Returns whether spectral normalization can go on from `state`. It divides by sigma = v^T W u, so vectors or weights
/// that are zero would become NaN at the next worker.
bool has_valid_singular_vectors(const Network& network, std::span<const float> weights, std::span<const float> state) {
  const auto is_unit = [](std::span<const float> x) {
    return std::abs(std::inner_product(x.begin(), x.end(), x.begin(), 0.0) - 1) < 0.5;
  };
  for (const Network::Node& node : network.nodes())
    for (size_t i = 0, weight = 0; i < node.parameters.size() && !node.spec.frozen; ++i) {
      if (node.parameters[i].role == Parameter::Role::kWeight) weight = i;
      if (node.parameters[i].role != Parameter::Role::kSingularU) continue;
      const auto u = state.subspan(node.offsets[i], node.parameters[i].size()),
                 v = state.subspan(node.offsets[i + 1], node.parameters[i + 1].size());
      const float* const W = weights.data() + node.offsets[weight];  // [v.size(), u.size()]
      double sigma = 0;
      for (size_t row = 0; row < v.size(); ++row)
        sigma += v[row] * std::inner_product(u.begin(), u.end(), W + row * u.size(), 0.0);
      if (!is_unit(u) || !is_unit(v) || std::abs(sigma) < 1e-9) return false;
    }
  return true;
}

/// Returns whether training can go on from row `row` of `arrays`, which holds a replica of `like`.
bool is_valid_model(const BatchedModel& like, const ModelArrays& arrays, int64_t row) {
  Device& device = like.device();
  const HostRow weights(device, arrays.weights, row), state(device, arrays.state, row),
      moment1(device, arrays.moment1, row), moment2(device, arrays.moment2, row), rate(device, arrays.rates, row);
  for (const HostRow* array : {&weights, &state, &moment1, &moment2, &rate})
    if (!all_finite(array->values())) return false;
  const HostRow& squares = like.optimizer().options().kind == OptimizerKind::kRmsProp ? moment1 : moment2;
  for (const HostRow* array : {&squares, &rate})
    if (std::ranges::any_of(array->values(), [](float value) { return value < 0; })) return false;
  const int32_t steps = arrays.steps.count > 0 ? to_host<int32_t>(device, arrays.steps.rows.at(row), 1).front() : 0;
  return steps >= 0 && steps <= INT32_MAX / 2 &&
         has_valid_singular_vectors(like.network(), weights.values(), state.values());
}

/// Returns the indices of all `models`.
std::vector<int64_t> all_of_them(const Router::Models& models) {
  std::vector<int64_t> indices(models.at.size());
  std::iota(indices.begin(), indices.end(), 0);
  return indices;
}

}  // namespace

void Screening::record_drop(int64_t worker, const std::string& subject) {
  const int64_t count = ++counts_[{worker, subject}];
  int64_t leading = count;
  while (leading % 10 == 0) leading /= 10;
  if (leading != 1) return;
  incidents_.push_back(
      {worker, "sent non-finite or invalid " + subject + (count > 1 ? fmt::format(" {} times", count) : "")});
}

bool all_finite(std::span<const float> values) {
  return std::ranges::all_of(values, [](float value) { return std::isfinite(value); });
}

std::vector<bool> Router::screen_gradients(const std::string& subject, const std::vector<int64_t>& senders,
                                           StridedPtr<float> rows, int64_t count) {
  std::vector<bool> accepted(senders.size(), true);
  if (!world_.screening() || !world_.is_server()) return accepted;
  for (int64_t r = 0; r < std::ssize(senders); ++r) {
    if (all_finite(HostRow(world_.device(), rows.at(r), count).values())) continue;
    accepted[r] = false;
    world_.screening()->record_drop(senders[r], subject);
    world_.device().run(ops::Fill{.replicas = 1, .count = count, .y = {rows.at(r), count}});
  }
  return accepted;
}

void Router::screen_gradients(const std::string& subject, Models& gradients) {
  if (!world_.screening()) return;
  move_to_server(gradients, all_of_them(gradients));
  screen_gradients(subject, gradients.workers, gradients.arrays.weights.rows, gradients.arrays.weights.count);
}

std::vector<bool> Router::screen(Models& models, const std::vector<int64_t>& senders, const BatchedModel& like) {
  std::vector<bool> accepted(senders.size(), true);
  if (!world_.screening()) return accepted;
  move_to_server(models, senders);
  for (int64_t r = 0; world_.is_server() && r < std::ssize(senders); ++r) {
    accepted[r] = is_valid_model(like, models.arrays, r);
    if (!accepted[r])
      world_.screening()->record_drop(models.workers.at(senders[r]), like.network().name() + " weights");
  }
  return accepted;
}

void Router::screen_or_replace(Models& models, const BatchedModel& like) {
  const std::vector<bool> accepted = screen(models, all_of_them(models), like);
  for (int64_t r = 0; r < std::ssize(accepted); ++r)
    if (!accepted[r]) reinitialize(like, models.arrays, r);
}

std::shared_ptr<const ops::Mix::Rows> Router::screen_mixing(Models& models, const BatchedModel& like,
                                                            const Mixing& matrix) {
  if (!world_.screening()) return matrix.shared_rows();
  const ops::Mix::Rows& rows = matrix.rows();
  std::vector<int64_t> receivers, senders, place(models.at.size(), -1);  // place: by owner, its index in `senders`
  for (int64_t i = 0; i < matrix.workers(); ++i) {
    if (matrix.identity_row(i)) continue;
    receivers.push_back(i);
    for (int64_t e = rows.begin[i]; e < rows.begin[i + 1]; ++e)
      if (const int64_t j = rows.column[e]; place[j] < 0) {
        place[j] = std::ssize(senders);
        senders.push_back(j);
      }
  }
  if (receivers.empty()) return matrix.shared_rows();
  const std::vector<bool> accepted = screen(models, senders, like);
  const auto is_dropped = [&](int64_t j) { return !accepted[place[j]]; };

  std::vector<uint8_t> changes(receivers.size(), false);
  for (size_t r = 0; world_.is_server() && r < receivers.size(); ++r)
    for (int64_t i = receivers[r], e = rows.begin[i]; e < rows.begin[i + 1]; ++e)
      if (rows.column[e] != i && !is_dropped(rows.column[e])) changes[r] = true;
  world_.processes().broadcast(changes.data(), changes.size());

  ops::Mix::Rows kept;  // The terms that remain of a row keep its sum.
  for (size_t r = 0; r < receivers.size(); ++r) {
    if (!changes[r]) continue;
    const int64_t i = receivers[r];
    kept.begin.resize(i + 1, std::ssize(kept.column));
    float total = 0, remaining = 0;
    for (int64_t e = rows.begin[i]; e < rows.begin[i + 1]; ++e) {
      total += rows.weight[e];
      if (is_dropped(rows.column[e])) continue;
      remaining += rows.weight[e];
      kept.column.push_back(rows.column[e]);
      kept.weight.push_back(rows.weight[e]);
    }
    for (float& weight : std::span(kept.weight).subspan(kept.begin[i])) weight *= total / remaining;
  }
  kept.begin.resize(matrix.workers() + 1, std::ssize(kept.column));
  return std::make_shared<const ops::Mix::Rows>(std::move(kept));
}

}  // namespace agon
