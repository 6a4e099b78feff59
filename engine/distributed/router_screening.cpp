// The first stage of the route: whatever an untrusted worker sends goes to the server, which screens it.
#include "engine/distributed/router.h"

#include <algorithm>
#include <cmath>
#include <numeric>

namespace agon {
namespace {

/// Makes device memory readable on the host, without a copy where the device allows it.
class HostFloats {
 public:
  HostFloats(Device& device, const float* data, int64_t count) : data_(data) {
    device.synchronize();
    if (!data || device.reads_host_memory()) return;
    copy_ = to_host(device, data, count);
    data_ = copy_.data();
  }
  const float* data() const { return data_; }

 private:
  const float* data_;
  std::vector<float> copy_;
};

/// Returns the mean of term(i) for i in [0, count), summed in independent lanes, which the compiler vectorizes.
template <class Term>
double mean_of_terms(int64_t count, Term term) {
  constexpr int64_t kLanes = 8;
  double sums[kLanes] = {};
  int64_t i = 0;
  for (; i + kLanes <= count; i += kLanes)
    for (int64_t lane = 0; lane < kLanes; ++lane) sums[lane] += term(i + lane);
  for (; i < count; ++i) sums[0] += term(i);
  return std::accumulate(std::begin(sums), std::end(sums), 0.0) / static_cast<double>(count);
}

/// Returns row `row` of `array`, or null if the array is absent.
template <class T>
T* row_or_null(const ModelArrays::Array<T>& array, int64_t row) {
  return array.count > 0 ? array.rows.at(row) : nullptr;
}

/// Queues y <- a y + b x.
void scale_and_add(Device& device, int64_t count, double a, float* y, double b, const float* x) {
  device.run(ops::Axpby{.replicas = 1,
                        .count = count,
                        .x = {x, count},
                        .y = {y, count},
                        .a = static_cast<float>(a),
                        .b = static_cast<float>(b)});
}

/// Holds one model's optimizer state in device memory. Either part may be null.
struct Moments {
  float* mean;     // of the gradients
  float* squares;  // their mean square
};
Moments moments_in(const ModelArrays& arrays, int64_t row, OptimizerKind kind) {
  float* const first = row_or_null(arrays.moment1, row);
  return kind == OptimizerKind::kRmsProp ? Moments{nullptr, first} : Moments{first, row_or_null(arrays.moment2, row)};
}

/// Returns the scale of the gradients that optimizer state stands for, or NaN if no gradients can have produced it.
double norm_of_moments(Device& device, const Moments& moments, int64_t count, const OptimizerOptions& options) {
  const HostFloats mean(device, moments.mean, count), squares(device, moments.squares, count);
  const float *const m = mean.data(), *const v = squares.data();
  if (!v) return m ? rms_of(m, count) : 0;
  // Adam's moments satisfy m^2 <= ratio v by the Cauchy-Schwarz inequality, which bounds its steps. The factor 4 and
  // the slack allow for rounding and underflow.
  const double b1 = options.beta1, b2 = options.beta2, slack = std::max(options.epsilon * options.epsilon, 1e-30);
  const double ratio = b1 * b1 < b2 ? 4 * (1 - b1) * (1 - b1) / ((1 - b2) * (1 - b1 * b1 / b2)) : 1e30;
  return std::sqrt(mean_of_terms(count, [&](int64_t i) -> double {
    const double square = m ? double{m[i]} * m[i] : 0;
    return v[i] >= 0 && square <= ratio * v[i] + slack ? square + v[i] : NAN;
  }));
}

/// Returns whether the buffers, step count and learning rate in row `row` of `arrays` are valid.
bool has_valid_extras(Device& device, const ModelArrays& arrays, int64_t row) {
  const int64_t S = arrays.state.count;
  const float *const state = row_or_null(arrays.state, row), *const rate = row_or_null(arrays.rates, row);
  const int32_t* const counter = row_or_null(arrays.steps, row);
  const int32_t steps = counter ? to_host(device, counter, 1).front() : 0;
  constexpr double kMaxState = Screening::kMaxNorm * Screening::kMaxNorm;  // The state includes variances.
  return (!state || rms_of(HostFloats(device, state, S).data(), S) <= kMaxState) && steps >= 0 &&
         steps <= INT32_MAX / 2 && (!rate || to_host(device, rate, 1).front() >= 0);
}

/// Returns the indices of all `models`.
std::vector<int64_t> all_of_them(const Router::Models& models) {
  std::vector<int64_t> indices(models.at.size());
  std::iota(indices.begin(), indices.end(), 0);
  return indices;
}

}  // namespace

double rms_of(const float* x, int64_t count, const float* center) {
  const auto square = [](double value) { return value * value; };
  return std::sqrt(center ? mean_of_terms(count, [&](int64_t i) { return square(double{x[i]} - center[i]); })
                          : mean_of_terms(count, [&](int64_t i) { return square(x[i]); }));
}

std::vector<bool> Router::screen_gradients(const std::string& subject, const std::vector<int64_t>& senders,
                                           StridedPtr<float> rows, int64_t count) {
  std::vector<bool> accepted(senders.size(), true);
  if (!world_.screening() || !world_.is_server()) return accepted;
  Device& device = world_.device();
  const HostFloats host(device, rows.data, (std::ssize(senders) - 1) * rows.stride + count);
  std::vector<Screening::Message> messages;
  for (int64_t r = 0; r < std::ssize(senders); ++r)
    messages.push_back({senders[r], rms_of(host.data() + r * rows.stride, count)});
  const std::vector<double> factors = world_.screening()->screen(subject, Screening::Bound::kGradient, messages);
  for (int64_t r = 0; r < std::ssize(senders); ++r) {
    accepted[r] = factors[r] > 0;
    if (!accepted[r])
      device.run(ops::Fill{.replicas = 1, .count = count, .y = {rows.at(r), count}});
    else if (factors[r] < 1)
      scale_and_add(device, count, factors[r], rows.at(r), 0, rows.at(r));
  }
  return accepted;
}

void Router::screen_gradients(const std::string& subject, Models& gradients) {
  if (!world_.screening()) return;
  move_to_server(gradients, all_of_them(gradients));
  screen_gradients(subject, gradients.workers, gradients.arrays.weights.rows, gradients.arrays.weights.count);
}

std::vector<bool> Router::screen(Models& models, const std::vector<int64_t>& senders, const BatchedModel& like,
                                 Screening::Bound bound, const BatchedModel* average) {
  std::vector<bool> accepted(senders.size(), true);
  Screening* const screening = world_.screening();
  if (!screening) return accepted;
  move_to_server(models, senders);
  if (!world_.is_server()) return accepted;

  Device& device = world_.device();
  const ModelArrays& received = models.arrays;
  const int64_t P = like.network().parameters();
  const OptimizerOptions& optimizer = like.optimizer().options();
  const HostFloats center(device, average ? average->weights().data : nullptr, P);
  std::vector<Screening::Message> weights, moments;
  for (int64_t r = 0; r < std::ssize(senders); ++r) {
    const int64_t worker = models.workers.at(senders[r]);
    const double norm = norm_of_moments(device, moments_in(received, r, optimizer.kind), P, optimizer);
    const bool valid = std::isfinite(norm) && has_valid_extras(device, received, r);
    moments.push_back({worker, valid ? norm : 0});
    weights.push_back(
        {worker, valid ? rms_of(HostFloats(device, received.weights.rows.at(r), P).data(), P, center.data()) : NAN});
  }
  const std::string& name = like.network().name();
  const std::vector<double> factors = screening->screen(name + (average ? " updates" : " weights"), bound, weights);
  const std::vector<double> moment_factors =
      received.moment1.count > 0 ? screening->screen(name + " optimizer state", Screening::Bound::kMoments, moments)
                                 : std::vector<double>(senders.size(), 1);
  for (int64_t r = 0; r < std::ssize(senders); ++r) {
    accepted[r] = factors[r] > 0;
    if (!accepted[r]) continue;
    if (const double f = factors[r]; f < 1)
      scale_and_add(device, P, f, received.weights.rows.at(r), 1 - f, average->weights().data);
    if (const double f = moment_factors[r]; f < 1) {  // as if the gradients had been clipped
      const auto [m, v] = moments_in(received, r, optimizer.kind);
      if (m) scale_and_add(device, P, f, m, 0, m);
      if (v) scale_and_add(device, P, f * f, v, 0, v);
    }
    if (float* const rate = row_or_null(received.rates, r)) {
      const float clipped = std::min(to_host<float>(device, rate, 1).front(),
                                     static_cast<float>(screening->clip_factor() * optimizer.learning_rate));
      device.upload(rate, &clipped, sizeof(clipped));
    }
  }
  return accepted;
}

void Router::screen_or_replace(Models& models, const BatchedModel& like, Screening::Bound bound,
                               const std::vector<int64_t>& receivers) {
  const std::vector<bool> accepted = screen(models, all_of_them(models), like, bound);
  if (!world_.screening() || !world_.is_server()) return;
  for (int64_t r = 0; r < std::ssize(accepted); ++r)
    if (!accepted[r])
      reinitialize(like, models.arrays, r);
    else if (!receivers.empty())
      world_.screening()->record_transfer(models.workers[r], receivers.at(r));
}

std::shared_ptr<const ops::Mix::Rows> Router::screen_mixing(Models& models, const BatchedModel& like,
                                                            const Mixing& matrix) {
  Screening* const screening = world_.screening();
  if (!screening) return matrix.shared_rows();
  const ops::Mix::Rows& rows = matrix.rows();
  const std::vector<int64_t>& workers = models.workers;
  std::vector<int64_t> receivers, senders, place(workers.size(), -1);  // place: by owner, its index in `senders`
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
  const std::vector<bool> accepted = screen(models, senders, like, Screening::Bound::kWeights);
  const auto is_dropped = [&](int64_t i, int64_t j) {
    return world_.is_server() && j != i && (!accepted[place[j]] || screening->is_quarantined(workers[j]));
  };

  std::vector<uint8_t> changes(receivers.size(), false);
  for (size_t r = 0; world_.is_server() && r < receivers.size(); ++r) {
    const int64_t i = receivers[r];
    if (screening->is_quarantined(workers[i])) continue;
    for (int64_t e = rows.begin[i]; e < rows.begin[i + 1]; ++e)
      if (const int64_t j = rows.column[e]; j != i && !is_dropped(i, j)) {
        changes[r] = true;
        screening->record_transfer(workers[j], workers[i]);
      }
  }
  world_.processes().broadcast(changes.data(), changes.size());

  ops::Mix::Rows kept;  // The terms that remain of a row keep its sum.
  for (size_t r = 0; r < receivers.size(); ++r) {
    if (!changes[r]) continue;
    const int64_t i = receivers[r];
    kept.begin.resize(i + 1, std::ssize(kept.column));
    float total = 0, remaining = 0;
    for (int64_t e = rows.begin[i]; e < rows.begin[i + 1]; ++e) {
      total += rows.weight[e];
      if (is_dropped(i, rows.column[e])) continue;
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
