#include "engine/nn/generator.h"

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <numeric>

#include "engine/io/checksum.h"
#include "engine/io/safetensors.h"
#include "engine/nn/torch_layout.h"
#include "engine/text.h"

namespace agon {
namespace {

constexpr const char* kFileKind = "agon generator";

int64_t number(const SafetensorsFile& file, const std::string& key, int64_t min, int64_t max) {
  const std::string text = file.metadata(key);
  char* end = nullptr;
  const long long value = std::strtoll(text.c_str(), &end, 10);
  if (text.empty() || *end != '\0' || value < min || value > max)
    fail(ErrorCode::kData, "{} says {} = \"{}\", expected a whole number from {} to {}", file.path(), key, text, min,
         max);
  return value;
}

/// The shares of a mixture's generators; of a file that holds one generator, that.
std::vector<double> shares_in(const SafetensorsFile& file) {
  const std::string text = file.metadata("mixture");
  if (text.empty()) return {1};
  try {
    const auto shares = nlohmann::json::parse(text).get<std::vector<double>>();
    const auto sound = [](double share) { return share >= 0 && std::isfinite(share); };
    if (std::all_of(shares.begin(), shares.end(), sound) && std::accumulate(shares.begin(), shares.end(), 0.0) > 0)
      return shares;
  } catch (const nlohmann::json::exception&) {  // the same sentence
  }
  fail(ErrorCode::kData, "{} says mixture = \"{}\", expected the shares of its generators", file.path(), text);
}

/// Where a member's arrays are.
std::string prefix_of(size_t member, size_t members) { return members == 1 ? "" : fmt::format("members.{}.", member); }

}  // namespace

Generator::Generator(std::shared_ptr<Device> device, GeneratorSpec spec)
    : device_(std::move(device)), spec_(std::move(spec)) {
  model_ = std::make_unique<BatchedModel>(device_, spec_.network,
                                          ModelOptions{.replicas = 1, .split = true, .trains = false});
}

void Generator::set(const GeneratorWeights& weights) { set(std::vector<GeneratorShare>{{weights}}); }

void Generator::set(std::vector<GeneratorShare> mixture) {
  if (mixture.empty()) fail(ErrorCode::kUsage, "expected at least one generator of a mixture, found none");
  mixture_ = std::move(mixture);
  load(mixture_.front().generator);
}

void Generator::load(const GeneratorWeights& weights) { model_->set_replica(0, weights.weights, weights.state); }

GeneratorWeights Generator::with_own_statistics(GeneratorWeights weights) {
  if (weights.state.empty()) return weights;
  load(weights);
  model_->find_singular_vectors();
  constexpr int32_t kPasses = 8, kBatch = 64;
  const bool normalizes = spec_.network->find([](const Network::Step& step) {
    return std::ranges::any_of(step.parameters,
                               [](const Parameter& p) { return p.role == Parameter::Role::kRunningVar; });
  });
  for (int32_t pass = 0; normalizes && pass < kPasses; ++pass) {
    std::vector<int32_t> labels(kBatch, 0);
    for (int32_t i = 0; i < kBatch && spec_.classes > 0; ++i)
      labels[i] = static_cast<int32_t>((pass * kBatch + i) % spec_.classes);
    draw(labels, 0, RandomStream::kEvaluation, 0, pass * kBatch);
    forward(/*calibration_momentum=*/1.f / static_cast<float>(pass + 1));  // the mean of all passes
  }
  weights.state = model_->replica_state(0);
  if (!mixture_.empty()) load(mixture_.front().generator);
  return weights;
}

Generator Generator::open(std::shared_ptr<Device> device, const std::string& path) {
  const SafetensorsFile file = SafetensorsFile::open(path);
  if (file.metadata("kind") != kFileKind)
    fail(ErrorCode::kData, "{} is not a generator of agon's; expected the generator.safetensors of a run", path);
  file.verify();
  GeneratorSpec spec;
  spec.latent = number(file, "latent", 1, 1 << 24);
  spec.classes = number(file, "classes", 0, 1 << 24);
  spec.layers = file.metadata("layers");
  spec.class_names = file.names("class_names");
  try {
    const auto layers = parse_layers(file.metadata_json("layers"), "generator", 1 + spec.classes);
    spec.network = std::make_shared<Network>("generator", Shape{1, 1, spec.latent}, layers);
  } catch (const nlohmann::json::exception& error) {
    fail(ErrorCode::kData, "{}: its description cannot be read ({})", path, error.what());
  } catch (const Error& error) {
    fail(ErrorCode::kData, "{}: {}", path, error.what());
  }
  spec.sample = spec.network->output();
  std::vector<GeneratorShare> mixture;
  const std::vector<double> shares = shares_in(file);
  for (size_t i = 0; i < shares.size(); ++i) {
    GeneratorWeights& generator = mixture.emplace_back(GeneratorShare{{}, shares[i]}).generator;
    from_torch(*spec.network, file, generator.weights, generator.state, prefix_of(i, shares.size()));
  }
  Generator generator(std::move(device), std::move(spec));
  generator.set(std::move(mixture));
  return generator;
}

GeneratorWeights read_generator(const std::string& path, const GeneratorSpec& spec) {
  const SafetensorsFile file = SafetensorsFile::open(path);
  if (file.metadata("kind") != kFileKind)
    fail(ErrorCode::kData, "{} is no generator of agon's; expected the generator.safetensors of a run", path);
  if (const size_t generators = shares_in(file).size(); generators != 1)
    fail(ErrorCode::kData, "{} is a mixture of {} generators, expected one generator", path, generators);
  file.verify();
  if (const std::vector<std::string> names = file.names("class_names");
      names != spec.class_names && std::ranges::is_permutation(names, spec.class_names))
    fail(ErrorCode::kData,
         "{} has learnt the classes {}, but these data have them in another order: {}; expected the same", path,
         listed(names), listed(spec.class_names));
  GeneratorWeights read;
  from_torch(*spec.network, file, read.weights, read.state);
  return read;
}

void Generator::save_onnx(const std::string& path) const {
  OnnxGraph graph;
  graph.input("noise", {spec_.latent});
  if (spec_.classes > 0) graph.input("label", {}, /*integers=*/true);
  const Shape& shape = spec_.sample;
  // Digits of the noise that are too far behind the point to change an image choose one of a mixture's generators.
  const auto fraction = [&] {
    const std::string first = graph.node("Gather", {"noise", graph.constant("first", {0})}, {{"axis", int64_t{1}}});
    const std::string digits = graph.node("Mul", {first, graph.constant("shift", {1}, std::vector<float>{4096})});
    const std::string chance = graph.node("Sub", {digits, graph.node("Floor", {digits})});
    return shape.flat() ? chance : graph.as_image(chance, "chance.");
  };
  const std::string chance = mixture_.size() > 1 ? fraction() : "";
  double all = 0, before = 0;
  for (const GeneratorShare& member : mixture_) all += member.share;
  std::string image;
  for (size_t i = 0; i < mixture_.size(); ++i) {
    const auto& [generator, share] = mixture_[i];
    const std::string prefix = prefix_of(i, mixture_.size());
    for (const TorchArray& array : to_torch(*spec_.network, generator.weights, generator.state))
      graph.constant(prefix + array.name, array.shape, array.values);
    const std::string made = spec_.network->add_to(graph, "noise", prefix);
    const std::vector<float> from{static_cast<float>(before / all)};
    image = i == 0 ? made
                   : graph.node("Where", {graph.node("Less", {chance, graph.constant(prefix + "from", {1}, from)}),
                                          image, made});
    before += share;
  }
  graph.write(path, image,
              shape.flat() ? std::vector<int64_t>{shape.channels}
                           : std::vector<int64_t>{shape.channels, shape.height, shape.width});
}

void Generator::save(const std::string& path) const {
  SafetensorsWriter writer;
  writer.metadata("kind", kFileKind);
  writer.metadata("layers", spec_.layers);
  writer.metadata("latent", std::to_string(spec_.latent));
  writer.metadata("classes", std::to_string(spec_.classes));
  writer.metadata("class_names", json_text(spec_.class_names));
  std::vector<double> shares;
  std::vector<TorchArray> arrays;
  for (size_t i = 0; i < mixture_.size(); ++i) {
    const auto& [generator, share] = mixture_[i];
    shares.push_back(share);
    for (TorchArray& array : to_torch(*spec_.network, generator.weights, generator.state)) {
      array.name = prefix_of(i, mixture_.size()) + array.name;
      arrays.push_back(std::move(array));
    }
  }
  if (shares.size() > 1) writer.metadata("mixture", nlohmann::json(shares).dump());
  for (const TorchArray& array : arrays) writer.add(array.name, "F32", array.shape, array.values.data());
  writer.write(path);
}

void Generator::draw(const std::vector<int32_t>& labels, uint64_t seed, RandomStream stream, uint64_t iteration,
                     int64_t first) {
  const int64_t count = std::ssize(labels);
  if (noise_.view().batch != count) {
    noise_ = TensorBuffer(device_, 1, count, {1, 1, spec_.latent});
    labels_ = LabelBuffer(device_, 1, count);
    numbers_ = Buffer<uint32_t>(device_, count);
    iteration_ = Buffer<uint64_t>(device_, 1);
  }
  // Every sample draws under its own number, so that it does not depend on the others.
  std::vector<uint32_t> numbers(count);
  std::iota(numbers.begin(), numbers.end(), static_cast<uint32_t>(first));
  numbers_.set(numbers);
  iteration_.set(std::span<const uint64_t>(&iteration, 1));
  labels_.set(labels);
  device_->run(ops::RandomFill{.replicas = count,
                               .count = spec_.latent,
                               .y = {noise_.view().data, spec_.latent},
                               .key = {.seed = seed,
                                       .stream = static_cast<uint32_t>(stream),
                                       .workers = numbers_.data(),
                                       .iteration = iteration_.data()}});
}

Tensor Generator::sample(const std::vector<int32_t>& labels, uint64_t seed, RandomStream stream, uint64_t iteration,
                         int64_t first) {
  const int64_t count = static_cast<int64_t>(labels.size());
  if (count == 0) fail(ErrorCode::kUsage, "expected at least one sample to generate");
  if (spec_.classes > 0)
    for (int32_t label : labels)
      if (label < 0 || label >= spec_.classes)
        fail(ErrorCode::kUsage, "class {} was asked for, but the generator knows 0 to {}", label, spec_.classes - 1);
  draw(labels, seed, stream, iteration, first);
  if (mixture_.size() == 1) return forward();

  // Each of the mixture's generators makes all the samples, and gives those that chance asks of it.
  double total = 0;
  for (const GeneratorShare& member : mixture_) total += member.share;
  std::vector<size_t> from;
  for (int64_t i = first; i < first + count; ++i) {
    double chance = HostRandom(seed, stream, static_cast<uint32_t>(i), iteration, /*draw=*/1).uniform() * total;
    size_t member = 0;
    while (member + 1 < mixture_.size() && chance >= mixture_[member].share) chance -= mixture_[member++].share;
    from.push_back(member);
  }
  mixed_ = TensorBuffer(device_, 1, count, spec_.sample);
  const auto size = static_cast<size_t>(spec_.sample.size());
  for (size_t member = 0; member < mixture_.size(); ++member) {
    if (std::find(from.begin(), from.end(), member) == from.end()) continue;
    load(mixture_[member].generator);
    const Tensor made = forward();
    for (size_t i = 0; i < from.size(); ++i)
      if (from[i] == member) device_->copy(mixed_.view().data + i * size, made.data + i * size, size * sizeof(float));
  }
  return mixed_;
}

Tensor Generator::forward(float calibration_momentum) {
  return model_->forward(noise_, {.training = calibration_momentum > 0,
                                  .calibration_momentum = calibration_momentum,
                                  .labels = spec_.network->takes_labels() ? labels_.view() : Labels{}});
}

std::vector<uint8_t> Generator::images(const std::vector<int32_t>& labels, uint64_t seed, RandomStream stream,
                                       uint64_t iteration) {
  constexpr size_t kChunk = 128;
  std::vector<uint8_t> images;
  for (size_t begin = 0; begin < labels.size(); begin += kChunk) {
    const std::vector<int32_t> chunk(
        labels.begin() + static_cast<std::ptrdiff_t>(begin),
        labels.begin() + static_cast<std::ptrdiff_t>(std::min(labels.size(), begin + kChunk)));
    const Tensor x = sample(chunk, seed, stream, iteration, static_cast<int64_t>(begin));
    for (const float v : to_host<float>(*device_, x.data, x.size_per_replica())) {
      if (!std::isfinite(v))
        fail(ErrorCode::kRun, "the generator makes pixels that are not numbers: its training has diverged");
      images.push_back(static_cast<uint8_t>(std::clamp(std::lround((v + 1.f) * 127.5f), 0L, 255L)));
    }
  }
  return images;
}

std::string weights_hash(const GeneratorWeights& weights) {
  Checksum sum;
  sum.add(weights.weights.data(), weights.weights.size() * sizeof(float));
  sum.add(weights.state.data(), weights.state.size() * sizeof(float));
  return checksum_text(sum.value());
}

}  // namespace agon
