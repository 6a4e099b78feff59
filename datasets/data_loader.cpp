#include "datasets/data_loader.h"

#include <cmath>
#include <filesystem>

#include "datasets/formats/masks.h"
#include "datasets/held_out.h"
#include "datasets/image/image.h"
#include "datasets/partition/shards.h"
#include "datasets/sites.h"
#include "engine/distributed/training_loop.h"
#include "engine/diverged.h"
#include "engine/io/checksum.h"
#include "engine/io/files.h"

namespace agon {
namespace {

ReadOptions read_options_of(const LoaderOptions& options) {
  if (options.size < 0 || options.size > 1 << 14 || (options.channels != 0 && !is_drawable(options.channels)))
    fail(ErrorCode::kUsage, "expected a size of 0 to 16384 pixels and 0, 1, 3 or 4 channels, got {} and {}",
         options.size, options.channels);
  return {.size = options.size, .channels = options.channels};
}

}  // namespace

struct DataLoader::Impl {
  /// Takes the `local` samples of this process, and the metadata of `all`.
  static std::shared_ptr<Impl> make(World& world, const Dataset& local, Partition partition, const DatasetMetadata& all,
                                    const LoaderOptions& options) {
    for (int64_t worker = 0; worker < std::ssize(partition.shards); ++worker)
      if (world.membership().rank_of(worker) != world.processes().rank()) partition.shards[worker].clear();
    TrainingLoop& loop = world.loop();
    const std::vector<int64_t> sizes = sizes_of(all.workers);
    if (options.batch_size < 1 || std::ranges::min(sizes) < 1)
      fail(ErrorCode::kUsage, "expected a positive batch size and samples for each worker, got {} and [{}]",
           options.batch_size, fmt::join(sizes, ", "));
    if ((options.size != 0 && (options.size != all.height || options.size != all.width)) ||
        (options.channels != 0 && options.channels != all.channels))
      fail(ErrorCode::kUsage, "cannot change the size or the channels of {}; remove these options", local.name());
    loop.declare(
        fmt::format("a data loader with batches of {} (data and partition {:016x})", options.batch_size, all.checksum));
    const int64_t number = loop.loaders++;
    const std::shared_ptr<Impl> impl(new Impl{loop.tape(Place::kWorkers).shared_from_this(),
                                              {world.shared_device(), local, partition, all.workers},
                                              all.annotations,
                                              std::ssize(all.classes),
                                              options.batch_size,
                                              world.rng().worker_key(RandomStream::kSamples),
                                              {world.shared_device(), 1}});
    impl->key.seed += static_cast<uint64_t>(number) << 40;  // Two domains of equal size are not shuffled alike.
    impl->key.iteration = impl->device_position.data();
    if (local.count() > 0 && impl->info.mask_channels() > 0)
      impl->shards.set_masks(with_mask_channels(local, impl->info.mask_values, /*only_masks=*/true));
    impl->shards.set_conditions(std::ssize(impl->info.attributes), local.annotations().attributes);
    world.state().add(
        fmt::format("data loader {}", number), [impl] { return impl->restored.value_or(impl->position); },
        [impl](const UntrustedJson& saved) { impl->restored = saved.count(); });
    return impl;
  }

