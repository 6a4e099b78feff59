// Layer lists: parsing, every error message, and the parameter counts of the papers' networks.
#include "engine/nn/graph/network.h"

#include <gtest/gtest.h>

#include <cmath>
#include <nlohmann/json.hpp>

#include "algorithms/core/context.h"
#include "algorithms/core/data_shape.h"
#include "algorithms/core/options.h"
#include "algorithms/gan/architectures.h"
#include "algorithms/gan/make_gan_config.h"
#include "algorithms/presets/resolve_settings.h"
#include "algorithms/train/conformance.h"
#include "engine/config/toml.h"
#include "engine/nn/graph/batched_model.h"
#include "engine/nn/graph/layer_list.h"
#include "tests/support/refused.h"

namespace agon {
namespace network_test {

Network network_of(const std::string& layers, const Shape& input, int64_t heads = 11) {
  return Network("generator", input, parse_layers(nlohmann::json::parse(layers), "generator", heads));
}

TEST(Layers, ShortAndLongFormsAreTheSame) {
  const Shape input{8, 8, 2};
  const Network brief = network_of(R"(["max_pool2d 2","flatten","linear 5","leaky_relu 0.1","linear heads"])", input);
  const Network full = network_of(
      R"([{"layer":"max_pool2d","kernel_size":2},{"layer":"flatten"},{"layer":"linear","out_features":5,"bias":true},
          {"layer":"leaky_relu","negative_slope":0.1},{"layer":"linear","out_features":"heads"}])",
      input);
  EXPECT_EQ(brief.fingerprint(), full.fingerprint());
  EXPECT_EQ(brief.output(), (Shape{1, 1, 11}));
  EXPECT_EQ(brief.parameters(), (32 * 5 + 5) + (5 * 11 + 11));
  EXPECT_NE(network_of(R"(["linear 5"])", {1, 1, 3}).fingerprint(),
            network_of(R"([{"layer":"linear","out_features":5,"bias":false}])", {1, 1, 3}).fingerprint());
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
      {R"([3])", "generator.layers[0]: expected a string or a table"},
      {R"([""])", "is not a layer; write one such as \"linear 512\""},
      {R"(["linear 5 6"])", "without the input's size, got \"linear 5 6\""},
      {R"(["flatten","dense 5"])", "generator.layers[1] \"dense\": unknown layer \"dense\"; did you mean \"linear\"?"},
      {R"(["flatten 3"])", "\"flatten\" takes no number"},
      {R"(["linear x"])", "\"x\" is not a number"},
      {R"(["linear 1e999"])", "is not a number"},
      {R"(["linear"])", "needs \"out_features\""},
      {R"(["linear 5"])", "expected a flat input, got 4x6x3; put \"flatten\" before it"},
      {R"(["flatten","linear 2.5"])", "\"out_features\" is 2.5, expected an integer of at least 1"},
      {R"(["flatten","linear 0"])", "\"out_features\" is 0, expected an integer of at least 1"},
      {R"(["flatten","linear -3"])", "\"out_features\" is -3"},
      {R"(["flatten","linear 99999999999"])", "\"out_features\" is 99999999999, expected at most 16777216"},
      {R"([{"out_features":5}])", "such as {layer = \"linear\", out_features = 512}, found {\"out_features\":5}"},
      {R"([{"layer":"conv2d","filters":5,"kernel_size":3}])",
       "unknown setting \"filters\"; did you mean \"out_channels\"?"},
      {R"([{"layer":"relu","negative_slope":5}])", "\"negative_slope\" is not one of its settings"},
      {R"([{"layer":"conv2d","out_channels":"many","kernel_size":3}])",
       "\"out_channels\" is \"many\", expected a number"},
      {R"([{"layer":"conv2d","out_channels":5}])", "needs \"kernel_size\""},
      {R"([{"layer":"conv2d","out_channels":5,"kernel_size":7}])",
       "a 7x7 kernel with padding 0 does not fit into an input of 4x6x3"},
      {R"([{"layer":"conv2d","out_channels":5,"kernel_size":3,"padding":3}])",
       "\"padding\" is 3, expected less than the kernel size 3"},
      {R"([{"layer":"conv2d","out_channels":5,"kernel_size":3,"stride":0}])", "\"stride\" is 0"},
      {R"([{"layer":"conv2d","out_channels":6,"kernel_size":[1,3],"padding":[0,3]}])",
       "\"padding\" is 0x3, expected less than the kernel size 1x3"},
      {R"([{"layer":"conv2d","out_channels":6,"kernel_size":1,"groups":2}])",
       "3 channels are not divisible into 2 groups"},
      {R"([{"layer":"conv_transpose2d","out_channels":5,"kernel_size":1,"groups":3}])",
       "5 channels are not divisible into 3 groups"},
      {R"([{"layer":"residual","body":["relu",{"layer":"residual","body":["max_pool2d 5"]}]}])",
       "generator.layers[0].body[1].body[0] \"max_pool2d\": a 5x5 window does not fit"},
      {R"(["relu",{"layer":"cat","branches":[[],["tanh","linear 2"]]}])",
       "generator.layers[1].branches[1][1] \"linear\": expected a flat input"},
      {R"([{"layer":"residual"}])", "needs \"body\", a list of layers"},
      {R"([{"layer":"residual","body":["max_pool2d"]}])",
       "generator.layers[0] \"residual\": body has 2x3x3, but shortcut has 4x6x3; expected the same shape"},
      {R"([{"layer":"cat","branches":[[],["flatten"]]}])",
       "branches[0] has 4x6x3, but branches[1] has 72 features; expected the same height and width"},
      {R"([{"layer":"relu","name":"a"},{"layer":"max_pool2d","name":"b"},{"layer":"add","inputs":["a","b"]}])",
       "generator.layers[2] \"add\": \"a\" has 4x6x3, but \"b\" has 2x3x3; expected the same shape"},
      {R"([{"layer":"add","inputs":["input","b"]},"relu",{"layer":"tanh","name":"b"}])",
       "generator.layers[0] \"add\" takes \"b\", generator.layers[2] \"tanh\", which depends on it in turn; a network "
       "cannot have a cycle"},
      {R"([{"layer":"relu","name":"a","input":"a"}])", "cannot have a cycle"},
      {R"([{"layer":"relu","input":"b"},{"layer":"tanh","name":"b","input":"input"}])", "which comes later"},
      {R"([{"layer":"relu","input":"inptu"}])", "unknown input \"inptu\"; did you mean \"input\"?"},
      {R"(["relu",{"layer":"tanh","input":"input"}])",
       "generator.layers[0] \"relu\": no layer uses its output (4x6x3)"},
      {R"([{"layer":"relu","name":"a"},{"layer":"relu","name":"a"}])",
       "the name \"a\" is taken by generator.layers[0]"},
      {R"([{"layer":"relu","name":"0"}])", "beginning with a letter"},
      {R"([{"layer":"relu","inputs":["input","input"]}])", "expected one input, got 2"},
      {R"(["mul"])", "expected 2 \"inputs\" (names) or \"branches\" (lists of layers), got 1"},
      {nlohmann::json{{{"layer", "add"}, {"inputs", std::vector<std::string>(65, "input")}}}.dump(),
       "expected at most 64 inputs"},
      {nlohmann::json(std::vector<std::string>(40000, "relu")).dump(), "more than 32768 layers and arguments"},
      {R"(["multihead_attention 2"])", "3 channels are not divisible into 2 heads"},
      {R"([{"layer":"scaled_dot_product_attention","branches":[[],[],["max_pool2d"]]}])",
       "the key has 4x6x3, but the value has 2x3x3"},
      {R"(["pixel_shuffle 2"])", "expected a multiple of 4 channels, got 4x6x3"},
      {R"([{"layer":"upsample","mode":"cubic"}])", "\"mode\" is \"cubic\", expected one of"},
      {R"([{"layer":"max_pool2d","stride":[1,2]}])", "\"stride\" is a pair, expected one number"},
      {R"(["projection"])", "expected 1 + classes input features, got 4x6x3"},
      {R"(["class_embedding 10"])", "expected a flat input, got 4x6x3"},
      {R"([{"layer":"conv_transpose2d","out_channels":5,"kernel_size":3,"stride":2,"output_padding":2}])",
       "\"output_padding\" is 2, expected less than the stride 2"},
      {R"([{"layer":"conv_transpose2d","out_channels":5,"kernel_size":5,"padding":4}])",
       "the output is empty for an input of 4x6x3"},
      {R"([{"layer":"max_pool2d","kernel_size":5}])", "a 5x5 window does not fit into an input of 4x6x3"},
      {R"([{"layer":"max_pool2d","kernel_size":3,"padding":2}])",
       "\"padding\" is 2, expected at most half of the kernel size 3"},
      {R"(["flatten",{"layer":"reshape","height":5,"width":5,"channels":3}])", "cannot reshape 72 features to 5x5x3"},
      {R"([{"layer":"reshape","height":6,"width":4,"channels":3}])", "expected a flat input, got 4x6x3"},
      {R"(["flatten",{"layer":"reshape","height":16777216,"width":16777216,"channels":16777216}])", "cannot reshape"},
      {R"(["flatten","minibatch_discrimination 0"])", "\"kernels\" is 0"},
      {R"(["minibatch_discrimination"])", "put \"flatten\" before it"},
      {R"(["dropout 1"])", "\"p\" is 1, expected a value in [0, 1)"},
      {R"(["leaky_relu -0.2"])", "\"negative_slope\" is -0.2, expected 0 to"},
      {R"(["batch_norm 2"])", "\"momentum\" is 2, expected 0 to 1"},
      {R"([{"layer":"relu","init_gain":1}])", "\"init_gain\" is for linear, convolution and embedding layers"},
      {R"(["flatten",{"layer":"linear","out_features":2,"spectral_norm":true,"init_gain":0}])",
       "cannot divide weights of 0"},
      {R"(["augment_pipe 1.5"])", "\"p\" is 1.5, expected 0 to 1"},
      {R"(["flatten","augment"])", "expected an image, got 72 features; put it before \"flatten\""},
      {R"([{"layer":"residual","body":"relu"}])", "\"body\" is \"relu\", expected a list of layers"},
      {R"([{"layer":"layer_norm","eps":0}])", "\"eps\" is 0"},
      {R"(["concatenate_class 10"])", "expected a flat input, got 4x6x3"},
      {R"([{"layer":"crop","height":5,"width":2}])", "expected an image of at least 5x2, got 4x6x3"},
      {R"(["upsample 16777216"])", "is too large"},
      {R"(["flatten","linear 16777216","linear 16777216"])", "weights are too many"},
      {R"([{"layer":"conv2d","out_channels":16777216,"kernel_size":16777216,"padding":16777215}])", "too"},
  };
  for (const Row& row : rows)
    expect_refused({{row.layers, [&] { network_of(row.layers, row.input); }, row.message, ErrorCode::kUsage}});
  nlohmann::json many = nlohmann::json::array();
  for (uint32_t i = 0; i <= Network::kMaxLayers; ++i) many.push_back("relu");
  expect_refused({{"too many layers",
                   [&] {
                     network_of(many.dump(), {1, 1, 3});
                   },
                   "more than 2048 layers", ErrorCode::kUsage},
                  {"unused input",
                   [] {
                     Network("generator", {{"input", {}}, {"condition", {2, 2, 1}}},
                             parse_layers(nlohmann::json::array({"relu"}), "generator", 1));
                   },
                   "no layer uses the input \"condition\" (2x2x1)", ErrorCode::kUsage},
                  {"model", [] { architecture("mnist-mpl"); }, "did you mean \"mnist-mlp\"?", ErrorCode::kUsage}});
}

