#include "datasets/annotations.h"

#include <gtest/gtest.h>

#include <nlohmann/json.hpp>

#include "kernels/error.h"

namespace agon {
namespace annotations_test {

/// Returns 300 samples in two classes. `a` and `b` exclude each other, `b` means 20 more years, and one sample is
/// unique.
AnnotationInfo example() {
  Annotations annotations{.mask_values = {0, 1, 4}, .attribute_names = {"a", "b", "age", "unique"}};
  std::vector<int32_t> labels;
  for (int i = 0; i < 300; ++i) {
    const bool b = i % 3 == 0;
    labels.push_back(b && i % 2);
    annotations.attributes.insert(annotations.attributes.end(),
                                  {1.f * !b, 1.f * b, 40.f + 20 * b + i % 5, 1.f * (i == 7)});
  }
  return AnnotationInfo::of(annotations, labels);
}

TEST(AnnotationInfo, DrawsAttributesAsTheyOccurTogether) {
  const AnnotationInfo info = example();
  double b = 0, age_with_b = 0, b_in_class_1 = 0;
  constexpr uint32_t kDraws = 3000;
  for (uint32_t i = 0; i < kDraws; ++i) {
    const HostRandom random(1, RandomStream::kSampling, i);
    b += info.draw(-1, {}, random)[1] / kDraws;
    b_in_class_1 += info.draw(1, {}, random)[1] / kDraws;
    age_with_b += info.draw(-1, {{1, 1}}, random)[2] / kDraws;
    const std::vector<float> unseen = info.draw(1, {{0, 1}, {1, 1}, {2, 99}}, random);
    ASSERT_EQ(std::vector(unseen.begin(), unseen.begin() + 3), (std::vector<float>{1, 1, 99}));
  }
  EXPECT_NEAR(b, 1. / 3, 0.03);
  EXPECT_NEAR(b_in_class_1, 1, 1e-3);
  EXPECT_NEAR(age_with_b, 62, 0.3);
}

TEST(AnnotationInfo, HoldsNoRareCombination) {
  for (const AnnotationInfo::Component& component : example().components) EXPECT_LT(component.means[3], 0.01);
}

TEST(AnnotationInfo, ReadsItsJsonAndRefusesAnyOther) {
  const AnnotationInfo info = example();
  EXPECT_EQ(AnnotationInfo::from_json(info.to_json(), "a file"), info);
  const std::vector<std::pair<const char*, nlohmann::json>> edits = {{"/mask_values/0", 1},
                                                                     {"/mask_values/2", 1},
                                                                     {"/mask_values/2", 256},
                                                                     {"/attributes/1/name", "a"},
                                                                     {"/attributes/2/high", -1e9},
                                                                     {"/attributes/2/deviation", -1},
                                                                     {"/components/0/count", 0},
                                                                     {"/components/0/label", -1},
                                                                     {"/components/0/means", {1}},
                                                                     {"/components/0/means/2", 1e300},
                                                                     {"/components", nlohmann::json::array()}};
  for (const auto& [pointer, value] : edits) {
    nlohmann::json json = nlohmann::json::parse(info.to_json());
    json[nlohmann::json::json_pointer(pointer)] = value;
    EXPECT_THROW(AnnotationInfo::from_json(json.dump(), "a file"), Error) << pointer;
  }
}

}  // namespace annotations_test
}  // namespace agon
