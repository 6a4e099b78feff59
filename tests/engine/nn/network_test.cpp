// Layer lists: parsing, every error message, and the parameter counts of the papers' networks.
#include "engine/nn/network.h"

#include <gtest/gtest.h>

#include <nlohmann/json.hpp>

#include "algorithms/conformance/conformance.h"
#include "algorithms/core/context.h"
#include "algorithms/core/options.h"
#include "algorithms/presets/resolve_settings.h"
#include "engine/config/toml.h"
#include "engine/nn/batched_model.h"
#include "tests/support/refused.h"

namespace agon {
namespace {

Network network_of(const std::string& layers, const Shape& input, int64_t heads = 11) {
  return Network("generator", input, parse_layers(nlohmann::json::parse(layers), "generator", heads));
}

TEST(Layers, ShortAndLongFormsAreTheSame) {
  const Shape input{8, 8, 2};
  const Network brief = network_of(R"(["max_pool2d 2","flatten","dense 5","leaky_relu 0.1","dense heads"])", input);
  const Network full = network_of(
      R"([{"layer":"max_pool2d","kernel":2},{"layer":"flatten"},{"layer":"dense","units":5,"bias":true},
          {"layer":"leaky_relu","slope":0.1},{"layer":"dense","units":"heads"}])",
      input);
  EXPECT_EQ(brief.fingerprint(), full.fingerprint());
  EXPECT_EQ(brief.output(), (Shape{1, 1, 11}));
  EXPECT_EQ(brief.parameters(), (32 * 5 + 5) + (5 * 11 + 11));
  EXPECT_NE(network_of(R"(["dense 5"])", {1, 1, 3}).fingerprint(),
            network_of(R"([{"layer":"dense","units":5,"bias":false}])", {1, 1, 3}).fingerprint());
}

