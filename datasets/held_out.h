#pragma once

#include <algorithm>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "datasets/dataset.h"
#include "datasets/formats/reader.h"
#include "kernels/error.h"

namespace agon {

/// Loads data like load_data() without options, and applies `options`.
DataSource load_data(const std::string& path_or_name, uint64_t seed, const ReadOptions& options);

/// Loads data like load_data(), and applies hold_out() to images that have no test split.
DataSource load_with_test(const std::string& path_or_name, uint64_t seed, const ReadOptions& options = {});

/// Returns the training split that a run with `options` would load, without keeping images in memory; nullopt for
/// points, and for a packed file that `options` change.
std::optional<RawSplit> training_split(const std::string& path, const ReadOptions& options = {});

/// Decodes the splits of a source into memory or into files, and returns them.
using StoreSplits = std::function<DataSource(const RawSource&)>;

/// Creates a test split if there is none and options.holds_out(). An image is held out, with probability 1/10, by a
/// keyed hash of its group or its pixels (RawSplit::keys), so its side depends on no other image, unless it has near
/// duplicates; see keep_near_duplicates_together(). Datasets of fewer than 20 images, or of which nothing would remain,
/// are not split. Warns if the result is of little use, or if the splits overlap.
///
/// The search needs all pixels. With `store`, they are decoded only once; its last call has the images of the result,
/// but not all of its findings.
RawSource hold_out(RawSource source, const ReadOptions& options = {}, const StoreSplits& store = {});

/// Returns for each image whether its own key puts it into the test split, or an empty vector if hold_out() would not
/// split.
std::vector<bool> held_out_mask(const RawSplit& all);

/// Returns the images of each site of Annotations::sites that has any, by the site's name.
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
  const auto &conditions = std::invoke(&Split::conditions, train),
             &test_conditions = std::invoke(&Split::conditions, test);
  if (!conditions != !test_conditions || (conditions && size(*conditions) != size(*test_conditions)))
    fail(ErrorCode::kData, "expected the same kind of conditions in {} as in {}; convert both together", test_name,
         train_name);
  const std::vector<std::string>&names = std::invoke(&Split::class_names, train),
        &test_names = std::invoke(&Split::class_names, test);
  if (names.empty() || test_names.empty() || names == test_names) return;
  const auto [one, other] = std::ranges::mismatch(names, test_names);
  const auto called = [](const auto& names, auto at) { return at == names.end() ? "none" : "\"" + *at + "\""; };
  fail(ErrorCode::kData,
       "expected class {} to be {} as in {}, found {} in {}; both need the same class_names in one order",
       one - names.begin(), called(names, one), train_name, called(test_names, other), test_name);
}

}  // namespace agon
