#include "algorithms/metrics/extractor.h"

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <numbers>
#include <numeric>

#include "algorithms/metrics/classifier.h"
#include "datasets/float_samples.h"
#include "datasets/image/image.h"
#include "engine/host_view.h"
#include "engine/io/checksum.h"
#include "engine/io/safetensors.h"
#include "engine/nn/graph/init.h"
#include "engine/nn/graph/layer_list.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/nn/graph/model_limits.h"
#include "engine/nn/graph/torch_layout.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

// This spelling is part of the file format: existing files, including mnist.safetensors, contain it.
constexpr const char* kUnlabeledKey = "unlabelled";
// Images per forward pass. A fixed size needs only one plan and little memory.
constexpr int64_t kChunk = 100, kPublishedChunk = 8;
constexpr int64_t kMaxSide = 1 << 14, kMaxValues = 1 << 22;  // per image; more means a corrupt file
constexpr int64_t kMaxEpochs = 1'000'000;
constexpr int64_t kTargetSteps = 3000, kMinSteps = 400;
constexpr int64_t kMaxTransformedBytes = 256 << 20, kMaxLabeledBytes = 1 << 30, kMaxLabeled = 100'000;
constexpr int64_t kFewClasses = 4, kFewClassesSteps = 1000;

/// Returns the CNN's layer list. It halves the image down to about 8 pixels, with strided convolutions above 32 pixels
/// and max pooling below. One hidden dense layer then produces the features.
nlohmann::json extractor_layers(const Shape& image, int64_t classes) {
  nlohmann::json layers = nlohmann::json::array();
  const auto side = [](int64_t s) { return (s + 1) / 2; };
  int64_t height = image.height, width = image.width, filters = 16;
  for (; std::max(height, width) > 32; height = side(height), width = side(width)) {
    layers.push_back(
        {{"layer", "conv2d"}, {"out_channels", filters}, {"kernel_size", 5}, {"stride", 2}, {"padding", 2}});
    layers.push_back("relu");
  }
  do {
    layers.push_back({{"layer", "conv2d"}, {"out_channels", filters}, {"kernel_size", 5}, {"padding", 2}});
    layers.push_back("relu");
    if (std::min(height, width) >= 4) {
      layers.push_back({{"layer", "max_pool2d"}, {"kernel_size", 2}});
      height /= 2;
      width /= 2;
    }
    filters = std::min<int64_t>(2 * filters, 128);
  } while (std::max(height, width) > 8 && std::min(height, width) >= 4);
  layers.push_back("flatten");
  layers.push_back({{"layer", "dropout"}, {"p", 0.25}});
  layers.push_back({{"layer", "linear"}, {"out_features", 128}});
  layers.push_back("relu");
  layers.push_back({{"layer", "linear"}, {"out_features", classes}});
  return layers;
}

/// Returns `data`, or an evenly spaced subset if it exceeds kMaxLabeled images or kMaxLabeledBytes.
Dataset subsample_labeled(const Dataset& data) {
  const int64_t size = data.values_per_item();
  const int64_t count = std::min({data.count(), kMaxLabeled, std::max<int64_t>(1, kMaxLabeledBytes / size)});
  if (count == data.count()) return data;
  const auto pixels = std::make_shared<SampleBuffer>(count * size);
  std::vector<int32_t> labels;
  for (int64_t i = 0; i < count; ++i) {
    const int64_t from = i * data.count() / count;
    std::copy_n(data.images() + from * size, size, pixels->data() + i * size);
    labels.push_back(data.labels()[from]);
  }
  std::vector<std::string> names;  // preserves the number of classes even if the subset lacks some
  for (int64_t c = 0; c < data.classes(); ++c) names.push_back(data.class_name(c));
  return Dataset({.name = data.name(),
                  .count = count,
                  .channels = data.channels(),
                  .height = data.height(),
                  .width = data.width(),
                  .images = pixels->data(),
                  .labels = std::move(labels),
                  .class_names = std::move(names),
                  .storage = pixels,
                  .checksum = 0});
}