TEST(Layers, InvalidListsGiveErrorMessages) {
  struct Row {
    std::string layers;
    std::string message;
    Shape input = {4, 6, 3};
  };
  const Row rows[] = {
      {R"({})", "expected a list such as"},
      {R"([])", "expected a list such as"},
      {R"([3])", "generator.layers[0]: expected a string or a table, found 3"},
      {R"([""])", "is not a layer; write \"dense 512\""},
      {R"(["dense 5 6"])", "\"dense 5 6\" is not a layer; write \"dense 512\""},
      {R"(["flatten","dens 5"])", "generator.layers[1] \"dens\": unknown layer \"dens\"; did you mean \"dense\"?"},
      {R"(["flatten 3"])", "\"flatten\" takes no number"},
      {R"(["dense x"])", "\"x\" is not a number"},
      {R"(["dense 1e999"])", "is not a number"},
      {R"(["dense"])", "needs \"units\""},
      {R"(["dense 5"])", "expected a flat input, got 4x6x3; put \"flatten\" before it"},
      {R"(["flatten","dense 2.5"])", "\"units\" is 2.5, expected an integer of at least 1"},
      {R"(["flatten","dense 0"])", "\"units\" is 0, expected an integer of at least 1"},
      {R"(["flatten","dense -3"])", "\"units\" is -3"},
      {R"(["flatten","dense 99999999999"])", "\"units\" is 99999999999, expected at most 16777216"},
      {R"([{"units":5}])", "expected {layer = \"dense\", units = 512}, found {\"units\":5}"},
      {R"([{"layer":"conv2d","filter":5,"kernel":3}])", "unknown setting \"filter\"; did you mean \"filters\"?"},
      {R"([{"layer":"relu","slope":5}])", "\"slope\" is not a setting of relu, which has none"},
      {R"([{"layer":"conv2d","filters":"many","kernel":3}])", "\"filters\" is \"many\", expected a number"},
      {R"([{"layer":"conv2d","filters":5}])", "needs \"kernel\""},
      {R"([{"layer":"conv2d","filters":5,"kernel":7}])", "a 7x7 kernel with pad 0 does not fit into an input of 4x6x3"},
      {R"([{"layer":"conv2d","filters":5,"kernel":3,"pad":3}])", "\"pad\" is 3, expected less than the kernel size 3"},
      {R"([{"layer":"conv2d","filters":5,"kernel":3,"stride":0}])", "\"stride\" is 0"},
      {R"([{"layer":"conv2d","filters":6,"kernel":1,"kernel_width":3,"pad_width":3}])",
       "\"pad\" is 0x3, expected less than the kernel size 1x3"},
      {R"([{"layer":"conv2d","filters":6,"kernel":1,"groups":2}])", "3 channels are not divisible into 2 groups"},
      {R"([{"layer":"conv_transpose2d","filters":5,"kernel":1,"groups":3}])",
       "5 channels are not divisible into 3 groups"},
      {R"([{"layer":"residual","body":["relu",{"layer":"residual","body":["max_pool2d 5"]}]}])",
       "generator.layers[0].body[1].body[0] \"max_pool2d\": a 5x5 window does not fit"},
      {R"(["relu",{"layer":"concatenate","branches":[[],["tanh","dense 2"]]}])",
       "generator.layers[1].branches[1][1] \"dense\": expected a flat input"},
      {R"([{"layer":"residual"}])", "needs \"body\", a list of layers"},
      {R"([{"layer":"residual","body":["max_pool2d"]}])",
       "generator.layers[0] \"residual\": body ends with 2x3x3, but shortcut with 4x6x3; expected the same shape"},
      {R"([{"layer":"concatenate","branches":[[],["flatten"]]}])",
       "branches.0 ends with 4x6x3, but branches.1 with 72 features; expected the same height and width"},
      {R"(["projection"])", "expected 1 + classes input features, got 4x6x3"},
      {R"(["class_embedding 10"])", "expected a flat input, got 4x6x3"},
      {R"([{"layer":"conv_transpose2d","filters":5,"kernel":3,"stride":2,"output_pad":2}])",
       "\"output_pad\" is 2, expected less than the stride 2"},
      {R"([{"layer":"conv_transpose2d","filters":5,"kernel":5,"pad":4}])", "the output is empty for an input of 4x6x3"},
      {R"([{"layer":"max_pool2d","kernel":5}])", "a 5x5 window does not fit into an input of 4x6x3"},
      {R"([{"layer":"max_pool2d","kernel":3,"pad":2}])", "\"pad\" is 2, expected at most half of the kernel size 3"},
      {R"(["flatten",{"layer":"reshape","height":5,"width":5,"channels":3}])", "cannot reshape 72 features to 5x5x3"},
      {R"([{"layer":"reshape","height":6,"width":4,"channels":3}])", "expected a flat input, got 4x6x3"},
      {R"(["flatten",{"layer":"reshape","height":16777216,"width":16777216,"channels":16777216}])", "cannot reshape"},
      {R"(["flatten","minibatch_discrimination 0"])", "\"kernels\" is 0"},
      {R"(["minibatch_discrimination"])", "put \"flatten\" before it"},
      {R"(["dropout 1"])", "\"rate\" is 1, expected a value in [0, 1)"},
      {R"(["leaky_relu -0.2"])", "\"slope\" is -0.2, expected 0 or more"},
      {R"(["batch_norm 2"])", "\"momentum\" is 2, expected 0 to 1"},
      {R"(["flatten","augment"])", "expected an image, got 72 features; put it before \"flatten\""},
      {R"([{"layer":"residual","body":"relu"}])", "\"body\" is \"relu\", expected a list of layers"},
      {R"([{"layer":"layer_norm","epsilon":0}])", "\"epsilon\" is 0"},
      {R"(["concatenate_class 10"])", "expected a flat input, got 4x6x3"},
      {R"([{"layer":"crop","height":5,"width":2}])", "expected an image of at least 5x2, got 4x6x3"},
      {R"(["upsample 16777216"])", "is too large"},
      {R"(["flatten","dense 16777216","dense 16777216"])", "weights are too many"},
      {R"([{"layer":"conv2d","filters":16777216,"kernel":16777216,"pad":16777215}])", "too"},
  };
  for (const Row& row : rows)
    expect_refused({{row.layers, [&] { network_of(row.layers, row.input); }, row.message, ErrorCode::kUsage}});
  nlohmann::json many = nlohmann::json::array();
  for (uint32_t i = 0; i <= Network::kMaxLayers; ++i) many.push_back("relu");
  expect_refused({{"too many layers",
                   [&] {
                     network_of(many.dump(), {1, 1, 3});
                   },
                   "more than 256 layers", ErrorCode::kUsage},
                  {"model", [] { architecture("mnist-mpl"); }, "did you mean \"mnist-mlp\"?", ErrorCode::kUsage}});
}

