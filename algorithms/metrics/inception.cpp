// Inception-v3 (Szegedy et al. 2016) as used for FID: the 2015 network, in which average pooling excludes the padding
// and the last block uses max pooling.
#include "algorithms/metrics/inception.h"

#include <cmath>
#include <nlohmann/json.hpp>

#include "algorithms/metrics/extractor.h"
#include "engine/io/safetensors.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

using Json = nlohmann::json;

constexpr int64_t kSide = 299, kClasses = 1008;
constexpr double kEpsilon = 1e-3;  // BatchNorm epsilon

/// Builds the layer list of Inception-v3. `names` holds each convolution's name in pytorch-fid, in the same order.
struct Inception {
  std::vector<std::string> names;
  std::string block;  // name prefix of the current block
  Json layers = Json::array();

  /// Returns a convolution (with BatchNorm folded in) and a ReLU. Stride 1 implies "same" padding.
  Json conv(const std::string& name, int64_t filters, int64_t height = 1, int64_t width = 1, int64_t stride = 1) {
    return conv(name, filters, height, width, stride, stride == 1);
  }
  Json conv(const std::string& name, int64_t filters, int64_t height, int64_t width, int64_t stride, bool pads) {
    names.push_back(block + name);
    return Json::array({{{"layer", "conv2d"},
                         {"out_channels", filters},
                         {"kernel_size", {height, width}},
                         {"stride", stride},
                         {"padding", {pads ? height / 2 : 0, pads ? width / 2 : 0}}},
                        "relu"});
  }
  static Json pool(const char* kind, int64_t stride) {
    Json layer{{"layer", kind}, {"kernel_size", 3}, {"stride", stride}, {"padding", stride == 1 ? 1 : 0}};
    if (layer["layer"] == "avg_pool2d") layer["count_include_pad"] = false;
    return Json::array({layer});
  }
  static Json sequential(std::initializer_list<Json> parts) {
    Json list = Json::array();
    for (const Json& part : parts) list.insert(list.end(), part.begin(), part.end());
    return list;
  }
  static Json concatenate(std::initializer_list<Json> branches) {
    return Json::array({{{"layer", "cat"}, {"branches", Json(std::vector<Json>(branches))}}});
  }
  void add(const Json& part) { layers.insert(layers.end(), part.begin(), part.end()); }

  Inception();
  void block_a(const std::string& name, int64_t pooled);
  void block_b(const std::string& name);
  void block_c(const std::string& name, int64_t filters);
  void block_d(const std::string& name);
  void block_e(const std::string& name, const char* pool_kind);
};

// Arguments in braces are evaluated from left to right, so that names and layers have the same order.

/// Appends torchvision's InceptionA block, whose pooling branch has `pooled` channels.
void Inception::block_a(const std::string& name, int64_t pooled) {
  block = name + ".";
  add(concatenate(
      {conv("branch1x1", 64), sequential({conv("branch5x5_1", 48), conv("branch5x5_2", 64, 5, 5)}),
       sequential({conv("branch3x3dbl_1", 64), conv("branch3x3dbl_2", 96, 3, 3), conv("branch3x3dbl_3", 96, 3, 3)}),
       sequential({pool("avg_pool2d", 1), conv("branch_pool", pooled)})}));
}

/// Appends torchvision's InceptionB block, which halves the resolution.
void Inception::block_b(const std::string& name) {
  block = name + ".";
  add(concatenate(
      {conv("branch3x3", 384, 3, 3, 2),
       sequential({conv("branch3x3dbl_1", 64), conv("branch3x3dbl_2", 96, 3, 3), conv("branch3x3dbl_3", 96, 3, 3, 2)}),
       pool("max_pool2d", 2)}));
}

/// Appends torchvision's InceptionC block, whose factorized 7x7 convolutions have `filters` channels.
void Inception::block_c(const std::string& name, int64_t filters) {
  block = name + ".";
  add(concatenate(
      {conv("branch1x1", 192),
       sequential({conv("branch7x7_1", filters), conv("branch7x7_2", filters, 1, 7), conv("branch7x7_3", 192, 7, 1)}),
       sequential({conv("branch7x7dbl_1", filters), conv("branch7x7dbl_2", filters, 7, 1),
                   conv("branch7x7dbl_3", filters, 1, 7), conv("branch7x7dbl_4", filters, 7, 1),
                   conv("branch7x7dbl_5", 192, 1, 7)}),
       sequential({pool("avg_pool2d", 1), conv("branch_pool", 192)})}));
}

/// Appends torchvision's InceptionD block, which halves the resolution.
void Inception::block_d(const std::string& name) {
  block = name + ".";
  add(concatenate({sequential({conv("branch3x3_1", 192), conv("branch3x3_2", 320, 3, 3, 2)}),
                   sequential({conv("branch7x7x3_1", 192), conv("branch7x7x3_2", 192, 1, 7),
                               conv("branch7x7x3_3", 192, 7, 1), conv("branch7x7x3_4", 192, 3, 3, 2)}),
                   pool("max_pool2d", 2)}));
}

