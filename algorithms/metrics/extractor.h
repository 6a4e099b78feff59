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
#include "engine/nn/graph/batched_model.h"
#include "engine/nn/graph/torch_layout.h"

namespace agon {

/// Names the pretrained model that scores images by default. No generator is trained against it, which would inflate
/// the scores.
inline constexpr const char* kDinov2 = "facebook/dinov2-small";
/// Names the pretrained model whose features the automatic settings give to additional discriminators.
inline constexpr const char* kDefaultBackbone = "timm/mobilenetv3_small_100.lamb_in1k";

/// Configures the training of a feature extractor: Adam with cosine decay to 0, reshuffling every epoch.
struct ExtractorOptions {
  int64_t epochs = 0;           ///< 0 selects about 3,000 steps (4 to 40 epochs), or 400 steps without labels
  int64_t batch = 100;          ///< images per step
  double learning_rate = 1e-3;  ///< initial value
  uint64_t seed = 1;            ///< for the initial weights, data order and dropout
};

/// Describes the progress of train_extractor(), or of FeatureExtractor::extract().
struct ExtractorProgress {
  int64_t step = 0;    ///< steps done
  int64_t steps = 0;   ///< steps in total
  double loss = 0;     ///< mean cross-entropy since the last report
  bool trains = true;  ///< false while features are extracted; `step` and `steps` then count images
};
/// Receives a progress report every 50 steps and after the last.
using ExtractorCallback = std::function<void(const ExtractorProgress&)>;

/// Describes a feature extractor (its model card): architecture, training data and accuracy. Stored in its file.
struct ExtractorCard {
  Shape input;                                ///< [H, W, C] of the network's input
  int64_t classes = 0;                        ///< number of logits
  std::vector<std::string> class_names = {};  ///< [classes], or empty
  bool unlabeled = false;                     ///< self-supervised: the classes are those of make_pretext_dataset()
  std::string layers;                         ///< the layer list as JSON
  std::string source;                         ///< name of the training data
  uint64_t checksum = 0;                      ///< checksum of the training data
  double accuracy = 0;                        ///< top-1 accuracy in [0, 1]
  int64_t tested = 0;                         ///< number of images that `accuracy` was measured on
  std::string tested_on;                      ///< "test", or "train" if there is no test split
  bool inception = false;                     ///< Inception-v3 with the FID weights; resizes images to `input`
  bool pretrained = false;                    ///< `source` names a model of find_model(); it has no logits

  /// Returns true for a network from the literature, which takes gray or RGB images of any size.
  bool is_published() const { return inception || pretrained; }
};

/// Computes the features and logits that the scores are based on, with a small CNN from train_extractor(), with
/// Inception-v3 from convert_inception(), or with a pretrained network. The first two normalize pixels as
/// (uint8 - 128) / 128, as the MD-GAN authors' script does.
class FeatureExtractor {
 public:
  /// Holds the activations for a batch of images, on the host.
  struct Output {
    int64_t count = 0;            ///< number of images
    int64_t classes = 0;          ///< logits per image
    int64_t width = 0;            ///< features per image
    std::vector<float> logits;    ///< [count, classes]
    std::vector<float> features;  ///< [count, width], the input of the last layer

    /// Returns the argmax of image i's logits.
    int64_t predicted_class(int64_t i) const;
    /// Returns how often each class is predicted, [classes].
    std::vector<int64_t> class_counts() const;
  };

  /// Builds the network of `card` with `weights` [Network::parameters()].
  FeatureExtractor(std::shared_ptr<Device> device, const ExtractorCard& card, std::span<const float> weights);
  /// Loads a model of find_model(). Images are resized bicubically to `side` pixels, as by Stein et al. (2023). The
  /// features are the class token of DINOv2, or else the mean of the last feature map. Throws Error(kData) on failure.
  static FeatureExtractor pretrained(std::shared_ptr<Device> device, const std::string& model, int64_t side);
  /// Loads a file written by save(). Throws Error(kData) if it is corrupt or not a feature extractor.
  static FeatureExtractor open(std::shared_ptr<Device> device, const std::string& path);
  /// Loads an already opened file, like open().
  static FeatureExtractor read(std::shared_ptr<Device> device, const SafetensorsFile& file);
  /// Atomically writes a safetensors file with the names and layout of the equivalent torch.nn.Sequential.
  void save(const std::string& path) const;
  /// Writes to an open file, which the caller must commit.
  void save(AtomicFile& file) const;

