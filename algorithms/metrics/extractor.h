#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "datasets/dataset.h"
#include "engine/io/files.h"
#include "engine/io/safetensors.h"
#include "engine/nn/batched_model.h"
#include "engine/nn/torch_layout.h"

namespace agon {

/// How a feature extractor is trained: Adam, learning rate falling to 0 along half a cosine, each epoch in a fresh
/// order.
struct ExtractorOptions {
  int64_t epochs = 0;  ///< 0: about 3,000 steps, but 4 to 40 epochs, and at least 400 or 1,000 steps
  int64_t batch = 100;
  double learning_rate = 1e-3;
  uint64_t seed = 1;
};

struct ExtractorProgress {
  int64_t step = 0, steps = 0;
  double loss = 0;  ///< mean cross-entropy since the last report
};
using ExtractorWatch = std::function<void(const ExtractorProgress&)>;

/// What a feature extractor was trained on and how good it is; every score states it.
struct ExtractorCard {
  Shape input;
  int64_t classes = 0;
  std::vector<std::string> class_names = {};  ///< [classes], or empty
  bool unlabeled = false;                     ///< it learnt without labels: its classes tell what was done to an image
  std::string layers;                         ///< as JSON, to rebuild the network
  std::string source;                         ///< name of the training data
  uint64_t checksum = 0;                      ///< of the training data
  double accuracy = 0;                        ///< share of `tested` images recognized
  int64_t tested = 0;
  std::string tested_on;  ///< "test" or, where there is no test split, "train"
  /// It is Inception-v3 with FID's weights, and looks at images of any size, which are resized to `input`.
  bool inception = false;
};

/// The classifier behind MNIST score and Frechet distance: a small convolutional network that agon trains itself. It
/// tells the classes of labeled images. Of others it tells by how many quarters they were turned, for which it must
/// know what they show (Gidaris et al. 2018), and whether they were softened, for which it must know their texture.
/// Up to four classes teach too few features: then it learns both, and keeps the logits of unchanged images.
/// Images go in as (uint8 - 128) / 128, as in the script of MD-GAN's authors.
/// Inception-v3, whose scores the literature quotes, takes its place with `agon data convert inception`.
class FeatureExtractor {
 public:
  FeatureExtractor(std::shared_ptr<Device> device, ExtractorCard card, std::span<const float> weights);
  /// Opens a file that save() wrote. Error(kData) when it is no feature extractor, or damaged.
  static FeatureExtractor open(std::shared_ptr<Device> device, const std::string& path);
  static FeatureExtractor read(std::shared_ptr<Device> device, const SafetensorsFile& file);
  /// Writes a safetensors file (weights under PyTorch's names and in its layout, nn.Sequential), atomically.
  void save(const std::string& path) const;
  /// The same into a file that is open already and is committed by the caller.
  void save(AtomicFile& file) const;

  const ExtractorCard& card() const { return card_; }
  /// Says which shape the images for look() have, if it is not card().input. Error(kUsage) when it does not fit.
  void expect(const Shape& images);
  /// XXH64 of the weights, 16 hex digits.
  std::string hash() const;

  /// The feature extractor's view of n images, on the host.
  struct View {
    int64_t count = 0, classes = 0, width = 0;
    std::vector<float> logits;    ///< [count, classes], raw
    std::vector<float> features;  ///< [count, width]: the layer before the logits, after its activation

    int64_t recognized(int64_t i) const;        ///< the class of image i's largest logit
    std::vector<int64_t> class_counts() const;  ///< how many are recognized as each class [classes]
  };
  /// `images` U8 [count, H, W, C], channels last. Error(kUsage) when the size does not fit.
  View look(std::span<const uint8_t> images, int64_t count);
  /// Share of the images of `data` whose label is recognized.
  double accuracy(const Dataset& data);

 private:
  std::shared_ptr<Device> device_;
  ExtractorCard card_;
  Shape images_;  // of look()
  std::unique_ptr<BatchedModel> model_;
  TensorBuffer input_;
};

/// The network that the card describes.
std::shared_ptr<const Network> extractor_network(const ExtractorCard& card);
/// Writes what FeatureExtractor::open() reads.
void write_extractor(AtomicFile& file, const ExtractorCard& card, const std::vector<TorchArray>& weights);

/// Images `indices` of an image dataset, U8 [indices, H, W, C] channels last.
std::vector<uint8_t> images_of(const Dataset& data, std::span<const int32_t> indices);

/// Images turned by 0 to 3 quarters, or 0 and 2 where they are not square, as sharp as they are and softened: what
/// was done is the label. With several `classes` the label is that times `classes`, plus the image's class.
Dataset transformed(const Dataset& data, int64_t classes = 1);

/// Trains a feature extractor on data.train and tests it on data.test. Error(kUsage) for data without images.
FeatureExtractor train_extractor(std::shared_ptr<Device> device, const DataSource& data,
                                 const ExtractorOptions& options = {}, const ExtractorWatch& watch = {});

/// The feature extractor of MNIST, a safetensors file that comes with agon. Training is exact, but rounds differently
/// on other processors and GPUs, and scores compare only if the feature extractor is the same.
std::span<const std::byte> mnist_extractor();

/// The feature extractor of a dataset: MNIST's own, or from the cache folder ($AGON_CACHE, $XDG_CACHE_HOME/agon or
/// ~/.cache/agon; `fallback_folder` when none can be written), or trained now and put there. Keyed by the data's
/// checksum and the feature extractor's version; concurrent runs may share the folder.
FeatureExtractor cached_extractor(std::shared_ptr<Device> device, const DataSource& data,
                                  const ExtractorWatch& watch = {}, const std::string& fallback_folder = "");

}  // namespace agon
