// agon info: describes this build and the devices and backends available on this machine.
#include <CLI/CLI.hpp>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/registry.h"
#include "algorithms/gan/architectures.h"
#include "datasets/convert/codecs/decode.h"
#include "datasets/convert/convert.h"
#include "datasets/partition/partition.h"
#include "datasets/synthetic/synthetic.h"
#include "engine/comm/rendezvous.h"
#include "engine/comm/transport.h"
#include "engine/nn/graph/network.h"
#include "engine/text.h"
#include "kernels/runtime/plugin.h"
#include "tools/app/metrics_plugin.h"
#include "tools/cli/commands.h"
#include "tools/cli/terminal.h"

namespace agon::cli {
namespace {

void print_row(const std::string& name, const std::string& description) {
  print_stdout("  {:<21} {}\n", name, description);
}

/// Prints the library versions of a plugin, or the reason why it cannot be loaded.
template <class Plugin>
void print_plugin(const std::string& kind, const char* entry, PluginSymbols symbols = PluginSymbols::kLocal) {
  std::string reason;
  const auto* plugin = static_cast<const Plugin*>(open_plugin(kind, entry, reason, symbols));
  print_row(kind, plugin ? plugin->libraries() : "none: " + reason);
}

void print_info() {
  print_stdout("agon {}  ({} build, {} {})\n\n", AGON_VERSION, AGON_BUILD_TYPE, AGON_COMPILER, __VERSION__);
  print_stdout("devices\n");
  for (const DeviceInfo& device : list_devices())
    print_row(device.name, (device.usable ? "" : "none: ") + device.description);
  print_stdout("\nbackends\n");
  print_row("cpu", cpu_libraries());
  print_plugin<DevicePlugin>("cuda", kDevicePluginEntry);
  print_plugin<TransportPlugin>("nccl", kTransportPluginEntry);
  print_plugin<RendezvousPlugin>("grpc", kRendezvousPluginEntry);
  print_plugin<app::MetricsPlugin>("prometheus", app::kMetricsPluginEntry);
  print_plugin<CommunicatorPlugin>("mpi", kCommunicatorPluginEntry, PluginSymbols::kGlobal);
  print_stdout("\nalgorithms\n");
  for (const auto& [name, kind] : algorithm_kinds()) print_row(name, kind.description);
  print_stdout("\nnetworks\n");
  for (const Architecture& architecture : architectures()) print_row(architecture.name, architecture.description);
  print_stdout("\ndata\n");
  for (const std::string& name : synthetic_names()) print_row(name, "built in: " + synthetic_set(name).description);
  for (const Reader& reader : readers()) print_row(reader.kind, reader.expects);
  print_row("partitions", format_list(partition_kinds()));
  print_stdout("\nimage formats\n");
  for (const auto& [format, library] : image_codecs()) print_row(format, library);
  print_stdout("\n`agon presets` lists the presets, and `agon layers` the layers.\n");
}

void add_info(CLI::App& program) {
  CLI::App* command =
      program.add_subcommand("info", "Show the build, devices, backends, algorithms, networks and data formats");
  command->callback(print_info);
}

const CommandRegistration kInfoCommand("info", add_info);

}  // namespace
}  // namespace agon::cli
