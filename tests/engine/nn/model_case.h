#pragma once

// Shared by the tests of batched models: test cases with random data, helpers that run them, and comparisons.

#include <gtest/gtest.h>

#include <bit>
#include <cmath>
#include <nlohmann/json.hpp>
#include <random>

#include "engine/nn/graph/batched_model.h"
#include "engine/nn/graph/layer_list.h"
#include "tests/engine/nn/reference_network.h"
#include "tests/support/devices.h"

namespace agon::models {

using reference::Doubles;

/// Describes one test network and its batch.
struct Row {
  std::string name;
  std::string layers;  ///< JSON
  Shape input;
  int64_t batch = 4;
  int64_t groups = 1;
  double tolerance = 2e-6;  ///< relative
  bool training = true;
};

/// Holds a row's network with random weights, inputs and output gradients for R replicas.
struct Case {
  Case(const Row& row, int64_t replicas, bool twice_differentiable = false, bool fuses = true)
      : row(row), replicas(replicas) {
    network =
        std::make_shared<Network>("network", row.input, parse_layers(nlohmann::json::parse(row.layers), "network", 4),
                                  NetworkOptions{.twice_differentiable = twice_differentiable, .fuses = fuses});
    std::mt19937 random(7);
    const auto uniform = [&](double low, double high) {
      return static_cast<float>(std::uniform_real_distribution<double>(low, high)(random));
    };
    for (int64_t r = 0; r < replicas; ++r) {
      std::vector<float>& w = weights.emplace_back(network->parameters());
      std::vector<float>& s = state.emplace_back(network->state());
      for (const Network::Node& node : network->nodes())
        for (size_t i = 0; i < node.parameters.size() && !node.spec.frozen; ++i) {
          const Parameter& p = node.parameters[i];
          float* values = (p.trained() ? w : s).data() + node.offsets[i];
          const double bound = 1.5 / std::sqrt(static_cast<double>(p.fan_in));
          for (int64_t j = 0; j < p.size(); ++j)
            values[j] = p.role == Parameter::Role::kWeight ? uniform(-bound, bound)
                        : p.role == Parameter::Role::kRunningVar || p.role == Parameter::Role::kGain ? uniform(0.5, 1.5)
                                                                                                     : uniform(-1, 1);
        }
    }
    for (int64_t i = 0; i < replicas * row.batch * row.input.size(); ++i) x.push_back(uniform(-1.5, 1.5));
    for (int64_t i = 0; i < replicas * row.batch * network->output().size(); ++i) dy.push_back(uniform(-1, 1));
    for (const Network::Node& node : network->nodes())
      if (node.traits.classes > 0) classes = static_cast<int32_t>(node.traits.classes);
    for (int64_t i = 0; i < replicas * row.batch; ++i)
      labels.push_back(std::uniform_int_distribution<int32_t>(0, classes - 1)(random));
  }

  /// Returns the case reduced to replica r.
  Case single(int64_t r) const {
    Case one = *this;
    one.replicas = 1;
    one.weights = {weights[r]};
    one.state = {state[r]};
    const auto cut = [&](auto& values) {
      const auto size = static_cast<int64_t>(values.size()) / replicas;
      values = {values.begin() + r * size, values.begin() + (r + 1) * size};
    };
    cut(one.x), cut(one.dy), cut(one.labels);
    return one;
  }