/// Returns the index of pixel (row, column) after a clockwise rotation by `quarters` * 90 degrees.
int64_t rotated_index(int64_t row, int64_t column, int64_t height, int64_t width, int64_t quarters) {
  const int64_t below = height - 1 - row, right = width - 1 - column;
  const int64_t to[4][2] = {{row, column}, {column, below}, {below, right}, {right, row}};
  return to[quarters][0] * width + to[quarters][1];
}

/// Resizes `image` of shape `from` to the input size of Inception-v3 or a pretrained model, and expands gray to RGB.
/// For Inception-v3, the resized values are not rounded, as in clean-fid. For the other models, they are rounded to 8
/// bits, as in Stein et al. (2023).
void resize(const uint8_t* image, const Shape& from, float* to, const ExtractorCard& card) {
  const Shape& size = card.input;
  if (card.inception) {
    resize_cubic(image, from.height, from.width, from.channels, to, size.height, size.width);
  } else {
    const Image original{from.height, from.width, from.channels, {image, image + from.size()}};
    std::ranges::copy(agon::resize(original, size.height, size.width, Resize::kStretch).pixels, to);
  }
  if (from.channels != 1) return;
  // Expand gray to RGB in place. Going backward overwrites no value that is still needed.
  for (int64_t i = size.height * size.width - 1; i >= 0; --i) {
    const float gray = to[i];
    std::fill_n(to + i * size.channels, size.channels, gray);
  }
}

nlohmann::json to_json(const ExtractorCard& card) {
  return {{"height", card.input.height},     {"width", card.input.width},
          {"channels", card.input.channels}, {"classes", card.classes},
          {kUnlabeledKey, card.unlabeled},   {"layers", card.layers},
          {"source", card.source},           {"data_checksum", checksum_text(card.checksum)},
          {"accuracy", card.accuracy},       {"tested", card.tested},
          {"tested_on", card.tested_on},     {"inception", card.inception},
          {"class_names", card.class_names}};
}

/// Parses a card. Throws nlohmann::json::exception if a field is missing or has the wrong type.
ExtractorCard card_from_json(const nlohmann::json& json) {
  return {.input = {json.at("height"), json.at("width"), json.at("channels")},
          .classes = json.at("classes"),
          .class_names = json.value("class_names", std::vector<std::string>()),
          .unlabeled = json.value(kUnlabeledKey, false),
          .layers = json.at("layers"),
          .source = json.at("source"),
          .checksum = std::strtoull(json.at("data_checksum").get<std::string>().c_str(), nullptr, 16),
          .accuracy = json.at("accuracy"),
          .tested = json.at("tested"),
          .tested_on = json.at("tested_on"),
          .inception = json.value("inception", false)};
}

/// Returns pixel (row, column) after a 3x3 binomial blur.
uint8_t blurred(const uint8_t* plane, int64_t row, int64_t column, int64_t height, int64_t width) {
  int sum = 8;  // rounds to nearest
  for (int64_t i = -1; i <= 1; ++i)
    for (int64_t j = -1; j <= 1; ++j)
      sum += (i ? 1 : 2) * (j ? 1 : 2) *
             plane[std::clamp<int64_t>(row + i, 0, height - 1) * width + std::clamp<int64_t>(column + j, 0, width - 1)];
  return static_cast<uint8_t>(sum / 16);
}

/// Returns the default number of training steps. With few classes there are two tasks to learn, which takes longer: on
/// three classes of X-rays, accuracy is 78% after 400 steps and reaches the single-task 88% after 1,000.
int64_t default_steps(int64_t per_epoch, int64_t classes) {
  if (classes == 1) return kMinSteps;
  return std::max(std::clamp<int64_t>(kTargetSteps / per_epoch, 4, 40) * per_epoch,
                  classes <= kFewClasses ? kFewClassesSteps : kMinSteps);
}

/// Returns the weights of `model` without its surplus logits. `network` must equal the model's network, except that its
/// last linear layer may have fewer outputs.
std::vector<float> truncate_logits(const Network& network, const BatchedModel& model) {
  const std::vector<float> trained = model.replica_weights(0);
  const Network::Node &from = model.network().nodes().back(), &to = network.nodes().back();
  const int64_t old_classes = from.out.size(), new_classes = to.out.size();
  std::vector<float> weights(network.parameters());
  // Copy the earlier layers unchanged, and then the kept columns of the last layer's weight and bias.
  std::copy_n(trained.begin(), to.offsets[0], weights.begin());
  for (int64_t row = 0; row < to.in.size(); ++row)
    std::copy_n(&trained[from.offsets[0] + row * old_classes], new_classes,
                &weights[to.offsets[0] + row * new_classes]);
  std::copy_n(&trained[from.offsets[1]], new_classes, &weights[to.offsets[1]]);
  return weights;
}

}  // namespace

