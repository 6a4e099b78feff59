#include "tools/bench/shapes.h"

#include <algorithm>
#include <nlohmann/json.hpp>

#include "algorithms/core/context.h"
#include "algorithms/core/options.h"
#include "algorithms/gan/make_gan_config.h"
#include "algorithms/settings/complete_settings.h"
#include "algorithms/train/trainer.h"
#include "engine/nn/graph/node.h"
#include "kernels/runtime/log.h"
#include "tools/app/sources.h"

namespace agon::bench {
namespace {

struct Paper {
  const char* name;
  const char* preset;
};
constexpr Paper kPapers[] = {
    {"mlp", "md-gan-mnist-mlp"},           {"mnist", "md-gan-mnist-cnn"},           {"cifar", "md-gan-cifar10-cnn"},
    {"celeba", "md-gan-celeba-cnn"},       {"lipizzaner", "lipizzaner-mnist-mlp"},  {"tfgan", "gossip-mnist-tfgan"},
    {"mnist-dcgan", "md-gan-mnist-dcgan"}, {"dcgan-64", "ren-serial-celeba-dcgan"},
};

/// Appends the linear layers and convolutions of `network` to `layers`, except for shapes that are already there.
void add_network(std::vector<NamedLayer>& layers, const std::string& name, const Network& network, int64_t batch) {
  int number = 0;
  for (const Network::Node& node : network.nodes()) {
    const std::optional<LayerGeometry> g = node.traits.geometry;
    if (!g) continue;
    LayerShape s{"linear", batch, node.in.size(), node.out.size()};
    if (g->kind != LayerGeometry::Kind::kDense) {
      s = {.kind = "conv2d",
           .batch = batch,
           .in = node.in.channels,
           .out = node.out.channels,
           .size = {node.in.height, node.in.width},
           .kernel = g->kernel,
           .stride = g->stride,
           .pad = g->pad};
      // Grouping divides the number of weights by the number of groups.
      s.groups = s.kernel.area() * s.in * s.out / node.parameters[0].size();
    }
    if (g->kind == LayerGeometry::Kind::kConvTranspose) {
      s.kind = "conv_transpose2d";
      s.output_pad = (node.out.height + 2 * s.pad.height - s.kernel.height) % s.stride;
    }
    ++number;
    if (std::ranges::count(layers, s, &NamedLayer::shape) == 0) layers.push_back({name + std::to_string(number), s});
  }
}

}  // namespace

std::vector<NamedLayer> preset_layers() {
  std::vector<NamedLayer> layers;
  const auto add = [&](const std::string& name, const char* preset, const std::vector<std::string>& overrides) {
    const app::SettingsSource source = app::settings_source(preset);
    const Settings settings = resolve_settings(source.text, source.origin, overrides);
    const DataShape data = app::known_shape(settings).value();
    const GanConfig gan = make_gan_config(needs_auto_config(settings) ? auto_config(settings, data) : settings, data);
    const int64_t batch = std::min<int64_t>(20, 2 * gan.batch);  // real and generated samples
    add_network(layers, name + " D", *gan.discriminator, batch);
    add_network(layers, name + " G", *gan.generator.network, batch);
  };
  for (const Paper& paper : kPapers) add(paper.name, paper.preset, {});
  try {
    for (const std::string data : {"mnist", "cifar10", "celeba"}) add("auto-" + data, "auto", {"data.path=" + data});
  } catch (const Error& error) {
    if (error.code() != ErrorCode::kUsage) throw;  // A build may omit `auto`.
    log_warning("leaving out layers of `auto`: {}", error.what());
  }
  return layers;
}

}  // namespace agon::bench
