// Data and images for training loops. They need agon::agon.
#pragma once

#include "datasets/dataset.h"
#include "datasets/partition/partition.h"
#include "engine/engine.h"

namespace agon {

/// Configures a DataLoader.
struct LoaderOptions {
  int64_t batch_size = 64;          ///< b, samples for each worker
  int64_t size = 0;                 ///< height and width in pixels, as --size; 0 keeps the size of the files
  int64_t channels = 0;             ///< 1, 3 or 4, as --channels; 0 keeps the channels of the files
  PartitionOptions partition = {};  ///< how a single dataset is divided among the workers; IID by default
  std::string images = {};      ///< path pattern of the images in a folder, as --images, such as "{split}/{class}/*"
  std::string masks = {};       ///< path pattern of their masks, as --masks
  std::string conditions = {};  ///< path pattern of their conditions, as --conditions
  std::string paired = {};      ///< "left", "right" or "no", as --paired
};

class Shards;

/// Draws batches from each worker's shard, like an endless torch.utils.data.DataLoader with shuffle=True. A batch may
/// span two epochs. Checkpoints store the loader's position, and copies of a loader share that position. All processes
/// must create a loader together. Creating one throws Error(kData) like load_data().
class DataLoader {
 public:
  /// Partitions the training split of what `--data` names over the workers. Every process reads it.
  DataLoader(World& world, const std::string& path_or_name, const LoaderOptions& options = {});
  /// Partitions `data`, which every process has, over the workers.
  DataLoader(World& world, const Dataset& data, const LoaderOptions& options = {});
  /// Gives worker n the dataset at paths[n], which only its process reads. The others learn its DatasetMetadata:
  /// shapes, class names, counts and checksums.
  static DataLoader of_sites(World& world, const std::vector<std::string>& paths, const LoaderOptions& options = {});
  /// Creates a loader that draws from `shards`. Batches have labels if `classes` > 0.
  /// Checkpoints record `description`, to detect a resumption with other data.
  static DataLoader of_shards(World& world, std::shared_ptr<const Shards> shards, int64_t batch_size, int64_t classes,
                              const std::string& description);
  /// Creates a loader that draws at most `batches` batches per iteration from `shards`, which must outlive it. Batches
  /// have labels if `classes` > 0. The position is computed from the iteration, so a worker that joins late is in step.
  DataLoader(World& world, const Shards& shards, int64_t batch_size, int64_t classes, int64_t batches);

  /// Returns the next batch of each worker, or the batch that the random `keys` select. Throws Error(kUsage) if the
  /// loader has a limit of batches per iteration, and that limit is exceeded.
  Samples next(const KeySource& keys = {}) const;
  /// Returns b, the number of samples in each worker's batch.
  int64_t batch_size() const;
  /// Returns the shape of an image.
  Shape shape() const;
  /// Returns the number of classes; 0 without labels.
  int64_t classes() const;
  /// Returns the number of channels of a mask; 0 without masks.
  int64_t mask_channels() const;
  /// Returns the shape of a condition, which may differ from that of its image; nullopt if the data are no pairs.
  std::optional<Shape> condition_shape() const;
  /// Returns the number of samples of a worker.
  int64_t size(int64_t worker) const;

 private:
  struct Impl;
  explicit DataLoader(std::shared_ptr<Impl> impl) : impl_(std::move(impl)) {}
  std::shared_ptr<Impl> impl_;
};

/// Writes `images` [B, H, W, 1, 3 or 4] as a PNG grid on rank 0, like torchvision.utils.save_image with
/// value_range=(-1, 1). Without `columns` it is about square. Images on the workers are gathered first, which is
/// collective. Throws Error(kUsage) for another shape, and Error(kRun) if a pixel is not finite or the file cannot be
/// written.
void save_image(World& world, const Value& images, const std::string& path, int64_t columns = 0);

}  // namespace agon
