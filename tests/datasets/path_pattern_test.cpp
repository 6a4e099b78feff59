#include "datasets/convert/list/path_pattern.h"

#include <fmt/ranges.h>
#include <fnmatch.h>
#include <gtest/gtest.h>

#include <random>

#include "tests/support/refused.h"

namespace agon {
namespace {

/// Returns the class, split, site, group, id and channel that `pattern` reads from `path`, or "no".
std::string values_in(const std::string& pattern, const std::string& path) {
  const std::optional<PathPattern::Match> match = PathPattern(pattern).match(path);
  return match ? fmt::format("{}", fmt::join(std::span(match->values).first(PathPattern::kSubclass), ",")) : "no";
}

TEST(PathPattern, ReadsValuesFromPaths) {
  for (const auto& [pattern, path, expected] :
       std::vector<std::array<std::string, 3>>{{"{site}/{class}/*", "art/dog/1.jpg", "dog,,art,,,"},
                                               {"{site}/{class}/*", "art/1.jpg", "no"},
                                               {"{class}/{subclass}/*", "greek/alpha/1.jpg", "greek/alpha,,,,,"},
                                               {"./{label}/", "dog/a/b/1.jpg", "dog,,,,,"},
                                               {"**/{class}/*", "a/b/dog/1.jpg", "dog,,,,,"},
                                               {"**.png", "a/b/1.png", ",,,,,"},
                                               {"{id}", "a.b.JPG", ",,,,a.b,"},
                                               {"{id}.*", "a.b.nii.gz", ",,,,a.b,"},
                                               {"{id}.png", "1.jpg", "no"},
                                               {"{class}.*", "cat.12.jpg", "cat,,,,,"},
                                               {"{class}_{id:d}", "basset_hound_12.jpg", "basset_hound,,,,12,"},
                                               {"{class}{id:d}", "harbor50.tif", "harbor,,,,50,"},
                                               {"{group}/{group}_{id}", "p_1/p_1_7.png", ",,,p_1,7,"},
                                               {"{group}/{group}_{id}", "p_1/p_2_7.png", "no"},
                                               {"{split}/*", "Training Data/1.png", ",training,,,,"},
                                               {"{split}/*", "val2017/1.png", ",val,,,,"},
                                               {"{split}/*", "train_masks/1.png", "no"},
                                               {"{split}/*", "trainA/1.png", "no"},
                                               {"{split}{class}/*", "testB/1.png", "B,test,,,,"},
                                               {"images{split}/*", "imagesTs/1.png", ",test,,,,"},
                                               {"{split=lernen,pruefen}/*", "lernen/1.png", ",train,,,,"},
                                               {"{split=lernen,pruefen}/*", "pruefen/1.png", ",test,,,,"},
                                               {"{split=val,test}/*", "val/1.png", ",train,,,,"},
                                               {"{split=test,train}/*", "test/1.png", ",test,,,,"},
                                               {"{class=cat,dog}/*", "owl/1.png", "no"},
                                               {"{id}_{channel=t2,t1}", "5_t1.nii", ",,,,5,1"},
                                               {"*.{jpg,png}", "1.png", ",,,,,"},
                                               {"a/{class}/*|b/*", "b/1.png", ",,,,,"},
                                               {"{class}/*|!docs/*", "docs/1.png", "no"},
                                               {"!docs/*", "cat/1.png", ",,,,,"},
                                               {"\u00e9/{class}/*", "e\u0301/o\u0308/1.png", "\u00f6,,,,,"},
                                               {escaped_pattern("!{a}|*\\") + "/*", "!{a}|*\\/1.png", ",,,,,"},
                                               {"", "1.png", "no"}})
    EXPECT_EQ(values_in(pattern, path), expected) << pattern << " and " << path;
}

TEST(PathPattern, WildcardsEqualThoseOfTheShell) {
  std::mt19937 random(1);
  const auto text = [&](std::string_view letters) {
    std::string result = "a";
    for (size_t length = random() % 8; length > 0; --length)
      if (const char c = letters[random() % letters.size()]; c != result.back() || c == 'a' || c == 'b') result += c;
    return result + "b";
  };
  int matches = 0;
  for (int i = 0; i < 20'000; ++i) {
    const std::string pattern = text("ab/**"), path = text("ab/");
    const bool expected = fnmatch(pattern.c_str(), path.c_str(), FNM_PATHNAME) == 0;
    ASSERT_EQ(PathPattern(pattern).match(path).has_value(), expected) << pattern << " and " << path;
    matches += expected;
  }
  EXPECT_GT(matches, 1000);
}

TEST(PathPattern, RefusesWhatHasNoSingleMeaning) {
  std::string many_wildcards;
  for (int i = 0; i < 30; ++i) many_wildcards += "*a";
  expect_refused({
      {"two ways", [] { values_in("{class}_{id}", "a_b_1.png"); }, "{class} may be \"a\" or \"a_b\""},
      {"an unknown placeholder", [] { PathPattern("{patient}/*"); }, "{group} for a patient", ErrorCode::kUsage},
      {"an open brace", [] { PathPattern("{class/*"); }, "never closed", ErrorCode::kUsage},
      {"exponential time", [&] { values_in(many_wildcards + "b", std::string(200, 'a')); }, "too many wildcards",
       ErrorCode::kUsage},
  });
}

}  // namespace
}  // namespace agon