std::shared_ptr<const Network> extractor_network(const ExtractorCard& card) {
  std::vector<LayerSpec> layers = parse_layers(parse_json(card.layers), "feature extractor", card.classes);
  if (layers.size() > 1) layers.end()[-2].is_output = true;  // the features
  return std::make_shared<Network>("feature extractor", card.input, layers);
}

FeatureExtractor::FeatureExtractor(std::shared_ptr<Device> device, ExtractorCard card,
                                   const std::shared_ptr<const Network>& network)
    : device_(std::move(device)),
      card_(std::move(card)),
      image_shape_(card_.input),
      model_(std::make_unique<BatchedModel>(device_, network, ModelOptions{.intra_op = true, .trains = false})),
      input_(device_, 1,
             affordable_batch(
                 *network, card_.is_published() ? kPublishedChunk : std::min(kMaxValues / card_.input.size(), kChunk)),
             card_.input) {
  constexpr int64_t kMaxFeatures = 4096;  // their covariance matrix is dense
  if (const int64_t features = network->output(network->outputs().size() - 1).size(); features > kMaxFeatures)
    fail(ErrorCode::kData, "expected a feature extractor with at most {} features, got one with {}; use another",
         kMaxFeatures, features);
  model_->fix_weights();
}

FeatureExtractor::FeatureExtractor(std::shared_ptr<Device> device, const ExtractorCard& card,
                                   std::span<const float> weights)
    : FeatureExtractor(std::move(device), card, extractor_network(card)) {
  model_->set_replica(0, weights, {});
}

FeatureExtractor FeatureExtractor::pretrained(std::shared_ptr<Device> device, const std::string& model, int64_t side) {
  const ModelFiles files = find_model(model);
  const ExtractorCard card{.input = {side, side, 3}, .unlabeled = true, .source = model, .pretrained = true};
  std::vector<LayerSpec> layers{{"pretrained", {}, "eval.extractor"}};
  layers.front().texts["model"] = model;
  const auto build = [&] {
    return std::make_shared<Network>("feature extractor", card.input, layers,
                                     NetworkOptions{.find_model = [files](const std::string&) { return files; }});
  };
  // A transformer returns a row of tokens, of which the first is the class token. A CNN returns a feature map.
  if (const Shape out = build()->output(); out.height < out.width)
    layers.push_back({"crop", {{"height", 1}, {"width", 1}}, "eval.extractor"});
  else
    layers.push_back({"adaptive_avg_pool2d", {{"output_size", 1}}, "eval.extractor"});
  return {std::move(device), card, build()};
}

FeatureExtractor FeatureExtractor::open(std::shared_ptr<Device> device, const std::string& path) {
  return read(std::move(device), SafetensorsFile::open(path));
}

FeatureExtractor FeatureExtractor::read(std::shared_ptr<Device> device, const SafetensorsFile& file) {
  const std::string& path = file.path();
  if (file.kind() != FileKind::kExtractor)
    fail(ErrorCode::kData,
         "{} is not a feature extractor; expected a file written by `agon extractor` or `agon data convert inception`",
         path);
  file.verify();
  ExtractorCard card;
  std::vector<float> weights, state;
  try {
    card = card_from_json(parse_json(file.metadata("card")));
    const auto is_valid = [](int64_t side) { return side >= 1 && side <= kMaxSide; };
    const bool has_valid_shape = is_valid(card.input.height) && is_valid(card.input.width) &&
                                 is_valid(card.input.channels) && card.input.size() <= kMaxValues;
    if (!has_valid_shape || card.classes < 1 || (card.inception && card.input.channels != 3))
      fail(ErrorCode::kData, "its metadata declares images of shape {} in {} classes", card.input.text(), card.classes);
    const auto network = extractor_network(card);
    // The network must have two outputs, logits and features, and neither batch statistics nor frozen weights.
    if (network->output() != Shape{1, 1, card.classes} || network->outputs().size() != 2 ||
        network->state() + network->frozen() != 0)
      fail(ErrorCode::kData, "its network outputs {}, expected one logit for each of {} classes",
           network->output().text(), card.classes);
    check_untrusted(network, file);
    from_torch(*network, file, weights, state);
  } catch (const nlohmann::json::exception& error) {
    fail(ErrorCode::kData, "cannot parse the metadata of the feature extractor file {}: {}", path, error.what());
  } catch (const Error& error) {
    fail(ErrorCode::kData, "the feature extractor file {} is corrupt: {}", path, error.what());
  }
  return FeatureExtractor(std::move(device), card, weights);
}

