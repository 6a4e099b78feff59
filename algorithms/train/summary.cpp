#include "algorithms/core/faults.h"
#include "algorithms/generator/generator.h"
#include "algorithms/train/observer.h"

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "algorithms/core/options.h"
#include "algorithms/core/plugins.h"
#include "algorithms/train/plan.h"
#include "algorithms/train/program_networks.h"
#include "engine/comm/transport.h"
#include "engine/io/folder.h"
#include "engine/io/formats.h"
#include "engine/nn/graph/model_file.h"

namespace agon {

nlohmann::json Summary::to_json() const {
  nlohmann::json json = {{"iterations", iterations},
                         {"seconds_training", seconds_training},
                         {"seconds_evaluating", seconds_evaluating},
                         {"iterations_per_second", iterations_per_second},
                         {"seconds_simulated", seconds_simulated},
                         {"workers", workers},
                         {"worker_steps", worker_steps},
                         {"parameters", parameters},
                         {"flops", flops_json(comm_stats, iterations)},
                         {"traffic", comm_stats.to_json()},
                         {"worker_bytes", comm_stats.busiest_worker_bytes()},
                         {"scores", scores_json ? *scores_json : nlohmann::json::object()},
                         {"weights_hash", weights_hash},
                         {"device", device},
                         {"transport", transport},
                         {"events", agon::to_json(events)},
                         {"interrupted", interrupted}};
  if (!site_steps.empty()) json["site_steps"] = site_steps;
  if (!comm_stats.has_all_steps()) json["steps_are_partial"] = true;
  if (!left_out.empty()) json["workers_left_out"] = left_out;
  if (!code_hash.empty()) json["code_hash"] = code_hash;
  if (best) json["best"] = *best;
  if (!collapse.empty()) json.update({{"collapse", collapse}, {"has_degraded", has_degraded}});
  return with_format(FileKind::kRunSummary, std::move(json));
}

std::string TrainedModels::save(const Folder& folder) const {
  if (generator) generator->save_with_teacher(folder / "generator.safetensors");
  for (const auto& [name, network, weights, is_own] : results) {
    ModelMetadata metadata = describe_model(*network);
    // For a network that takes an image, record how the data were read, so that `agon sample` reads new images alike.
    if (!network->input(network->inputs() - 1).flat()) {
      if (!pixels.empty()) metadata["pixels"] = pixels.to_json();
      if (!mask_values.empty()) metadata["mask_values"] = json_text(mask_values);
    }
    write_model_file(folder / (name + ".safetensors"), model_kind(*network), *network, {weights}, metadata);
  }
  if (generator) return folder / "generator.safetensors";
  return results.empty() ? "" : folder / (results.front().name + ".safetensors");
}

Summary detail::summarize(TrainContext& context, const GeneratorWeights& generator) {
  Summary summary;
  summary.iterations = context.world().iteration();
  summary.planned_iterations = context.schedule().last();
  summary.seconds_simulated = context.trace().clock().seconds();
  summary.workers = context.workload().workers;
  summary.parameters = context.networks().parameter_counts();
  summary.comm_stats = context.world().comm_stats();
  summary.weights_hash = weights_hash(generator);
  summary.code_hash = code_hash(context.config().algorithm.name);
  summary.device = fmt::format("{}: {}", context.device()->name(), context.device()->description());
  summary.transport = context.world().transport().name();
  return summary;
}

}  // namespace agon
