// agon plan: estimates the parameters, FLOPs, memory and traffic of a run in a dry run.
#include <CLI/CLI.hpp>
#include <map>
#include <memory>
#include <nlohmann/json.hpp>
#include <set>

#include "engine/text.h"
#include "tools/app/costs.h"
#include "tools/app/format.h"
#include "tools/app/train/train.h"
#include "tools/cli/commands.h"
#include "tools/cli/options.h"

namespace agon::cli {
namespace {

using nlohmann::json;

int64_t integer(const json& object, const std::string& key) { return object.value(key, int64_t{0}); }

/// Formats the bytes of one message kind that `role` ("worker" or "server") receives and sends in `period`.
std::string traffic_cell(const json& traffic, const std::string& role, const std::string& period,
                         const std::string& kind) {
  const json entry = traffic.value(json::json_pointer("/" + role + "/" + period + "/" + kind), json::object());
  if (entry.empty()) return "-";
  return fmt::format("{} in, {} out", format_bytes(static_cast<double>(integer(entry, "received_bytes"))),
                     format_bytes(static_cast<double>(integer(entry, "sent_bytes"))));
}

/// Prints a table of the bytes that a worker and the server receive and send in `period`, such as "per_iteration", with
/// one row for each kind of message. Prints nothing if there is no traffic.
void print_traffic(const json& traffic, const std::string& title, const std::string& period) {
  std::set<std::string> kinds;
  for (const std::string role : {"server", "worker"}) {
    const json entries = traffic.value(json::json_pointer("/" + role + "/" + period), json::object());
    for (const auto& [kind, entry] : entries.items()) kinds.insert(kind);
  }
  if (kinds.empty()) return;
  print_stdout("\n{:<28}{:<36}{}\n", title, "per worker", "server");
  for (const std::string& kind : kinds)
    print_stdout("  {:<26}{:<36}{}\n", kind, traffic_cell(traffic, "worker", period, kind),
                 traffic_cell(traffic, "server", period, kind));
}

/// Prints a table of each network's parameters, and the FLOPs of its forward pass.
void print_planned_networks(const json& parameters, const json& flops) {
  print_stdout("\n{:<28}{:>14}{:>14}{:>22}\n", "network", "parameters", "float32", "forward, per sample");
  std::vector<std::string> names{"generator", "embedding", "discriminator"};
  for (const auto& [name, count] : parameters.items())
    if (std::ranges::count(names, name) == 0) names.push_back(name);
  for (const std::string& name : names) {
    const int64_t count = integer(parameters, name);
    if (count == 0) continue;
    print_stdout("  {:<26}{:>14}{:>14}{:>22}\n", name == "embedding" ? "label embedding" : name, format_count(count),
                 format_bytes(4.0 * static_cast<double>(count)),
                 flops.contains(name) ? format_flops(static_cast<double>(integer(flops, name))) : "");
  }
}

void print_planned_memory(const json& memory) {
  print_stdout("\nmemory\n");
  const std::map<std::string, std::string> titles{
      {"moments", "optimizer state"}, {"cudnn", "cuDNN, at most"}, {"streamed", "streamed from the host"}};
  for (const std::string name : {"weights", "gradients", "moments", "activations", "buffers", "data", "evaluation",
                                 "workspace", "cudnn", "total", "streamed"})
    if (memory.contains(name))
      print_stdout("  {:<26}{:>14}\n", titles.contains(name) ? titles.at(name) : name,
                   format_bytes(static_cast<double>(integer(memory, name))));
}

/// Prints the traffic of an iteration, that of an iteration with a model exchange if it differs, and the totals.
void print_planned_traffic(const json& traffic) {
  const auto exchange_adds_nothing = [&](const std::string& role) {
    return traffic[role].value("per_iteration", json()) == traffic[role].value("per_exchange", json());
  };
  print_traffic(traffic, "traffic per iteration", "per_iteration");
  if (!exchange_adds_nothing("worker") || !exchange_adds_nothing("server"))
    print_traffic(traffic, "with a model exchange", "per_exchange");
  print_traffic(traffic, "traffic of the whole run", "total");
  print_stdout("\n{:<28}{:>14}{:>17}{:>22}\n", "total over all participants", "", "messages", "bytes");
  for (const auto& [kind, total] : traffic["total"].items())
    print_stdout("  {:<26}{:>14}{:>17}{:>22}\n", kind, format_bytes(static_cast<double>(integer(total, "bytes"))),
                 format_count(integer(total, "messages")), format_count(integer(total, "bytes")));
  if (traffic["total"].empty()) print_stdout("  none\n");
}

/// Prints the result of plan() as tables of parameters, FLOPs, time, memory and traffic.
void print_plan(const json& plan, const Settings& settings) {
  const int64_t iterations = integer(plan, "iterations");
  const int64_t workers = integer(plan, "workers");
  print_stdout("{}, {} worker{}, batch size {}, {} iterations\n", plan.value("algorithm", ""), workers,
               workers == 1 ? "" : "s", integer(plan, "batch"), format_count(iterations));
  print_planned_networks(plan["parameters"], plan["flops"]);
  if (const int64_t per_iteration = integer(plan["flops"], "per_iteration"))
    print_stdout("\ncompute                     {} per iteration, {} in total\n",
                 format_flops(static_cast<double>(per_iteration)),
                 format_flops(static_cast<double>(per_iteration) * static_cast<double>(iterations)));
  print_stdout("training time               about {} on this machine\n",
               format_duration(training_seconds(plan, settings)));
  print_stdout("simulated time              {} on the machines and links of the sim.* keys\n",
               format_duration(plan["seconds_simulated"].get<double>()));
  print_planned_memory(plan["memory"]);
  print_planned_traffic(plan["traffic"]);
  if (plan.contains("steered"))
    print_stdout("\nThis is an estimate: the program reads values such as losses, which may change what it sends.\n");
  if (plan.contains("extrapolated"))
    print_stdout("\nTotals are extrapolated, because the run is too long to trace in full.\n");
}

void add_plan(CLI::App& program) {
  const auto arguments = std::make_shared<SettingsArguments>();
  CLI::App* command =
      program.add_subcommand("plan", "Estimate the parameters, FLOPs, memory and traffic of a run (dry run)");
  add_settings_options(*command, *arguments);
  command->get_option("--data")->description("Dataset; mnist, cifar10 and celeba need not be on this machine");
  const auto as_json = add_json_flag(*command, "Print the plan as JSON on one line");
  command->footer(
      "Sizes are in MiB (1,048,576 bytes), which the MD-GAN paper calls MB.\n"
      "Examples:\n"
      "  agon plan --data my-images/ --minutes 10\n"
      "  agon plan md-gan-cifar10-cnn                      Tables III and IV of the MD-GAN paper\n"
      "  agon plan md-gan-mnist-mlp --set world.workers=50 --json");
  command->callback([arguments, as_json] {
    const PlanResult result = plan_run(*arguments, terminal());
    if (*as_json)
      print_stdout("{}\n", json_text(result.plan));
    else
      print_plan(result.plan, result.settings);
  });
}

const CommandRegistration kPlanCommand("plan", add_plan);

}  // namespace
}  // namespace agon::cli
