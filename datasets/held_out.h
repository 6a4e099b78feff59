#pragma once

#include <algorithm>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "datasets/convert/reader.h"
#include "datasets/dataset.h"
#include "kernels/error.h"

namespace agon {

/// Works like load_data(path_or_name, seed), but reads the data as `options` say.
DataSource load_data(const std::string& path_or_name, uint64_t seed, const ReadOptions& options);

/// Loads data like load_data(), and applies hold_out() to images that have no test split.
DataSource load_with_test(const std::string& path_or_name, uint64_t seed, const ReadOptions& options = {});

/// Returns the training split that a run with `options` would load, without keeping its images in memory. Returns
/// nullopt for a packed file of float samples, or one whose samples or classes `options` would change.
std::optional<RawSplit> training_split(const std::string& path, const ReadOptions& options = {});

/// Decodes the splits of a source into memory or into files, and returns them.
using StoreSplits = std::function<DataSource(const RawSource&)>;

/// Splits off about a tenth of the images as a test split, if there is none and options.holds_out() is true. A hash of
/// each image's group or pixels (RawSplit::keys) decides, so adding images does not move the others. The exception is
/// near duplicates, which are kept in one split; see keep_near_duplicates_together(). A dataset is not split if it has
/// fewer than 20 images, or if no training image would remain. Warns if the split is poor or the splits overlap.
///
/// The search for near duplicates reads all pixels. Pass `store` to decode them only once. Its last call receives the
/// final splits, but findings may be added afterwards.
RawSource hold_out(RawSource source, const ReadOptions& options = {}, const StoreSplits& store = {});

/// Returns for each image whether its hash assigns it to the test split, before near duplicates are considered. Returns
/// an empty vector if hold_out() would not split the data.
std::vector<bool> held_out_mask(const RawSplit& all);

/// Divides the images by Annotations::sites, and returns the part of each site by its name. Omits sites without images.
std::map<std::string, RawSplit> split_by_site(const RawSplit& all);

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

}  // namespace agon
