#include "datasets/data_loader.h"

#include <cmath>
#include <filesystem>

#include "datasets/convert/convert.h"
#include "datasets/float_samples.h"
#include "datasets/image/image.h"
#include "datasets/image/pixels.h"
#include "datasets/partition/shards.h"
#include "datasets/sites.h"
#include "engine/distributed/collectives.h"
#include "engine/distributed/iteration_rng.h"
#include "engine/distributed/training_loop.h"
#include "engine/diverged.h"
#include "engine/io/checksum.h"
#include "engine/io/files.h"

namespace agon {
namespace {

/// Validates `options`, and converts them to the options for reading a dataset. Throws Error(kUsage) if one is invalid.
ReadOptions read_options_of(const LoaderOptions& options) {
  if (options.size < 0 || options.size > 1 << 14 || (options.channels != 0 && !is_drawable(options.channels)))
    fail(ErrorCode::kUsage, "expected a size of 0 to 16384 pixels and 0, 1, 3 or 4 channels, got {} and {}",
         options.size, options.channels);
  if (!options.paired.empty() && options.paired != "left" && options.paired != "right" && options.paired != "no")
    fail(ErrorCode::kUsage, "expected left, right or no as `paired`, got {}", options.paired);
  ReadOptions reading = ListOptions{.images = options.images, .masks = options.masks, .conditions = options.conditions};
  reading.size = options.size;
  reading.channels = options.channels;
  reading.paired = options.paired;
  return reading;
}

/// Returns the texts of all workers, padded with spaces to one length. `texts` has one for each local worker.
/// Collective.
std::vector<std::string> all_gather_padded_texts(World& world, std::vector<std::string> texts) {
  constexpr int64_t kMaxLength = 1 << 24;  // The lengths come from peers.
  std::vector<int64_t> lengths;
  for (const std::string& text : texts) lengths.push_back(std::ssize(text));
  const int64_t length = std::clamp<int64_t>(std::ranges::max(collectives::all_gather(world, lengths)), 1, kMaxLength);
  std::vector<char> padded;
  for (std::string& text : texts) {
    text.resize(length, ' ');
    padded.insert(padded.end(), text.begin(), text.end());
  }
  padded = collectives::all_gather(world, padded, length);
  std::vector<std::string> all;
  for (int64_t n = 0; n < world.membership().workers(); ++n) all.emplace_back(&padded[n * length], length);
  return all;
}

/// Names the values of a real batch, for error messages.
void name_real_samples(const Samples& samples) {
  for (const auto& [value, origin] : {std::pair{samples.images, "real images"},
                                      {samples.labels, "labels"},
                                      {samples.masks, "masks"},
                                      {samples.conditions, "conditions"},
                                      {samples.attributes, "attributes"}})
    if (value.defined()) value.impl().origin = origin;
}

}  // namespace

struct DataLoader::Impl {
  /// Creates a loader from the samples that this process holds, `local`. `all` describes the data of all workers.
  static DataLoader make(World& world, const Dataset& local, Partition partition, const DatasetMetadata& all,
                         const LoaderOptions& options) {
    // Keep only the shards of this process's workers.
    for (int64_t worker = 0; worker < std::ssize(partition.shards); ++worker)
      if (world.membership().rank_of(worker) != world.processes().rank()) partition.shards[worker].clear();
    const bool asks_for_other_size =
        options.size != 0 && (options.size != all.sample.height || options.size != all.sample.width);
    const bool asks_for_other_channels = options.channels != 0 && options.channels != all.sample.channels;
    if (asks_for_other_size || asks_for_other_channels)
      fail(ErrorCode::kUsage, "cannot change the size or the channels of {}; remove these options", local.name());
    const auto shards = std::make_shared<Shards>(world.shared_device(), local, partition, all.workers);
    for (const Column column : kAnnotationColumns) shards->add_column(column, all);
    return of_shards(world, shards, options.batch_size, all.classes,
                     fmt::format("data and partition {:016x}", all.checksum));
  }

  /// Returns the random key that selects the batch at `position`.
  RandomKey key_at_position() {
    if (position_on_device != *position) {  // for example, after loading a checkpoint
      position_on_device = *position;
      device_position.set(std::vector{static_cast<uint64_t>(*position)});
    }
    RandomKey key = world.rng().worker_key(RandomStream::kSamples, 0, tape->scope().first);
    key.seed += number << 40;  // Each loader shuffles differently, even if two datasets have the same size.
    key.iteration = device_position.data();
    return key;
  }