  /// Returns the model card.
  const ExtractorCard& card() const { return card_; }
  /// Returns the XXH64 of the weights as 16 hex digits.
  std::string hash() const;
  /// Sets the shape of the images passed to extract(); the default is card().input. Throws Error(kUsage) if the network
  /// cannot accept it.
  void set_image_shape(const Shape& images);

  /// Runs the network on `images`, uint8 [count, H, W, C]. Throws Error(kUsage) if their size is wrong.
  Output extract(std::span<const uint8_t> images, int64_t count);
  /// Runs the network on the images of `data` at `indices`.
  Output extract(const Dataset& data, std::span<const int32_t> indices);
  /// Works like extract(), but caches the result on disk if the network is pretrained. Use it for real images, which
  /// many runs share. Only the current user can read the cache; see cached_extractor() for its location.
  Output extract_cached(const Dataset& data, std::span<const int32_t> indices);
  /// Sets a callback that receives the number of images done during extract(). Only the slow networks call it:
  /// Inception-v3 and pretrained models.
  void watch(ExtractorCallback on_progress) { on_progress_ = std::move(on_progress); }
  /// Returns the top-1 accuracy on `data`. Throws Error(kUsage) if it has no labels.
  double accuracy(const Dataset& data);

 private:
  FeatureExtractor(std::shared_ptr<Device> device, ExtractorCard card, const std::shared_ptr<const Network>& network);
  /// Runs the network on `count` images. image(i) returns the pixels of image i, which must stay valid until its next
  /// call.
  Output run(int64_t count, const std::function<const uint8_t*(int64_t)>& image);

  ExtractorCallback on_progress_;
  std::shared_ptr<Device> device_;
  ExtractorCard card_;
  Shape image_shape_;
  std::unique_ptr<BatchedModel> model_;
  TensorBuffer input_;  // [1, chunk, H, W, C]
};

/// Builds the network that `card` describes.
std::shared_ptr<const Network> extractor_network(const ExtractorCard& card);

/// Writes a card and weights in the format that FeatureExtractor::open() reads.
void write_extractor(AtomicFile& file, const ExtractorCard& card, const std::vector<TorchArray>& weights);

/// Returns the images at `indices` as uint8 [indices, H, W, C]. Throws Error(kUsage) for point data.
std::vector<uint8_t> images_of(const Dataset& data, std::span<const int32_t> indices);

/// Builds the dataset of the self-supervised pretext task: each image rotated by 0, 90, 180 and 270 degrees (Gidaris et
/// al. 2018; only 0 and 180 if it is not square), both sharp and blurred, up to 256 MiB in total. The label is the
/// index of the transform or, if `classes` > 1, transform * classes + class.
Dataset make_pretext_dataset(const Dataset& data, int64_t classes = 1);

/// Trains a CNN on data.train and measures its accuracy on data.test. The CNN learns to predict the class labels.
/// Without labels, it learns the self-supervised task of make_pretext_dataset(). With two to four classes, the labels
/// alone would teach it too few features, so it learns both tasks and then keeps only the logits for untransformed
/// images. Throws Error(kUsage) for point data, and Error(kRun) if the loss diverges.
FeatureExtractor train_extractor(std::shared_ptr<Device> device, const DataSource& data,
                                 const ExtractorOptions& options = {}, const ExtractorCallback& on_progress = {});

/// Returns the CNN of train_extractor() for images of `shape`, with fixed random weights. Its features are less
/// discriminative than trained ones (Naeem et al. 2020), but suffice to follow a run, and cost no training.
FeatureExtractor random_extractor(std::shared_ptr<Device> device, const Shape& shape);

/// Returns the bundled MNIST feature extractor as the bytes of a safetensors file. It is bundled because training
/// rounds differently on different hardware, and scores are comparable only under the same extractor.
std::span<const std::byte> mnist_extractor();

/// Returns the feature extractor for `data`: the bundled one for MNIST, otherwise a cached one, trained first if
/// necessary. The cache is in $AGON_CACHE, $XDG_CACHE_HOME/agon or ~/.cache/agon, or in `fallback_folder` if that is
/// not writable. It is keyed by the data's checksum and the extractor version, and is safe for concurrent runs.
FeatureExtractor cached_extractor(std::shared_ptr<Device> device, const DataSource& data,
                                  const ExtractorCallback& on_progress = {}, const std::string& fallback_folder = "");

}  // namespace agon
