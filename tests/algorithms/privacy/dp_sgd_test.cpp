// The parts of a DP-SGD step: the clipped sum and its sensitivity under hostile settings, what else a step reveals, and
// the distributions of the noise and of Poisson sampling.
#include "algorithms/privacy/privacy_engine.h"

#include <numeric>

#include "algorithms/core/gan.h"
#include "engine/config/toml.h"
#include "tests/engine/nn/model_case.h"
#include "tests/support/training.h"

namespace agon {
namespace dp_sgd_test {

using namespace models;
using nlohmann::json;

constexpr int64_t kClasses = 3;  // "heads" stands for 1 + 3 outputs

template <class T>
double squared_norm(const std::vector<T>& values) {
  double sum = 0;
  for (const double value : values) sum += value * value;
  return sum;
}

/// Returns the loss on real samples for a network with or without a class head.
PerSampleClipping::Loss real_loss(ops::GanLossKind kind) {
  return [kind](const Executor& pass, const Labels& labels) {
    pass.common.device.run(ops::GanLoss{kind, ops::GanRole::kReal, pass.common.replicas, 1,
                                        pass.network.output().size() - 1, pass.output().block(), labels.block(),
                                        pass.output_gradient().block()});
  };
}

/// Holds real samples, which all replicas share. Each has its own label and dropout mask.
struct RealSamples {
  /// Writes sample number `id` to `x` [input] and `label`.
  void load(int64_t id, float* x, int64_t size, int32_t* label) const {
    const auto value = static_cast<int32_t>(id % kClasses);
    device->upload(x, values.data() + id * size % values.size(), size * sizeof(float));
    device->upload(label, &value, sizeof(value));
  }

  /// Returns the clipped sums [R, P] of the first counts[r] samples other than `removed`, after erasing them.
  Doubles clipped_sum(PerSampleClipping& clipping, BatchedModel& model, const std::vector<int64_t>& counts,
                      int64_t max_count, ops::GanLossKind loss, double clip, int64_t removed = INT64_MAX) {
    std::vector<uint32_t> list;
    for (int64_t i = 0; i < max_count; ++i) list.push_back(static_cast<uint32_t>(i + (i >= removed)));
    ids.set(list);
    const auto load_rows = [&](int64_t, int64_t first, const Tensor& x, const Labels& labels) {
      for (int64_t i = 0; i < x.batch; ++i)
        load(list[first + i], x.data + i * x.row_size(), x.row_size(), labels.data + i);
    };
    const StridedPtr<double> sums =
        clipping.clipped_sum({counts, max_count, load_rows, {}, {ids.data(), 0}}, real_loss(loss), clip);
    const int64_t R = model.replicas(), P = model.network().parameters();
    const Doubles result = to_host(*device, sums.data, R * P);
    device->run(ops::NoisyMean{R, P, sums, model.gradients(), 1});
    return result;
  }