TEST(Layers, ErrorsNameTheLayerThatDoesNotFitTheData) {
  struct Row {
    std::vector<std::string> settings;
    int64_t classes;  ///< in the dataset
    std::string message;
  };
  const std::string normalized = R"(generator.layers=["dense 9",{layer="residual",body=["conditional_batch_norm 10"]},
                                     "dense 784",{layer="reshape",height=28,width=28,channels=1}])";
  const Row rows[] = {
      {{normalized},
       0,
       "generator.layers[1].body[0] \"conditional_batch_norm\" takes class labels, but the data have none"},
      {{normalized, "gan.conditional=no"}, 10, "takes class labels, but gan.conditional is \"no\""},
      {{normalized}, 3, "\"conditional_batch_norm\" is for 10 classes, but the data have 3"},
      {{R"(discriminator.layers=["flatten","dense heads","projection"])"},
       0,
       "discriminator.layers[2] \"projection\": expected 1 + classes input features, got 1 "
       "feature"},
      {{R"(discriminator.layers=["flatten","dense 7","projection"])"}, 10, "is for 6 classes, but the data have 10"},
      {{R"(discriminator.layers=["flatten","dense heads","sigmoid"])"},
       10,
       "discriminator.layers[2] \"sigmoid\": the losses take logits"},
      {{R"(discriminator.layers=["flatten","dense 8","batch_norm","dense heads"])", "algorithm.batch_size=1"},
       10,
       "discriminator.layers[2] \"batch_norm\" normalizes over the batch, but algorithm.batch_size is 1"},
      {{R"(discriminator.layers=["flatten","dense 7"])"}, 10, "the discriminator outputs 7 features, expected 11"},
      {{R"(discriminator.layers=["flatten","batch_norm","dense heads"])", "discriminator.penalty=r1"},
       10,
       "but not for discriminator.layers[1] \"batch_norm\"; remove that layer"},
  };
  for (const Row& row : rows)
    expect_refused({{row.message,
                     [&] {
                       make_gan_config(resolve_settings(kSmallStrokes, "test", row.settings), {28, 28, 1}, row.classes);
                     },
                     row.message, ErrorCode::kUsage}});
}

TEST(Layers, ArchitecturesHaveDistinctFingerprints) {
  const Shape input{8, 8, 4};
  const std::string base = network_of(R"(["flatten","dense 4","relu"])", input).fingerprint();
  for (const char* other : {R"(["flatten","dense 5","relu"])", R"(["flatten","dense 4","tanh"])",
                            R"(["flatten","dense 4"])", R"(["flatten","dense 4","relu","relu"])"})
    EXPECT_NE(network_of(other, input).fingerprint(), base) << other;
  EXPECT_NE(network_of(R"(["flatten","dense 4","relu"])", {8, 8, 3}).fingerprint(), base);
}

struct CountRow {
  std::string name, layers;
  Shape input, output;
  int64_t parameters, state = 0;
  int64_t heads = 11;
};

// Ren et al. 2021: a DCGAN for 64x64 images, no biases, batch norm on all layers but G's last, D's first and last.
const char* const kDcganGenerator = R"([
  {"layer":"reshape","height":1,"width":1,"channels":100},
  {"layer":"conv_transpose2d","filters":512,"kernel":4,"bias":0},"batch_norm","relu",
  {"layer":"conv_transpose2d","filters":256,"kernel":4,"stride":2,"pad":1,"bias":0},"batch_norm","relu",
  {"layer":"conv_transpose2d","filters":128,"kernel":4,"stride":2,"pad":1,"bias":0},"batch_norm","relu",
  {"layer":"conv_transpose2d","filters":64,"kernel":4,"stride":2,"pad":1,"bias":0},"batch_norm","relu",
  {"layer":"conv_transpose2d","filters":3,"kernel":4,"stride":2,"pad":1,"bias":0},"tanh"])";
const char* const kDcganDiscriminator = R"([
  {"layer":"conv2d","filters":64,"kernel":4,"stride":2,"pad":1,"bias":0},"leaky_relu 0.2",
  {"layer":"conv2d","filters":128,"kernel":4,"stride":2,"pad":1,"bias":0},"batch_norm","leaky_relu 0.2",
  {"layer":"conv2d","filters":256,"kernel":4,"stride":2,"pad":1,"bias":0},"batch_norm","leaky_relu 0.2",
  {"layer":"conv2d","filters":512,"kernel":4,"stride":2,"pad":1,"bias":0},"batch_norm","leaky_relu 0.2",
  {"layer":"conv2d","filters":1,"kernel":4,"bias":0},"flatten"])";

TEST(Network, CountsThePapersParameters) {
  const Shape latent{1, 1, 100}, mnist{28, 28, 1}, cifar{32, 32, 3}, celeba{128, 128, 3};
  const CountRow rows[] = {
      {"MD-GAN's MLP, G", architecture("mnist-mlp").generator, latent, mnist, 716560},
      {"MD-GAN's MLP, D", architecture("mnist-mlp").discriminator, mnist, {1, 1, 11}, 670219},
      {"MD-GAN's CIFAR-10 CNN, G", architecture("cifar10-cnn").generator, latent, cifar, 2932035},
      {"MD-GAN's CIFAR-10 CNN, D", architecture("cifar10-cnn").discriminator, cifar, {1, 1, 11}, 1662891},
      {"MD-GAN's CIFAR-10 CNN with mini-batch discrimination, D",
       architecture("cifar10-cnn-mbd").discriminator,
       cifar,
       {1, 1, 11},
       1662891 + 8192 * 250 + 50 * 11},
      {"MD-GAN's MNIST CNN, G", architecture("mnist-cnn").generator, latent, mnist,
       100 * 6272 + 6272 + (25 * 32 * 128 + 32) + (25 * 32 + 1)},
      {"MD-GAN's MNIST CNN, D", architecture("mnist-cnn").discriminator, mnist, {1, 1, 11}, 1662891 - 2 * 9 * 16},
      {"MD-GAN's CelebA CNN, G", architecture("celeba-cnn").generator, latent, celeba,
       100 * 16384 + 16384 + (25 * 128 * 16 + 128) + (25 * 3 * 128 + 3)},
      {"DCGAN of Ren et al., G", kDcganGenerator, latent, {64, 64, 3}, 3576704, 2 * (512 + 256 + 128 + 64)},
      {"DCGAN of Ren et al., D", kDcganDiscriminator, {64, 64, 3}, {1, 1, 1}, 2765568, 2 * (128 + 256 + 512)},
  };
  for (const CountRow& row : rows) {
    const Network network = network_of(row.layers, row.input, row.heads);
    EXPECT_EQ(network.parameters(), row.parameters) << row.name;
    EXPECT_EQ(network.state(), row.state) << row.name;
    EXPECT_EQ(network.output(), row.output) << row.name;
  }
}

