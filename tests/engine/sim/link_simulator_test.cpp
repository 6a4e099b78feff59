// Tests simulated time against values computed by hand: links, the radio cell of Ren et al. (2021) and slow workers.
#include "engine/sim/link_simulator.h"

#include <gtest/gtest.h>

#include <cmath>

#include "algorithms/core/options.h"
#include "engine/sim/cost_trace.h"
#include "tests/support/training.h"

namespace agon {
namespace link_simulator_test {

using training::kRing;
using training::settings_of;
using Direction = LinkSimulator::Direction;

TEST(LinkSimulator, CellOfRenEtAl) {
  // Section IV: 128.1 + 37.6 log10(d / km), 24 and 46 dBm, 10 MHz, -174 dBm/Hz, 300 m: the defaults.
  const LinkSimulator model({.kind = LinkSimulator::Kind::kCell}, 10, 7);
  double inner = 0;
  for (int64_t k = 0; k < 10; ++k) {
    const double d = model.distance(k);
    EXPECT_GE(d, 1);
    EXPECT_LE(d, 300);
    inner += d < 300 / std::sqrt(2.0) ? 1 : 0;
    const double loss = 128.1 + 37.6 * std::log10(d / 1000);
    EXPECT_NEAR(-10 * std::log10(model.gain(k, 1)), loss, 1e-9);
    EXPECT_EQ(model.gain(k, 1), model.gain(k, 2)) << "without fading";
    // Ten workers get 1 MHz each. The SNR in dB is power - loss - noise.
    const double up = 24 - loss - (-174 + 10 * std::log10(1e6));
    EXPECT_NEAR(model.rate(k, 1, Direction::kUp, 10), 1e6 * std::log2(1 + std::pow(10, up / 10)), 1);
    const double down = 46 - 10 - loss - (-174 + 10 * std::log10(1e6));
    EXPECT_NEAR(model.rate(k, 1, Direction::kDown, 10), 1e6 * std::log2(1 + std::pow(10, down / 10)), 1);
  }
  EXPECT_GT(inner, 0);
  EXPECT_LT(inner, 10) << "uniform over the disk: about half lie in the inner half of its area";
  // The SNR at the edge is 29.6 dB, so uploading 2,765,568 parameters of 16 bits takes at most 4.5 s.
  for (int64_t k = 0; k < 10; ++k) EXPECT_LT(16.0 * 2765568 / model.rate(k, 1, Direction::kUp, 10), 4.6);
}

TEST(LinkSimulator, WeakSignalsHaveAPositiveRate) {
  const LinkSimulator model({.kind = LinkSimulator::Kind::kCell, .noise_density = 174}, 1, 7);  // sign error for -174
  EXPECT_GT(model.rate(0, 1, Direction::kUp, 1), 0);
}

TEST(LinkSimulator, FadingHasMeanOne) {
  const LinkSimulator no_fading({.kind = LinkSimulator::Kind::kCell}, 2, 7),
      fading({.kind = LinkSimulator::Kind::kCell, .fading = true}, 2, 7);
  double sum = 0, rates = 0;
  constexpr int64_t kRounds = 20000;
  for (int64_t i = 1; i <= kRounds; ++i) {
    sum += fading.gain(0, i) / no_fading.gain(0, i);
    rates += fading.rate(0, i, Direction::kUp, 1);
  }
  EXPECT_NEAR(sum / kRounds, 1, 0.03);
  EXPECT_NEAR(rates / kRounds / fading.mean_rate(0, Direction::kUp, 1), 1, 0.01);
}

TEST(LinkSimulator, SpeedsSpread) {
  const LinkSimulator model({.worker_flops = 1e9, .spread = 0.5}, 20, 7);
  for (int64_t worker = 0; worker < 20; ++worker) {
    EXPECT_GE(model.compute_seconds(worker, 1e9), 1 / 1.5);
    EXPECT_LE(model.compute_seconds(worker, 1e9), 1 / 0.5);
  }
  EXPECT_NE(model.compute_seconds(3, 1e9), model.compute_seconds(4, 1e9));
  EXPECT_EQ(model.compute_seconds(kServer, 1e12), 1.0);
}

ComputeEvent computed(std::vector<int64_t> participants, double flops) {
  return {std::make_shared<const std::vector<int64_t>>(std::move(participants)), "generator", flops};
}

TEST(SimulatedClock, WaitsForMessagesOnly) {
  const auto model = std::make_shared<LinkSimulator>(
      LinkSimulator::Options{
          .worker_flops = 1e6, .server_flops = 1e7, .bandwidth = 8e6, .server_bandwidth = 16e6, .latency = 0.5},
      3, 1);
  SimulatedClock clock(model);
  const std::vector<int64_t> all{0, 1, 2};
  // The server computes for 0.1 s, then sends 1 MB to each worker. A message takes 1 s on a worker's link and 0.5 s on
  // the server's, which therefore delays only the third. Latency adds 0.5 s.
  const auto scatter = [&](SimulatedClock& clock, int64_t iteration) {
    Exchange batches;
    for (int64_t n : all) batches.messages.push_back({MessageKind::kBatches, kServer, n, 1'000'000});
    clock.advance(computed({kServer}, 1e6), iteration);
    clock.advance(batches, iteration);
    clock.finish(all);
  };
  scatter(clock, 1);
  EXPECT_NEAR(clock.ready(kServer), 0.1, 1e-9) << "sends do not block the sender";
  for (int64_t n : all) EXPECT_NEAR(clock.ready(n), 0.1 + (n < 2 ? 1 : 1.5) + 0.5, 1e-9);
  EXPECT_NEAR(clock.seconds(), 2.1, 1e-9);
  // Worker 0 computes for 2 s while the others are idle. Then workers 0 and 1 reply.
  const auto reply = [&](SimulatedClock& clock, int64_t iteration) {
    Exchange feedback;
    for (int64_t n : {0, 1}) feedback.messages.push_back({MessageKind::kFeedback, n, kServer, 1'000'000});
    clock.advance(computed({0}, 2e6), iteration);
    clock.advance(feedback, iteration);
    clock.finish(all);
  };
  reply(clock, 2);
  EXPECT_NEAR(clock.ready(0), 3.6, 1e-9);
  EXPECT_NEAR(clock.ready(kServer), 3.6 + 1 + 0.5, 1e-9);
  // A restored clock continues identically.
  SimulatedClock restored(model);
  restored.restore(clock.to_json());
  for (SimulatedClock* one : {&clock, &restored}) {
    scatter(*one, 3);
    reply(*one, 3);
  }
  EXPECT_EQ(clock.seconds(), restored.seconds());
}

TEST(SimulatedClock, CellSharesItsBandAndBroadcastsOnce) {
  const auto model = std::make_shared<LinkSimulator>(LinkSimulator::Options{.kind = LinkSimulator::Kind::kCell}, 3, 1);
  Exchange up, down{.broadcast = true};
  for (int64_t n : {0, 1, 2}) {
    up.messages.push_back({MessageKind::kDiscriminators, n, kServer, 1000});
    down.messages.push_back({MessageKind::kGenerators, kServer, n, 1000});
  }
  double slowest_up = 0, slowest_down = 0;
  for (int64_t n : {0, 1, 2}) {
    slowest_up = std::max(slowest_up, 8000 / model->rate(n, 1, Direction::kUp, 3));
    slowest_down = std::max(slowest_down, 8000 / model->rate(n, 1, Direction::kDown, 1));
  }
  SimulatedClock clock(model);
  clock.advance(up, 1);
  clock.finish({0, 1, 2});
  EXPECT_NEAR(clock.seconds(), slowest_up, 1e-12) << "the uploads are concurrent";
  clock.advance(down, 1);
  clock.finish({0, 1, 2});
  EXPECT_NEAR(clock.seconds(), slowest_up + slowest_down, 1e-12);
}

TEST(CostTrace, RecordsComputeAndMessagesPerParticipant) {
  CostTrace trace(std::make_shared<LinkSimulator>(
      LinkSimulator::Options{.worker_flops = 1e3, .server_flops = 1e3, .latency = 0}, 3, 1));
  trace.set_active_workers({0, 1, 2});
  trace.begin(1);
  trace.record_compute(/*by_server=*/true, "generator", 1000, 0);
  trace.record_compute(false, "discriminator", 1500, 0);
  trace.record_compute(false, "discriminator", 500, 0);
  trace.concurrently([&] {
    trace.record_send({{MessageKind::kGenerators, kServer, 2, 8}});
    trace.record_send({{MessageKind::kFeedback, 0, kServer, 4}, {MessageKind::kFeedback, 1, kServer, 4}});
  });
  ASSERT_EQ(trace.entries().size(), 4u) << "two compute events, one upload and one download";
  EXPECT_EQ(std::get<ComputeEvent>(trace.entries()[1]).flops, 2000);
  EXPECT_EQ(std::get<Exchange>(trace.entries()[2]).messages.size(), 2u);
  trace.set_active_workers({1});
  trace.record_compute(false, "discriminator", 3000, 0);
  trace.finish({0, 1, 2});
  EXPECT_EQ(trace.comm_stats().flops(kServer), 1000);
  EXPECT_EQ(trace.comm_stats().flops(1), 5000);
  EXPECT_EQ(trace.comm_stats().flops(), 1000 + 2000 + 5000 + 2000);
  EXPECT_EQ(trace.comm_stats().total(MessageKind::kFeedback), (Traffic{8, 2}));
  EXPECT_NEAR(trace.clock().seconds(), 5, 1e-3) << "worker 1 computes for 5 s";
}

TEST(LinkSimulator, FromSettings) {
  const LinkSimulator::Options o =
      detail::sim_options(settings_of(kRing, {"sim.kind=cell", "sim.fading=true", "sim.cell_bandwidth=10"}));
  EXPECT_EQ(o.kind, LinkSimulator::Kind::kCell);
  EXPECT_TRUE(o.fading);
  EXPECT_EQ(o.cell_bandwidth, 10);
  EXPECT_THROW(detail::sim_options(settings_of(kRing, {"sim.bandwidth=0"})), Error);
  EXPECT_THROW(settings_of(kRing, {"sim.kind=tube"}), Error);
}

}  // namespace link_simulator_test
}  // namespace agon
