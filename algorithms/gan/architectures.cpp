// Built-in architectures from the papers, as the same layer lists that a TOML file can give.
// "heads" is the discriminator's number of outputs: 1 real/fake, and one per class for an ACGAN.
#include "algorithms/gan/architectures.h"
#include "algorithms/core/options.h"
#include "engine/nn/graph/layer_list.h"

#include <nlohmann/json.hpp>

#include "algorithms/gan/r3gan.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

// The narrow variants of the papers' networks, which a CPU trains in minutes, have an eighth of the channels.
constexpr int kNarrow = 8;

// Returns `channels` divided by `divisor`, but at least 8.
int divided(int channels, int divisor) { return std::max(8, channels / divisor); }

// Six 3x3 convolutions of 16 .. 512 filters with strides 2, 1, 2, 1, 2, 1: MD-GAN's discriminator for all image
// datasets (Hardy et al. 2019, section V.A.b). `before_head` optionally inserts mini-batch discrimination.
std::string md_gan_discriminator(const std::string& before_head = "", int divisor = 1) {
  std::string layers = "[";
  for (int filters = 16, stride = 2; filters <= 512; filters *= 2, stride = 3 - stride)
    layers += fmt::format(
        R"({{"layer":"conv2d","out_channels":{},"kernel_size":3,"stride":{},"padding":1}},"leaky_relu 0.2",)",
        divided(filters, divisor), stride);
  return layers + R"("flatten",)" + before_head + R"("linear heads"])";
}

// MD-GAN's generator: a dense layer for `side` x `side` x channels[0] values, then 5x5 transposed convolutions that
// double height and width. `divisor` applies to all channels but the image's.
std::string md_gan_generator(int side, std::vector<int> channels, int divisor = 1) {
  for (size_t i = 0; i + 1 < channels.size(); ++i) channels[i] = divided(channels[i], divisor);
  std::string layers =
      fmt::format(R"(["linear {0}","relu",{{"layer":"reshape","height":{1},"width":{1},"channels":{2}}})",
                  side * side * channels[0], side, channels[0]);
  for (size_t i = 1; i < channels.size(); ++i)
    layers += fmt::format(
        R"(,{{"layer":"conv_transpose2d","out_channels":{},"kernel_size":5,"stride":2,"padding":2,"output_padding":1}},"{}")",
        channels[i], i + 1 < channels.size() ? "relu" : "tanh");
  return layers + "]";
}

// DCGAN's blocks (Radford et al. 2016): no biases, and no batch norm in the layers next to the image.
std::string dcgan_up(int filters, int stride, int pad) {
  return fmt::format(
      R"({{"layer":"conv_transpose2d","out_channels":{},"kernel_size":4,"stride":{},"padding":{},"bias":0}},)", filters,
      stride, pad);
}
std::string dcgan_down(int filters, bool norm = true) {
  return fmt::format(
      R"({{"layer":"conv2d","out_channels":{},"kernel_size":4,"stride":2,"padding":1,"bias":0}},{}"leaky_relu 0.2",)",
      filters, norm ? R"("batch_norm",)" : "");
}

// DCGAN for 64x64 images. With three channels it has the 3,576,704 and 2,765,568 parameters of Ren et al. (2021).
Architecture dcgan64(const std::string& name, const std::string& description, int channels, int divisor = 1) {
  std::string G = "[";
  std::string D = "[";
  D += dcgan_down(64 / divisor, false);
  for (int filters = 512; filters >= 64; filters /= 2)
    G += dcgan_up(filters / divisor, filters == 512 ? 1 : 2, filters == 512 ? 0 : 1) + R"("batch_norm","relu",)";
  for (int filters = 128; filters <= 512; filters *= 2) D += dcgan_down(filters / divisor);
  return {name, description, G + dcgan_up(channels, 2, 1) + R"("tanh"])",
          D + R"("flatten",{"layer":"linear","out_features":"heads","bias":0}])"};
}