void FeatureExtractor::save(const std::string& path) const {
  write_atomically(path, [&](AtomicFile& file) { save(file); });
}

void FeatureExtractor::save(AtomicFile& file) const {
  write_extractor(file, card_, to_torch(model_->network(), model_->replica_weights(0), {}));
}

void write_extractor(AtomicFile& file, const ExtractorCard& card, const std::vector<TorchArray>& weights) {
  SafetensorsWriter writer(FileKind::kExtractor);
  nlohmann::json complete = to_json(card);
  complete["layers"] = extractor_network(card)->layer_list();
  writer.metadata("card", json_text(complete));
  for (const TorchArray& array : weights) writer.add(array.name, "F32", array.shape, array.values.data());
  writer.write(file);
}

void FeatureExtractor::set_image_shape(const Shape& images) {
  const bool fits = card_.is_published() ? images.channels == 1 || images.channels == 3 : images == card_.input;
  if (!fits && card_.pretrained)
    fail(ErrorCode::kUsage, "{} expects images of 1 or 3 channels, got {}; use the extractor \"auto\"", card_.source,
         images.text());
  if (!fits)
    fail(ErrorCode::kUsage,
         "the feature extractor trained on {} expects images of {}, got {}; use one trained on this dataset, or set "
         "eval.extractor to \"auto\"",
         card_.source, card_.inception ? "1 or 3 channels" : card_.input.text(), images.text());
  image_shape_ = images;
}

std::string FeatureExtractor::hash() const {
  const Network& network = model_->network();
  const HostView weights = card_.pretrained ? HostView(*device_, model_->frozen(), network.frozen())
                                            : HostView(*device_, model_->weights().data, network.parameters());
  const uint64_t checksum = checksum64(weights.values().data(), weights.values().size_bytes());
  // The size of the images changes a pretrained network's features, too.
  return checksum_text(card_.pretrained ? checksum + card_.input.size() : checksum);
}

std::vector<int64_t> FeatureExtractor::Output::class_counts() const {
  std::vector<int64_t> counts(classes);
  for (int64_t i = 0; i < count; ++i) ++counts[predicted_class(i)];
  return counts;
}

int64_t FeatureExtractor::Output::predicted_class(int64_t i) const {
  const auto row = logits.begin() + i * classes;
  return std::max_element(row, row + classes) - row;
}

FeatureExtractor::Output FeatureExtractor::extract(std::span<const uint8_t> images, int64_t count) {
  const int64_t size = image_shape_.size();
  if (static_cast<int64_t>(images.size()) != count * size)
    fail(ErrorCode::kUsage, "expected {} images of {} for the feature extractor trained on {}, got {} bytes", count,
         image_shape_.text(), card_.source, images.size());
  return run(count, [&](int64_t i) { return images.data() + i * size; });
}

FeatureExtractor::Output FeatureExtractor::extract(const Dataset& data, std::span<const int32_t> indices) {
  if (const Shape shape{data.height(), data.width(), data.channels()}; shape != image_shape_)
    fail(ErrorCode::kUsage, "expected images of {} for the feature extractor trained on {}, got {} in {}",
         image_shape_.text(), card_.source, shape.text(), data.name());
  std::vector<uint8_t> image;
  return run(std::ssize(indices), [&](int64_t i) {
    image = images_of(data, indices.subspan(i, 1));
    return image.data();
  });
}

