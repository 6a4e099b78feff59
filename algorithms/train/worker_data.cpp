#include "algorithms/train/worker_data.h"

#include <algorithm>
#include <numeric>

#include "algorithms/core/options.h"
#include "algorithms/core/program.h"
#include "algorithms/train/coverage.h"
#include "algorithms/train/trainer.h"
#include "datasets/sites.h"
#include "engine/text.h"

namespace agon {
namespace {

/// Returns `data` with the samples in `rows` replaced by their negatives. Labels and annotations stay.
Dataset with_negatives(const Dataset& data, const std::vector<int32_t>& rows) {
  DatasetContents contents = data.contents();
  const int64_t size = data.values_per_item();
  const auto negated = [&]<class T>(const T* values, T sum) {  // `sum` is that of the lowest and the highest value
    const auto copy = std::make_shared<std::vector<T>>(values, values + data.count() * size);
    for (const int32_t row : rows)
      for (int64_t i = row * size; i < (row + 1) * size; ++i) (*copy)[i] = static_cast<T>(sum - values[i]);
    contents.storage = copy;
    return copy->data();
  };
  if (data.is_float())
    contents.floats = negated(data.floats(), 0.f);
  else
    contents.images = negated(data.images(), uint8_t{255});
  return Dataset(std::move(contents));
}

DataSource with_altered_worker(DataSource data, const Settings& settings, int64_t worker) {
  if (const std::shared_ptr<const Sites> sites = data.sites) {
    const Dataset altered = with_negatives(sites->local_dataset(), sites->partition().shards[worker]);
    data.sites = std::make_shared<const Sites>(sites->with_samples(altered));
  } else {
    data.train = with_negatives(data.train, detail::partition_of_run(settings, data.train).shards[worker]);
  }
  return data;
}

/// Trains, and returns the hashes of the program's results and of all its generators.
std::vector<std::string> hashes_of_result(const Settings& settings, const DataSource& data) {
  Trainer trainer(settings, data);
  std::vector<std::string> hashes{trainer.fit().weights_hash};
  for (int64_t i = 1; i < trainer.algorithm().num_generators(); ++i)
    hashes.push_back(weights_hash(trainer.algorithm().generator_weights(i)));
  return hashes;
}

}  // namespace

std::string check_worker_data(const Settings& settings, const DataSource& data) {
  const int64_t shortest = std::max(iterations_of(settings), min_iterations(settings, shape_of(data), /*turns=*/1));
  std::vector<int64_t> without_effect(config_of(settings).world.workers);
  std::iota(without_effect.begin(), without_effect.end(), 0);
  Settings run = settings;
  for (const int64_t iterations : {shortest, 10 * shortest}) {
    run.set_integer("run.iterations", iterations);
    const std::vector<std::string> unaltered = hashes_of_result(run, data);
    std::erase_if(without_effect, [&](int64_t worker) {
      return hashes_of_result(run, with_altered_worker(data, run, worker)) != unaltered;
    });
    if (without_effect.empty()) return "";
  }
  const int64_t worker = without_effect.front();
  return fmt::format(
      "after {} iterations, the result does not depend on the {} samples of worker {} ({} of {} workers have no "
      "effect); give every worker turns, however few samples it has, and override min_iterations() if that takes "
      "longer",
      iterations_of(run), sizes_of(worker_class_counts(run, shape_of(data)))[worker], worker, without_effect.size(),
      config_of(run).world.workers);
}

}  // namespace agon
