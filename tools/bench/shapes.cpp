#include "tools/bench/shapes.h"

#include <algorithm>
#include <nlohmann/json.hpp>
#include <tuple>

#include "algorithms/core/context.h"
#include "algorithms/core/options.h"
#include "algorithms/train/trainer.h"
#include "tools/app/sources.h"

namespace agon::bench {
namespace {

struct Paper {
  const char *name, *preset;
};
constexpr Paper kPapers[] = {
    {"mlp", "md-gan-mnist-mlp"},           {"mnist", "md-gan-mnist-cnn"},           {"cifar", "md-gan-cifar10-cnn"},
    {"celeba", "md-gan-celeba-cnn"},       {"lipizzaner", "lipizzaner-mnist-mlp"},  {"tfgan", "gossip-mnist-tfgan"},
    {"mnist-dcgan", "md-gan-mnist-dcgan"}, {"dcgan-64", "ren-serial-celeba-dcgan"},
};

/// The convolutions of narrow networks for images of 28 x 28 and 64 x 64.
const ConvolutionShape kNarrow[] = {
    {"narrow-28 D1", 28, 1, 16, 4, 2, 1},  {"narrow-28 D2", 14, 16, 32, 4, 2, 1}, {"narrow-28 D3", 7, 32, 64, 3, 2, 1},
    {"narrow-28 G1", 14, 32, 32, 4, 2, 1}, {"narrow-28 G2", 28, 1, 32, 4, 2, 1},  {"narrow-64 D1", 64, 3, 16, 4, 2, 1},
    {"narrow-64 D2", 32, 16, 32, 4, 2, 1}, {"narrow-64 D3", 16, 32, 64, 4, 2, 1}, {"narrow-64 D4", 8, 64, 64, 4, 2, 1},
    {"narrow-64 G5", 64, 16, 3, 3, 1, 1},
};

auto dimensions(const DenseShape& s) { return std::tuple(s.in, s.out); }
auto dimensions(const ConvolutionShape& s) { return std::tuple(s.size, s.in, s.out, s.kernel, s.stride, s.pad); }

template <class Shape>
void add_unique(std::vector<Shape>& list, const Shape& shape) {
  if (std::none_of(list.begin(), list.end(), [&](const Shape& s) { return dimensions(s) == dimensions(shape); }))
    list.push_back(shape);
}

/// Adds a network's dense and convolution layers, each kind numbered from 1: "mnist D1", "mnist D2".
void add_network_shapes(Shapes& shapes, const std::string& name, const Network& network) {
  int dense = 0, convolutions = 0;
  for (const Network::Node& node : network.nodes()) {
    const std::optional<LayerGeometry> geometry = node.traits.geometry;
    if (!geometry) continue;
    if (geometry->kind == LayerGeometry::Kind::kDense) {
      add_unique<DenseShape>(shapes.dense, {name + std::to_string(++dense), node.in.size(), node.out.size()});
    } else {
      const bool transposed = geometry->kind == LayerGeometry::Kind::kConvTranspose;
      const Shape &image = transposed ? node.out : node.in, &map = transposed ? node.in : node.out;
      add_unique<ConvolutionShape>(shapes.convolutions,
                                   {name + std::to_string(++convolutions), image.height, image.channels, map.channels,
                                    geometry->kernel.height, geometry->stride, geometry->pad.height});
    }
  }
}

Shapes make_shapes() {
  Shapes shapes;
  for (const Paper& paper : kPapers) {
    const app::SettingsSource source = app::settings_source(paper.preset);
    const Settings settings = resolve_settings(source.text, source.origin, {});
    const DataShape data = app::known_shape(settings).value();
    const GanConfig gan = make_gan_config(settings, data);
    add_network_shapes(shapes, std::string(paper.name) + " D", *gan.discriminator);
    add_network_shapes(shapes, std::string(paper.name) + " G", *gan.generator.network);
  }
  for (const ConvolutionShape& shape : kNarrow) add_unique(shapes.convolutions, shape);
  return shapes;
}

}  // namespace

const Shapes& paper_shapes() {
  static const Shapes shapes = make_shapes();
  return shapes;
}

}  // namespace agon::bench
