// Helpers for tests that train: tiny runs on the built-in datasets.
#pragma once

#include <gtest/gtest.h>

#include <functional>
#include <nlohmann/json.hpp>
#include <string>
#include <vector>

#include "algorithms/train/conformance.h"
#include "algorithms/train/plan.h"
#include "algorithms/train/trainer.h"
#include "datasets/synthetic/synthetic.h"
#include "engine/nn/graph/batched_model.h"
#include "tests/support/data_files.h"
#include "tests/support/devices.h"

namespace agon::training {

inline const std::string& kRing = kSmallRing;        ///< Settings of a small run on points.
inline const std::string& kStrokes = kSmallStrokes;  ///< Settings of a small run on labeled images.

/// Synthesizes `count` training samples and 100 test samples of the dataset that data.path names.
inline DataSource data_of(const Settings& settings, int64_t count = 200) {
  return synthesize(settings.text("data.path"), {.count = count, .test_count = 100, .seed = 1});
}

/// Resolves `toml` and `overrides` ("key=value") for a run on the device under test.
inline Settings settings_of(const std::string& toml, std::vector<std::string> overrides) {
  overrides.insert(overrides.begin(), "run.device=" + test_device_name());
  return resolve_settings(toml, "test", overrides);
}

/// Returns a function that constructs a Trainer, for expect_refused().
inline std::function<void()> start(const std::string& toml, const std::vector<std::string>& overrides) {
  return [toml, overrides] {
    const Settings settings = settings_of(toml, overrides);
    Trainer(settings, data_of(settings));
  };
}

/// Trains to the end. Writes checkpoints if a folder is given.
inline Summary train(const Settings& settings, const std::string& checkpoints = "") {
  Trainer trainer(settings, data_of(settings));
  trainer.set_checkpoint_folder(checkpoints);
  return trainer.fit();
}

/// Returns the weights, running statistics, optimizer state and learning rates of every replica of every model.
inline std::vector<float> everything(TrainContext& context) {
  std::vector<float> all;
  for (const auto& [name, model] : context.state().models()) {
    for (const BatchedModel::Arena& arena : model->arenas())
      for (int64_t r = 0; r < model->replicas(); ++r) {
        const std::vector<float> values = to_host<float>(model->device(), arena.rows.at(r), arena.count);
        all.insert(all.end(), values.begin(), values.end());
      }
    if (!model->trains()) continue;
    const std::vector<int32_t> steps = model->optimizer().step_counts();
    const std::vector<float> rates = model->optimizer().learning_rates();
    all.insert(all.end(), steps.begin(), steps.begin() + model->replicas());
    all.insert(all.end(), rates.begin(), rates.begin() + model->replicas());
  }
  return all;
}

/// Runs the "learning" conformance check with these settings.
inline void expect_to_cover_the_ring(std::vector<std::string> settings) {
  settings.push_back("run.device=" + test_device_name());
  EXPECT_EQ(conformance_checks().back().check(settings), "");
}

}  // namespace agon::training