  std::shared_ptr<Device> device;
  std::vector<float> values;  // [samples, input]
  Buffer<uint32_t> ids{device, 1024};
};

TEST(ClippedSum, EqualsTheClippedGradientsOfSingleSamples) {
  const Row rows[] = {
      {"linear",
       R"(["flatten", "linear 9", "leaky_relu 0.2", {"layer": "linear", "out_features": 5, "bias": 0}, "tanh", "linear heads"])",
       {3, 3, 2}},
      {"convolutions",
       R"(["augment", {"layer": "conv2d", "out_channels": 4, "kernel_size": 3, "stride": 2, "padding": 1}, "group_norm 2", "dropout 0.3",
           {"layer": "conv_transpose2d", "out_channels": 2, "kernel_size": 2, "bias": 0}, "relu", "flatten", "linear heads"])",
       {4, 3, 2}},
      {"conditional",
       R"([{"layer": "concatenate_class", "classes": 3, "features": 2}, "layer_norm", "class_embedding 3",
           {"layer": "residual", "body": [{"layer": "linear", "out_features": 6, "spectral_norm": 1}]}, "linear heads", "projection"])",
       {1, 1, 4}}};
  const std::vector<int64_t> counts{2, testing_cpu() ? 35 : 3, 0};  // the CPU takes 32 at a time
  const int64_t R = std::ssize(counts);
  for (Row row : rows) {
    SCOPED_TRACE(row.name);
    row.batch = counts[1];
    const Case c(row, R);
    const auto device = test_device(1);
    BatchedModel model = make_model(c, device, false);
    RealSamples real{device, c.x};
    const PerSampleClipping::Loss loss = real_loss(ops::GanLossKind::kLeastSquares);
    const int64_t P = c.network->parameters();

    std::vector<std::vector<std::vector<float>>> gradients;  // [samples][R][P]
    std::vector<double> norms;
    const TensorBuffer x(device, R, 1, row.input);
    const LabelBuffer labels(device, R, 1);
    for (int64_t id = 0; id < row.batch; ++id) {
      for (int64_t r = 0; r < R; ++r) real.load(id, x.view().block().at(r), row.input.size(), labels.view().data + r);
      real.ids.set(std::vector(R, static_cast<uint32_t>(id)));
      model.forward(x, {.labels = labels, .key = {.workers = real.ids.data()}});
      loss(model.executor(), labels);
      model.backward(Grads::kParams);
      gradients.push_back(host(*device, {model.gradients().data, R, 1, {1, 1, P}, model.gradients().stride}));
      norms.push_back(std::sqrt(squared_norm(gradients.back()[1])));
      for (int64_t r = 0; r < R; ++r) model.set_replica(r, c.weights[r], c.state[r]);  // undoes the power iteration
    }
    std::ranges::sort(norms);
    const double clip = norms[norms.size() / 2];  // half of the samples are clipped
    const double bound = clip / (1 + PerSampleClipping::rounding_margin(500));
    Doubles expected(R * P);
    for (int64_t r = 0; r < R; ++r)
      for (int64_t id = 0; id < counts[r]; ++id) {
        const double factor = std::min(1.0, bound / std::sqrt(squared_norm(gradients[id][r])));
        for (int64_t i = 0; i < P; ++i) expected[r * P + i] += factor * gradients[id][r][i];
      }
    PerSampleClipping clipping(model);
    const Doubles sums =
        real.clipped_sum(clipping, model, counts, testing_cpu() ? 500 : 20, ops::GanLossKind::kLeastSquares, clip);
    expect_near({sums.begin(), sums.end()}, expected, 1e-5, "sum");
  }
}

/// Remembers the allocations of another device.
struct AllocationTracker final : Device {
  std::string name() const override { return inner->name(); }
  std::string description() const override { return inner->description(); }
  DeviceProperties properties() const override { return inner->properties(); }
  void* allocate(size_t bytes) override { return blocks.emplace_back(inner->allocate(bytes), bytes).first; }
  void release(void* memory) noexcept override { inner->release(memory); }
  void upload(void* to, const void* from, size_t bytes) override { inner->upload(to, from, bytes); }
  void download(void* to, const void* from, size_t bytes) override { inner->download(to, from, bytes); }
  void copy(void* to, const void* from, size_t bytes) override { inner->copy(to, from, bytes); }
  void flush() override { inner->flush(); }
  void synchronize() override { inner->synchronize(); }
#define AGON_FORWARD(Operation) \
  void run(const ops::Operation& operation) override { inner->run(operation); }
  AGON_OPERATIONS(AGON_FORWARD)
#undef AGON_FORWARD

  std::shared_ptr<Device> inner = test_device(1);
  std::vector<std::pair<void*, size_t>> blocks;
};

TEST(ClippedSum, ErasesTheSamplesAndTheirGradients) {
  const Case c(
      {"net", R"([{"layer": "conv2d", "out_channels": 2, "kernel_size": 1}, "flatten", "linear heads"])", {2, 2, 1}, 3},
      2);
  const auto device = std::make_shared<AllocationTracker>();
  BatchedModel model = make_model(c, device, false);
  RealSamples real{device, c.x};
  model.gradients();
  device->blocks.clear();
  PerSampleClipping clipping(model);
  EXPECT_GT(squared_norm(real.clipped_sum(clipping, model, {3, 2}, 3, ops::GanLossKind::kLeastSquares, 1)), 0);
  ASSERT_FALSE(device->blocks.empty());
  for (const auto& [block, bytes] : device->blocks) {
    EXPECT_EQ(to_host(*device, static_cast<const uint8_t*>(block), bytes), std::vector<uint8_t>(bytes));
    EXPECT_FALSE(model.contains(block, 1)) << "it would be releasable";
  }
}

