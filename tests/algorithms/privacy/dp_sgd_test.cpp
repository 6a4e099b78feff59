// The parts of a DP-SGD step: per-sample gradient norms, the sensitivity of the clipped sum, and the distributions of
// the noise and of Poisson sampling.
#include "algorithms/privacy/dp_sgd.h"
#include "algorithms/core/gan.h"
#include "tests/engine/nn/model_case.h"
#include "tests/support/training.h"

namespace agon {
namespace {

using namespace models;

const Row kRows[] = {
    {"dense",
     R"(["flatten", "dense 9", "leaky_relu 0.2", {"layer": "dense", "units": 5, "bias": 0}, "tanh",
                  "dense heads"])",
     {3, 3, 2},
     5},
    {"convolutions",
     R"([{"layer": "conv2d", "filters": 3, "kernel": 3, "stride": 2, "pad": 1}, "leaky_relu 0.2",
                         "dropout 0.3", {"layer": "conv2d", "filters": 2, "kernel": 2, "bias": 0}, "relu", "flatten",
                         "dense heads"])",
     {7, 6, 2},
     6},
    {"transposed",
     R"([{"layer": "conv_transpose2d", "filters": 3, "kernel": 3, "stride": 2}, "leaky_relu 0.2",
                       {"layer": "max_pool2d", "kernel": 2, "stride": 2}, "flatten", "dense heads"])",
     {3, 3, 2},
     4},
};
constexpr int64_t kReplicas = 3, kClasses = 3;  // "heads" stands for 1 + 3 outputs

double squared_norm(const std::vector<float>& values) {
  double sum = 0;
  for (const float value : values) sum += static_cast<double>(value) * value;
  return sum;
}

/// Runs a discriminator on real samples, and clips their gradients according to given squared norms.
class RealPass {
 public:
  explicit RealPass(const Row& row)
      : case_(row, kReplicas),
        device_(test_device(1)),
        model_(make_model(case_, device_, false)),
        x_(device_, kReplicas, row.batch, row.input),
        labels_(device_, kReplicas, row.batch),
        sq_norms_(device_, kReplicas * row.batch) {
    labels_.set(std::vector<int32_t>(kReplicas * row.batch, 1));
  }

  std::vector<float> norms() {
    loss();
    sq_norms_.set(std::vector<float>(sq_norms_.size(), 0.f));
    clipping_.add_sq_norms(model_.output_gradient(), sq_norms());
    return sq_norms_.host();
  }
  /// Returns each replica's sum of per-sample gradients, clipped to `clip`.
  std::vector<std::vector<float>> sum(const std::vector<float>& squared_norms, float clip) {
    sq_norms_.set(squared_norms);
    loss();
    clipping_.backward_clipped(model_.output_gradient(), sq_norms(), clip);
    const int64_t P = model_.network().parameters();
    return host(*device_, {model_.gradients().data, kReplicas, 1, {1, 1, P}, model_.gradients().stride});
  }

 private:
  StridedPtr<float> sq_norms() const { return {sq_norms_.data(), case_.row.batch}; }
  void loss() {
    x_.set(case_.x);  // backward_clipped() zeroes the input of dropped samples
    const Tensor logits = model_.forward(x_, {.key = {.seed = 5, .stream = 1}});
    device_->run(ops::GanLoss{.kind = ops::GanLossKind::kLeastSquares,
                              .role = ops::GanRole::kReal,
                              .replicas = kReplicas,
                              .batch = case_.row.batch,
                              .classes = kClasses,
                              .logits = logits.block(),
                              .labels = labels_.view().block(),
                              .dlogits = model_.output_gradient().block()});
  }

  const Case case_;
  std::shared_ptr<Device> device_;
  BatchedModel model_;
  PerSampleClipping clipping_{model_};
  TensorBuffer x_;
  LabelBuffer labels_;
  Buffer<float> sq_norms_;
};