FeatureExtractor::Output FeatureExtractor::run(int64_t count, const std::function<const uint8_t*(int64_t)>& image) {
  const int64_t input = card_.input.size();  // values in one image
  const int64_t batch = input_.view().batch;
  const size_t features = model_->network().outputs().size() - 1;  // index of the output with the features
  const float scale = card_.pretrained ? 1 / 127.5f : kPixelScale;
  const float shift = card_.pretrained ? -1 : kPixelShift;
  Output output{.count = count, .classes = card_.classes, .width = model_->network().output(features).size()};
  output.logits.resize(count * output.classes);
  output.features.resize(count * output.width);
  std::vector<float> chunk;
  for (int64_t first = 0; first < count; first += batch) {
    const int64_t n = std::min(batch, count - first);
    chunk.resize(n * input);
    for (int64_t i = 0; i < n; ++i)
      if (card_.is_published())
        resize(image(first + i), image_shape_, chunk.data() + i * input, card_);
      else
        std::copy_n(image(first + i), input, chunk.begin() + i * input);
    for (float& value : chunk) value = value * scale + shift;
    input_.set(chunk);
    // A partial last chunk is padded with stale images, whose outputs are ignored.
    const Tensor logits = model_->forward(input_, {.training = false});
    if (output.classes > 0)
      device_->download(&output.logits[first * output.classes], logits.data,
                        static_cast<size_t>(n * output.classes) * sizeof(float));
    device_->download(&output.features[first * output.width], model_->output(features).data,
                      static_cast<size_t>(n * output.width) * sizeof(float));
    if (on_progress_ && card_.is_published()) on_progress_({.step = first + n, .steps = count, .trains = false});
  }
  return output;
}

double FeatureExtractor::accuracy(const Dataset& data) {
  if (data.labels().empty())
    fail(ErrorCode::kUsage, "cannot measure the feature extractor's accuracy on {}: it has no labels", data.name());
  const Output output = extract(data, index_range(0, data.count()));
  int64_t correct = 0;
  for (int64_t i = 0; i < output.count; ++i) correct += output.predicted_class(i) == data.labels()[i];
  return static_cast<double>(correct) / static_cast<double>(data.count());
}

std::vector<uint8_t> images_of(const Dataset& data, std::span<const int32_t> indices) {
  if (data.is_float()) fail(ErrorCode::kUsage, "expected images in {}, found floats", data.name());
  const int64_t pixels = data.height() * data.width(), channels = data.channels();
  std::vector<uint8_t> images;
  images.reserve(indices.size() * static_cast<size_t>(pixels * channels));
  for (int32_t index : indices) {
    const uint8_t* planes = data.images() + index * pixels * channels;  // [channels, height, width]
    for (int64_t p = 0; p < pixels; ++p)
      for (int64_t c = 0; c < channels; ++c) images.push_back(planes[c * pixels + p]);
  }
  return images;
}

FeatureExtractor random_extractor(std::shared_ptr<Device> device, const Shape& shape) {
  const ExtractorCard card{.input = shape,
                           .classes = 2,
                           .unlabeled = true,
                           .layers = json_text(extractor_layers(shape, 2)),
                           .source = "nothing (random weights)"};
  std::vector<float> weights, state;
  init_parameters(*extractor_network(card), Init::kTorch, /*seed=*/0, /*replica=*/0, /*stream=*/0, weights, state);
  for (float& weight : weights) weight *= std::sqrt(6.f);  // He initialization, which preserves the scale of the input
  return {std::move(device), card, weights};
}