/// Returns the distance between the clipped sums with and without sample `removed` of `count`, in units of `clip`.
double sensitivity(BatchedModel& model, RealSamples& real, int64_t count, int64_t removed, ops::GanLossKind loss,
                   double clip) {
  PerSampleClipping clipping(model);
  const auto sum = [&](bool all) {
    return real.clipped_sum(clipping, model, {all ? count : count - 1}, count, loss, clip, all ? count : removed);
  };
  Doubles change = sum(true);
  std::ranges::transform(change, sum(false), change.begin(), std::minus());
  return std::sqrt(squared_norm(change)) / clip;
}

/// Draws what a hostile server can choose.
class Attacker {
 public:
  explicit Attacker(uint64_t seed) : seed_(seed), random_(seed, RandomStream::kInit) {}

  int64_t from(int64_t min, int64_t max) { return min + random_.randint(max - min + 1); }
  double one_of(const std::vector<double>& values) { return values[random_.randint(std::ssize(values))]; }
  /// Returns a factor that is mostly 1, and otherwise anywhere in the range of float.
  double scale() { return from(0, 2) > 0 ? 1 : std::pow(10.0, static_cast<double>(from(-44, 38))); }

  /// Returns a discriminator for samples of `input`. Consecutive seeds put each kind of layer into one.
  json discriminator(const Shape& input) {
    const LayerKind& wanted = kind(seed_ % layer_kinds().size());
    for (;;) {
      Shape shape = input;
      json list = layers(shape, from(0, 3), 0);
      if (from(0, 1)) append({"flatten", "linear 4"}, shape, list);
      if (!append({draw(wanted, shape, 0)}, shape, list)) continue;
      for (const json& layer : layers(shape, from(0, 2), 0)) list.push_back(layer);
      append({"flatten", "linear 4"}, shape, list);
      if (from(0, 1)) list.push_back("projection");
      list.push_back({{"layer", "scale"}, {"factor", scale()}});
      return list;
    }
  }

  /// Returns `count` values in blocks of `block`. Some blocks have extreme magnitudes or contain special values.
  std::vector<float> values(int64_t count, int64_t block) {
    std::vector<float> all;
    while (std::ssize(all) < count) {
      const double factor = from(0, 1) ? 1 : scale();
      for (int64_t i = 0; i < block; ++i) all.push_back(static_cast<float>(factor * 1e-3 * double(from(-999, 999))));
      if (from(0, 9) == 0)
        all.end()[-from(1, block)] = static_cast<float>(one_of({0, 1e-45, 3e38, -3e38, INFINITY, -INFINITY, NAN}));
    }
    all.resize(count);
    return all;
  }

  void set_weights(BatchedModel& model) {
    const int64_t P = model.network().parameters(), S = model.network().state();
    for (int64_t r = 0; r < model.replicas(); ++r) {
      const std::vector<float> weights = values(P, 1 + P / 3);
      model.set_replica(r, weights, values(S, 1 + S / 2));
    }
  }

 private:
  /// A pretrained network needs files, and consists of the other layers.
  static const LayerKind& kind(int64_t index) {
    const LayerKind& found = std::next(layer_kinds().begin(), index)->second;
    return found.name == "pretrained" ? layer_kinds().at("conv2d") : found;
  }

  /// Appends `more` to `list` if it fits an input of `shape`, and updates the shape.
  static bool append(const std::vector<json>& more, Shape& shape, json& list) try {
    const Network network("hostile", shape, parse_layers(more, "hostile", 1 + kClasses));
    if (network.output().size() > (testing_cpu() ? 400 : 40)) return false;
    if (network.find([](const auto& node) { return node.traits.classes && node.traits.classes != kClasses; }))
      return false;
    shape = network.output();
    for (const json& layer : more) list.push_back(layer);
    return true;
  } catch (const Error&) {
    return false;
  }

  json layers(Shape& shape, int64_t length, int depth) {
    json list = json::array();
    while (std::ssize(list) < length) {
      const LayerKind& next = kind(random_.randint(std::ssize(layer_kinds())));
      if (depth > 1 && !next.list_keys.empty()) continue;
      for (int attempt = 0; attempt < 10 && !append({draw(next, shape, depth)}, shape, list);) ++attempt;
    }
    return list;
  }

