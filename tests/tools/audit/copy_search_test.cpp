// Tests that altered copies are found, and that a few copies among many samples decide the verdict.
#include <gtest/gtest.h>

#include <cmath>
#include <numbers>

#include "datasets/raw_split.h"
#include "engine/random.h"
#include "tools/audit/memorization.h"

namespace agon {
namespace copy_search_test {

constexpr int64_t kSide = 40, kTrain = 200;

/// Describes how a copy is made. Shifts are fractions of the side; what lies outside the original is black.
struct Alteration {
  const char* name = "none";
  double degrees = 0, zoom = 1, dx = 0, dy = 0;
  bool mirrored = false, inverted = false;
};

/// Draws scene `id`, a sum of random waves, as [kSide, kSide].
void draw(int64_t id, const Alteration& how, uint8_t* to) {
  HostRandom random(id, RandomStream::kNoise);
  double waves[10][3];
  for (auto& wave : waves)
    for (double& value : wave) value = 10 * random.normal();
  const double angle = how.degrees * std::numbers::pi / 180, c = how.zoom * std::cos(angle),
               s = how.zoom * std::sin(angle);
  for (int64_t p = 0; p < kSide * kSide; ++p) {
    const double u = ((p % kSide + 0.5) / kSide - 0.5) * (how.mirrored ? -1 : 1), v = (p / kSide + 0.5) / kSide - 0.5;
    const double x = c * u - s * v + how.dx, y = s * u + c * v + how.dy;
    double value = 128;
    for (const auto& [fx, fy, phase] : waves) value += 12 * std::sin(fx * x + fy * y + phase);
    to[p] = std::max(std::abs(x), std::abs(y)) > 0.5 ? 0 : static_cast<uint8_t>(how.inverted ? 255 - value : value);
  }
}

/// Returns `count` scenes. The first `copies` are altered training images, and the others are new.
Dataset scenes(int64_t count, int64_t copies, const Alteration& how = {}) {
  return in_memory(
      RawSplit{.name = "scenes",
               .count = count,
               .channels = 1,
               .height = kSide,
               .width = kSide,
               .image = [&](int64_t i, uint8_t* to) { i < copies ? draw(i, how, to) : draw(kTrain + i, {}, to); }});
}

Memorization check(const Dataset& samples) {
  return measure_memorization(open_device("cpu", 1), samples, samples.count(), scenes(kTrain, kTrain), std::nullopt);
}

TEST(CopySearch, FindsEachKindOfAlteredCopy) {
  constexpr int64_t kCopies = 30;
  for (const Alteration& how : {Alteration{.name = "mirrored", .mirrored = true},
                                {.name = "inverted", .inverted = true},
                                {.name = "shifted by a tenth", .dx = 0.1, .dy = -0.1},
                                {.name = "shifted between the views", .dx = -0.075, .dy = 0.025},
                                {.name = "rotated", .degrees = 10},
                                {.name = "rotated back", .degrees = -10},
                                {.name = "cropped", .zoom = 0.8},
                                {.name = "cropped off center", .zoom = 0.85, .dx = 0.07}}) {
    const Memorization found = check(scenes(kCopies, kCopies, how));
    int64_t right = 0;
    for (int64_t i = 0; i < kCopies; ++i) right += found.is_copy(i) && found.matches[i].index == i;
    EXPECT_GE(right, 0.9 * kCopies) << how.name;
    EXPECT_EQ(found.verdict(), Verdict::kFail) << how.name;
  }
}

TEST(CopySearch, OneCopyAmongManySamplesDoesNotPass) {
  EXPECT_EQ(check(scenes(400, 0)).verdict(), Verdict::kPass);
  EXPECT_EQ(check(scenes(400, 1)).verdict(), Verdict::kFail);
  EXPECT_EQ(check(scenes(400, 1, {.degrees = 7})).verdict(), Verdict::kReview);
}

}  // namespace copy_search_test
}  // namespace agon