  Row row;
  int64_t replicas;
  int32_t classes = 1;
  std::shared_ptr<const Network> network;
  std::vector<std::vector<float>> weights, state;  // [R][P], [R][S]
  std::vector<float> x, dy;                        // [R, B, ...]
  std::vector<int32_t> labels;                     // [R, B]
};

/// Holds the results of a forward and backward pass, per replica.
struct Outcome {
  std::vector<std::vector<float>> y, dx, gradients, state;
};

/// Downloads a tensor, one vector per replica.
inline std::vector<std::vector<float>> host(Device& device, const Tensor& t) {
  std::vector<std::vector<float>> replicas;
  for (int64_t r = 0; t && r < t.replicas; ++r) {
    replicas.emplace_back(t.size_per_replica());
    device.download(replicas.back().data(), t.data + r * t.stride, replicas.back().size() * sizeof(float));
  }
  return replicas;
}

/// Marks gradients that no pass has written.
inline constexpr float kUntouched = -1234.5f;

/// Returns a model with the case's weights, and gradients filled with kUntouched.
inline BatchedModel make_model(const Case& c, std::shared_ptr<Device> device, bool intra_op) {
  BatchedModel model(device, c.network, {.replicas = c.replicas, .intra_op = intra_op});
  for (int64_t r = 0; r < c.replicas; ++r) model.set_replica(r, c.weights[r], c.state[r]);
  if (const int64_t P = c.network->parameters(); P > 0)
    device->run(ops::Fill{c.replicas, P, model.gradients(), kUntouched});
  return model;
}

/// Runs a forward pass and, in training mode, a backward pass.
inline Outcome pass(BatchedModel& model, std::shared_ptr<Device> device, const Case& c, Grads grads) {
  TensorBuffer x(device, c.replicas, c.row.batch, c.row.input),
      dy(device, c.replicas, c.row.batch, c.network->output());
  LabelBuffer labels(device, c.replicas, c.row.batch);
  x.set(c.x);
  dy.set(c.dy);
  labels.set(c.labels);
  Outcome outcome;
  outcome.y = host(
      *device,
      model.forward(x, {.groups = c.row.groups, .training = c.row.training, .labels = labels, .key = {.seed = 1}}));
  if (c.row.training) outcome.dx = host(*device, model.backward(dy, grads));
  for (int64_t r = 0; r < c.replicas; ++r) {
    outcome.state.push_back(model.replica_state(r));
    outcome.gradients.emplace_back(c.network->parameters());
    device->download(outcome.gradients.back().data(), model.gradients().at(r),
                     outcome.gradients.back().size() * sizeof(float));
  }
  return outcome;
}

/// Runs the case on a new model.
inline Outcome run(const Case& c, Grads grads = Grads::kBoth, int threads = 1, bool intra_op = false) {
  const auto device = test_device(threads);
  BatchedModel model = make_model(c, device, intra_op);
  return pass(model, device, c, grads);
}

/// Checks that each error is at most tolerance * (|expected value| + RMS of `expected`).
inline void expect_near(const std::vector<float>& found, const Doubles& expected, double tolerance,
                        const std::string& what) {
  ASSERT_FALSE(expected.empty()) << what;
  ASSERT_EQ(found.size(), expected.size()) << what;
  double squares = 0;
  for (double v : expected) squares += v * v;
  const double scale = std::sqrt(squares / static_cast<double>(expected.size()));
  for (size_t i = 0; i < expected.size(); ++i) {
    ASSERT_TRUE(std::isfinite(found[i]) && std::isfinite(expected[i])) << what << " " << i << ": " << found[i];
    ASSERT_LE(std::abs(found[i] - expected[i]), tolerance * (std::abs(expected[i]) + scale))
        << what << " " << i << ": " << found[i] << ", expected " << expected[i];
  }
}

/// Checks that two vectors are bitwise identical.
inline void expect_same_bits(const std::vector<float>& a, const std::vector<float>& b, const std::string& what) {
  ASSERT_EQ(a.size(), b.size()) << what;
  for (size_t i = 0; i < a.size(); ++i)
    ASSERT_EQ(std::bit_cast<uint32_t>(a[i]), std::bit_cast<uint32_t>(b[i]))
        << what << " " << i << ": " << a[i] << " and " << b[i];
}

/// Checks that replica `r` of `a` and replica `s` of `b` are bitwise identical.
inline void expect_same_bits(const Outcome& a, size_t r, const Outcome& b, size_t s, const std::string& when) {
  ASSERT_NO_FATAL_FAILURE(expect_same_bits(a.y[r], b.y[s], when + ": y"));
  ASSERT_EQ(a.dx.size() > r, b.dx.size() > s);
  if (a.dx.size() > r) {
    ASSERT_NO_FATAL_FAILURE(expect_same_bits(a.dx[r], b.dx[s], when + ": dx"));
  }
  ASSERT_NO_FATAL_FAILURE(expect_same_bits(a.gradients[r], b.gradients[s], when + ": gradient"));
  ASSERT_NO_FATAL_FAILURE(expect_same_bits(a.state[r], b.state[s], when + ": state"));
}

}  // namespace agon::models