TEST(DpSgdStep, ASampleChangesTheSumByItsNormOrTheClip) {
  for (const Row& row : kRows) {
    SCOPED_TRACE(row.name);
    RealPass pass(row);
    const std::vector<float> sq_norms = pass.norms();
    std::vector<float> sorted = sq_norms;
    std::nth_element(sorted.begin(), sorted.begin() + std::ssize(sorted) / 2, sorted.end());
    const float clip = std::sqrt(sorted[sorted.size() / 2]);  // half of the samples are clipped
    const auto with_all = pass.sum(sq_norms, clip);
    for (int64_t b = 0; b < row.batch; ++b) {
      std::vector<float> others = sq_norms;
      for (int64_t r = 0; r < kReplicas; ++r) others[r * row.batch + b] = INFINITY;
      const auto without = pass.sum(others, clip);
      for (int64_t r = 0; r < kReplicas; ++r) {
        std::vector<float> change = with_all[r];
        for (size_t i = 0; i < change.size(); ++i) change[i] -= without[r][i];
        const double norm = std::sqrt(sq_norms[r * row.batch + b]);
        EXPECT_GT(norm, 0);
        EXPECT_NEAR(std::sqrt(squared_norm(change)), std::min<double>(norm, clip), 2e-5 * clip)
            << "sample " << b << " of replica " << r << ", whose gradient has norm " << norm;
      }
    }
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
  const std::string dense = R"({layer = "dense", units = 1, bias = 0})",
                    conv = R"({layer = "conv2d", filters = 1, kernel = 1, bias = 0})";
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
      {R"(discriminator.layers=["dense 200", {layer = "conv2d", filters = 90, kernel = 1}, "dense heads", "scale 0"])",
       "discriminator.optimizer=sgd", "discriminator.learning_rate=1", "privacy.noise_multiplier=2.5",
       "privacy.max_grad_norm=1", "privacy.delta=1e-5"});
  TrainContext context(settings, training::data_of(settings));
  Discriminators D(context);
  const BatchedModel& model = D.model();
  std::vector<std::vector<float>> noise;
  for (int step = 0; step < 2; ++step) {
    const std::vector<float> before[] = {model.replica_weights(0), model.replica_weights(1)};
    D.step(0);
    for (int r = 0; r < 2; ++r) {
      noise.push_back(model.replica_weights(r));
      for (size_t i = 0; i < noise.back().size(); ++i) noise.back()[i] -= before[r][i];
    }
  }
  const auto P = static_cast<double>(model.network().parameters());
  for (size_t a = 0; a < noise.size(); ++a) {
    EXPECT_NEAR(squared_norm(noise[a]) / P, 0.25, 0.25 * 5 * std::sqrt(2 / P));
    for (size_t b = 0; b < a; ++b) {
      double product = 0;
      for (size_t i = 0; i < noise[a].size(); ++i) product += static_cast<double>(noise[a][i]) * noise[b][i];
      EXPECT_NEAR(product / P, 0, 0.25 * 5 / std::sqrt(P)) << a << " and " << b << " are correlated";
    }
  }
}

TEST(DpSgdStep, PoissonSamplingIsUniformAndIndependent) {
  const Settings settings = training::settings_of(
      training::kRing, {"privacy.noise_multiplier=1", "privacy.max_grad_norm=1", "privacy.delta=1e-5"});
  TrainContext context(settings, training::data_of(settings));  // 5 workers, of 40 samples each, b = 5
  constexpr int kDraws = 4000;
  constexpr double kRate = 5. / 40;
  std::vector<int> times(40);
  double squared_deviations = 0;
  for (int draw = 0; draw < kDraws; ++draw) {
    const DpSgd::PoissonBatch drawn = context.privacy()->sample({1, 3});
    std::vector<int32_t> positions(2 * drawn.rows);
    std::vector<float> norms(positions.size());
    context.device()->download(positions.data(), drawn.positions.data, positions.size() * sizeof(int32_t));
    context.device()->download(norms.data(), drawn.sq_norms.data, norms.size() * sizeof(float));
    int count = 0;
    for (int64_t i = drawn.rows; i < 2 * drawn.rows; ++i)
      if (norms[i] == 0) ++times.at(positions[i]), ++count;
    squared_deviations += (count - 5.) * (count - 5.);
  }
  for (const int count : times) EXPECT_NEAR(count, kDraws * kRate, 5 * std::sqrt(kDraws * kRate * (1 - kRate)));
  EXPECT_NEAR(squared_deviations / kDraws, 40 * kRate * (1 - kRate), 0.6)
      << "the variance of the batch size implies dependent draws";
}

}  // namespace
}  // namespace agon