TEST(Layers, ErrorsNameTheLayerThatDoesNotFitTheData) {
  struct Row {
    std::vector<std::string> settings;
    int64_t classes;  ///< in the dataset
    std::string message;
  };
  const std::string normalized = R"(generator.layers=["linear 9",{layer="residual",body=["conditional_batch_norm 10"]},
                                     "linear 784",{layer="reshape",height=28,width=28,channels=1}])";
  const Row rows[] = {
      {{normalized},
       0,
       "generator.layers[1].body[0] \"conditional_batch_norm\" takes class labels, but the data have none"},
      {{normalized, "gan.conditional=no"}, 10, "takes class labels, but gan.conditional is \"no\""},
      {{normalized}, 3, "\"conditional_batch_norm\" is for 10 classes, but the data have 3"},
      {{R"(discriminator.layers=["flatten","linear heads","projection"])"},
       0,
       "discriminator.layers[2] \"projection\": expected 1 + classes input features, got 1 "
       "feature"},
      {{R"(discriminator.layers=["flatten","linear 7","projection"])"}, 10, "is for 6 classes, but the data have 10"},
      {{R"(discriminator.layers=["flatten","linear heads","sigmoid"])"},
       10,
       "discriminator.layers[2] \"sigmoid\": the losses take logits"},
      {{R"(discriminator.layers=["flatten","linear 8","batch_norm","linear heads"])", "algorithm.batch_size=1"},
       10,
       "discriminator.layers[2] \"batch_norm\" normalizes over the batch, but algorithm.batch_size is 1"},
      {{R"(discriminator.layers=["flatten","linear 7"])"}, 10, "the discriminator outputs 7 features, expected 11"},
  };
  for (const Row& row : rows)
    expect_refused(
        {{row.message,
          [&] {
            make_gan_config(resolve_settings(kSmallStrokes, "test", row.settings), {{{28, 28, 1}, row.classes}});
          },
          row.message, ErrorCode::kUsage}});
}