std::string conv(int filters, int kernel, bool spectral = false) {
  return fmt::format(R"({{"layer":"conv2d","out_channels":{},"kernel_size":{},"padding":{},"spectral_norm":{}}})",
                     filters, kernel, kernel / 2, spectral ? 1 : 0);
}
std::string residual(const std::string& body, const std::string& shortcut) {
  return fmt::format(R"({{"layer":"residual","body":[{}],"shortcut":[{}]}},)", body, shortcut);
}

// The residual networks for 32x32 images of Miyato et al. (2018), Table 4.
Architecture sngan32() {
  const std::string up =
      residual(R"("batch_norm","relu","upsample",)" + conv(256, 3) + R"(,"batch_norm","relu",)" + conv(256, 3),
               R"("upsample",)" + conv(256, 1));
  const std::string conv3x3 = conv(128, 3, /*spectral=*/true);
  const std::string conv1x1 = conv(128, 1, /*spectral=*/true);
  const std::string body = R"("relu",)" + conv3x3 + R"(,"relu",)" + conv3x3;
  return {"cifar10-sngan", "residual networks with spectral normalization for 32x32 images (Miyato et al. 2018)",
          R"(["linear 4096",{"layer":"reshape","height":4,"width":4,"channels":256},)" + up + up + up +
              R"("batch_norm","relu",)" + conv(3, 3) + R"(,"tanh"])",
          "[" + residual(conv3x3 + R"(,"relu",)" + conv3x3 + R"(,"avg_pool2d")", R"("avg_pool2d",)" + conv1x1) +
              residual(body + R"(,"avg_pool2d")", conv1x1 + R"(,"avg_pool2d")") + residual(body, "") +
              residual(body, "") +
              R"("relu",{"layer":"avg_pool2d","kernel_size":8},"scale 64","flatten",
                 {"layer":"linear","out_features":"heads","spectral_norm":1}])"};
}

// After R3GAN (Huang et al. 2024): no normalization, residual blocks of 1x1, 3x3 and 1x1 convolutions, resampling
// between them. Scaled down for CPUs: narrow, one block per resolution, plain instead of grouped 3x3 convolutions.
Architecture r3gan_tiny() {
  const auto block = [](int width) {
    return residual(conv(width, 1) + R"(,"leaky_relu 0.2",)" + conv(width, 3) + R"(,"leaky_relu 0.2",)" +
                        conv(width, 1) + R"(,"scale 0.3")",
                    "");
  };
  std::string G = R"(["linear 1536",{"layer":"reshape","height":4,"width":4,"channels":96},)" + block(96);
  std::string D = "[" + conv(32, 1) + ",";
  for (const int width : {96, 64, 32}) G += R"("upsample",)" + conv(width, 1) + "," + block(width);
  for (const int width : {32, 64, 96})
    D += block(width) + R"("avg_pool2d",)" + conv(width == 96 ? 96 : width + 32, 1) + ",";
  return {"cifar10-r3gan-tiny",
          "small residual networks without normalization for 32x32 images (after Huang et al. 2024)",
          G + conv(3, 1) + R"(,"tanh"])", D + block(96) + R"("flatten","linear heads"])"};
}

Architecture r3gan32() {
  constexpr int64_t kWidth = 768;
  nlohmann::json D = r3gan_features({32, 32, 3}, kWidth, /*p=*/0.55);
  D.push_back(r3gan_head(0, kWidth).front());
  return {"cifar10-r3gan", "residual networks of grouped convolutions for 32x32 images (Huang et al. 2024)",
          json_text(r3gan_generator({32, 32, 3}, kWidth)), json_text(D)};
}