  /// Counts one batch, on the device and on the host.
  void advance_position() {
    world.device().run(ops::Advance{device_position.data()});
    ++*position;
    position_on_device = *position;
  }

  /// Returns the random key of this iteration's next batch. Throws Error(kUsage) after `draws` batches.
  RandomKey next_key_of_iteration(uint32_t draws) const {
    const RandomKey key = tape->next_key(RandomStream::kSamples);
    if (key.draw >= draws)
      fail(ErrorCode::kUsage,
           "an iteration drew more than {} real batch(es); raise algorithm.local_steps, or use a batch again", draws);
    return key;
  }

  World& world;
  std::shared_ptr<Tape> tape = world.loop().tape(Place::kWorkers).shared_from_this();
  std::shared_ptr<const Shards> shards;
  int64_t classes;
  int64_t batch;
  int64_t batches = 0;  // per iteration, if the iteration determines the position; the members below are then unused
  int64_t* position = nullptr;  // number of batches drawn so far, which checkpoints store
  uint64_t number = 0;          // index of this loader among those of the training loop
  Buffer<uint64_t> device_position = {};
  int64_t position_on_device = 0;
};

DataLoader DataLoader::of_shards(World& world, std::shared_ptr<const Shards> shards, int64_t batch_size,
                                 int64_t classes, const std::string& description) {
  const std::vector<int64_t> sizes = sizes_of(shards->class_counts());
  if (batch_size < 1 || std::ranges::min(sizes) < 1)
    fail(ErrorCode::kUsage, "expected a positive batch size and samples for each worker, got {} and [{}] ({})",
         batch_size, fmt::join(sizes, ", "), description);
  TrainingLoop& loop = world.loop();
  loop.register_object(fmt::format("a data loader with batches of {} ({})", batch_size, description));
  const size_t number = loop.positions.size();
  return DataLoader(std::shared_ptr<Impl>(new Impl{.world = world,
                                                   .shards = std::move(shards),
                                                   .classes = classes,
                                                   .batch = batch_size,
                                                   .position = &loop.add_position(),
                                                   .number = number,
                                                   .device_position = {world.shared_device(), 1}}));
}

DataLoader::DataLoader(World& world, const Shards& shards, int64_t batch_size, int64_t classes, int64_t batches)
    : impl_(new Impl{.world = world,
                     .shards = {std::shared_ptr<void>(), &shards},
                     .classes = classes,
                     .batch = batch_size,
                     .batches = batches}) {}

DataLoader::DataLoader(World& world, const std::string& path_or_name, const LoaderOptions& options)
    : DataLoader(world, load_data(path_or_name, world.rng().seed(), read_options_of(options)).train, options) {}

DataLoader::DataLoader(World& world, const Dataset& data, const LoaderOptions& options) {
  const Partition split =
      partition(data.labels(), data.count(), data.classes(), world.membership().workers(), options.partition);
  DatasetMetadata metadata{data.schema()};
  metadata.workers = split.class_counts(data.labels(), data.classes());
  metadata.checksum = data.checksum();
  // Mix the partition into the checksum, so that resuming with another partition is detected.
  for (const std::vector<int32_t>& shard : split.shards)
    metadata.checksum = 31 * metadata.checksum + checksum64(shard.data(), shard.size() * sizeof(int32_t));
  *this = Impl::make(world, data, split, metadata, options);
}

DataLoader DataLoader::of_sites(World& world, const std::vector<std::string>& paths, const LoaderOptions& options) {
  const Membership& membership = world.membership();
  if (std::ssize(paths) != membership.workers() || options.partition.kind != PartitionOptions().kind)
    fail(ErrorCode::kUsage, "of_sites() expected a path for each of {} workers and no partition, got {} paths",
         membership.workers(), paths.size());
  std::vector<Site> sites(paths.size());
  std::vector<std::string> local_texts;  // the metadata of each local site, as JSON
  for (const int64_t worker : membership.local_workers()) {
    sites[worker] = load_site(paths[worker], fmt::format("worker-{}", worker), read_options_of(options));
    const Site& site = sites[worker];
    if (site.data.size() != 1)
      fail(ErrorCode::kData, "expected one dataset in {}, found {}", paths[worker], site.data.size());
    local_texts.push_back(site.metadata.to_json());
  }
  world.loop().check_agreement("of_sites()");
  const std::vector<std::string> all_texts = all_gather_padded_texts(world, std::move(local_texts));
  for (size_t n = 0; n < sites.size(); ++n) sites[n].metadata = DatasetMetadata::from_json(all_texts[n]);
  const DataSource source = sites_data_source(std::move(sites), nullptr);
  if (world.is_server()) warn_about_differences(source);
  return Impl::make(world, source.sites->local_dataset(), source.sites->partition(), source.sites->all(), options);
}

Samples DataLoader::next(const KeySource& keys) const {
  Impl& loader = *impl_;
  Tape& tape = *loader.tape;
  tape.check_open();
  tape.note(static_cast<double>(loader.number));
  // A loader either counts its own batches, or derives its position from the iteration.
  const bool follows_iteration = !loader.position;
  const uint32_t draws = follows_iteration ? loader.world.rng().draws(loader.batches) : 1;
  const RandomKey key = [&]() -> RandomKey {
    if (keys) return keys(RandomStream::kSamples);
    return follows_iteration ? loader.next_key_of_iteration(draws) : loader.key_at_position();
  }();
  const int64_t b = loader.batch;
  const int64_t spare = b;  // Leaves room to append a generated batch without copying this one.
  Samples samples{tape.empty(b, shape(), spare)};
  if (loader.classes > 0) samples.labels = tape.empty_labels(b, loader.classes, spare);
  const Shards& shards = *loader.shards;
  shards.sample(key, draws, {tensor_of(samples.images), labels_of(samples.labels)});
  const auto draw = [&](Column column, int64_t spare_rows) {
    const std::optional<Shape> column_shape = shards.shape(column);
    if (!column_shape) return Value();
    const Value values = tape.empty(b, *column_shape, spare_rows);
    shards.sample(column, key, draws, tensor_of(values));
    return values;
  };
  if (follows_iteration) {  // The built-in networks take one condition, and only their teacher reads masks.
    samples.conditions = draw(shards.shape(Column::kAttributes) ? Column::kAttributes : Column::kConditions, spare);
  } else {
    samples.attributes = draw(Column::kAttributes, spare);
    samples.masks = draw(Column::kMasks, 0);
    samples.conditions = draw(Column::kConditions, 0);
  }
  std::vector<Tensor> features;
  for (const Shape& shape : loader.shards->feature_shapes())
    features.push_back(tensor_of(samples.features.emplace_back(tape.empty(b, shape, spare))));
  if (tape.math.replicas > 0) loader.shards->sample_features(key, draws, features);
  if (!keys && !follows_iteration) loader.advance_position();
  name_real_samples(samples);
  return samples;
}

int64_t DataLoader::batch_size() const { return impl_->batch; }
Shape DataLoader::shape() const { return impl_->shards->shape(); }
int64_t DataLoader::classes() const { return impl_->classes; }
int64_t DataLoader::mask_channels() const {
  return impl_->shards->shape(Column::kMasks).value_or(Shape{.channels = 0}).channels;
}
std::optional<Shape> DataLoader::condition_shape() const { return impl_->shards->shape(Column::kConditions); }

int64_t DataLoader::size(int64_t worker) const {
  if (const int64_t workers = std::ssize(impl_->shards->class_counts()); worker < 0 || worker >= workers)
    fail(ErrorCode::kUsage, "expected a worker from 0 to {}, got {}", workers - 1, worker);
  return impl_->shards->size(worker);
}

void save_image(World& world, const Value& images, const std::string& path, int64_t columns) {
  const auto [H, W, C] = images.shape();
  if (!is_drawable(C) || H * W == 1 || !path.ends_with(".png") || columns < 0)
    fail(ErrorCode::kUsage,
         "save_image() expected images with 1, 3 or 4 channels, a .png file and columns, got {}, \"{}\" and {}",
         shape_text(images), path, columns);
  const Value gathered = images.impl().tape->on_server ? images : world.gather(images);
  checked_tape("save_image()", {gathered},
               &world.loop().tape(Place::kServer));  // Throws if the value is not usable here.
  if (!world.is_server() || !world.device().holds_data()) return;
  const std::vector<float> values = to_host(world.device(), tensor_of(gathered));
  std::vector<uint8_t> pixels(values.size());
  if (!to_pixels(values, pixels.data())) throw Diverged("training diverged: a pixel of {} is NaN or infinite", path);
  make_folder(std::filesystem::absolute(path).parent_path());
  write_png(path, make_grid(pixels.data(), gathered.batch(), H, W, C, {.columns = columns}));
}

}  // namespace agon