TEST(Layers, ArchitecturesHaveDistinctFingerprints) {
  const Shape input{8, 8, 4};
  const std::string base = network_of(R"(["flatten","linear 4","relu"])", input).fingerprint();
  for (const char* other : {R"(["flatten","linear 5","relu"])", R"(["flatten","linear 4","tanh"])",
                            R"(["flatten","linear 4"])", R"(["flatten","linear 4","relu","relu"])"})
    EXPECT_NE(network_of(other, input).fingerprint(), base) << other;
  EXPECT_NE(network_of(R"(["flatten","linear 4","relu"])", {8, 8, 3}).fingerprint(), base);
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
  {"layer":"conv_transpose2d","out_channels":512,"kernel_size":4,"bias":0},"batch_norm","relu",
  {"layer":"conv_transpose2d","out_channels":256,"kernel_size":4,"stride":2,"padding":1,"bias":0},"batch_norm","relu",
  {"layer":"conv_transpose2d","out_channels":128,"kernel_size":4,"stride":2,"padding":1,"bias":0},"batch_norm","relu",
  {"layer":"conv_transpose2d","out_channels":64,"kernel_size":4,"stride":2,"padding":1,"bias":0},"batch_norm","relu",
  {"layer":"conv_transpose2d","out_channels":3,"kernel_size":4,"stride":2,"padding":1,"bias":0},"tanh"])";
