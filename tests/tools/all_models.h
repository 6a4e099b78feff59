// Precedes the examples of programs, so that own_loop_test.py can see all their models. If ALL_MODELS is "trained" or
// "initial", a run saves the first model of each name; with "initial", its iterations do nothing.
#pragma once

#include <set>

#include "engine/distributed/training_loop.h"
#include "tools/program.h"

template <class P>
class WithAllModels : public P {
 public:
  using P::P;

  void iterate() override {
    if (mode_ != "initial") P::iterate();
  }

  std::vector<agon::Model> generator_models() override {
    return mode_.empty() ? P::generator_models() : std::vector<agon::Model>();
  }

  std::vector<agon::Model> results() override {
    if (mode_.empty()) return P::results();
    std::vector<agon::Model> models;
    std::set<std::string> names;
    for (const agon::Model& model : this->world.loop().models)
      if (names.insert(model.impl().name()).second) models.push_back(model);
    return models;
  }

 private:
  const std::string mode_ = std::getenv("ALL_MODELS") ? std::getenv("ALL_MODELS") : "";
};

template <class P>
int run_with_all_models(int argc, char** argv, const agon::AlgorithmKind& kind) {
  return agon::run_program<WithAllModels<P>>(argc, argv, kind);
}

#define run_program run_with_all_models
