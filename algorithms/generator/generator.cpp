#include "algorithms/generator/generator.h"

#include <algorithm>
#include <cmath>
#include <numeric>

#include "datasets/dataset.h"
#include "datasets/formats/masks.h"
#include "engine/io/checksum.h"
#include "engine/nn/graph/model_limits.h"

namespace agon {

Generator::Generator(std::shared_ptr<Device> device, SamplingSpec spec)
    : device_(std::move(device)), spec_(std::move(spec)) {
  model_ = std::make_unique<BatchedModel>(device_, spec_.network,
                                          ModelOptions{.replicas = 1, .intra_op = true, .trains = false});
}

void Generator::set(const GeneratorWeights& weights) { set(std::vector<MixtureComponent>{{weights}}); }

void Generator::set(std::vector<MixtureComponent> mixture) {
  if (mixture.empty()) fail(ErrorCode::kUsage, "expected at least one generator of a mixture, found none");
  mixture_ = std::move(mixture);
  load(mixture_.front().generator);
}

void Generator::load(const GeneratorWeights& weights) { model_->set_replica(0, weights.weights, weights.state); }

GeneratorWeights Generator::recalibrate(GeneratorWeights weights) {
  if (weights.state.empty()) return weights;
  load(weights);
  model_->find_singular_vectors();
  constexpr int32_t kPasses = 8;
  const auto batch = static_cast<int32_t>(std::clamp<int64_t>(kChunkValues / spec_.sample.size(), 16, 64));
  const bool has_batch_norm =
      spec_.network->find([](const Network::Node& node) { return node.traits.batch_statistics; });
  // The statistics depend on the mix of classes, so the labels must be distributed as in training.
  std::vector<double> cumulative = spec_.label_weights;
  std::partial_sum(cumulative.begin(), cumulative.end(), cumulative.begin());
  const auto label_of = [&](int32_t pass, int32_t i) -> int64_t {
    if (cumulative.empty()) return (pass * batch + i) % spec_.classes;
    const double quantile = (i * kPasses + pass + 0.5) / (kPasses * batch);
    return std::ranges::upper_bound(cumulative, quantile * cumulative.back()) - cumulative.begin();
  };
  for (int32_t pass = 0; has_batch_norm && pass < kPasses; ++pass) {
    std::vector<int32_t> labels(batch, 0);
    for (int32_t i = 0; i < batch && spec_.classes > 0; ++i) labels[i] = static_cast<int32_t>(label_of(pass, i));
    draw(labels, 0, RandomStream::kEvaluation, 0, pass * batch);
    forward(/*calibration_momentum=*/1.f / static_cast<float>(pass + 1));  // cumulative mean over the passes
  }
  weights.state = model_->replica_state(0);
  if (!mixture_.empty()) load(mixture_.front().generator);
  return weights;
}

void Generator::draw(const std::vector<int32_t>& labels, uint64_t seed, RandomStream stream, uint64_t iteration,
                     int64_t first) {
  const int64_t count = std::ssize(labels);
  if (noise_.view().batch != count) {
    noise_ = TensorBuffer(device_, 1, count, {1, 1, spec_.latent});
    labels_ = LabelBuffer(device_, 1, count);
    sample_ids_ = Buffer<uint32_t>(device_, count);
    iteration_ = Buffer<uint64_t>(device_, 1);
    if (spec_.condition()) conditions_ = TensorBuffer(device_, 1, count, *spec_.condition());
    if (spec_.sample != spec_.network->output()) samples_ = TensorBuffer(device_, 1, count, spec_.sample);
  }
  if (const AnnotationInfo& info = spec_.annotations; !info.attributes.empty()) {
    attributes_.clear();
    for (int64_t i = 0; i < count; ++i)
      std::ranges::copy(info.draw(spec_.classes > 0 ? labels[i] : -1, fixed_attributes_,
                                  HostRandom(seed, stream, static_cast<uint32_t>(first + i), iteration, /*draw=*/2)),
                        std::back_inserter(attributes_));
    for (size_t i = 0; !latents_.attributes.empty() && i < attributes_.size(); ++i)
      if (!fixed_attributes_.contains(i % info.attributes.size()))
        attributes_[i] = latents_.attributes.at(first * info.attributes.size() + i);
    std::vector<float> values = attributes_;
    for (size_t i = 0; i < values.size(); ++i)
      values[i] = info.attributes[i % info.attributes.size()].normalize(values[i]);
    conditions_.set(values);
  } else if (const std::optional<Shape> shape = spec_.condition()) {
    if (!spec_.conditions)
      fail(ErrorCode::kUsage,
           "the generator needs a condition of {} for each sample; use `agon sample --conditions DATA`", shape->text());
    std::vector<float> values(count * shape->size());
    for (int64_t i = 0; i < count; ++i) spec_.conditions(first + i, &values[i * shape->size()]);
    conditions_.set(values);
  }
  // Each sample's index takes the place of the worker in the random key, making it independent of the other samples.
  std::vector<uint32_t> ids(count);
  std::iota(ids.begin(), ids.end(), static_cast<uint32_t>(first));
  sample_ids_.set(ids);
  iteration_.set(std::span<const uint64_t>(&iteration, 1));
  labels_.set(labels);
  if (spec_.latent == 0) return;
  if (const std::vector<float>& given = latents_.vectors; !given.empty()) {
    if ((first + count) * spec_.latent > std::ssize(given))
      fail(ErrorCode::kUsage, "expected {} latent vectors, got {}", first + count, std::ssize(given) / spec_.latent);
    return noise_.set(std::span(given).subspan(first * spec_.latent, count * spec_.latent));
  }
  device_->run(ops::RandomFill{.replicas = count,
                               .count = spec_.latent,
                               .y = {noise_.view().data, spec_.latent},
                               .key = {.seed = seed,
                                       .stream = static_cast<uint32_t>(stream),
                                       .workers = sample_ids_.data(),
                                       .iteration = iteration_.data()}});
}

Latents Generator::draw_latents(const std::vector<int32_t>& labels, uint64_t seed) {
  Latents drawn;
  const int64_t chunk = chunk_size();
  for (int64_t first = 0, count = std::ssize(labels); first < count; first += chunk) {
    draw({labels.begin() + first, labels.begin() + std::min(count, first + chunk)}, seed, RandomStream::kSampling, 0,
         first);
    std::ranges::copy(noise_.host(), std::back_inserter(drawn.vectors));
    std::ranges::copy(attributes_, std::back_inserter(drawn.attributes));
  }
  return drawn;
}

Tensor Generator::sample(const std::vector<int32_t>& labels, uint64_t seed, RandomStream stream, uint64_t iteration,
                         int64_t first) {
  const int64_t count = static_cast<int64_t>(labels.size());
  if (count == 0) fail(ErrorCode::kUsage, "expected at least one sample to generate");
  if (spec_.classes > 0)
    for (int32_t label : labels)
      if (label < 0 || label >= spec_.classes)
        fail(ErrorCode::kUsage, "class {} is out of range; the generator has classes 0 to {}", label,
             spec_.classes - 1);
  draw(labels, seed, stream, iteration, first);
  output_ = mixture_.size() == 1 ? forward() : forward_mixture(seed, stream, iteration, first);
  if (spec_.sample == spec_.network->output()) return output_;
  Scratch unused(*model_);
  const Math math = model_->math(unused);
  const View samples(samples_.view());
  const int64_t generated = spec_.sample.channels - spec_.condition_channels;
  math.assign(samples.narrow(3, 0, generated), View(output_).narrow(3, 0, generated));
  if (spec_.condition_channels > 0)
    math.assign(samples.narrow(3, generated, spec_.condition_channels), conditions_.view());
  return samples_;
}

void Generator::append_annotations(Annotations& annotations) const {
  const AnnotationInfo& info = spec_.annotations;
  annotations.attribute_names = info.attribute_names();
  annotations.attributes.insert(annotations.attributes.end(), attributes_.begin(), attributes_.end());
  annotations.mask_values = info.mask_values;
  if (info.mask_values.empty()) return;
  if (!annotations.masks) annotations.masks = std::make_shared<std::vector<uint8_t>>();
  const Tensor& source = spec_.given_masks ? conditions_.view() : output_;
  const std::vector<float> values = to_host<float>(*device_, source.data, source.size_per_replica());
  for (auto end = values.begin(); end != values.end();) {
    end += source.shape.channels;
    const auto begin = end - info.mask_channels(), best = std::max_element(begin, end);
    annotations.masks->push_back(*best > 0 && info.mask_values.size() > 1 ? info.mask_values[1 + (best - begin)] : 0);
  }
}

Tensor Generator::segment(const Tensor& images) {
  const TensorBuffer unused(device_, 1, images.batch, spec_.network->input());
  const Tensor logits =
      model_->forward(unused, {.training = false, .inputs = {images}, .part = spec_.segmenter.value().logits});
  device_->synchronize();
  return logits;
}

// Each member generates the whole batch, and its own samples are kept.
Tensor Generator::forward_mixture(uint64_t seed, RandomStream stream, uint64_t iteration, int64_t first) {
  const int64_t count = labels_.view().batch;
  double total = 0;
  for (const MixtureComponent& member : mixture_) total += member.weight;
  std::vector<size_t> from;
  for (int64_t i = first; i < first + count; ++i) {
    double u = HostRandom(seed, stream, static_cast<uint32_t>(i), iteration, /*draw=*/1).uniform() * total;
    size_t member = 0;
    while (member + 1 < mixture_.size() && u >= mixture_[member].weight) u -= mixture_[member++].weight;
    from.push_back(member);
  }
  mixed_ = TensorBuffer(device_, 1, count, spec_.network->output());
  const auto size = static_cast<size_t>(spec_.network->output().size());
  for (size_t member = 0; member < mixture_.size(); ++member) {
    if (std::find(from.begin(), from.end(), member) == from.end()) continue;
    load(mixture_[member].generator);
    const Tensor generated = forward();
    for (size_t i = 0; i < from.size(); ++i)
      if (from[i] == member)
        device_->copy(mixed_.view().data + i * size, generated.data + i * size, size * sizeof(float));
  }
  return mixed_;
}

Tensor Generator::forward(float calibration_momentum) {
  return spec_.forward(
      *model_, noise_, conditions_,
      {.training = calibration_momentum > 0, .calibration_momentum = calibration_momentum, .labels = labels_});
}

int64_t Generator::chunk_size() const {
  return affordable_batch(*spec_.network, std::min<int64_t>(kChunkValues / spec_.sample.size(), 128));
}

std::vector<uint8_t> Generator::images(const std::vector<int32_t>& labels, uint64_t seed, RandomStream stream,
                                       uint64_t iteration, Annotations* annotations) {
  const size_t max = chunk_size();
  std::vector<uint8_t> images;
  for (size_t begin = 0; begin < labels.size(); begin += max) {
    const std::vector<int32_t> chunk(
        labels.begin() + static_cast<std::ptrdiff_t>(begin),
        labels.begin() + static_cast<std::ptrdiff_t>(std::min(labels.size(), begin + max)));
    const Tensor x = sample(chunk, seed, stream, iteration, static_cast<int64_t>(begin));
    if (annotations) append_annotations(*annotations);
    for (const float v : to_host<float>(*device_, x.data, x.size_per_replica())) {
      if (!std::isfinite(v))
        fail(ErrorCode::kRun, "the generator outputs NaN or infinite pixels: its training has diverged");
      images.push_back(static_cast<uint8_t>(std::clamp(std::lround((v + 1.f) * 127.5f), 0L, 255L)));
    }
  }
  return images;
}

ConditionSource conditions_of(const Dataset& source, const GeneratorSpec& spec) {
  const int64_t channels = spec.given_channels();
  if (channels == 0 || source.count() == 0 || (spec.given_masks && !source.annotations().masks)) return {};
  const Dataset data = spec.given_masks ? with_mask_channels(source, spec.annotations.mask_values) : source;
  return [data, channels](int64_t index, float* condition) {
    const int64_t pixels = data.height() * data.width();
    const int64_t begin = (index % data.count() + 1) * data.values_per_item() - channels * pixels;
    for (int64_t i = 0; i < channels * pixels; ++i)
      condition[i % pixels * channels + i / pixels] =
          data.is_float() ? data.floats()[begin + i] : static_cast<float>(data.images()[begin + i]) / 127.5f - 1;
  };
}

std::string weights_hash(const GeneratorWeights& weights) {
  Checksum sum;
  sum.add(weights.weights.data(), weights.weights.size() * sizeof(float));
  sum.add(weights.state.data(), weights.state.size() * sizeof(float));
  return checksum_text(sum.value());
}

}  // namespace agon