const char* const kDcganDiscriminator = R"([
  {"layer":"conv2d","out_channels":64,"kernel_size":4,"stride":2,"padding":1,"bias":0},"leaky_relu 0.2",
  {"layer":"conv2d","out_channels":128,"kernel_size":4,"stride":2,"padding":1,"bias":0},"batch_norm","leaky_relu 0.2",
  {"layer":"conv2d","out_channels":256,"kernel_size":4,"stride":2,"padding":1,"bias":0},"batch_norm","leaky_relu 0.2",
  {"layer":"conv2d","out_channels":512,"kernel_size":4,"stride":2,"padding":1,"bias":0},"batch_norm","leaky_relu 0.2",
  {"layer":"conv2d","out_channels":1,"kernel_size":4,"bias":0},"flatten"])";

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
  const Network conditional =
      network_of(R"([{"layer":"class_embedding","classes":10},"linear 7","tanh"])", {1, 1, 100});
  EXPECT_EQ(conditional.table_parameters(), 1000);
  EXPECT_EQ(conditional.parameters(), 1000 + 707);
  EXPECT_TRUE(conditional.takes_labels());
  EXPECT_EQ(flops(conditional).forward, 2 * 100 * 7);
  EXPECT_EQ(conditional.nodes()[0].spec.prefix, "embedding.");
  EXPECT_EQ(conditional.nodes()[1].spec.prefix, "0.") << "the embedding is a module of its own in PyTorch";
  const Network conv =
      network_of(R"([{"layer":"conv2d","out_channels":4,"kernel_size":3,"stride":2,"padding":1}])", {5, 7, 2});
  EXPECT_EQ(conv.output(), (Shape{3, 4, 4}));
  EXPECT_EQ(flops(conv).forward, 2 * (3 * 4 * 4) * (3 * 3 * 2));
  const Network grouped =
      network_of(R"([{"layer":"conv2d","out_channels":6,"kernel_size":[1,7],"groups":2,"padding":[0,3]}])", {5, 7, 4});
  EXPECT_EQ(grouped.parameters(), 7 * 2 * 6 + 6);
  EXPECT_EQ(flops(grouped).forward, 2 * (5 * 7 * 6) * (7 * 2));
  const Network back =
      network_of(R"([{"layer":"conv_transpose2d","out_channels":4,"kernel_size":3,"stride":2}])", {5, 7, 2});
  EXPECT_EQ(back.output(), (Shape{11, 15, 4}));
  EXPECT_EQ(flops(back).forward, 2 * (5 * 7 * 2) * (3 * 3 * 4));
  // Each of the two gradients costs as much as the forward pass; Grads::kParams skips the first layer's input gradient.
  const auto two = std::make_shared<Network>(network_of(R"(["linear 7","relu","linear 3"])", {1, 1, 5}));
  const PassFlops of_two = count_flops(two, 4);
  const double first = 4 * 2 * 5 * 7, second = 4 * 2 * 7 * 3;
  EXPECT_EQ(of_two.forward, first + second);
  EXPECT_EQ(of_two.backward[static_cast<int>(Grads::kInput)], first + second);
  EXPECT_EQ(of_two.backward[static_cast<int>(Grads::kParams)], first + 2 * second);
  EXPECT_EQ(of_two.backward[static_cast<int>(Grads::kBoth)], 2 * (first + second));
}