/// Builds the list that architectures() returns. "linear heads" is a linear layer with as many outputs as the loss
/// needs.
std::vector<Architecture> make_architectures() {
  const std::string mbd = R"({"layer":"minibatch_discrimination","kernels":50,"dims":5},)";
  const std::vector<int> mnist_channels = {128, 32, 1};
  const std::vector<int> cifar_channels = {384, 192, 96, 3};
  const std::vector<int> celeba_channels = {16, 128, 3};
  const std::string mnist_cnn = md_gan_generator(7, mnist_channels);
  const std::string cifar = md_gan_generator(4, cifar_channels);
  const std::string narrow_discriminator = md_gan_discriminator("", kNarrow);
  const auto up4 = [](int filters) { return dcgan_up(filters, 2, 1) + R"("batch_norm","relu",)"; };
  const std::string tfgan_generator =
      R"([{"layer":"linear","out_features":1024,"bias":0},"batch_norm","relu",{"layer":"linear","out_features":6272,"bias":0},
          "batch_norm","relu",{"layer":"reshape","height":7,"width":7,"channels":128},)" +
      up4(64) + up4(32) + R"({"layer":"conv2d","out_channels":1,"kernel_size":5,"padding":2},"tanh"])";
  const std::string tfgan_discriminator =
      R"([{"layer":"conv2d","out_channels":64,"kernel_size":4,"stride":2,"padding":1},"leaky_relu 0.01",
          {"layer":"conv2d","out_channels":128,"kernel_size":4,"stride":2,"padding":1},"leaky_relu 0.01","flatten",
          {"layer":"linear","out_features":1024,"bias":0},"layer_norm","leaky_relu 0.01","linear heads"])";
  // Davoudi (2019) only specifies four layers each; widths and kernels follow DCGAN at this resolution.
  const std::string mnist_dcgan_generator =
      R"([{"layer":"conv_transpose2d","out_channels":256,"kernel_size":7,"bias":0},"batch_norm","relu",)" + up4(128) +
      up4(64) + R"({"layer":"conv2d","out_channels":1,"kernel_size":3,"padding":1},"tanh"])";
  const std::string mnist_dcgan_discriminator =
      std::string("[").append(dcgan_down(64, false)) + dcgan_down(128) +
      R"({"layer":"conv2d","out_channels":256,"kernel_size":3,"stride":2,"padding":1,"bias":0},"batch_norm","leaky_relu 0.2",)" +
      R"("flatten","linear heads"])";
  return {
      {"mnist-mlp", "MD-GAN's MLPs for 28x28 images: 716,560 and 670,219 parameters",
       R"(["linear 512","leaky_relu 0.2","linear 512","leaky_relu 0.2","linear 784","tanh",
           {"layer":"reshape","height":28,"width":28,"channels":1}])",
       R"(["flatten","linear 512","leaky_relu 0.2","linear 512","leaky_relu 0.2","linear heads"])"},
      {"mnist-mlp-narrow", "mnist-mlp for 14x14 images, with 96 hidden units",
       R"(["linear 96","leaky_relu 0.2","linear 96","leaky_relu 0.2","linear 196","tanh",
           {"layer":"reshape","height":14,"width":14,"channels":1}])",
       R"(["flatten","linear 96","leaky_relu 0.2","linear 96","leaky_relu 0.2","linear heads"])"},
      {"mnist-cnn", "MD-GAN's CNNs for 28x28 images, without mini-batch discrimination", mnist_cnn,
       md_gan_discriminator()},
      {"mnist-cnn-mbd", "MD-GAN's CNNs for 28x28 images, with mini-batch discrimination", mnist_cnn,
       md_gan_discriminator(mbd)},
      {"mnist-cnn-narrow", "mnist-cnn with an eighth of the channels, but at least 8",
       md_gan_generator(7, mnist_channels, kNarrow), narrow_discriminator},
      {"cifar10-cnn", "MD-GAN's CNNs for 32x32 images: 2,932,035 and 1,662,891 parameters, as in Table IV", cifar,
       md_gan_discriminator()},
      {"cifar10-cnn-mbd", "MD-GAN's CNNs for 32x32 images, with mini-batch discrimination", cifar,
       md_gan_discriminator(mbd)},
      {"cifar10-cnn-narrow", "cifar10-cnn with an eighth of the channels, but at least 8",
       md_gan_generator(4, cifar_channels, kNarrow), narrow_discriminator},
      sngan32(),
      r3gan32(),
      r3gan_tiny(),
      {"celeba-cnn", "MD-GAN's CNNs for 128x128 images", md_gan_generator(32, celeba_channels), md_gan_discriminator()},
      {"celeba-cnn-narrow", "celeba-cnn for 64x64 images, with an eighth of the channels, but at least 8",
       md_gan_generator(16, celeba_channels, kNarrow), narrow_discriminator},
      {"lipizzaner-mnist-mlp",
       "Lipizzaner's MLPs for 28x28 images: 283,920 and 267,009 parameters with a latent dimension of 64",
       R"(["linear 256","leaky_relu 0.2","linear 256","leaky_relu 0.2","linear 784","tanh",
           {"layer":"reshape","height":28,"width":28,"channels":1}])",
       R"(["flatten","linear 256","leaky_relu 0.2","linear 256","leaky_relu 0.2","linear heads"])"},
      {"mnist-tfgan",
       "TF-GAN's networks for 28x28 images (Hardy et al. 2018), with a last kernel of 5x5 instead of 4x4 and "
       "PyTorch's batch norm",
       tfgan_generator, tfgan_discriminator},
      {"mnist-dcgan", "DCGANs of four layers for 28x28 images (Davoudi 2019)", mnist_dcgan_generator,
       mnist_dcgan_discriminator},
      dcgan64("dcgan-64", "DCGANs for 64x64 color images: 3,576,704 and 2,765,568 parameters (Ren et al. 2021)", 3),
      dcgan64("dcgan-64-gray", "DCGANs for 64x64 grayscale images", 1),
      dcgan64("dcgan-64-narrow", "dcgan-64 with an eighth of the channels", 3, kNarrow),
      dcgan64("dcgan-64-gray-narrow", "dcgan-64-gray with an eighth of the channels", 1, kNarrow),
      {"ring-mlp", "small MLPs for the 2D toy datasets (ring, grid)",
       R"(["linear 128","relu","linear 128","relu","linear 2"])",
       R"(["linear 128","leaky_relu 0.2","linear 128","leaky_relu 0.2","linear heads"])"},
  };
}

}  // namespace

