#pragma once

#include <cstdint>

#include "engine/sim/comm_stats.h"

namespace agon {

/// Models how long a computation or a message takes in a simulated deployment (the sim.* keys). Every result is a
/// pure function of the options, seed, worker and iteration, so `agon plan`, a resumed run and all ranks agree.
class LinkSimulator {
 public:
  /// Selects the network topology.
  enum class Kind {
    kLinks,  ///< each participant has its own full-duplex link to a network without other bottlenecks
    kCell,   ///< workers share the radio channel of a base station, the server (Ren et al. 2021, section IV)
  };
  /// Selects the uplink (worker to server) or the downlink.
  enum class Direction { kUp, kDown };

  /// Describes the machines and the network. The defaults for the cell are those of Ren et al.
  struct Options {
    Kind kind = Kind::kLinks;
    double worker_flops = 1e11;  ///< FLOP/s
    double server_flops = 1e12;  ///< FLOP/s
    double spread = 0;           ///< each worker's speed is scaled by a fixed factor in [1 - spread, 1 + spread]

    double bandwidth = 100e6;       ///< bit/s of a worker's link, in each direction
    double server_bandwidth = 1e9;  ///< bit/s of the server's link, in each direction
    double latency = 5e-3;          ///< seconds per message

    double cell_radius = 300;      ///< meters; workers are distributed uniformly over the disk
    double cell_bandwidth = 10e6;  ///< Hz, split equally among concurrent transmissions
    double noise_density = -174;   ///< dBm/Hz
    double device_power = 24;      ///< transmit power of a worker, dBm
    double server_power = 46;      ///< transmit power of the server, dBm
    bool fading = false;           ///< Rayleigh fading, redrawn every iteration
  };

  /// Creates a deployment with one server and `workers` workers.
  LinkSimulator(const Options& options, int64_t workers, uint64_t seed);

  /// Returns the options given to the constructor.
  const Options& options() const { return options_; }
  /// Returns the number of workers.
  int64_t workers() const { return workers_; }
  /// Returns true if the network is a radio cell.
  bool cell() const { return options_.kind == Kind::kCell; }

  /// Returns the seconds that `participant` (a worker ID or kServer) needs for `flops` FLOPs.
  double compute_seconds(int64_t participant, double flops) const;
  /// Returns the distance in meters between `worker` and the base station.
  double distance(int64_t worker) const;
  /// Returns the linear power gain of the channel: a path loss of 128.1 + 37.6 log10(d / km) dB, times the fading.
  double gain(int64_t worker, int64_t iteration) const;
  /// Returns the bit/s between `worker` and the server while `concurrent` workers transmit at the same time.
  double rate(int64_t worker, int64_t iteration, Direction direction, int64_t concurrent) const;
  /// Returns the expectation of rate() over the fading.
  double mean_rate(int64_t worker, Direction direction, int64_t concurrent) const;

 private:
  /// Returns gain() without fading.
  double path_gain(int64_t worker) const;
  /// Returns the Shannon capacity in bit/s of 1 / `concurrent` of the band. A worker puts all its power into its
  /// sub-band, whereas the server splits its power.
  double capacity(double gain, Direction direction, int64_t concurrent) const;

  Options options_;
  int64_t workers_;
  uint64_t seed_;
};

}  // namespace agon
