// Tests the audit on `strokes`, with sets of samples whose verdict is known.
#include "tools/audit/audit.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <nlohmann/json.hpp>

#include "algorithms/metrics/classifier.h"
#include "datasets/raw_split.h"
#include "datasets/synthetic/synthetic.h"
#include "tests/support/refused.h"
#include "tools/audit/downscale.h"

namespace agon {
namespace audit_test {

constexpr int64_t kSide = 28, kArea = kSide * kSide;

const std::shared_ptr<Device>& cpu() {
  static const std::shared_ptr<Device> device = open_device("cpu", 1);
  return device;
}
Dataset strokes(int64_t first, int64_t count) { return synthetic_set("strokes").items(1, first, count); }
const Dataset& train() {
  static const Dataset data = strokes(0, 1500);
  return data;
}
const Dataset& held_out() {
  static const Dataset data = strokes(1500, 500);
  return data;
}
const Dataset& fresh() {
  static const Dataset data = strokes(2000, 500);
  return data;
}

double pixel(const Dataset& data, int64_t image, int64_t p) { return data.images()[image * kArea + p]; }

/// Builds `count` images [C, H, W] from a function of the image and the position in it.
Dataset make_images(int64_t count, const std::function<double(int64_t i, int64_t p)>& value,
                    std::vector<int32_t> labels = {}, std::vector<std::string> names = {},
                    Shape shape = {kSide, kSide, 1}) {
  return in_memory(RawSplit{.name = "images",
                            .count = count,
                            .channels = shape.channels,
                            .height = shape.height,
                            .width = shape.width,
                            .labels = std::move(labels),
                            .class_names = std::move(names),
                            .image = [&](int64_t i, uint8_t* to) {
                              for (int64_t p = 0; p < shape.size(); ++p)
                                to[p] = static_cast<uint8_t>(std::clamp(value(i, p), 0., 255.));
                            }});
}
Dataset relabeled(const Dataset& data, std::vector<int32_t> labels, std::vector<std::string> names = {}) {
  return make_images(
      data.count(), [&](int64_t i, int64_t p) { return pixel(data, i, p); }, std::move(labels), std::move(names));
}
double noise(int64_t i, int64_t p) { return HostRandom(i, RandomStream::kNoise, 0, p).normal(); }
double noisy_copy(int64_t i, int64_t p) { return pixel(train(), i, p) + 10 * noise(i, p); }

/// Compares `samples` with the start of train() and held_out() by default, since every real image costs a search.
Memorization check(const Dataset& samples, const Dataset& real = strokes(0, 600),
                   const std::optional<Dataset>& test = strokes(1500, 200)) {
  return measure_memorization(cpu(), samples, samples.count(), real, test);
}

TEST(Proportion, EqualsSciPysWilsonInterval) {
  const Proportion p = Proportion::of(17, 20);  // binomtest(17, 20).proportion_ci(method="wilson")
  EXPECT_NEAR(p.low, 0.63958, 1e-5);
  EXPECT_NEAR(p.high, 0.94763, 1e-5);
}

TEST(Roc, EqualsScikitLearnWithTiesAndWeights) {
  std::vector<float> positives, negatives;
  std::vector<double> weights;
  for (int i = 0; i < 300; ++i) positives.push_back(static_cast<float>(i * 37 % 101 + i % 7 * 9));
  for (int j = 0; j < 1000; ++j) {
    negatives.push_back(static_cast<float>(j * 53 % 89 + j % 11 * 4));
    weights.push_back(1 + j % 3);
  }
  const Roc roc = compute_roc(positives, negatives, weights);
  EXPECT_NEAR(roc.auc.value, 0.607480407, 1e-9);  // roc_auc_score()
  EXPECT_NEAR(roc.tpr.value, 0.103333333, 1e-9);  // roc_curve()
  EXPECT_NEAR(roc.auc.low, 0.568, 0.003);         // scipy.stats.bootstrap()
  EXPECT_NEAR(roc.auc.high, 0.644, 0.003);
  const Proportion of_ten = compute_roc(positives, negatives, weights, 10).auc;
  EXPECT_NEAR((of_ten.high - of_ten.low) / (roc.auc.high - roc.auc.low), 2.807 / 1.960, 0.01);
}

TEST(Roc, IntervalsCoverTheTrueValues) {
  // For N(1, 1) against N(0, 1), the AUC is Phi(1 / sqrt(2)) and the TPR is Phi(1 - 2.326).
  HostRandom random(1, RandomStream::kNoise);
  int auc_misses = 0, tpr_misses = 0;
  for (int trial = 0; trial < 400; ++trial) {
    std::vector<float> positives(200), negatives(600);
    for (float& score : positives) score = static_cast<float>(random.normal() + 1);
    for (float& score : negatives) score = static_cast<float>(random.normal());
    const auto [auc, tpr] = compute_roc(positives, negatives, std::vector<double>(600, 1));
    auc_misses += auc.low > 0.7602 || auc.high < 0.7602;
    tpr_misses += tpr.low > 0.0924 || tpr.high < 0.0924;
  }
  EXPECT_NEAR(auc_misses, 20, 12);
  EXPECT_LE(tpr_misses, 20);
}

TEST(Roc, RepeatingTheScoresOfAGroupDoesNotNarrowTheInterval) {
  HostRandom random(1, RandomStream::kNoise);
  std::vector<float> scores(60), repeated;
  std::vector<int32_t> groups;
  for (float& score : scores) score = static_cast<float>(random.normal());
  for (int32_t i = 0; i < 600; ++i) repeated.push_back(scores[i / 10]);
  for (int32_t i = 0; i < 300; ++i) groups.push_back(i / 10);
  const Roc once = compute_roc(std::span(scores).first(30), std::span(scores).last(30), std::vector<double>(30, 1));
  const Roc grouped = compute_roc(std::span(repeated).first(300), std::span(repeated).last(300),
                                  std::vector<double>(300, 1), 1, {groups, groups});
  EXPECT_NEAR(grouped.auc.low, once.auc.low, 1e-6);
  EXPECT_NEAR(grouped.auc.high, once.auc.high, 1e-6);
}

TEST(Roc, FewSeparatedScoresGiveNoCertainty) {
  const Roc roc = compute_roc(std::vector<float>(10, 1), std::vector<float>(20, 0), std::vector<double>(20, 1));
  EXPECT_NEAR(roc.auc.value, 1, 1e-12);
  EXPECT_NEAR(roc.auc.low, Proportion::of(10, 10).low, 1e-6);
  EXPECT_EQ(roc.tpr.low, 0);
}

TEST(Downscaler, AveragesBlocksAndReplicatesEdges) {
  const Dataset image = make_images(1, [](int64_t, int64_t p) { return 10. * p; }, {}, {}, {2, 5, 1});
  const Downscaler downscaler(image, 3);
  std::vector<uint8_t> result(downscaler.size());
  downscaler.apply(image.images(), result.data());
  EXPECT_EQ(result, (std::vector<uint8_t>{5, 25, 40, 55, 75, 90}));
  downscaler.apply(image.images(), result.data(), 1, -1);
  EXPECT_EQ(result, (std::vector<uint8_t>{50, 65, 85, 50, 65, 85}));
}

TEST(Memorization, FlagsAlteredCopiesAndFindsTheirOriginals) {
  // Uses all of train(), so that the search skips some cells of its index.
  const std::pair<const char*, std::function<double(int64_t, int64_t)>> cases[] = {
      {"noise", noisy_copy},
      {"brightness", [](int64_t i, int64_t p) { return 30 + 0.8 * pixel(train(), i, p); }},
      {"shift", [](int64_t i, int64_t p) { return pixel(train(), i, (p + 1) % kArea); }}};
  for (const auto& [name, value] : cases) {
    SCOPED_TRACE(name);
    const auto every_fifth = [&alter = value](int64_t i, int64_t p) { return alter(i * 1499 / 299, p); };
    const Memorization found = check(make_images(300, every_fifth), train());
    EXPECT_EQ(found.verdict(), Verdict::kFail);
    EXPECT_GT(found.copies.value, 0.97);
    EXPECT_EQ(found.matches.front().index, 0);
    EXPECT_EQ(found.matches.back().index, 1499);
  }
}

TEST(Memorization, FlagsFivePercentOfCopies) {
  const Dataset samples =
      make_images(500, [](int64_t i, int64_t p) { return i % 20 ? pixel(fresh(), i, p) : noisy_copy(i, p); });
  const Memorization found = check(samples);
  EXPECT_EQ(found.verdict(), Verdict::kFail);
  EXPECT_NEAR(found.copies.value, 0.06, 0.02);
  EXPECT_EQ(check(samples, strokes(0, 600), std::nullopt).verdict(), Verdict::kFail) << "without held-out images";
}

TEST(Memorization, PassesRealImagesAndBlurryOnes) {
  const Dataset blurry = make_images(500, [](int64_t i, int64_t p) {  // the mean of eight images of a class
    double sum = 0;
    for (int64_t j = i, found = 0; found < 8; ++j)
      if (train().labels()[j] == train().labels()[i]) {
        sum += pixel(train(), j, p);
        ++found;
      }
    return sum / 8;
  });
  for (const Dataset* samples : {&held_out(), &fresh(), &blurry}) {
    SCOPED_TRACE(samples == &blurry ? "blurry" : "real");
    const Memorization found = check(*samples, strokes(0, 600), held_out());
    EXPECT_EQ(found.verdict(), Verdict::kPass);
    EXPECT_LT(found.copies.value, 0.03);
    EXPECT_NEAR(found.expected.value, 0.01, 0.002);
  }
}

TEST(Memorization, NearDuplicatesCountOnlyAboveTheRealRate) {
  const auto verdict = [](int64_t near, int64_t samples, int64_t real, int64_t exact = 0) {
    return Memorization{.matches = std::vector<Match>(samples),
                        .exact_copies = exact,
                        .near_duplicates = near,
                        .held_out = 2000,
                        .held_out_duplicates = real,
                        .real_duplicates = real}
        .verdict();
  };
  EXPECT_EQ(verdict(1, 5000, 9), Verdict::kPass);
  EXPECT_EQ(verdict(6, 1000, 9), Verdict::kPass);
  EXPECT_EQ(verdict(11, 1000, 9), Verdict::kReview);
  EXPECT_EQ(verdict(20, 1000, 9), Verdict::kFail);
  EXPECT_EQ(verdict(1, 5000, 0), Verdict::kReview);
  EXPECT_EQ(verdict(1, 5000, 9, /*exact=*/1), Verdict::kFail);
}

TEST(Memorization, FailsFrequentNearDuplicatesHoweverFewTheRealImagesAre) {
  for (const int64_t real : {3, 16, 100, 400, 2000}) {
    const auto verdict = [&](int64_t near) {
      return Memorization{.matches = std::vector<Match>(2000), .near_duplicates = near, .leave_one_out = real}
          .verdict();
    };
    EXPECT_EQ(verdict(40), Verdict::kFail) << real;
    EXPECT_EQ(verdict(2), Verdict::kReview) << real;
  }
}

TEST(Memorization, FindsTheRealRateInTheTrainingImagesIfTheHeldOutOnesShowNone) {
  // Images of noise, of which the first `twins` nearly equal others of seed 1.
  const auto noise = [](uint64_t seed, int64_t count, int64_t twins) {
    return make_images(count, [=](int64_t i, int64_t p) {
      const bool is_twin = i < twins;
      HostRandom random(is_twin ? 1 : seed, RandomStream::kSynthetic, is_twin ? 200 - 10 * seed - i : i, p);
      return static_cast<double>(random.randint(250) + is_twin * (p % 3));
    });
  };
  const Memorization found = check(noise(2, 200, 1), noise(1, 200, 3), noise(3, 2000, 0));
  EXPECT_EQ(found.near_duplicates, 1);
  EXPECT_EQ(found.held_out_duplicates, 0);
  EXPECT_EQ(found.real_duplicates, 6);
  EXPECT_EQ(found.verdict(), Verdict::kPass);
}

TEST(Memorization, CopesWithDuplicatesInTheRealData) {
  // Every training image occurs 15 times, and a tenth of the held-out images are training images.
  const Dataset repeated = make_images(1500, [](int64_t i, int64_t p) { return pixel(train(), i % 100, p); });
  const Dataset leaky =
      make_images(500, [](int64_t i, int64_t p) { return pixel(i < 50 ? train() : held_out(), i, p); });
  const Memorization copies = check(make_images(100, noisy_copy), repeated, leaky);
  EXPECT_EQ(copies.verdict(), Verdict::kFail);
  EXPECT_GT(copies.copies.value, 0.97);
  EXPECT_EQ(copies.train_duplicates, 1400);
  EXPECT_NEAR(copies.held_out_duplicates, 52, 2);  // a few strokes are alike by chance
  const Memorization hidden = check(leaky, repeated, leaky);
  EXPECT_EQ(hidden.verdict(), Verdict::kFail);
}

/// So few real images cannot show that near-duplicates are significant, so only exact copies fail.
TEST(Memorization, WorksWithTwentyImages) {
  const Dataset few = strokes(0, 18), test = strokes(18, 2);
  const Memorization clean = check(fresh(), few, test);
  EXPECT_NE(clean.verdict(), Verdict::kFail);
  const auto some_copies = [](int64_t i, int64_t p) { return i < 25 ? noisy_copy(i % 18, p) : pixel(fresh(), i, p); };
  const Memorization copied = check(make_images(500, some_copies), few, test);
  EXPECT_NE(copied.verdict(), Verdict::kPass);
  EXPECT_GE(copied.near_duplicates, clean.near_duplicates + 20);
  EXPECT_EQ(check(few, few, test).verdict(), Verdict::kFail);
}

TEST(Utility, BalancedAccuracySkipsClassesWithoutTestImages) {
  const Accuracy accuracy = accuracy_of({0, 0, 0, 0}, {0, 0, 0, 2}, 3);
  EXPECT_EQ(accuracy.overall.value, 0.75);
  EXPECT_EQ(accuracy.balanced.value, 0.5);
  EXPECT_FALSE(accuracy.by_class[1]);
  EXPECT_EQ(accuracy.by_class[2]->value, 0);
}

TEST(Utility, ShuffledLabelsGiveChanceAndWorkersKnowOnlyTheirClasses) {
  std::vector<int32_t> labels = fresh().labels();
  HostRandom(1, RandomStream::kLabels).shuffle(labels);
  Partition workers{.shards = {{}, {}, {}}};  // classes 0; 1 and 2; 3 to 9
  for (int32_t i = 0; i < train().count(); ++i) workers.shards[std::min(2, (train().labels()[i] + 1) / 2)].push_back(i);
  const Utility utility = measure_utility(cpu(), relabeled(fresh(), labels), train(), held_out(), workers,
                                          {.steps = 120, .max_workers = 1});
  EXPECT_GT(utility.real.overall.value, 0.7);
  EXPECT_LT(utility.synthetic->overall.value, 0.2);
  ASSERT_EQ(utility.alone.size(), 2u) << "the worker with one class, and the largest";
  EXPECT_EQ(utility.alone[0].accuracy.balanced.value, 0.1);
  EXPECT_EQ(utility.alone[1].worker, 2);
  EXPECT_GT(utility.alone[1].accuracy.overall.value, 0.5);
  EXPECT_EQ(utility.alone[1].accuracy.by_class[1]->value, 0);
}

TEST(Benefit, InterpolatesTheLearningCurveAndNamesItsEnds) {
  const auto worth = [](double score) {
    const Benefit benefit{.samples = {{score}, {1}}, .learning_curve = {{6400, {0.9}}, {1600, {0.8}}, {100, {0.4}}}};
    return fmt::format("{} {}", benefit.worth().relation, benefit.worth().images);
  };
  EXPECT_EQ(worth(0.95), "more than 6400");
  EXPECT_EQ(worth(0.85), "about 3200");
  EXPECT_EQ(worth(0.5), "about 200");
  EXPECT_EQ(worth(0.45), "about 140");
  EXPECT_EQ(worth(0.3), "fewer than 100");
}

TEST(Audit, PrefersSoftLabelsAndMatchesThemByName) {
  DatasetContents samples = fresh().contents();
  samples.class_names = {"other"};
  for (int64_t c = 9; c >= 0; --c) samples.class_names.push_back(train().class_name(c));
  samples.labels.assign(samples.count, 1);
  for (const int32_t label : fresh().labels())
    for (int32_t k = 0; k <= 10; ++k) samples.annotations.soft_labels.push_back(k == 0 || k == 10 - label ? 0.5f : 0);
  const Audit audit =
      audit_samples(cpu(), Dataset(samples), {strokes(0, 800), held_out()}, {.utility = {.steps = 120}});
  EXPECT_GT(audit.utility->synthetic->overall.value, 0.7);
  EXPECT_FALSE(audit.soft_label_attack.value().flagged()) << "the samples are other images";
  const std::vector<Benefit::CurvePoint>& curve = audit.utility->benefit->learning_curve;
  ASSERT_EQ(curve.size(), 4u);
  EXPECT_EQ(curve.back().images, 100);
  EXPECT_LT(curve.back().score.value, curve.front().score.value);
}

TEST(Audit, MatchesClassesByName) {
  std::vector<int32_t> labels;
  std::vector<std::string> names{"other"};
  for (const int32_t label : fresh().labels()) labels.push_back(10 - label);
  for (int64_t c = 9; c >= 0; --c) names.push_back(train().class_name(c));
  labels[0] = 0;
  const Audit audit = audit_samples(cpu(), relabeled(fresh(), labels, names), {strokes(0, 800), held_out()},
                                    {.utility = {.steps = 120}});
  EXPECT_GT(audit.utility->synthetic->overall.value, 0.7);
  ASSERT_EQ(audit.notes.size(), 1u);
  EXPECT_EQ(audit.notes[0].rfind("1 samples of classes that the real data lack", 0), 0u);
}

TEST(Audit, SaysWhyThereIsNoUtility) {
  const Dataset few = strokes(0, 10), real = strokes(0, 100), unlabeled = relabeled(real, {});
  const std::tuple<Dataset, Dataset, const char*> cases[] = {{real, unlabeled, "no labels"},
                                                             {real, relabeled(real, std::vector(100, 0)), "one class"},
                                                             {unlabeled, real, "samples have no class labels"},
                                                             {real, few, "no held-out images"}};
  for (const auto& [samples, data, says] : cases) {
    const nlohmann::json json = audit_samples(cpu(), samples, {data}, {.utility = {.steps = 10}}).to_json();
    EXPECT_TRUE(json["utility"]["synthetic"].is_null());
    EXPECT_NE(json["utility"]["note"].get<std::string>().find(says), std::string::npos) << json["utility"]["note"];
    EXPECT_EQ(json["memorization"]["verdict"], "fail");
  }
}

TEST(Audit, HandlesAnyShapeAndManyClassesOnAnyNumberOfThreads) {
  for (const Shape shape : {Shape{8, 8, 1}, Shape{9, 255, 2}}) {
    const auto random = [&](int64_t first, int64_t count) {
      return make_images(
          count, [&](int64_t i, int64_t p) { return 128 + 40 * noise(first + i, p); }, index_range(1000 - count, count),
          {}, shape);
    };
    const AuditData data{random(0, 60), random(100, 20)};
    const AuditOptions options{.utility = {.steps = 10}};
    const Audit audit = audit_samples(cpu(), random(0, 30), data, options);
    EXPECT_EQ(audit.classes.size(), 1000u);
    EXPECT_LE(audit.samples.width(), 64);
    EXPECT_EQ(audit.memorization.copies.value, 1);
    EXPECT_EQ(audit.to_json(), audit_samples(open_device("cpu", 2), random(0, 30), data, options).to_json());
  }
}

TEST(Audit, PassesNothingAmongVideoFrames) {
  // A slow pan over a smooth scene.
  const auto frames = [](int64_t count, double first, double step, double deviation) {
    return make_images(count, [=](int64_t i, int64_t p) {
      const double x = first + step * static_cast<double>(i) + static_cast<double>(p % kSide), y = p / kSide;
      return 128 + 50 * std::sin(x / 3.1 + y / 5) + 50 * std::sin(x / 7.3 - y * y / 90) + deviation * noise(i, p);
    });
  };
  const Dataset video = frames(100, 0, 0.125, 0);
  const Audit of_copies = audit_samples(cpu(), frames(100, 0, 0.125, 8), {video});
  const Audit of_others = audit_samples(cpu(), strokes(0, 100), {video, frames(50, 0.06, 0.25, 0)});
  EXPECT_EQ(of_copies.verdict, Verdict::kReview);
  EXPECT_EQ(of_copies.to_json()["not_measured"], nlohmann::json({"utility", "memorization", "membership"}));
  EXPECT_EQ(of_others.verdict, Verdict::kReview);
  EXPECT_EQ(of_others.to_json()["not_measured"], nlohmann::json({"utility", "memorization"}));
  EXPECT_TRUE(of_others.sample_attack.value().inconclusive());
  EXPECT_NE(of_others.membership_note.find("near copies"), std::string::npos);
  EXPECT_TRUE(check(video, video, std::nullopt).is_measured()) << "exact copies are still found";
}

TEST(Memorization, TwinsHideNoCopiesButClipsDo) {
  const auto in_sets = [](int64_t size) {
    return make_images(400, [=](int64_t i, int64_t p) { return pixel(train(), i / size, p) + 3 * noise(i + 1000, p); });
  };
  const Memorization of_new = check(strokes(2000, 100), in_sets(2));
  EXPECT_FALSE(of_new.is_blind);
  EXPECT_EQ(of_new.verdict(), Verdict::kPass);
  EXPECT_EQ(check(make_images(100, noisy_copy), in_sets(2)).verdict(), Verdict::kFail);
  EXPECT_NE(check(make_images(40, noisy_copy), in_sets(10)).verdict(), Verdict::kPass);
  EXPECT_TRUE(check(strokes(2000, 100), in_sets(10)).is_blind);
}

TEST(Memorization, FindsCopiesOfFlippedTrainingImages) {
  const Dataset flipped = make_images(
      600, [](int64_t i, int64_t p) { return pixel(train(), i / 2, i % 2 ? p + kSide - 1 - p % kSide * 2 : p); });
  EXPECT_EQ(check(make_images(100, noisy_copy), flipped, std::nullopt).verdict(), Verdict::kFail);
  EXPECT_FALSE(check(strokes(2000, 100), flipped, std::nullopt).is_blind);
}

TEST(Audit, MeasuresNoMembershipIfTheTrainingImagesAreNotRecorded) {
  const AuditData data{.train = strokes(0, 200), .test = held_out(), .unknown = "Unknown.", .incomplete = "Unknown."};
  const AuditOptions options{.utility = {.steps = 10}};
  EXPECT_FALSE(audit_samples(cpu(), make_images(200, noisy_copy), data, options).sample_attack);
}

TEST(Audit, RefusesBadInputs) {
  const Dataset small = make_images(5, noise, {}, {}, {8, 8, 1}), ring = synthesize("ring", {.count = 50}).train;
  expect_refused({{"shape", [&] { audit_samples(cpu(), small, {train()}); }, "got 8x8x1", ErrorCode::kUsage},
                  {"points", [&] { audit_samples(cpu(), ring, {ring}); }, "2D points", ErrorCode::kUsage},
                  {"two images", [&] { audit_samples(cpu(), fresh(), {strokes(0, 2)}); }, "at least 3 different"}});
}

}  // namespace audit_test
}  // namespace agon