TEST(Network, CountsTablesAndOperations) {
  const auto flops = [](const Network& network) { return count_flops(std::make_shared<Network>(network)); };
  const Network conditional = network_of(R"([{"layer":"class_embedding","classes":10},"dense 7","tanh"])", {1, 1, 100});
  EXPECT_EQ(conditional.table_parameters(), 1000);
  EXPECT_EQ(conditional.parameters(), 1000 + 707);
  EXPECT_TRUE(conditional.takes_labels());
  EXPECT_EQ(flops(conditional).forward, 2 * 100 * 7);
  EXPECT_EQ(conditional.nodes()[0].index, -1);
  EXPECT_EQ(conditional.nodes()[1].index, 0) << "the embedding is a module of its own in PyTorch";
  const Network fixed =
      network_of(R"([{"layer":"class_embedding","classes":10,"learned":false},"dense 7"])", {1, 1, 100});
  EXPECT_EQ(fixed.table_parameters(), 0);
  EXPECT_EQ(fixed.state(), 1000);
  const Network conv = network_of(R"([{"layer":"conv2d","filters":4,"kernel":3,"stride":2,"pad":1}])", {5, 7, 2});
  EXPECT_EQ(conv.output(), (Shape{3, 4, 4}));
  EXPECT_EQ(flops(conv).forward, 2 * (3 * 4 * 4) * (3 * 3 * 2));
  const Network grouped =
      network_of(R"([{"layer":"conv2d","filters":6,"kernel":1,"kernel_width":7,"pad_width":3,"groups":2}])", {5, 7, 4});
  EXPECT_EQ(grouped.parameters(), 7 * 2 * 6 + 6);
  EXPECT_EQ(flops(grouped).forward, 2 * (5 * 7 * 6) * (7 * 2));
  const Network back = network_of(R"([{"layer":"conv_transpose2d","filters":4,"kernel":3,"stride":2}])", {5, 7, 2});
  EXPECT_EQ(back.output(), (Shape{11, 15, 4}));
  EXPECT_EQ(flops(back).forward, 2 * (5 * 7 * 2) * (3 * 3 * 4));
  // Each of the two gradients costs as much as the forward pass; Grads::kParams skips the first layer's input gradient.
  const auto two = std::make_shared<Network>(network_of(R"(["dense 7","relu","dense 3"])", {1, 1, 5}));
  const PassFlops of_two = count_flops(two, 4);
  const double first = 4 * 2 * 5 * 7, second = 4 * 2 * 7 * 3;
  EXPECT_EQ(of_two.forward, first + second);
  EXPECT_EQ(of_two.backward[static_cast<int>(Grads::kInput)], first + second);
  EXPECT_EQ(of_two.backward[static_cast<int>(Grads::kParams)], first + 2 * second);
  EXPECT_EQ(of_two.backward[static_cast<int>(Grads::kBoth)], 2 * (first + second));
}

TEST(Layers, EveryExampleIsALayer) {
  for (const auto& [name, kind] : layer_kinds()) {
    SCOPED_TRACE(name);
    EXPECT_FALSE(kind.description.empty() || kind.torch.empty());
    const nlohmann::json list = parse_toml("layers = [" + kind.example + "]", "example").at("layers");
    const auto layers = parse_layers(list, "network", 1);
    ASSERT_EQ(layers.size(), 1u);
    EXPECT_EQ(layers.front().type, name);
    const bool image =
        name.find("2d") != std::string::npos || name == "upsample" || name == "crop" || name == "augment";
    EXPECT_NO_THROW(Network("network", image ? Shape{8, 8, 3} : Shape{1, 1, name == "reshape" ? 6272 : 64}, layers));
  }
}

}  // namespace
}  // namespace agon
