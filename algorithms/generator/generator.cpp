#include "algorithms/generator/generator.h"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <utility>

#include "algorithms/generator/teacher.h"
#include "datasets/dataset.h"
#include "datasets/float_samples.h"
#include "datasets/image/pixels.h"
#include "datasets/io/room.h"
#include "datasets/masks.h"
#include "engine/diverged.h"
#include "engine/host_view.h"
#include "engine/io/checksum.h"
#include "engine/nn/graph/model_limits.h"

namespace agon {
namespace {

// Each attempt at a sample uses three random draws: for the latent vector, the member of a mixture, and the attributes.
constexpr uint32_t kDraws = 3;

std::vector<uint32_t> sample_indices(int64_t first, int64_t count) {
  std::vector<uint32_t> indices(count);
  std::iota(indices.begin(), indices.end(), static_cast<uint32_t>(first));
  return indices;
}

/// Returns the `batch` labels for calibration pass number `pass` of `passes`. Batch norm statistics depend on the mix
/// of classes, so the labels of all passes together follow spec.label_weights, or else cover the classes equally.
std::vector<int32_t> calibration_labels(const GeneratorSpec& spec, int32_t batch, int32_t pass, int32_t passes) {
  std::vector<int32_t> labels(batch, 0);
  if (spec.classes == 0) return labels;
  std::vector<double> cumulative = spec.label_weights;
  std::partial_sum(cumulative.begin(), cumulative.end(), cumulative.begin());
  for (int32_t i = 0; i < batch; ++i) {
    if (cumulative.empty()) {
      labels[i] = static_cast<int32_t>((pass * batch + i) % spec.classes);
    } else {  // The passes interleave their quantiles, so that each batch spans all classes.
      const double quantile = (i * passes + pass + 0.5) / (passes * batch);
      labels[i] =
          static_cast<int32_t>(std::ranges::upper_bound(cumulative, quantile * cumulative.back()) - cumulative.begin());
    }
  }
  return labels;
}

}  // namespace

Generator::Generator(Generator&&) noexcept = default;
Generator& Generator::operator=(Generator&&) noexcept = default;
Generator::~Generator() = default;

Generator::Generator(std::shared_ptr<Device> device, SamplingSpec spec)
    : device_(std::move(device)), spec_(std::move(spec)) {
  model_ = std::make_unique<BatchedModel>(
      device_, spec_.network, ModelOptions{.replicas = 1, .intra_op = true, .initializes = false, .trains = false});
  model_->fix_weights();
}

void Generator::set(const GeneratorWeights& weights) { set(std::vector<MixtureComponent>{{weights}}); }

void Generator::set(std::vector<MixtureComponent> mixture) {
  if (mixture.empty()) fail(ErrorCode::kUsage, "expected at least one generator of a mixture, found none");
  mixture_ = std::move(mixture);
  load(mixture_.front().generator);
}

void Generator::set_teacher(std::shared_ptr<Teacher> teacher) {
  if (teacher) {
    const SupervisedTask& task = teacher->task();
    const bool classes_fit = task.classes <= 0 || task.classes == spec_.classes;
    const bool masks_fit = task.mask_channels == spec_.annotations.mask_channels();
    if (!spec_.has_teacher || task.image != spec_.sample || !classes_fit || !masks_fit)
      fail(
          ErrorCode::kData,
          "expected a teacher for {} with {} classes and {} mask channels, found one for {} with {} and {}; use the {} "
          "of the generator's run",
          spec_.sample.text(), spec_.classes, spec_.annotations.mask_channels(), task.image.text(), task.classes,
          task.mask_channels, kTeacherFile);
  } else if (spec_.has_teacher) {
    spec_.has_teacher = false;
    spec_.annotations.mask_values.clear();
  }
  teacher_ = std::move(teacher);
}

bool Generator::has_truncation_layer() const {
  return spec_.network->find([](const Network::Node& node) { return node.traits.computes == Computes::kTruncation; });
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
  for (int32_t pass = 0; has_batch_norm && pass < kPasses; ++pass) {
    prepare({.labels = calibration_labels(spec_, batch, pass, kPasses),
             .indices = sample_indices(pass * batch, batch),
             .seed = 0,
             .stream = RandomStream::kEvaluation,
             .iteration = 0});
    forward(/*calibration_momentum=*/1.f / static_cast<float>(pass + 1));  // cumulative mean over the passes
  }
  weights.state = model_->replica_state(0);
  if (!mixture_.empty()) load(mixture_.front().generator);  // Restores this generator's own weights.
  return weights;
}

std::vector<Generator::Record> Generator::prepare(const Draw& draw) {
  const int64_t count = std::ssize(draw.labels);
  if (noise_.view().batch != count) allocate_buffers(count);
  std::vector<Record> records;
  for (const int32_t label : draw.labels) records.push_back({label});
  if (!spec_.annotations.attributes.empty())
    prepare_attributes(draw, records);
  else if (const std::optional<Shape> shape = spec_.condition())
    prepare_conditions(draw, *shape);
  // Each sample's index takes the place of the worker in the random key, making it independent of the other samples.
  sample_ids_.set(draw.indices);
  iteration_.set(std::span(&draw.iteration, 1));
  labels_.set(draw.labels);
  if (spec_.latent != 0) prepare_noise(draw, records);
  return records;
}

void Generator::allocate_buffers(int64_t count) {
  noise_ = TensorBuffer(device_, 1, count, {1, 1, spec_.latent});
  labels_ = LabelBuffer(device_, 1, count);
  sample_ids_ = Buffer<uint32_t>(device_, count);
  iteration_ = Buffer<uint64_t>(device_, 1);
  if (spec_.condition()) conditions_ = TensorBuffer(device_, 1, count, *spec_.condition());
  if (spec_.sample != spec_.network->output()) samples_ = TensorBuffer(device_, 1, count, spec_.sample);
}

void Generator::prepare_attributes(const Draw& draw, std::vector<Record>& records) {
  const AnnotationInfo& info = spec_.annotations;
  std::vector<float> values;
  for (int64_t i = 0; i < std::ssize(records); ++i) {
    std::vector<float>& attributes = records[i].attributes;
    attributes = info.draw(spec_.classes > 0 ? draw.labels[i] : -1, fixed_attributes_,
                           HostRandom(draw.seed, draw.stream, draw.indices[i], draw.iteration, /*draw=*/2));
    for (size_t a = 0; a < attributes.size(); ++a) {
      const bool comes_with_latents = !latents_.attributes.empty() && !fixed_attributes_.contains(a);
      if (comes_with_latents) attributes[a] = latents_.attributes.at(draw.indices[i] * attributes.size() + a);
      values.push_back(info.attributes[a].normalize(attributes[a]));
    }
  }
  conditions_.set(values);
}

void Generator::prepare_conditions(const Draw& draw, const Shape& shape) {
  if (!spec_.condition_source)
    fail(ErrorCode::kUsage,
         "the generator needs a condition of {} for each sample; use `agon sample --conditions DATA`", shape.text());
  const int64_t count = std::ssize(draw.labels);
  std::vector<float> values(count * shape.size());
  for (int64_t i = 0; i < count; ++i) spec_.condition_source(draw.indices[i], &values[i * shape.size()]);
  conditions_.set(values);
}

void Generator::prepare_noise(const Draw& draw, std::vector<Record>& records) {
  const int64_t count = std::ssize(draw.labels);
  const int64_t latent = spec_.latent;
  if (const std::vector<float>& vectors = latents_.vectors; !vectors.empty()) {
    const int64_t first = draw.indices.front();
    if ((first + count) * latent > std::ssize(vectors))
      fail(ErrorCode::kUsage, "expected {} latent vectors, got {}", first + count, std::ssize(vectors) / latent);
    noise_.set(std::span(vectors).subspan(first * latent, count * latent));
  } else {
    device_->run(ops::RandomFill{
        count,
        latent,
        {noise_.view().data, latent},
        has_truncation_layer() ? 1 : truncation_,
        {draw.seed, static_cast<uint32_t>(draw.stream), kDraws * draw.attempt, sample_ids_.data(), iteration_.data()}});
  }
  const std::vector<float> noise = noise_.host();
  for (int64_t i = 0; i < count; ++i) records[i].latent.assign(&noise[i * latent], &noise[i * latent] + latent);
}

Latents Generator::draw_latents(const std::vector<int32_t>& labels, uint64_t seed) {
  Latents drawn;
  const int64_t chunk = chunk_size();
  const int64_t count = std::ssize(labels);
  for (int64_t first = 0; first < count; first += chunk) {
    const std::vector<int32_t> part(labels.begin() + first, labels.begin() + std::min(count, first + chunk));
    // With rejection sampling, only generating the samples tells which latent vectors are accepted.
    if (teacher_ && attempts_ > 1)
      sample(part, seed, RandomStream::kSampling, 0, first);
    else
      records_ = prepare({part, sample_indices(first, std::ssize(part)), seed, RandomStream::kSampling, 0});
    for (const Record& record : records_) {
      std::ranges::copy(record.latent, std::back_inserter(drawn.vectors));
      std::ranges::copy(record.attributes, std::back_inserter(drawn.attributes));
    }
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
  const Draw draw{labels, sample_indices(first, count), seed, stream, iteration};
  const Tensor samples = generate(draw, records_);
  const bool rejects_samples = teacher_ && attempts_ != 1 && latents_.vectors.empty();
  return rejects_samples ? redraw_rejected(draw, samples) : samples;
}

Tensor Generator::redraw_rejected(const Draw& draw, const Tensor& samples) {
  const int64_t count = std::ssize(draw.labels);
  const size_t bytes = spec_.sample.size() * sizeof(float);
  accepted_ = TensorBuffer(device_, 1, count, spec_.sample);
  device_->copy(accepted_.view().data, samples.data, count * bytes);
  for (uint32_t attempt = 1; attempt < attempts_; ++attempt) {
    Draw rejected{.labels = {},
                  .indices = {},
                  .seed = draw.seed,
                  .stream = draw.stream,
                  .iteration = draw.iteration,
                  .attempt = attempt};
    std::vector<int64_t> rows;  // of the rejected samples in `accepted_`
    for (int64_t i = 0; i < count; ++i) {
      if (records_[i].label == draw.labels[i]) continue;
      rejected.labels.push_back(draw.labels[i]);
      rejected.indices.push_back(draw.indices[i]);
      rows.push_back(i);
    }
    if (rejected.labels.empty()) break;
    device_->synchronize();  // before the buffers of the last attempt are freed
    std::vector<Record> records;
    const Tensor redrawn = generate(rejected, records);
    for (int64_t j = 0; j < redrawn.batch; ++j) {
      if (records[j].label != rejected.labels[j]) continue;
      const int64_t i = rows[j];
      device_->copy(accepted_.view().rows(i, 1).data, redrawn.rows(j, 1).data, bytes);
      records_[i] = std::move(records[j]);
    }
  }
  return accepted_;
}

Tensor Generator::generate(const Draw& draw, std::vector<Record>& records) {
  records = prepare(draw);
  const Tensor output = mixture_.size() == 1 ? forward() : forward_mixture(draw);
  if (teacher_) ask_teacher(output, records);
  if (spec_.sample == spec_.network->output()) return output;
  // The network's output differs from a sample: move its mask channels to the records, and append the condition.
  if (spec_.generated_mask_channels() > 0)
    for (int64_t i = 0; i < output.batch; ++i)
      records[i].mask =
          mask_of(to_host(*device_, output.rows(i, 1)), output.shape.channels, spec_.annotations.mask_values);
  Scratch unused(*model_);
  const Math math = model_->math(unused);
  const View samples(samples_.view());
  const int64_t generated = spec_.sample.channels - spec_.condition_channels;
  math.assign(samples.narrow(3, 0, generated), View(output).narrow(3, 0, generated));
  if (spec_.condition_channels > 0)
    math.assign(samples.narrow(3, generated, spec_.condition_channels), conditions_.view());
  return samples_;
}

void Generator::ask_teacher(const Tensor& samples, std::vector<Record>& records) {
  std::vector<float> images = to_host(*device_, samples);
  if (spec_.units.empty()) {  // Round to 8 bits, so that the teacher sees what images() returns.
    std::vector<uint8_t> pixels(images.size());
    to_pixels(images, pixels.data());
    std::ranges::transform(pixels, images.begin(), from_pixel);
  }
  const Teacher::Logits logits = teacher_->logits(images);
  const SupervisedTask& task = teacher_->task();
  const std::vector<uint8_t>& mask_values = spec_.annotations.mask_values;
  const size_t mask_size = logits.masks.size() / records.size();
  for (size_t i = 0; i < records.size(); ++i) {
    Record& record = records[i];
    if (task.mask_channels > 0)
      record.mask = mask_of(std::span(logits.masks).subspan(i * mask_size, mask_size), task.mask_channels, mask_values);
    if (task.classes > 0) {
      record.soft_labels = soft_labels_of(std::span(logits.classes).subspan(i * task.classes, task.classes));
      record.label = static_cast<int32_t>(std::ranges::max_element(record.soft_labels) - record.soft_labels.begin());
    } else if (spec_.has_foreground_classes()) {
      // The class follows from the mask. If the data have no such class, ~label marks the sample as rejected.
      const auto found = std::ranges::find(spec_.class_names, foreground_class(record.mask, mask_values));
      record.label =
          found == spec_.class_names.end() ? ~record.label : static_cast<int32_t>(found - spec_.class_names.begin());
    }
  }
}

void Generator::append_annotations(SampleAnnotations& annotations) const {
  const AnnotationInfo& info = spec_.annotations;
  annotations.attribute_names = info.attribute_names();
  annotations.mask_values = info.mask_values;
  if (!annotations.masks && !info.mask_values.empty()) annotations.masks = std::make_shared<SampleBuffer>();
  for (const Record& record : records_) {
    if (spec_.classes > 0) annotations.labels.push_back(record.label < 0 ? ~record.label : record.label);
    annotations.latents.append_range(record.latent);
    annotations.attributes.append_range(record.attributes);
    annotations.soft_labels.append_range(record.soft_labels);
    if (annotations.masks) annotations.masks->append(record.mask);
  }
}

// Each member generates the whole batch, and only the samples that were assigned to it are kept.
Tensor Generator::forward_mixture(const Draw& draw) {
  const int64_t count = labels_.view().batch;
  double total = 0;
  for (const MixtureComponent& member : mixture_) total += member.weight;
  std::vector<size_t> member_of_sample;
  for (const uint32_t index : draw.indices) {
    double u =
        HostRandom(draw.seed, draw.stream, index, draw.iteration, /*draw=*/kDraws * draw.attempt + 1).uniform() * total;
    size_t member = 0;
    while (member + 1 < mixture_.size() && u >= mixture_[member].weight) {
      u -= mixture_[member].weight;
      ++member;
    }
    member_of_sample.push_back(member);
  }
  mixed_ = TensorBuffer(device_, 1, count, spec_.network->output());
  const auto size = static_cast<size_t>(spec_.network->output().size());
  for (size_t member = 0; member < mixture_.size(); ++member) {
    if (std::find(member_of_sample.begin(), member_of_sample.end(), member) == member_of_sample.end()) continue;
    load(mixture_[member].generator);
    const Tensor generated = forward();
    for (size_t i = 0; i < member_of_sample.size(); ++i)
      if (member_of_sample[i] == member)
        device_->copy(mixed_.view().data + i * size, generated.data + i * size, size * sizeof(float));
  }
  return mixed_;
}

Tensor Generator::forward(float calibration_momentum) {
  return spec_.forward(*model_, noise_, conditions_,
                       {.training = calibration_momentum > 0,
                        .calibration_momentum = calibration_momentum,
                        .truncation = truncation_,
                        .labels = labels_});
}

int64_t Generator::chunk_size() const {
  return affordable_batch(*spec_.network, std::min<int64_t>(kChunkValues / spec_.sample.size(), 128));
}

std::vector<uint8_t> Generator::images(const std::vector<int32_t>& labels, uint64_t seed, RandomStream stream,
                                       uint64_t iteration, SampleAnnotations* annotations, int64_t first) {
  const size_t max_chunk = chunk_size();
  const size_t size = spec_.sample.size();
  if (labels.size() > max_chunk)
    check_memory_room(static_cast<double>(labels.size() * size),
                      fmt::format("{} samples of {}", labels.size(), spec_.sample.text()), "use fewer samples");
  std::vector<uint8_t> images(labels.size() * size);
  for (size_t begin = 0; begin < labels.size(); begin += max_chunk) {
    const std::vector<int32_t> chunk(
        labels.begin() + static_cast<std::ptrdiff_t>(begin),
        labels.begin() + static_cast<std::ptrdiff_t>(std::min(labels.size(), begin + max_chunk)));
    const Tensor x = sample(chunk, seed, stream, iteration, first + static_cast<int64_t>(begin));
    if (annotations) append_annotations(*annotations);
    if (!to_pixels(HostView(*device_, x.data, x.size_per_replica()).values(), &images[begin * size]))
      throw Diverged("the generator outputs NaN or infinite pixels: its training has diverged");
  }
  return images;
}

ConditionSource detail::conditions_of(const Dataset& data, const GeneratorSpec& spec) {
  const int64_t channels = spec.condition_channels;
  if (channels == 0 || data.count() == 0) return {};
  return [data, channels](int64_t index, float* condition) {
    // The condition is the last channels of a sample.
    write_network_input(data, index % data.count(), condition, data.channels() - channels);
  };
}

std::string weights_hash(const GeneratorWeights& weights) {
  Checksum sum;
  sum.add(weights.weights.data(), weights.weights.size() * sizeof(float));
  sum.add(weights.state.data(), weights.state.size() * sizeof(float));
  return checksum_text(sum.value());
}

}  // namespace agon
