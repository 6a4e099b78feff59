// The check at the end of a run, on planted failures.
#include "algorithms/metrics/diagnosis.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <functional>
#include <numeric>

namespace agon {
namespace diagnosis_test {

constexpr int64_t kCount = 256, kSize = 8, kPixels = kSize * kSize;

/// Describes one image: random gray blocks.
struct Look {
  bool is_fixed = false;  ///< always the same blocks
  bool is_framed = false;
  double contrast = 30;
  double color_noise = 0;
  double level = 128;
};

/// Returns RGB images in two alternating classes.
Dataset images(uint64_t seed, const std::function<Look(int64_t index)>& look_of) {
  const auto pixels = std::make_shared<std::vector<uint8_t>>(kCount * 3 * kPixels);
  std::vector<int32_t> labels;
  for (int64_t i = 0; i < kCount; ++i) {
    const Look look = look_of(i);
    HostRandom random(seed, RandomStream::kSampling, look.is_fixed ? 0 : i);
    for (int64_t p = 0; p < kPixels; ++p) {
      const double gray = look.level + (look.is_framed && p % kSize % 6 < 2 ? 0 : look.contrast * random.normal());
      for (int64_t c = 0; c < 3; ++c)
        (*pixels)[(i * 3 + c) * kPixels + p] = std::clamp(gray + look.color_noise * random.normal(), 0., 255.);
    }
    labels.push_back(i % 2);
  }
  return Dataset({.count = kCount,
                  .channels = 3,
                  .height = kSize,
                  .width = kSize,
                  .images = pixels->data(),
                  .labels = labels,
                  .storage = pixels});
}

std::vector<int32_t> first_indices(int64_t count) {
  std::vector<int32_t> indices(count);
  std::iota(indices.begin(), indices.end(), 0);
  return indices;
}

TEST(Diagnosis, NamesThePlantedFailure) {
  const Look plain, framed{.is_framed = true};
  const struct {
    std::vector<Look> sites;
    std::function<Look(int64_t)> samples;
    std::string expected;
  } cases[] = {
      {{plain}, [&](int64_t) { return plain; }, ""},
      {{plain}, [](int64_t) { return Look{.contrast = 18}; }, ""},
      {{plain, framed}, [](int64_t i) { return Look{.is_framed = i % 5 == 0}; }, ""},
      {{plain}, [](int64_t i) { return Look{.is_fixed = i % 2 == 1}; }, "collapsed: its samples of the class \"dog\""},
      {{plain}, [](int64_t) { return Look{.color_noise = 10}; }, "far from the data"},
      {{plain}, [&](int64_t) { return framed; }, "lack most of the data's variety"},
      {{plain, framed}, [&](int64_t) { return plain; }, "look of the images of site 1;"},
      {{plain, framed}, [&](int64_t) { return framed; }, "look of the images of site 0;"},
  };
  for (const auto& [looks, look_of, expected] : cases) {
    const Dataset samples = images(1, look_of);
    const double share = 1. / looks.size();
    std::vector<DiagnosedSite> sites;
    for (const Look& look : looks) {
      const Dataset real = images(2 + sites.size(), [&](int64_t) { return look; });
      sites.push_back({std::to_string(sites.size()), share, real.class_counts(),
                       inspect_site({samples, samples}, nullptr, real, {}, share)});
    }
    const std::string found = diagnose_generator(sites, {{.classes = 2, .class_names = {"cat", "dog"}}}).text;
    EXPECT_TRUE(expected.empty() ? found.empty() : found.find(expected) != std::string::npos)
        << expected << " / " << found;
  }
}

TEST(Diagnosis, TinySitesDecideNothing) {
  const Dataset samples = images(1, [](int64_t) { return Look{.color_noise = 10}; });
  const Dataset real = images(2, [](int64_t) { return Look(); });
  for (const int64_t count : {1, 3, 31})
    EXPECT_EQ(inspect_site({samples, samples}, nullptr, real, first_indices(count), 1).near_samples, -1);
  const DiagnosedSite large{"large", 0.97, {970, 0}, {.near_samples = 90, .distance = 10}};
  EXPECT_EQ(diagnose_generator({large, {"small", 0.03, {20, 10}, {.collapsed_class = 0, .near_samples = 0}}},
                               {{.classes = 2}})
                .kind,
            Diagnosis::kNone);
  EXPECT_EQ(diagnose_generator({large, {"small", 0.03, {20, 10}, {.collapsed_class = 1}}}, {{.classes = 2}}).kind,
            Diagnosis::kCollapsed);
}

TEST(Diagnosis, FindsAMissingKindOfImage) {
  const auto with_bright = [](uint64_t seed, int every) {
    return images(seed, [=](int64_t i) { return Look{.level = i % every == 1 ? 200. : 128.}; });
  };
  for (const int every : {5, 11, 1000}) {
    const Dataset samples = with_bright(1, every), real = with_bright(2, 5);
    const std::string text =
        diagnose_generator({{"", 1, real.class_counts(), inspect_site({samples, samples}, nullptr, real, {}, 1)}},
                           {{.classes = 2}})
            .text;
    EXPECT_EQ(text.find("that hardly any sample has") != text.npos, every == 1000) << text;
  }
}

TEST(Diagnosis, ComparesTheAreasOfMasks) {
  const Dataset samples = images(1, [](int64_t) { return Look(); });
  DatasetContents contents = samples.contents();
  contents.annotations = {std::make_shared<SampleBuffer>(kCount * kPixels), {0, 1}};
  for (int64_t p = 0; p < kCount * kPixels; p += 3) (*contents.annotations.masks)[p] = 1;
  const SupervisedTask task{{kSize, kSize, 3}, 0, 1};
  const auto network = task.network("teacher");
  for (const float weight : {0.f, 0.01f}) {  // The teacher marks nothing, or everything.
    Teacher teacher(open_device("cpu", 1), task,
                    {std::vector<float>(network->parameters(), weight), std::vector<float>(network->state(), 1)});
    EXPECT_EQ(inspect_site({samples, samples}, &teacher, Dataset(contents), {}, 1).mask_area, weight > 0 ? 100 : 0);
  }
  const auto diagnose = [](int32_t area) {
    return diagnose_generator({{"a", 0.5, {}, {.mask_area = area}}, {"b", 0.5}}, {}).text;
  };
  EXPECT_NE(diagnose(30).find("only 30% of its real area"), std::string::npos);
  EXPECT_EQ(diagnose(60), "");
}

TEST(Diagnosis, DoesNotTestMasksOnImagesWithoutAny) {  // A test split may have labels, but no masks.
  const Dataset samples = images(1, [](int64_t) { return Look(); });
  const SupervisedTask task{{kSize, kSize, 3}, 2, 1};
  const auto network = task.network("teacher");
  Teacher teacher(open_device("cpu", 1), task,
                  {std::vector<float>(network->parameters()), std::vector<float>(network->state())});
  const SiteReport report = inspect_site({samples, samples}, &teacher, samples, {}, 1);
  EXPECT_GE(report.class_recall, 0);
  EXPECT_EQ(report.foreground_recall, -1);
  EXPECT_EQ(report.mask_area, -1);
}

TEST(Diagnosis, GuessingDependsOnTheClassesOfTheSites) {
  const auto diagnose = [](int32_t recall) {  // Always naming class 0 gets 50% at both sites.
    return diagnose_teacher(
        {{"a", 0.5, {9, 1, 0}, {.class_recall = recall}}, {"b", 0.5, {9, 0, 1}, {.class_recall = recall}}});
  };
  EXPECT_NE(diagnose(50).find("50%, and guessing 50%"), std::string::npos) << diagnose(50);
  EXPECT_EQ(diagnose(60), "");
}

TEST(Diagnosis, MeasuresATeacherThatPredictsNothing) {
  const Dataset samples = images(1, [](int64_t) { return Look(); });
  const auto diagnose = [&](SupervisedTask task, int64_t foreground_pixels) {
    const auto network = task.network("teacher");
    Teacher teacher(open_device("cpu", 1), task,
                    {std::vector<float>(network->parameters()), std::vector<float>(network->state())});
    DatasetContents contents = samples.contents();
    contents.annotations = {std::make_shared<SampleBuffer>(kCount * kPixels), {0, 1}};
    std::fill_n(contents.annotations.masks->begin(), foreground_pixels, 1);
    const Dataset real(contents);
    return diagnose_teacher({{"", 1, real.class_counts(), inspect_site({samples, samples}, &teacher, real, {}, 1)}});
  };
  const Shape shape{kSize, kSize, 3};
  EXPECT_TRUE(diagnose({shape, 2, 0}, 0).starts_with("the teacher is hardly better than guessing"));
  EXPECT_TRUE(diagnose({shape, 0, 1}, 5).starts_with("the teacher marks almost nothing"));  // in one image of all
  EXPECT_TRUE(diagnose({shape, 0, 1}, 0).starts_with("all masks are empty"));
  EXPECT_TRUE(diagnose({shape, 0, 1}, kCount * kPixels).starts_with("all masks are full"));
}

}  // namespace diagnosis_test
}  // namespace agon