  json draw(const LayerKind& kind, const Shape& shape, int depth) {
    static const std::map<std::string, std::vector<double>> kValues = {{"bias", {0, 1}},
                                                                       {"spectral_norm", {0, 0, 1}},
                                                                       {"learned", {0, 1}},
                                                                       {"classes", {kClasses}},
                                                                       {"p", {0.3, 0.9999}},
                                                                       {"negative_slope", {0, 0.2, 9e5}},
                                                                       {"momentum", {0.1, 1}},
                                                                       {"eps", {1e-60, 1e-5}},
                                                                       {"padding", {0, 1}},
                                                                       {"num_heads", {1, 2}},
                                                                       {"alpha", {0, 1, 9e5}},
                                                                       {"antialias", {0}},
                                                                       {"output_padding", {0, 0, 1}},
                                                                       {"stride", {1, 2}},
                                                                       {"groups", {1, 1, 2}},
                                                                       {"translation", {0, 0.3, 1}},
                                                                       {"color", {0, 1}},
                                                                       {"cutout", {0, 0.5}},
                                                                       {"out_channels", {1, 2, 16}},
                                                                       {"out_features", {1, 4, 6, 33, 130}}};
    json layer{{"layer", kind.name}};
    for (const std::string& key : kind.numbers) {
      const auto choices = kValues.find(key);
      layer[key] = key == "factor"            ? scale()
                   : choices != kValues.end() ? one_of(choices->second)
                                              : static_cast<double>(from(1, 3));
    }
    if (kind.list_keys.empty()) return layer;
    Shape inner_shape = shape;  // all branches get the same layers, so that their outputs match
    const json inner = layers(inner_shape, from(1, 2), depth + 1);
    for (const std::string& key : kind.list_keys)
      layer[key] = key == "branches" ? json(std::vector<json>(std::max(2, kind.inputs), inner)) : inner;
    return layer;
  }

  uint64_t seed_;
  HostRandom random_;
};

std::shared_ptr<Network> network_of(const json& layers, const Shape& input) {
  return std::make_shared<Network>("discriminator", input, parse_layers(layers, "discriminator", 1 + kClasses));
}

// This includes the layers that mix samples, although DpSgd rejects them: a plugin's layer might not declare that.
TEST(ClippedSum, OneSampleChangesItByAtMostTheClipForHostileNetworks) {
  const int64_t trials = std::ssize(layer_kinds()) * (testing_cpu() ? 60 : 1);
  int64_t tight = 0;
  for (int64_t seed = 0; seed < trials; ++seed) {
    Attacker attacker(seed);
    const int64_t side = testing_cpu() ? 9 : 3;
    const Shape input{attacker.from(1, side), attacker.from(2, side), attacker.from(1, 3)};
    const json layers = attacker.discriminator(input);
    const auto device = test_device(1);
    BatchedModel model(device, network_of(layers, input), {.intra_op = attacker.from(0, 1) == 1});
    attacker.set_weights(model);
    const int64_t count = attacker.from(2, testing_cpu() ? 40 : 2), removed = attacker.from(0, count - 1);
    RealSamples real{device, attacker.values(count * input.size(), input.size())};
    const auto loss = static_cast<ops::GanLossKind>(attacker.from(0, int(ops::GanLossKind::kSquaredProbability)));
    const double change = sensitivity(model, real, count, removed, loss, attacker.one_of({1e-12, 1e-6, 0.1, 1e6}));
    ASSERT_LE(change, 1) << "seed " << seed << ": " << layers;
    tight += change > 0.999;
  }
  EXPECT_GT(tight, trials / 8) << "too few samples reach the bound for this test to mean much";
}

// Each image is one gray level, and each unit's weights cancel, so the first layer outputs nothing but its rounding
// errors. If they depended on the size of the batch or on a sample's row, one sample would change all gradients.
TEST(ClippedSum, AmplifiedRoundingErrorsDoNotCoupleSamples) {
  constexpr int64_t kPixels = 784, kUnits = 8, kHalf = kPixels * kUnits / 2;
  const auto device = test_device(1);
  BatchedModel model(device, network_of({"linear 8", "scale 1e12", "tanh", "linear 4"}, {1, 1, kPixels}), {});
  std::vector<float> weights = model.replica_weights(0);
  for (int64_t i = 0; i < kHalf; ++i) weights[kHalf + i] = -weights[i];
  std::fill_n(weights.begin() + 2 * kHalf, kUnits, 0.f);
  model.set_replica(0, weights, {});
  RealSamples real{device, {}};
  for (int i = 0; i < 513; ++i) real.values.insert(real.values.end(), kPixels, std::sin(static_cast<float>(1 + i)));
  for (const int64_t count : testing_cpu() ? std::vector<int64_t>{2, 17, 65, 513} : std::vector<int64_t>{2}) {
    const double change = sensitivity(model, real, count, 0, ops::GanLossKind::kWasserstein, 1);
    EXPECT_LE(change, 1) << count << " samples";
    EXPECT_GT(change, 0.99) << count << " samples";
  }
}

