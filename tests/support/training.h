#pragma once

// What the tests of algorithms share: tiny runs on the built-in data, described by TOML.

#include <gtest/gtest.h>

#include <functional>
#include <nlohmann/json.hpp>
#include <string>
#include <vector>

#include "algorithms/train/conformance.h"
#include "algorithms/train/plan.h"
#include "algorithms/train/trainer.h"
#include "datasets/synthetic/synthetic.h"
#include "tests/support/data_files.h"
#include "tests/support/devices.h"

namespace agon::training {

inline const std::string &kRing = kSmallRing, &kStrokes = kSmallStrokes;

inline DataSource data_of(const Settings& settings, int64_t count = 200) {
  return synthesize(settings.text("data.path"), {.count = count, .test_count = 100, .seed = 1});
}

inline Settings settings_of(const std::string& toml, std::vector<std::string> overrides) {
  overrides.insert(overrides.begin(), "run.device=" + test_device_name());
  return resolve_settings(toml, "test", overrides);
}

/// Starts a run when it is called, for expect_refused().
inline std::function<void()> start(const std::string& toml, const std::vector<std::string>& overrides) {
  return [toml, overrides] {
    const Settings settings = settings_of(toml, overrides);
    Trainer(settings, data_of(settings));
  };
}

/// A whole run, optionally with checkpoints.
inline Summary train(const Settings& settings, const std::string& checkpoints = "") {
  Trainer trainer(settings, data_of(settings));
  trainer.set_checkpoint_folder(checkpoints);
  return trainer.run();
}

/// Weights, running statistics and moments of every replica of every batched model, step counts and learning rates.
inline std::vector<float> everything(TrainContext& context) {
  std::vector<float> all;
  for (const auto& [name, model] : context.state().models()) {
    for (const BatchedModel::Arena& arena : model->arenas()) {
      std::vector<float> values(model->replicas() * arena.count);
      if (!values.empty()) model->device().download(values.data(), arena.data, values.size() * sizeof(float));
      all.insert(all.end(), values.begin(), values.end());
    }
    if (!model->trains()) continue;
    const std::vector<int32_t> steps = model->steps();
    const std::vector<float> rates = model->learning_rates();
    all.insert(all.end(), steps.begin(), steps.begin() + model->replicas());
    all.insert(all.end(), rates.begin(), rates.begin() + model->replicas());
  }
  return all;
}

/// What conformance_test.cpp asks of every algorithm by itself, with other settings.
inline void expect_to_cover_the_ring(std::vector<std::string> settings) {
  settings.push_back("run.device=" + test_device_name());
  EXPECT_EQ(requirements().back().finding(settings), "");
}

}  // namespace agon::training