TEST(Layers, CalibrationGivesEachDomainItsOwnStatistics) {
  const auto network = std::make_shared<Network>(
      "generator", std::vector<Network::Input>{{"input", {1, 2, 1}}, {"domain", {1, 1, 3}}},
      parse_layers(nlohmann::json::parse(R"([{"layer": "domain_batch_norm", "inputs": ["input", "domain"]}])"),
                   "generator", 1));
  const auto device = open_device("cpu", 1);
  BatchedModel model(device, network, {.trains = false});
  TensorBuffer x(device, 1, 2, {1, 2, 1}), domains(device, 1, 2, {1, 1, 3});
  const auto forward = [&](std::vector<float> pixels, std::vector<float> one_hot, float momentum) {
    x.set(pixels);
    domains.set(one_hot);
    return to_host(*device,
                   model.forward(x, {.training = momentum > 0, .calibration_momentum = momentum, .inputs = {domains}}));
  };
  forward({1, 3, 10, 14}, {1, 0, 0, 0, 1, 0}, 1);
  forward({5, 7, 2, 6}, {1, 0, 0, 1, 0, 0}, 0.5);
  // Domain 0 has the mean 4 and the variance 14 / 3, domain 1 has 12 and 4, and all together have 6 and 16.5.
  const std::vector<float> own = forward({4, 11, 12, 16}, {1, 0, 0, 0, 1, 0}, 0);
  const std::vector<double> expected{0, 7 / std::sqrt(14. / 3), 0, 2};
  for (size_t i = 0; i < 4; ++i) EXPECT_NEAR(own[i], expected[i], 1e-2) << i;
  EXPECT_NEAR(forward({0, 0, 0, 0}, {0, 0, 1, 0, 0, 1}, 0)[0], -6 / std::sqrt(16.5), 1e-2);
}

TEST(Layers, EveryExampleIsALayer) {
  for (const auto& [name, kind] : layer_kinds()) {
    SCOPED_TRACE(name);
    EXPECT_FALSE(kind.description.empty() || kind.torch.empty());
    const nlohmann::json list = parse_toml("layers = [" + kind.example + "]", "example").at("layers");
    const auto layers = parse_layers(list, "network", 1);
    ASSERT_EQ(layers.size(), 1u);
    EXPECT_EQ(layers.front().type, name);
    if (name == "pretrained") continue;  // backbones_test
    std::vector<std::string> options = kind.numbers;
    options.insert(options.end(), kind.texts.begin(), kind.texts.end());
    const auto fits = [&](const Shape& input) {
      try {
        const Network network("network", input, layers, {.twice_differentiable = true});
        // Files store every option, so that a changed default cannot change a model.
        const nlohmann::json stored = nlohmann::json::parse(network.layer_list());
        for (const std::string& key : options) EXPECT_TRUE(stored[0].contains(key)) << key;
        const Network again("network", input, parse_layers(stored, "network", 1));
        return again.fingerprint() == network.fingerprint() && again.layer_list() == network.layer_list();
      } catch (const Error&) {
        return false;
      }
    };
    EXPECT_TRUE(fits({8, 8, 4}) || fits({1, 1, 64}) || fits({1, 1, 6272}));
  }
}

}  // namespace network_test
}  // namespace agon