TEST(ClippedSum, EqualsLoopsAndSkipsSamplesWithoutAFiniteNorm) {
  constexpr int64_t kSamples = 260, kIn = 3, kOut = 23;  // more samples than a GPU's block has threads
  const auto device = test_device(2);
  std::vector<float> x(kSamples * kIn), dy(kSamples * kOut), norms(kSamples);
  for (std::vector<float>* values : {&x, &dy, &norms})
    for (size_t i = 0; i < values->size(); ++i) (*values)[i] = 2 + 2 * std::sin(static_cast<float>(i * i % 997));
  norms[5] = dy[5 * kOut] = INFINITY;
  norms[258] = x[258 * kIn] = NAN;
  Doubles expected((kIn + 1) * kOut, 1.0);
  Buffer<float> xs(device, kSamples * kIn), dys(device, kSamples * kOut), sq_norms(device, kSamples);
  Buffer<double> sum(device, std::ssize(expected));
  xs.set(x), dys.set(dy), sq_norms.set(norms), sum.set(expected);
  for (int64_t s = 0; s < kSamples; ++s)
    for (int64_t e = 0; e < std::ssize(expected) && std::isfinite(norms[s]); ++e)
      expected[e] += std::min(1.0, 1.5 / std::sqrt(double{norms[s]})) * (e / kOut < kIn ? x[s * kIn + e / kOut] : 1.0) *
                     dy[s * kOut + e % kOut];
  device->run(ops::ClippedSum{
      kSamples, kIn, kOut, {xs.data(), kIn}, {dys.data(), kOut}, true, sq_norms.data(), 1.5, sum.data()});
  const Doubles found = sum.host();
  for (size_t e = 0; e < expected.size(); ++e) EXPECT_NEAR(found[e], expected[e], 1e-10) << e;
}

TEST(NoisyMean, RoundsToTheStepWithoutNegativeZeroAndErasesItsInputs) {
  constexpr int64_t kCount = 300;
  const auto device = test_device(2);
  Doubles sums, noises;
  for (int i = 0; i < 2 * kCount; ++i) sums.push_back(0.01 * (i - 40)), noises.push_back(i % 7 - 3.001);
  Buffer<double> sum(device, 2 * kCount), noise(device, 2 * kCount);
  const Buffer<float> y(device, 2 * kCount);
  sum.set(sums), noise.set(noises);
  device->run(ops::NoisyMean{2, kCount, {sum.data(), kCount}, {y.data(), kCount}, 0.5, {noise.data(), kCount}, 0.25});
  for (int i = 0; const float mean : y.host()) {
    EXPECT_EQ(mean, std::round(4 * sums[i] + noises[i]) / 8) << i;
    EXPECT_FALSE(mean == 0 && std::signbit(mean)) << i;
    ++i;
  }
  EXPECT_EQ(squared_norm(sum.host()) + squared_norm(noise.host()), 0);
}

constexpr Shape kImage{3, 3, 1};

/// Holds discriminators that train with DP-SGD on eight labeled images at two workers. With b = 4, every step draws all
/// of them.
struct PrivateRun {
  PrivateRun(std::vector<uint8_t> images, std::vector<int32_t> labels, const std::vector<std::string>& overrides)
      : pixels(std::move(images)),
        data{Dataset({.name = "images",
                      .count = 8,
                      .channels = kImage.channels,
                      .height = kImage.height,
                      .width = kImage.width,
                      .images = pixels.data(),
                      .labels = std::move(labels)})},
        context(training::settings_of(R"(
            world.workers = 2
            run.threads = 1
            algorithm = {name = "md-gan", batch_size = 4}
            privacy = {noise_multiplier = 1.0, max_grad_norm = 1.0, delta = 1e-5}
            generator.layers = ["linear 9", {layer = "reshape", height = 3, width = 3, channels = 1}])",
                                      overrides),
                data),
        D(context) {}

  /// Sets the generated batch [2, 4] of the next step.
  void set_fakes(const std::vector<float>& values, int32_t label) {
    const Batch fake = D.fake_batch();
    for (int64_t r = 0; r < 2; ++r) {
      context.device()->upload(fake.x.block().at(r), values.data(), values.size() * sizeof(float));
      if (fake.y) context.device()->upload(fake.y.block().at(r), std::vector(4, label).data(), 4 * sizeof(label));
    }
  }

  std::vector<uint8_t> pixels;
  DataSource data;
  TrainContext context;
  Discriminators D;
};