  std::shared_ptr<Tape> tape;
  Shards shards;
  AnnotationInfo info;
  int64_t classes, batch;
  RandomKey key;
  Buffer<uint64_t> device_position;
  int64_t position = 0;  // in batches
  std::optional<int64_t> restored =
      {};  // takes effect in the loop, so that batches before it are the same after a resume
};

DataLoader::DataLoader(World& world, const std::string& path_or_name, const LoaderOptions& options)
    : DataLoader(world, load_data(path_or_name, world.rng().seed(), read_options_of(options)).train, options) {}

DataLoader::DataLoader(World& world, const Dataset& data, const LoaderOptions& options) {
  const Partition split =
      partition(data.labels(), data.count(), data.classes(), world.membership().workers(), options.partition);
  DatasetMetadata all{.channels = data.channels(),
                      .height = data.height(),
                      .width = data.width(),
                      .classes = std::vector<std::string>(data.classes()),
                      .workers = split.class_counts(data.labels(), data.classes()),
                      .checksum = data.checksum(),
                      .annotations = AnnotationInfo::of(data.annotations(), data.labels())};
  for (const std::vector<int32_t>& shard : split.shards)
    all.checksum = 31 * all.checksum + checksum64(shard.data(), shard.size() * sizeof(int32_t));
  impl_ = Impl::make(world, data, split, all, options);
}

DataLoader DataLoader::of_sites(World& world, const std::vector<std::string>& paths, const LoaderOptions& options) {
  const Membership& membership = world.membership();
  if (std::ssize(paths) != membership.workers() || options.partition.kind != PartitionOptions().kind)
    fail(ErrorCode::kUsage, "of_sites() expected a path for each of {} workers and no partition, got {} paths",
         membership.workers(), paths.size());
  std::vector<Site> sites(paths.size());
  std::vector<std::string> texts;
  std::vector<int64_t> lengths;
  for (const int64_t worker : membership.local_workers()) {
    const Site& site = sites[worker] =
        load_site(paths[worker], fmt::format("worker-{}", worker), read_options_of(options));
    if (site.data.size() != 1)
      fail(ErrorCode::kData, "expected one dataset in {}, found {}", paths[worker], site.data.size());
    lengths.push_back(std::ssize(texts.emplace_back(site.metadata.to_json())));
  }
  world.loop().check_agreement("of_sites()");
  const int64_t length = std::clamp<int64_t>(std::ranges::max(world.all_gather(lengths)), 1, 1 << 24);
  std::vector<char> padded;
  for (std::string& text : texts) {
    text.resize(length, ' ');
    padded.insert(padded.end(), text.begin(), text.end());
  }
  padded = world.all_gather(padded, length);
  for (size_t n = 0; n < sites.size(); ++n)
    sites[n].metadata = DatasetMetadata::from_json(std::string(&padded[n * length], length));
  const DataSource source = sites_data_source(std::move(sites), nullptr);
  if (world.is_server()) warn_about_differences(source);
  const DatasetMetadata& all = source.sites->all();
  const Dataset local = texts.empty()
                            ? Dataset::placeholder("the sites", all.channels, all.height, all.width, all.points)
                            : source.sites->local_dataset();
  return DataLoader(Impl::make(world, local, source.sites->partition(), all, options));
}

Samples DataLoader::next() const {
  Impl& own = *impl_;
  Tape& tape = *own.tape;
  tape.check_open();
  if (own.restored && tape.iteration > 0) {
    own.position = *std::exchange(own.restored, std::nullopt);
    own.device_position.set(std::vector{static_cast<uint64_t>(own.position)});
  }
  Samples samples{tape.empty(own.batch, shape())};
  const Value labels = tape.empty(own.batch, {});
  Batch to{tensor_of(samples.images), as_labels(labels)};
  if (const int64_t A = std::ssize(own.info.attributes); A > 0)
    to.condition = tensor_of(samples.attributes = tape.empty(own.batch, {.channels = A}));
  own.shards.sample(own.key, 1, to);
  if (own.classes > 0) samples.labels = tape.one_hot(to.y, own.batch, own.classes);
  if (mask_channels() > 0) {
    samples.masks = tape.empty(own.batch, {shape().height, shape().width, mask_channels()});
    own.shards.sample_masks(own.key, 1, tensor_of(samples.masks));
  }
  tape.run(ops::Advance{own.device_position.data()});
  ++own.position;
  return samples;
}

Shape DataLoader::shape() const { return impl_->shards.shape(); }
int64_t DataLoader::classes() const { return impl_->classes; }
int64_t DataLoader::mask_channels() const { return impl_->info.mask_channels(); }

int64_t DataLoader::size(int64_t worker) const {
  if (worker < 0 || worker >= impl_->tape->participants)
    fail(ErrorCode::kUsage, "expected a worker from 0 to {}, got {}", impl_->tape->participants - 1, worker);
  return impl_->shards.size(worker);
}

void save_image(World& world, const Value& images, const std::string& path, int64_t columns) {
  const auto [H, W, C] = images.shape();
  if (!is_drawable(C) || H * W == 1 || !path.ends_with(".png") || columns < 0)
    fail(ErrorCode::kUsage,
         "save_image() expected images with 1, 3 or 4 channels, a .png file and columns, got {}, \"{}\" and {}",
         shape_text(images), path, columns);
  const Value all = images.impl().tape->on_server ? images : world.gather(images);
  tape_of("save_image()", {all}, &world.loop().tape(Place::kServer));
  if (!world.is_server() || !world.device().holds_data()) return;
  std::vector<uint8_t> pixels;
  for (const float value : to_host(world.device(), tensor_of(all))) {
    if (!std::isfinite(value)) throw Diverged("training diverged: a pixel of {} is NaN or infinite", path);
    pixels.push_back(static_cast<uint8_t>(std::lround((std::clamp(value, -1.f, 1.f) + 1) * 127.5f)));
  }
  make_folder(std::filesystem::absolute(path).parent_path());
  write_png(path, make_grid(pixels.data(), all.batch(), H, W, C, {.columns = columns}));
}

}  // namespace agon
