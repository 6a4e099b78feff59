// Which images are held out by their hashes, and whether two splits fit together.
#pragma once

#include <algorithm>
#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "datasets/name_list.h"
#include "datasets/raw_split.h"
#include "kernels/error.h"

namespace agon {

/// Is the fewest images of which a test split is held out.
constexpr int64_t kMinImagesToSplit = 20;

/// Returns for each image whether its hash assigns it to the test split, before near duplicates are considered. Returns
/// an empty vector if hold_out() would not split the data.
///
/// The first bucket of tenth_of() is empty for a third of the datasets with ten patients. With `redraws`, the next
/// bucket that holds at most a quarter of the images then takes its place.
std::vector<bool> held_out_mask(const RawSplit& all, bool redraws = true);

/// Throws Error(kData) if the two splits differ in sample shape or class names. `Split` is Dataset or RawSplit.
template <class Split>
void check_alike(const Split& train, const std::string& train_name, const Split& test, const std::string& test_name) {
  const auto size = [](const Split& split) {
    return fmt::format("{} x {} x {}", std::invoke(&Split::channels, split), std::invoke(&Split::height, split),
                       std::invoke(&Split::width, split));
  };
  if (size(train) != size(test))
    fail(ErrorCode::kData, "expected test samples of {} as in {}, found {} in {}", size(train), train_name, size(test),
         test_name);
  const auto& conditions = std::invoke(&Split::conditions, train);
  const auto& test_conditions = std::invoke(&Split::conditions, test);
  const bool only_one_has_conditions = static_cast<bool>(conditions) != static_cast<bool>(test_conditions);
  if (only_one_has_conditions || (conditions && size(*conditions) != size(*test_conditions)))
    fail(ErrorCode::kData, "expected the same kind of conditions in {} as in {}; convert both together", test_name,
         train_name);
  const std::vector<std::string>& names = std::invoke(&Split::class_names, train);
  const std::vector<std::string>& test_names = std::invoke(&Split::class_names, test);
  if (names.empty() || test_names.empty() || names == test_names) return;
  const auto [train_class, test_class] = std::ranges::mismatch(names, test_names);
  const auto quoted_name = [](const auto& names, auto at) { return at == names.end() ? "none" : "\"" + *at + "\""; };
  fail(ErrorCode::kData,
       "expected class {} to be {} as in {}, found {} in {}; both need the same class_names in one order",
       train_class - names.begin(), quoted_name(names, train_class), train_name, quoted_name(test_names, test_class),
       test_name);
}

/// Hashes the key of an image to one of ten buckets.
int tenth_of(uint64_t key);

}  // namespace agon