/// Appends torchvision's InceptionE block, with the pooling layer `pool_kind`.
void Inception::block_e(const std::string& name, const char* pool_kind) {
  block = name + ".";
  add(concatenate({conv("branch1x1", 320),
                   sequential({conv("branch3x3_1", 384),
                               concatenate({conv("branch3x3_2a", 384, 1, 3), conv("branch3x3_2b", 384, 3, 1)})}),
                   sequential({conv("branch3x3dbl_1", 448), conv("branch3x3dbl_2", 384, 3, 3),
                               concatenate({conv("branch3x3dbl_3a", 384, 1, 3), conv("branch3x3dbl_3b", 384, 3, 1)})}),
                   sequential({pool(pool_kind, 1), conv("branch_pool", 192)})}));
}

Inception::Inception() {
  add(conv("Conv2d_1a_3x3", 32, 3, 3, 2));
  add(conv("Conv2d_2a_3x3", 32, 3, 3, 1, /*pads=*/false));
  add(conv("Conv2d_2b_3x3", 64, 3, 3));
  add(pool("max_pool2d", 2));
  add(conv("Conv2d_3b_1x1", 80));
  add(conv("Conv2d_4a_3x3", 192, 3, 3, 1, /*pads=*/false));
  add(pool("max_pool2d", 2));
  block_a("Mixed_5b", 32);
  block_a("Mixed_5c", 64);
  block_a("Mixed_5d", 64);
  block_b("Mixed_6a");
  block_c("Mixed_6b", 128);
  block_c("Mixed_6c", 160);
  block_c("Mixed_6d", 160);
  block_c("Mixed_6e", 192);
  block_d("Mixed_7a");
  block_e("Mixed_7b", "avg_pool2d");
  block_e("Mixed_7c", "max_pool2d");
  layers.push_back({{"layer", "avg_pool2d"}, {"kernel_size", 8}});
  // The standard Inception score uses the logits without their bias.
  layers.push_back({{"layer", "linear"}, {"out_features", kClasses}, {"bias", 0}});
}

/// Reads the convolution `name` and folds the following BatchNorm into its weight and bias.
void fold(const SafetensorsFile& file, const std::string& name, TorchArray& weight, TorchArray& bias) {
  const auto read = [&](const char* array, const std::vector<int64_t>& shape) {
    return file.at(name + array, "F32", shape).values<float>();
  };
  weight.values = read(".conv.weight", weight.shape);
  const std::vector<float> gain = read(".bn.weight", bias.shape), shift = read(".bn.bias", bias.shape),
                           mean = read(".bn.running_mean", bias.shape), variance = read(".bn.running_var", bias.shape);
  const size_t filters = gain.size(), size = weight.values.size() / filters;
  for (size_t f = 0; f < filters; ++f) {
    const double scale = gain[f] / std::sqrt(variance[f] + kEpsilon);
    for (size_t i = f * size; i < (f + 1) * size; ++i) weight.values[i] = static_cast<float>(scale * weight.values[i]);
    bias.values[f] = static_cast<float>(shift[f] - scale * mean[f]);
  }
}

}  // namespace

void convert_inception(const std::string& weights, const std::string& destination) {
  if (!weights.ends_with(".safetensors"))
    fail(ErrorCode::kUsage,
         "expected weights as .safetensors, got {0}; convert them with: python3 -c \"import torch, safetensors.torch "
         "as s; "
         "s.save_file({{k: v.contiguous() for k, v in torch.load('{0}').items()}}, 'weights.safetensors')\"",
         weights);
  if (!destination.ends_with(".safetensors"))
    fail(ErrorCode::kUsage, "expected a destination that ends in .safetensors, got {}", destination);
  const SafetensorsFile file = SafetensorsFile::open(weights);
  const Inception inception;
  const ExtractorCard card{.input = {kSide, kSide, 3},
                           .classes = kClasses,
                           .layers = json_text(inception.layers),
                           .source = "ImageNet (Inception-v3)",
                           .inception = true};
  const auto network = extractor_network(card);
  // Export zero weights to get arrays with the right names and shapes, and then fill those from the file.
  const std::vector<float> zeros(network->parameters());
  std::vector<TorchArray> arrays = to_torch(*network, zeros, {});  // weight, bias, weight, ...
  try {
    for (size_t i = 0; i < inception.names.size(); ++i)
      fold(file, inception.names[i], arrays[2 * i], arrays[2 * i + 1]);
    arrays.back().values = file.at("fc.weight", "F32", arrays.back().shape).values<float>();
  } catch (const Error& error) {
    fail(ErrorCode::kData, "expected the weights of pytorch-fid's Inception-v3: {}", error.what());
  }
  write_atomically(destination, [&](AtomicFile& to) { write_extractor(to, card, arrays); });
}

}  // namespace agon