const std::vector<Architecture>& architectures() {
  static const std::vector<Architecture> list = make_architectures();
  return list;
}

const Architecture& architecture(const std::string& name) {
  std::vector<std::string> names;
  for (const Architecture& candidate : architectures()) {
    if (candidate.name == name) return candidate;
    names.push_back(candidate.name);
  }
  fail(ErrorCode::kUsage, "unknown network \"{}\"; did you mean \"{}\"?", name, nearest(name, names));
}

/// Returns `layers` with each string that has named options ("=") or several layers (";") expanded into tables.
static nlohmann::json with_options_in_tables(const nlohmann::json& layers, const std::string& network) {
  nlohmann::json list = nlohmann::json::array();
  for (size_t i = 0; const nlohmann::json& entry : layers) {
    const std::string where = fmt::format("{}.layers[{}]", network, i++);
    if (entry.is_string() && entry.get<std::string>().find_first_of("=;") != std::string::npos)
      std::ranges::copy(layer_tables(entry, where), std::back_inserter(list));
    else
      list.push_back(entry);
  }
  return list;
}

nlohmann::json layer_list(const Settings& settings, const std::string& network) {
  const RunConfig::Model& model = config_of(settings).model(network);
  if (!model.layers.empty()) return with_options_in_tables(model.layers, network);
  const Architecture& named = architecture(model.net);
  return parse_json(network == "generator" ? named.generator : named.discriminator);
}

}  // namespace agon