const std::vector<uint8_t> kWhite(8 * 9, 255);
const std::vector<int32_t> kLabels{0, 1, 2, 0, 1, 2, 0, 1};

// Once the noisy gradient is replaced, nothing may differ between two datasets: neither what a worker sends or saves,
// nor what a faulty kernel could pick up from reused memory.
TEST(DpSgdStep, RealSamplesActOnlyThroughTheNoisyGradient) {
  std::vector<uint8_t> ramp(kWhite.size());
  std::iota(ramp.begin(), ramp.end(), 0);
  const int64_t kinds = std::ssize(layer_kinds());
  for (int64_t seed = 0; seed < (testing_cpu() ? 6 * kinds : 2); ++seed) {
    const auto observe = [&](const std::vector<uint8_t>& images, const std::vector<int32_t>& labels) {
      Attacker attacker(seed);
      const json layers = attacker.discriminator(kImage);
      const std::string optimizer = std::array{"adam", "sgd", "rmsprop"}[attacker.from(0, 2)];
      const std::string loss = std::array{"non-saturating", "hinge", "wasserstein"}[attacker.from(0, 2)];
      const auto make = [&] {
        return PrivateRun(
            images, labels,
            {"discriminator.layers=" + to_toml(layers), "discriminator.optimizer=" + optimizer, "gan.loss=" + loss});
      };
      if (network_of(layers, kImage)->find([](const Network::Node& node) {
            return node.spec.type.ends_with("batch_norm") || node.spec.type == "minibatch_discrimination";
          })) {
        expect_refused({{layers.dump(), make, "mixes the samples of a batch", ErrorCode::kUsage}});
        return std::vector<float>();
      }
      PrivateRun run = make();
      BatchedModel& model = run.D.model();
      Device& device = model.device();
      attacker.set_weights(model);
      run.set_fakes(attacker.values(4 * 9, 9), 1);
      run.D.step(0, [&](BatchedModel&) {
        device.run(ops::Fill{2, model.network().parameters(), model.gradients(), 1});
      });
      std::vector<float> seen = training::everything(run.context);
      const auto add = [&](const float* from, int64_t count) {
        std::ranges::copy(to_host(device, from, count), std::back_inserter(seen));
      };
      const Tensor feedback = run.D.feedback(run.D.fake_batch());
      const Executor executor = model.executor();
      for (int64_t r = 0; r < 2; ++r) {
        add(feedback.block().at(r), feedback.size_per_replica());
        add(executor.activations.at(r), executor.layout.activations + executor.layout.gradients);
        add(run.D.fake_batch().x.rows(-4, 8).block().at(r), 8 * 9);  // including the rows for X^(r)
      }
      return seen;
    };
    ASSERT_NO_FATAL_FAILURE(expect_same_bits(observe(kWhite, kLabels), observe(ramp, {2, 2, 2, 2, 2, 2, 2, 2}),
                                             fmt::format("seed {}, value", seed)));
  }
}

// The generated samples add 1.5 * 2^20 to each gradient, where floats are 1/8 apart. The real ones subtract just over
// 1/16, and the noise is 0.01. Added in any other order, the noise would be rounded away, but not the real samples.
TEST(DpSgdStep, AHugeFakeGradientDoesNotAbsorbTheNoise) {
  constexpr float kHuge = 0x1.8p20;
  PrivateRun run(
      kWhite, kLabels,
      {R"(discriminator.layers=["flatten", {layer = "linear", out_features = 1, bias = 0}])", "gan.conditional=no",
       "gan.loss=wasserstein", "privacy.max_grad_norm=0.188", "privacy.noise_multiplier=0.2"});
  run.set_fakes(std::vector(4 * 9, kHuge), 0);
  std::map<float, int> seen;
  for (int step = 0; step < 3; ++step)
    run.D.step(0, [&](BatchedModel& model) {
      for (int64_t r = 0; r < 2; ++r)
        for (const float gradient : to_host(model.device(), model.gradients().at(r), 9)) ++seen[gradient];
    });
  EXPECT_GT(seen[kHuge], 0);
  EXPECT_GT(seen[kHuge - 0.125f], 0);
}

