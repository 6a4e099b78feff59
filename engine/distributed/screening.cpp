// Screening: the server checks what untrusted workers send, and drops it if it is invalid, e.g. if it contains a NaN.
#include "engine/distributed/screening.h"

#include <algorithm>
#include <cmath>
#include <numeric>

#include "engine/distributed/router.h"
#include "engine/host_view.h"

namespace agon {
namespace {

/// Makes a row in device memory readable on the host.
struct HostRow : HostView {
  using HostView::HostView;
  /// Refers to row `row` of `array`, or to nothing if the array is absent.
  HostRow(Device& device, const ModelArrays::Array<float>& array, int64_t row)
      : HostView(device, array.count > 0 ? array.rows.at(row) : nullptr, array.count) {}
};

/// Returns whether the singular vectors u and v in `state` are usable for spectral normalization. That divides by
/// sigma = v^T W u, so zero vectors or weights would produce NaNs at the worker that receives the model.
bool has_valid_singular_vectors(const Network& network, std::span<const float> weights, std::span<const float> state) {
  const auto is_roughly_unit = [](std::span<const float> x) {
    return std::abs(std::inner_product(x.begin(), x.end(), x.begin(), 0.0) - 1) < 0.5;
  };
  for (const Network::Node& node : network.nodes()) {
    if (node.spec.frozen) continue;
    size_t weight_index = 0;  // A node lists each weight matrix before its u, and v directly after u.
    for (size_t i = 0; i < node.parameters.size(); ++i) {
      if (node.parameters[i].role == Parameter::Role::kWeight) weight_index = i;
      if (node.parameters[i].role != Parameter::Role::kSingularU) continue;
      const auto u = state.subspan(node.offsets[i], node.parameters[i].size());
      const auto v = state.subspan(node.offsets[i + 1], node.parameters[i + 1].size());
      const float* const W = weights.data() + node.offsets[weight_index];  // [v.size(), u.size()]
      double sigma = 0;
      for (size_t row = 0; row < v.size(); ++row)
        sigma += v[row] * std::inner_product(u.begin(), u.end(), W + row * u.size(), 0.0);
      if (!is_roughly_unit(u) || !is_roughly_unit(v) || std::abs(sigma) < 1e-9) return false;
    }
  }
  return true;
}

/// Returns whether the model in row `row` of `arrays` can be trained further: its values are finite, and its optimizer
/// state and singular vectors are plausible. `like` gives its network and optimizer.
bool is_valid_model(const BatchedModel& like, const ModelArrays& arrays, int64_t row) {
  Device& device = like.device();
  const HostRow weights(device, arrays.weights, row);
  const HostRow state(device, arrays.state, row);
  const HostRow moment1(device, arrays.moment1, row);
  const HostRow moment2(device, arrays.moment2, row);
  const HostRow rate(device, arrays.rates, row);
  for (const HostRow* array : {&weights, &state, &moment1, &moment2, &rate})
    if (!all_finite(array->values())) return false;
  // Neither the mean squared gradients, which RMSProp keeps in moment1, nor the learning rate may be negative.
  const HostRow& squares = like.optimizer().options().kind == OptimizerKind::kRmsProp ? moment1 : moment2;
  for (const HostRow* array : {&squares, &rate})
    if (std::ranges::any_of(array->values(), [](float value) { return value < 0; })) return false;
  const int32_t steps = arrays.steps.count > 0 ? to_host<int32_t>(device, arrays.steps.rows.at(row), 1).front() : 0;
  const bool is_step_count_valid = steps >= 0 && steps <= INT32_MAX / 2;  // leaves room to count on without overflow
  return is_step_count_valid && has_valid_singular_vectors(like.network(), weights.values(), state.values());
}

/// Returns the indices of all `models`.
std::vector<int64_t> all_of_them(const Router::Models& models) {
  std::vector<int64_t> indices(models.at.size());
  std::iota(indices.begin(), indices.end(), 0);
  return indices;
}

/// Returns whether row `i` has a model of another worker that was not dropped.
bool has_valid_peer(const ops::Mix::Rows& rows, int64_t i, const std::vector<bool>& is_dropped) {
  for (int64_t e = rows.begin[i]; e < rows.begin[i + 1]; ++e)
    if (rows.column[e] != i && !is_dropped[rows.column[e]]) return true;
  return false;
}

/// Makes row `i` of `kept` a copy of that of `rows` without the dropped models, rescaled to its original sum. Call it
/// with ascending `i`; the rows that are skipped stay empty.
void copy_valid_terms(ops::Mix::Rows& kept, const ops::Mix::Rows& rows, int64_t i,
                      const std::vector<bool>& is_dropped) {
  kept.begin.resize(i + 1, std::ssize(kept.column));
  float total = 0;
  float remaining = 0;
  for (int64_t e = rows.begin[i]; e < rows.begin[i + 1]; ++e) {
    total += rows.weight[e];
    if (is_dropped[rows.column[e]]) continue;
    remaining += rows.weight[e];
    kept.column.push_back(rows.column[e]);
    kept.weight.push_back(rows.weight[e]);
  }
  for (float& weight : std::span(kept.weight).subspan(kept.begin[i])) weight *= total / remaining;
}

}  // namespace

void Screening::record_drop(int64_t worker, const std::string& subject) {
  const int64_t count = ++counts_[{worker, subject}];
  // Report only the 1st, 10th, 100th, ... drop, so that a broken worker cannot flood the log.
  int64_t without_trailing_zeros = count;
  while (without_trailing_zeros % 10 == 0) without_trailing_zeros /= 10;
  const bool is_power_of_ten = without_trailing_zeros == 1;
  if (!is_power_of_ten) return;
  incidents_.push_back(
      {worker, "sent non-finite or invalid " + subject + (count > 1 ? fmt::format(" {} times", count) : "")});
}

bool all_finite(std::span<const float> values) {
  return std::ranges::all_of(values, [](float value) { return std::isfinite(value); });
}

std::vector<bool> Router::screen_gradients(const std::string& subject, const std::vector<int64_t>& senders,
                                           StridedPtr<float> rows, int64_t count) {
  return world_.is_server() ? screen_received(subject, senders, rows, count) : std::vector(senders.size(), true);
}

std::vector<bool> Router::screen_received(const std::string& subject, const std::vector<int64_t>& senders,
                                          StridedPtr<float> rows, int64_t count) {
  std::vector<bool> accepted(senders.size(), true);
  if (!world_.screening()) return accepted;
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
  if (!world_.is_server()) return accepted;
  for (int64_t r = 0; r < std::ssize(senders); ++r) {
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
  // Find the workers whose model changes, and the models that they need, and let the server check those.
  std::vector<int64_t> receivers;
  for (int64_t i = 0; i < matrix.workers(); ++i)
    if (!matrix.identity_row(i)) receivers.push_back(i);
  if (receivers.empty()) return matrix.shared_rows();
  const std::vector<int64_t> senders = senders_in(matrix);
  const std::vector<bool> accepted = screen(models, senders, like);
  std::vector<bool> is_dropped(matrix.workers(), false);
  for (size_t s = 0; s < senders.size(); ++s) is_dropped[senders[s]] = !accepted[s];

  // Only the server knows what it has dropped, so it tells all ranks which receivers still get another worker's model.
  std::vector<uint8_t> gets_model(receivers.size(), false);
  if (world_.is_server())
    for (size_t r = 0; r < receivers.size(); ++r) gets_model[r] = has_valid_peer(rows, receivers[r], is_dropped);
  world_.processes().broadcast(gets_model.data(), gets_model.size());

  ops::Mix::Rows kept;
  for (size_t r = 0; r < receivers.size(); ++r)
    if (gets_model[r]) copy_valid_terms(kept, rows, receivers[r], is_dropped);
  kept.begin.resize(matrix.workers() + 1, std::ssize(kept.column));  // The remaining rows are empty.
  return std::make_shared<const ops::Mix::Rows>(std::move(kept));
}

}  // namespace agon
