// Tests the evaluation of generators and of image datasets.
#include "algorithms/metrics/evaluation.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <map>
#include <nlohmann/json.hpp>
#include <numeric>

#include "algorithms/train/trainer.h"
#include "datasets/convert/convert.h"
#include "engine/nn/graph/layer_list.h"
#include "tests/algorithms/metrics/strokes_extractor.h"
#include "tests/support/data_files.h"

namespace agon {
namespace evaluation_test {

/// Leaves out KID, precision, recall, density and coverage, which take most of the time of an evaluation.
const std::vector<std::string> kBasicScores = {"eval.extended=false"};

Settings settings(const std::vector<std::string>& assignments) {
  Settings s;
  s.declare(evaluation_options());
  for (const std::string& a : assignments) s.set(a);
  return s;
}

/// Returns `count` images, each blended (weight `own`) with the `others` that follow it (weight 1 each).
Dataset blended(const Dataset& data, int64_t count, int own, int others) {
  const int64_t size = data.values_per_item();
  const auto pixels = std::make_shared<std::vector<uint8_t>>(count * size);
  for (int64_t i = 0; i < count * size; ++i) {
    int sum = own * data.images()[i];
    for (int j = 1; j <= others; ++j) sum += data.images()[(i + j * size) % (data.count() * size)];
    (*pixels)[i] = static_cast<uint8_t>(sum / (own + others));
  }
  return Dataset({.name = "mixed",
                  .count = count,
                  .channels = data.channels(),
                  .height = data.height(),
                  .width = data.width(),
                  .images = pixels->data(),
                  .storage = pixels});
}

Evaluator evaluator_with(FeatureExtractor& extractor, const DataSource& data,
                         const std::vector<std::string>& assignments = kBasicScores) {
  const ScratchFolder folder;
  extractor.save(folder / "extractor.safetensors");
  Settings s = settings(assignments);
  s.set_text("eval.extractor", folder / "extractor.safetensors");
  return Evaluator(cpu(), s, data);
}

/// Trains an unconditional generator on `images` for a few seconds.
Generator trained_on(const Dataset& images) {
  constexpr const char* kGan = R"(
    run = {{iterations = 3000, device = "cpu", evaluate_every = 0}}
    world.workers = 1
    algorithm = {{name = "standalone", batch_size = 32}}
    gan = {{latent_dim = 32, conditional = "no"}}
    eval.extractor = "none"
    [generator]
    layers = ["linear 256", "leaky_relu 0.2", "linear {}", "tanh",
              {{layer = "reshape", height = {}, width = {}, channels = {}}}]
    learning_rate = 0.001
    ema_decay = 0.99
    [discriminator]
    layers = ["flatten", "linear 256", "leaky_relu 0.2", "linear 1"]
    learning_rate = 0.001
  )";
  const std::string toml =
      fmt::format(kGan, images.values_per_item(), images.height(), images.width(), images.channels());
  Trainer trainer(resolve_settings(toml, "test", {}), {images});
  trainer.fit();
  return trainer.generator();
}

/// Expects fd to rank unseen real images first, lightly blended images and those of `generator` next, and heavily
/// blended images and noise last, each by more than the standard errors.
void expect_real_first(FeatureExtractor& extractor, const DataSource& data, Generator* generator = nullptr) {
  const auto half = static_cast<int32_t>(data.test->count() / 2);
  std::vector<int32_t> order = index_range(0, 2 * half);
  HostRandom random(5, RandomStream::kSynthetic);
  random.shuffle(order);
  const Dataset real = part(*data.test, {order.begin(), order.begin() + half}, false);
  const Dataset reference = part(*data.test, {order.begin() + half, order.end()}, data.test->classes() > 0);
  Evaluator evaluator = evaluator_with(extractor, {data.train, reference});
  const int64_t count = std::min<int64_t>(500, half);
  const Scores best = evaluator.evaluate(real), blurs = evaluator.evaluate(blended(real, count, 1, 7)),
               nothing = evaluator.evaluate(noise({real.height(), real.width(), real.channels()}, count));
  ASSERT_TRUE(best.fd.has_value()) << best.to_json();
  const auto error = [](const Scores& s) { return s.standard_error.at("fd"); };
  std::map<std::string, Scores> between{{"lightly blended", evaluator.evaluate(blended(real, count, 3, 1))}};
  if (generator) between["generator"] = evaluator.evaluate(*generator, 1, 0);
  for (const auto& [name, good] : between) {
    SCOPED_TRACE(name);
    EXPECT_LT(*best.fd + error(best), *good.fd - error(good));
    EXPECT_LT(*good.fd + error(good), *blurs.fd - error(blurs));
    EXPECT_LT(*good.fd + error(good), *nothing.fd - error(nothing));
  }
}

/// Returns an evaluator that uses the shared feature extractor of strokes.
Evaluator evaluator(const std::vector<std::string>& assignments = kBasicScores, const DataSource& data = strokes()) {
  return evaluator_with(strokes_extractor(), data, assignments);
}

TEST(Evaluation, GivesRealImagesGoodScores) {
  Evaluator e = evaluator(/*assignments=*/{});
  const Scores s = e.evaluate(part(strokes().train, index_range(0, 2000)));
  EXPECT_EQ(s.score_name, "ms");
  EXPECT_GT(*s.score, 9.0);
  EXPECT_LT(*s.score, 10.0);
  EXPECT_LT(*s.tvd, 0.1);
  EXPECT_EQ(s.samples, 500);
  EXPECT_EQ(s.real_samples, 500);
  EXPECT_EQ(s.split, "test");
  EXPECT_EQ(s.extractor_hash, strokes_extractor().hash());
  const Scores bad = e.evaluate(noise({28, 28, 1}, 500));
  EXPECT_LT(*bad.score, 4.0);
  EXPECT_GT(*bad.fd, 20 * *s.fd);
  EXPECT_GT(*bad.fd_logits, 20 * *s.fd_logits);
  EXPECT_GT(*bad.tvd, 0.5);
}

TEST(Evaluation, GivesTheReferenceImagesPerfectScores) {
  Evaluator e = evaluator({"eval.samples=1000"});
  const Scores s = e.evaluate(*strokes().test), bad = e.evaluate(noise({28, 28, 1}, 500));
  // Relative limits: a direction with 1e-7 of the largest variance counts as rounding error, and remains in the sum.
  EXPECT_NEAR(*s.fd, 0, 1e-6 * *bad.fd);
  EXPECT_NEAR(*s.fd_logits, 0, 1e-6 * *bad.fd_logits);
  EXPECT_LT(*s.tvd, 0.02);
  EXPECT_EQ(*s.precision, 1);
  EXPECT_EQ(*s.recall, 1);
  EXPECT_EQ(*s.coverage, 1);
  EXPECT_LT(*s.kid, 0) << "the estimator is unbiased for independent sets, hence negative for identical ones";
  EXPECT_GT(*bad.kid, 50 * std::abs(*s.kid));
  EXPECT_LT(*bad.coverage, 0.2);
}

TEST(Evaluation, FindsClassesByTheirNames) {
  const auto named = [](const Dataset& data, bool backwards) {
    DatasetContents contents{.name = "named",
                             .count = data.count(),
                             .channels = 1,
                             .height = 28,
                             .width = 28,
                             .images = data.images(),
                             .labels = data.labels()};
    for (int32_t& label : contents.labels) label = backwards ? 9 - label : label;
    for (int i = 0; i < 10; ++i) contents.class_names.push_back(fmt::format("stroke {}", backwards ? 9 - i : i));
    return Dataset(std::move(contents));
  };
  std::vector<int32_t> uneven;  // classes 0 to 4 are rare
  const Dataset& all = strokes().train;
  for (int32_t i = 0; i < 2000; ++i)
    if (all.labels()[i] >= 5 || i % 10 == 0) uneven.push_back(i);
  const Dataset some = part(all, uneven);
  FeatureExtractor extractor = train_extractor(cpu(), {named(part(all, index_range(0, 2000)), false)}, {.epochs = 2});
  for (const bool backwards : {false, true}) {
    const DataSource real = {named(some, backwards)};
    EXPECT_LT(*evaluator_with(extractor, real).evaluate(real.train).tvd, 0.15) << backwards;
  }
}

TEST(Evaluation, DetectsCollapseToOneClass) {
  std::vector<int32_t> threes;
  for (int32_t i = 0; i < strokes().train.count(); ++i)
    if (strokes().train.labels()[i] == 3) threes.push_back(i);
  const Scores s = evaluator().evaluate(part(strokes().train, threes));
  EXPECT_LT(*s.score, 1.5);
  EXPECT_NEAR(*s.tvd, 0.9, 0.03);
}

Generator small_generator(uint64_t seed) {
  SamplingSpec spec;
  const char* const layers =
      R"(["class_embedding 10", "linear 784", "tanh", {"layer": "reshape", "height": 28, "width": 28, "channels": 1}])";
  spec.latent = 8;
  spec.classes = 10;
  spec.network = std::make_shared<Network>("generator", Shape{1, 1, 8},
                                           parse_layers(nlohmann::json::parse(layers), "generator", 10));
  spec.sample = spec.network->output();
  const BatchedModel model(cpu(), spec.network, {.seed = seed, .trains = false});
  Generator generator(cpu(), spec);
  generator.set({model.replica_weights(0), model.replica_state(0)});
  return generator;
}

TEST(Evaluation, DependsOnlyOnSeedAndIteration) {
  Evaluator e = evaluator();
  Generator g = small_generator(1);
  const double fd = *e.evaluate(g, 5, 100).fd;
  EXPECT_EQ(*e.evaluate(g, 5, 100).fd, fd);
  EXPECT_NE(*e.evaluate(g, 6, 100).fd, fd);
  EXPECT_NE(*e.evaluate(g, 5, 200).fd, fd);
}

TEST(Evaluation, AveragesOverGenerators) {
  Evaluator e = evaluator();
  std::vector<Scores> each;
  std::vector<double> fd, score;
  for (const uint64_t seed : {1, 2}) {
    Generator g = small_generator(seed);
    each.push_back(e.evaluate(g, 5, 100));
    fd.push_back(*each.back().fd);
    score.push_back(*each.back().score);
  }
  ASSERT_NE(fd[0], fd[1]);
  const Scores s = mean_scores(each);
  EXPECT_EQ(s.generators, 2);
  EXPECT_DOUBLE_EQ(*s.fd, (fd[0] + fd[1]) / 2);
  EXPECT_DOUBLE_EQ(*s.score, (score[0] + score[1]) / 2);
  EXPECT_NEAR(*s.fd_deviation, std::abs(fd[0] - fd[1]) / std::sqrt(2.0), 1e-9);
  EXPECT_EQ(*s.fd_best, std::min(fd[0], fd[1]));
  EXPECT_EQ(*s.score_best, std::max(score[0], score[1]));
  EXPECT_THROW(mean_scores({}), Error);
}

TEST(Evaluation, RanksRealImagesFirstWithAndWithoutLabels) {
  expect_real_first(strokes_extractor(), strokes());
  expect_real_first(unlabeled_extractor(), strokes());
  const Scores s = evaluator_with(unlabeled_extractor(), strokes(), /*assignments=*/{}).evaluate(strokes().train);
  EXPECT_FALSE(s.score || s.fd_logits || s.tvd) << "these scores need labels";
}

TEST(RealData, IsRankedFirstWithAndWithoutLabels) {
  int sets = 0;
  struct Row {
    std::string name, kind;
    int64_t size;  // reduced for speed, as are the number of images and the epochs
  };
  for (const auto& [name, kind, size] : std::vector<Row>{{"mnist", "mnist", 28},
                                                         {"cifar10-part", "cifar10", 16},
                                                         {"celeba-part", "celeba", 16},
                                                         {"chest-xray-64", "idx", 16}}) {
    const std::string path = real_data(name);
    if (path.empty()) continue;
    ++sets;
    const Dataset all = in_memory(read_raw(reader(kind), path, TransformOptions{.size = size}).train);
    std::vector<int32_t> order = index_range(0, static_cast<int32_t>(all.count()));
    HostRandom random(6, RandomStream::kSynthetic);
    random.shuffle(order);
    const auto half = static_cast<std::ptrdiff_t>(std::min<int64_t>(1000, all.count() / 2));
    Generator generator = trained_on(part(all, {order.begin(), order.begin() + half}, false));
    for (const bool labeled : {true, false}) {
      if (labeled && all.classes() == 0) continue;
      SCOPED_TRACE(name + (labeled ? " with labels" : " without labels"));
      const DataSource data{part(all, {order.begin(), order.begin() + half}, labeled),
                            part(all, {order.begin() + half, order.begin() + 2 * half}, labeled)};
      FeatureExtractor extractor = train_extractor(cpu(), data, {.epochs = labeled ? 8 : 2, .batch = 40});
      expect_real_first(extractor, data, &generator);
    }
  }
  if (sets == 0) GTEST_SKIP() << "needs a dataset: no real datasets found; set AGON_DATA";
}

TEST(Evaluation, StandardErrorsMatchResampling) {
  Evaluator e = evaluator({"eval.samples=250"});
  std::map<std::string, std::vector<double>> values, errors;
  for (int32_t set = 0; set < 10; ++set) {
    const Scores s = e.evaluate(blended(part(strokes().train, index_range(250 * set, 250)), 250, 3, 1));
    const nlohmann::json json = s.to_json();
    for (const char* key : {"fd", "ms", "fd_logits", "tvd", "kid", "recall", "density", "coverage"}) {
      values[key].push_back(json[key]);
      errors[key].push_back(json["stderr"][key]);
    }
  }
  for (const auto& [key, list] : values) {
    const auto mean = [](const std::vector<double>& v) { return std::accumulate(v.begin(), v.end(), 0.0) / 10; };
    double squares = 0;
    for (double v : list) squares += (v - mean(list)) * (v - mean(list));
    const double ratio = mean(errors[key]) / std::sqrt(squares / 9);
    EXPECT_GT(ratio, 0.6) << key;
    EXPECT_LT(ratio, 3) << key;  // stderr also covers the real images, which are fixed here
  }
}

TEST(Evaluation, SelectsOnTrainingDataOnly) {
  DataSource other = strokes();
  other.test = part(strokes().train, index_range(0, 600));
  Evaluator a = evaluator(), b = evaluator(kBasicScores, other);
  Generator g = small_generator(1);
  const Scores scores_a = a.evaluate(g, 5, 100), scores_b = b.evaluate(g, 5, 100);
  EXPECT_NE(*scores_a.fd, *scores_b.fd);
  EXPECT_EQ(scores_a.selection_metric(), scores_b.selection_metric());
  EXPECT_EQ(a.train_distance(a.features(g, 5, 100)), b.train_distance(b.features(g, 5, 100)));
  EXPECT_EQ(a.train_distance(a.features(g, 5, 100)), *scores_a.fd_train);
}

TEST(Evaluation, RejectsImagesOfAnotherSize) {
  Evaluator e = evaluator();
  expect_refused({{"size", [&] { e.evaluate(noise({32, 32, 3}, 10)); }, "32x32x3", ErrorCode::kUsage}});
}

TEST(EvaluationOfPoints, CountsModes) {
  const DataSource ring = synthesize("ring", {.count = 2000, .test_count = 500, .seed = 1});
  Evaluator e(cpu(), settings({}), ring);
  EXPECT_EQ(e.extractor(), nullptr);
  const Scores s = e.evaluate(ring.train);
  EXPECT_EQ(*s.modes, 8);
  EXPECT_EQ(*s.modes_total, 8);
  EXPECT_NEAR(*s.high_quality, 1 - std::exp(-4.5), 0.02);  // mass of a 2-D Gaussian within 3 sigma
  EXPECT_FALSE(s.score.has_value());
  EXPECT_NE(s.text().find("modes 8/8"), std::string::npos) << s.text();
}

TEST(EvaluationWithoutScores, ExplainsWhy) {
  Evaluator none(cpu(), settings({"eval.extractor=none"}), strokes());
  Generator g = small_generator(1);
  const Scores s = none.evaluate(g, 1, 1);
  EXPECT_FALSE(s.score.has_value());
  EXPECT_NE(s.note.find("none"), std::string::npos) << s.note;
  EXPECT_EQ(s.to_json()["note"], s.note);
  EXPECT_EQ(s.text(), "");
  EXPECT_FALSE(s.selection_metric().has_value());
}

TEST(Scores, UnreliableOnesAreOmitted) {
  Scores real, damaged, blurs, noise;
  const auto set = [&](std::optional<double> Scores::*score, std::array<double, 4> values) {
    real.*score = values[0];
    damaged.*score = values[1];
    blurs.*score = values[2];
    noise.*score = values[3];
  };
  set(&Scores::fd, {2, 3, 9, 40});
  set(&Scores::score, {2, 1.5, 2.1, 1});     // blurs win
  set(&Scores::tvd, {0.2, 0.19, 0.5, 0.9});  // a tie within the standard error
  set(&Scores::fd_logits, {5, 4, 9, 9});     // damaged images win
  real.standard_error = {{"tvd", 0.01}, {"fd_logits", 0.1}};
  const std::vector<std::string> wrong = find_unreliable(real, damaged, {blurs, noise});
  EXPECT_EQ(wrong, (std::vector<std::string>{"ms", "fd_logits"}));
  real.mark_unreliable(wrong);
  EXPECT_EQ(real.to_json(), nlohmann::json::parse(R"({"fd": 2, "tvd": 0.2, "stderr": {"tvd": 0.01},
      "unreliable": ["ms", "fd_logits"], "samples": 0, "split": ""})"));
  EXPECT_EQ(real.complete_json()["ms"], 2);
  EXPECT_NE(real.caveat().find("ms, fd_logits"), std::string::npos) << real.caveat();
}

TEST(Scores, AsJsonAndText) {
  Scores s;
  s.fd = 40.25;
  s.score = 8.914;
  s.fd_logits = 4.25;
  s.tvd = 0.125;
  s.samples = 500;
  s.real_samples = 400;
  s.split = "test";
  s.extractor = "mnist";
  s.extractor_hash = "00ff";
  s.extractor_accuracy = 0.992;
  EXPECT_EQ(s.to_json(), nlohmann::json::parse(R"({"fd": 40.25, "ms": 8.914, "fd_logits": 4.25, "tvd": 0.125,
      "samples": 500, "real_samples": 400, "split": "test", "extractor": "mnist", "extractor_hash": "00ff", "extractor_accuracy": 0.992})"));
  EXPECT_EQ(s.text(), "FD 40.2  MS 8.91");
  s.standard_error["fd"] = 1.52;
  EXPECT_EQ(s.text(), "FD 40.2 ± 1.5  MS 8.91");
  s.score_name = "is";
  EXPECT_EQ(s.to_json()["is"], 8.914);
  EXPECT_FALSE(s.to_json().contains("ms"));
}

TEST(Scores, NameTheirFeatures) {
  Scores s;
  s.describe(random_extractor(cpu(), {16, 16, 1}));
  EXPECT_EQ(s.text(), "") << "there are no scores to name them for";
  s.fd = 15.7;
  EXPECT_EQ(s.text(), "FD 15.7 (untrained CNN)");
  EXPECT_EQ(s.to_json()["features"], "untrained CNN");
}

TEST(RealMnist, IsClassifiedAndScoresWell) {
  const std::string path = real_data("mnist");
  if (path.empty()) GTEST_SKIP() << "needs a dataset: MNIST not found; set AGON_DATA";
  const DataSource mnist = load_data(path, 1);
  Evaluator e(cpu(), settings({}), mnist,
              [](const ExtractorProgress&) { FAIL() << "the MNIST feature extractor must not be retrained"; });
  ASSERT_NE(e.extractor(), nullptr);
  EXPECT_GE(e.extractor()->card().accuracy, 0.99);
  EXPECT_EQ(e.extractor()->card().tested, 10'000);

  const Scores real = e.evaluate(mnist.train), bad = e.evaluate(noise({28, 28, 1}, 500));
  EXPECT_GT(*real.score, 9.5);
  EXPECT_LT(*real.tvd, 0.1);
  EXPECT_LT(*bad.score, 4.0);
  EXPECT_GT(*bad.fd, 20 * *real.fd);
}

}  // namespace evaluation_test
}  // namespace agon