// The gradient of a linear critic is the sample itself. Once both are clipped, bright fakes cancel the real images.
TEST(DpSgdStep, ClipsFakesLikeRealSamples) {
  for (const bool clips : {false, true}) {
    PrivateRun run(
        kWhite, {},
        {R"(discriminator.layers=["flatten", {layer = "linear", out_features = 1, bias = 0}])", "gan.loss=wasserstein",
         "privacy.noise_multiplier=1e-3", fmt::format("privacy.clip_fakes={}", clips)});
    run.set_fakes(std::vector(4 * 9, 10.f), 0);
    run.D.step(0, [&](BatchedModel& model) {
      const auto of_worker = [&](int64_t r) { return to_host<float>(model.device(), model.gradients().at(r), 9); };
      for (int i = 0; i < 9; ++i)  // The hashed partition need not give each worker exactly half of the images.
        EXPECT_NEAR((of_worker(0)[i] + of_worker(1)[i]) / 2, clips ? 0 : 10 - 1 / 3.0, 0.003);
    });
  }
}

TEST(DpSgdStep, RejectsGeneratedLabelsOutOfRange) {
  for (const char* layers : {R"(["flatten", "linear heads"])", R"(["flatten", "linear heads", "projection"])",
                             R"(["flatten", "class_embedding 3", "linear 1"])"})
    for (const int32_t label : {3, INT32_MIN}) {
      PrivateRun run(kWhite, kLabels, {std::string("discriminator.layers=") + layers});
      run.set_fakes(std::vector(4 * 9, 0.f), label);
      const auto step = [&] {
        run.D.step(0);
        run.D.model().replica_weights(0);
      };
      expect_refused({{layers, step, fmt::format("a sample has label {}", label), ErrorCode::kData}});
    }
}

// A malicious server chooses the layers and the clipping norm. The generated samples are zero and no layer has a bias,
// so the gradient of a step consists of the real samples' contributions and the noise.
TEST(DpSgdStep, ClipsUnderAdversarialScales) {
  const struct {
    const char* name;
    const char* layers;  // {0} is a layer with weights
    double clip;
  } attacks[] = {
      {"tiny gradient", R"({0}, "scale 1e-25")", 1e-12},
      {"|dy|^2 underflows", R"("scale 1e18", {0}, "scale 1e-24")", 1e-9},
      {"|x|^2 underflows", R"("scale 1e-24", {0}, "scale 1e18")", 1e-9},
      {"|x|^2 overflows, |dy|^2 underflows", R"("scale 1e30", {0}, "scale 1e-25")", 1},
      {"the norm overflows", R"("scale 1e15", {0}, "scale 1e15")", 1},
      {"denormal dy", R"("scale 1e37", {0}, "scale 1e-44")", 1e-12},
      {"infinite activations", R"("scale 1e30", "scale 1e30", {0})", 1},
      {"NaN activations", R"("scale 1e30", "scale 1e30", {0}, "tanh", {0})", 1},
  };
  const auto settings_for = [](const std::string& layers, double clip, double noise) {
    return training::settings_of(training::kRing,
                                 {"discriminator.layers=[" + layers + "]", "gan.loss=wasserstein",
                                  fmt::format("privacy.max_grad_norm={:e}", clip),
                                  fmt::format("privacy.noise_multiplier={:e}", noise), "privacy.delta=1e-5"});
  };
  const std::string dense = R"({layer = "linear", out_features = 1, bias = 0})",
                    conv = R"({layer = "conv2d", out_channels = 1, kernel_size = 1, bias = 0})";
  for (const std::string& layer : {dense, conv})
    for (const auto& attack : attacks) {
      SCOPED_TRACE(fmt::format("{}: {}", attack.name, layer));
      const Settings settings = settings_for(fmt::format(fmt::runtime(attack.layers), layer), attack.clip, 1);
      TrainContext context(settings, training::data_of(settings));
      Discriminators D(context);
      const Tensor fake = D.fake_batch().x;
      context.device()->run(ops::Fill{fake.replicas, fake.size_per_replica(), fake.block()});
      // The clipped sum and ten standard deviations of noise, divided by b.
      const double bound = static_cast<double>(context.privacy()->max_rows() + 10) * attack.clip / 5;
      D.step(0, [&](BatchedModel& model) {
        for (int64_t r = 0; r < model.replicas(); ++r) {
          const double norm = std::sqrt(
              squared_norm(to_host<float>(model.device(), model.gradients().at(r), model.network().parameters())));
          EXPECT_LE(norm, bound);
          EXPECT_GT(norm, 0);
        }
      });
    }
  for (const auto& [clip, noise] : {std::pair{1e-35, 10.0}, std::pair{1.0, 1e-35}}) {
    const Settings settings = settings_for(dense + R"(, "scale 1e-25")", clip, noise);
    EXPECT_THROW(TrainContext(settings, training::data_of(settings)), Error)
        << "the noise or the norms would underflow";
  }
}