Dataset make_pretext_dataset(const Dataset& data, int64_t classes) {
  const int64_t height = data.height(), width = data.width(), plane = height * width, size = data.values_per_item();
  const int64_t rotations = height == width ? 4 : 2, transforms = 2 * rotations;
  // Apply every transform to every image. If that is too large, cycle through the transforms instead.
  const int64_t count = std::min(data.count() * transforms, std::max<int64_t>(transforms, kMaxTransformedBytes / size));
  const auto pixels = std::make_shared<SampleBuffer>(count * size);
  std::vector<int32_t> labels;
  for (int64_t i = 0; i < count; ++i) {
    const int64_t transform = i % transforms;
    const int64_t quarters = transform / 2 * 4 / rotations;  // clockwise quarter turns
    const bool blurs = transform % 2 != 0;
    const int64_t image = i * data.count() / count;
    const uint8_t* from = data.images() + image * size;
    uint8_t* to = pixels->data() + i * size;
    for (int64_t c = 0; c < data.channels(); ++c, from += plane, to += plane)
      for (int64_t row = 0; row < height; ++row)
        for (int64_t column = 0; column < width; ++column)
          to[rotated_index(row, column, height, width, quarters)] =
              blurs ? blurred(from, row, column, height, width) : from[row * width + column];
    labels.push_back(static_cast<int32_t>(transform * classes + (classes > 1 ? data.labels()[image] : 0)));
  }
  return Dataset({.name = data.name(),
                  .count = count,
                  .channels = data.channels(),
                  .height = height,
                  .width = width,
                  .images = pixels->data(),
                  .labels = std::move(labels),
                  .storage = pixels,
                  .checksum = 0});
}

FeatureExtractor train_extractor(std::shared_ptr<Device> device, const DataSource& data,
                                 const ExtractorOptions& options, const ExtractorCallback& on_progress) {
  if (data.train.is_float() && !data.train.is_points())
    return train_extractor(std::move(device), quantize(data), options, on_progress);
  if (data.train.is_points())
    fail(ErrorCode::kUsage,
         "expected images to train a feature extractor on, but {} holds points, which are scored by mode coverage "
         "instead",
         data.train.name());
  if (options.epochs > kMaxEpochs)
    fail(ErrorCode::kUsage, "expected at most {} epochs, got {}", kMaxEpochs, options.epochs);
  const int64_t classes = std::max<int64_t>(1, data.train.classes());
  const bool unlabeled = classes == 1, few_classes = classes <= kFewClasses;
  // A few classes teach too few features, so the network then also learns to tell rotations and blur apart.
  const Dataset train = few_classes ? make_pretext_dataset(data.train, classes) : subsample_labeled(data.train);
  ExtractorCard card{.input = {train.height(), train.width(), train.channels()},
                     .classes = train.classes(),
                     .class_names = (unlabeled ? train : data.train).class_names(),
                     .unlabeled = unlabeled,
                     .source = utf8_text(train.name()),
                     .checksum = data.train.checksum()};
  for (std::string& name : card.class_names) name = utf8_text(name);
  card.layers = json_text(extractor_layers(card.input, card.classes));

  const int64_t images = std::min(train.count(), data.train.count()), batch = std::min(options.batch, images);
  const int64_t steps =
      options.epochs > 0 ? options.epochs * (train.count() / batch) : default_steps(images / batch, classes);

  ModelOptions model_options{.intra_op = true, .init = Init::kTorch, .seed = options.seed};
  model_options.optimizer = {.learning_rate = options.learning_rate, .beta1 = 0.9};
  BatchedModel model(device, extractor_network(card), model_options);
  const auto cosine_decay = [&](int64_t step) {
    const double decay = (1 + std::cos(std::numbers::pi * static_cast<double>(step) / static_cast<double>(steps))) / 2;
    return options.learning_rate * decay;
  };
  const auto report = [&](int64_t step, double loss) {
    if (on_progress) on_progress({.step = step, .steps = steps, .loss = loss});
  };
  train_classifier(model, train,
                   {.name = "the feature extractor on " + train.name(),
                    .steps = steps,
                    .batch = batch,
                    .seed = options.seed,
                    .learning_rate = cosine_decay,
                    .report = report});

  // Measure the accuracy on the test split, or on the training data if there is no usable test split.
  const bool uses_test_split = data.test && (unlabeled || data.test->classes() > 0);
  const Dataset& test_images = uses_test_split ? *data.test : train;
  const Dataset test_set = uses_test_split && unlabeled ? make_pretext_dataset(test_images) : test_images;
  card.tested = test_set.count();
  card.tested_on = uses_test_split ? "test" : "train";
  if (!unlabeled) card.classes = classes;  // keep only the logits of untransformed images
  card.layers = json_text(extractor_layers(card.input, card.classes));
  const std::vector<float> weights = truncate_logits(*extractor_network(card), model);
  card.accuracy = FeatureExtractor(device, card, weights).accuracy(test_set);
  return FeatureExtractor(std::move(device), card, weights);
}

}  // namespace agon
