#include "engine/sim/link_simulator.h"

#include <algorithm>
#include <cmath>
#include <numbers>

#include "engine/random.h"

namespace agon {
namespace {

/// Identifies the draws within RandomStream::kNetwork.
enum Draw : uint32_t { kPosition, kFading, kSpeed };

double from_decibels(double decibels) { return std::pow(10.0, decibels / 10); }

}  // namespace

LinkSimulator::LinkSimulator(const Options& options, int64_t workers, uint64_t seed)
    : options_(options), workers_(workers), seed_(seed) {}

double LinkSimulator::compute_seconds(int64_t participant, double flops) const {
  if (participant == kServer) return flops / options_.server_flops;
  const auto worker = static_cast<uint32_t>(participant);
  double speed = options_.worker_flops;
  if (options_.spread > 0)
    speed *= 1 + options_.spread * (2 * HostRandom(seed_, RandomStream::kNetwork, worker, 0, kSpeed).uniform() - 1);
  return flops / speed;
}

double LinkSimulator::distance(int64_t worker) const {
  HostRandom random(seed_, RandomStream::kNetwork, static_cast<uint32_t>(worker), 0, kPosition);
  return std::max(1.0, options_.cell_radius * std::sqrt(random.uniform()));  // the path loss model needs d >= 1 m
}

double LinkSimulator::path_gain(int64_t worker) const {
  return from_decibels(-(128.1 + 37.6 * std::log10(distance(worker) / 1000)));
}

double LinkSimulator::gain(int64_t worker, int64_t iteration) const {
  if (!options_.fading) return path_gain(worker);
  HostRandom random(seed_, RandomStream::kNetwork, static_cast<uint32_t>(worker), static_cast<uint64_t>(iteration),
                    kFading);
  return path_gain(worker) * -std::log(1 - random.uniform());  // Rayleigh fading: the power is exponential with mean 1
}

double LinkSimulator::capacity(double gain, Direction direction, int64_t concurrent) const {
  const double parts = static_cast<double>(std::max<int64_t>(1, concurrent));
  const double band = options_.cell_bandwidth / parts;  // Hz
  const double power =
      direction == Direction::kUp ? from_decibels(options_.device_power) : from_decibels(options_.server_power) / parts;
  const double signal_to_noise = power * gain / (from_decibels(options_.noise_density) * band);
  return band * std::log1p(signal_to_noise) / std::numbers::ln2;  // log1p keeps very weak signals above 0
}

double LinkSimulator::rate(int64_t worker, int64_t iteration, Direction direction, int64_t concurrent) const {
  if (cell()) return capacity(gain(worker, iteration), direction, concurrent);
  return std::min(options_.bandwidth,
                  options_.server_bandwidth / static_cast<double>(std::max<int64_t>(1, concurrent)));
}

double LinkSimulator::mean_rate(int64_t worker, Direction direction, int64_t concurrent) const {
  if (!cell() || !options_.fading) return rate(worker, 0, direction, concurrent);
  // Integrate over the exponential distribution with the midpoint rule on 64 quantiles.
  constexpr int kParts = 64;
  const double path = path_gain(worker);
  double sum = 0;
  for (int i = 0; i < kParts; ++i) sum += capacity(path * -std::log(1 - (i + 0.5) / kParts), direction, concurrent);
  return sum / kParts;
}

}  // namespace agon