// The noise has a standard deviation of noise_multiplier * max_grad_norm / b = 0.5. "scale 0" makes all gradients zero,
// so a step of SGD at rate 1 subtracts the noise.
TEST(DpSgdStep, AddsNewNoiseToEveryWeight) {
  const Settings settings = training::settings_of(
      training::kRing,
      {R"(discriminator.layers=["linear 200", {layer = "conv2d", out_channels = 90, kernel_size = 1}, "linear heads", "scale 0"])",
       "world.workers=2", "discriminator.optimizer=sgd", "discriminator.learning_rate=1",
       "privacy.noise_multiplier=2.5", "privacy.max_grad_norm=1", "privacy.delta=1e-5"});
  std::vector<std::vector<float>> noise;
  for (const int steps : {2, 1}) {  // the second run replays the first
    TrainContext context(settings, training::data_of(settings));
    Discriminators D(context);
    const BatchedModel& model = D.model();
    for (int step = 0; step < steps; ++step) {
      const std::vector<float> before[] = {model.replica_weights(0), model.replica_weights(1)};
      D.step(0);
      for (int r = 0; r < 2; ++r) {
        noise.push_back(model.replica_weights(r));
        for (size_t i = 0; i < noise.back().size(); ++i) noise.back()[i] -= before[r][i];
      }
    }
  }
  const auto P = static_cast<double>(noise.front().size());
  for (size_t a = 0; a < noise.size(); ++a) {
    EXPECT_NEAR(squared_norm(noise[a]) / P, 0.25, 0.25 * 6 * std::sqrt(2 / P));
    for (size_t b = 0; b < a; ++b) {
      double product = 0;
      for (size_t i = 0; i < noise[a].size(); ++i) product += static_cast<double>(noise[a][i]) * noise[b][i];
      EXPECT_NEAR(product / P, 0, 0.25 * 6 / std::sqrt(P)) << a << " and " << b << " are correlated";
    }
  }
}

TEST(DpSgdStep, UsesNoNoiseTwice) {
  PrivateRun run(kWhite, kLabels, {R"(discriminator.layers=["flatten", "linear heads"])"});
  run.D.step(0);
  const Buffer<double> sums(run.context.device(), 2 * run.D.model().network().parameters());
  const auto again = [&] {
    run.context.privacy()->noisy_mean({sums.data(), sums.size() / 2}, run.D.model().gradients());
  };
  expect_refused({{"second sum", again, "no fresh noise", ErrorCode::kRun}});
}

TEST(DpSgdStep, PoissonSamplingIsUniformAndIndependent) {
  const Settings settings = training::settings_of(
      training::kRing, {"privacy.noise_multiplier=1", "privacy.max_grad_norm=1", "privacy.delta=1e-5"});
  TrainContext context(settings, training::data_of(settings));  // 5 workers, of 40 samples each, b = 5
  constexpr int kDraws = 4000;
  constexpr double kRate = 5. / 40;
  std::vector<int> times(context.shards().positions().at(3));  // about 40: a hash assigns the samples
  const double mean = kRate * static_cast<double>(times.size());
  double squared_deviations = 0;
  for (int draw = 0; draw < kDraws; ++draw) {
    context.privacy()->account({1, 3}, draw);
    const PrivacyEngine::PoissonBatch drawn = context.privacy()->sample({1, 3});
    const auto count = static_cast<double>(drawn.sizes[1]);
    for (const int32_t position : to_host(*context.device(), drawn.positions.at(1), drawn.sizes[1]))
      ++times.at(position);
    squared_deviations += (count - mean) * (count - mean);
  }
  for (const int count : times) EXPECT_NEAR(count, kDraws * kRate, 6 * std::sqrt(kDraws * kRate * (1 - kRate)));
  EXPECT_NEAR(squared_deviations / kDraws, mean * (1 - kRate), 0.7)
      << "the variance of the batch size implies dependent draws";
}

}  // namespace dp_sgd_test
}  // namespace agon
