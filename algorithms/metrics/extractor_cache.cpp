// Caches trained feature extractors and the features of real images on disk, so that runs on the same data share them.
#include <sys/stat.h>
#include <unistd.h>

#include <cerrno>
#include <filesystem>
#include <optional>

#include "algorithms/metrics/extractor.h"
#include "engine/io/checksum.h"
#include "engine/io/files.h"
#include "kernels/error.h"
#include "kernels/runtime/cache_folder.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

// Increment when the architecture or the training changes, to invalidate cached files. If the change affects MNIST,
// also retrain mnist.safetensors.
constexpr int kExtractorVersion = 3;
constexpr uint64_t kMnistChecksum = 0xa6b47a3a8f955dc5;  // covers the training set's values, not its shape

/// Returns the current user's private subfolder of `cache`, which several users may share. Creates the subfolder if
/// necessary. Returns "" if it is not writable, or if anybody else has access to it.
std::string private_folder(const std::string& cache) {
  if (cache.empty()) return "";
  std::error_code ignored;
  fs::create_directories(cache, ignored);
  const std::string folder = fmt::format("{}/private-{}", cache, geteuid());
  mkdir(folder.c_str(), S_IRWXU);
  struct stat status;
  if (lstat(folder.c_str(), &status) != 0) return "";
  const bool is_own_folder = S_ISDIR(status.st_mode) && status.st_uid == geteuid();
  const bool others_have_access = (status.st_mode & (S_IRWXG | S_IRWXO)) != 0;
  if (is_own_folder && !others_have_access) return access(folder.c_str(), W_OK | X_OK) == 0 ? folder : "";
  log_warning(
      "warning: {} is not used as a cache, because it is not a folder of this user alone; remove it, or set AGON_CACHE",
      folder);
  return "";
}

/// Returns true if `path` is a regular file that the current user owns.
bool is_own_file(const std::string& path) {
  struct stat status;
  return lstat(path.c_str(), &status) == 0 && S_ISREG(status.st_mode) && status.st_uid == geteuid();
}

}  // namespace

FeatureExtractor::Output FeatureExtractor::extract_cached(const Dataset& data, std::span<const int32_t> indices) {
  const std::string folder =
      card_.pretrained && !indices.empty() && data.images() ? private_folder(cache_folder()) : "";
  if (folder.empty()) return extract(data, indices);
  // Name the cache file by a hash of all that affects the features: the network, the kind of device and the images.
  const std::string key =
      fmt::format("{} {} {} {}x{}x{}", kExtractorVersion, hash(), device_->name().substr(0, device_->name().find(':')),
                  data.height(), data.width(), data.channels());
  Checksum sum;
  sum.add(key.data(), key.size());
  for (const int32_t i : indices) sum.add(data.images() + i * data.values_per_item(), data.values_per_item());
  const std::string path = fmt::format("{}/features-{}.safetensors", folder, checksum_text(sum.value()));
  Output output{.count = std::ssize(indices), .width = model_->network().output().size()};
  if (is_own_file(path)) try {
      const SafetensorsFile file = SafetensorsFile::open(path);
      file.verify();
      output.features = file.at("features", "F32", {output.count, output.width}).values<float>();
      if (on_progress_) on_progress_({.step = output.count, .steps = output.count, .trains = false});
      return output;
    } catch (const Error& failure) {
      log_warning("{}; computing the features again", failure.what());
    }
  output = extract(data, indices);
  try {
    SafetensorsWriter writer;
    writer.add("features", "F32", {output.count, output.width}, output.features.data());
    writer.write(path);
    chmod(path.c_str(), S_IRUSR | S_IWUSR);
  } catch (const Error& failure) {
    log_warning("cannot cache the features of the real images: {}", failure.what());
  }
  return output;
}

FeatureExtractor cached_extractor(std::shared_ptr<Device> device, const DataSource& data,
                                  const ExtractorCallback& on_progress, const std::string& fallback_folder) {
  const Dataset& train = data.train;
  const std::string shape = fmt::format("{}x{}x{}", train.height(), train.width(), train.channels());
  if (train.checksum() == kMnistChecksum && shape == "28x28x1")
    return FeatureExtractor::read(std::move(device),
                                  SafetensorsFile::parse(mnist_extractor(), "the bundled MNIST feature extractor"));

  // The card records the test accuracy, so the test split is part of the key.
  const std::string test = data.test ? checksum_text(data.test->checksum()) : "none";
  const std::string kind = device->name().substr(0, device->name().find(':'));
  const std::string name = fmt::format("/extractor-v{}-{}-{}-{}-{}.safetensors", kExtractorVersion, kind, shape,
                                       checksum_text(train.checksum()), test);
  std::string folder = private_folder(cache_folder());
  if (folder.empty()) folder = private_folder(fallback_folder);
  if (folder.empty()) return train_extractor(std::move(device), data, {}, on_progress);
  const auto load_cached = [&]() -> std::optional<FeatureExtractor> {
    if (is_own_file(folder + name)) try {
        return FeatureExtractor::open(device, folder + name);
      } catch (const Error& error) {
        log_warning("{}; retraining the feature extractor", error.what());
      }
    return std::nullopt;
  };
  if (std::optional<FeatureExtractor> extractor = load_cached()) return std::move(*extractor);

  // One process trains while the others wait and then load its result. Without file locking each process trains its
  // own copy, which is slower but correct.
  const std::string path = folder + name, lock = path + ".lock";
  std::optional<FileLock> file_lock(std::in_place, lock, FileLock::IfTaken::kFail);
  if (file_lock->error() == EWOULDBLOCK) {
    log_warning("waiting for another agon process to train the feature extractor for this dataset (lock file {})",
                lock);
    file_lock.emplace(lock, FileLock::IfTaken::kWait);
    if (std::optional<FeatureExtractor> extractor = load_cached()) return std::move(*extractor);
  }
  FeatureExtractor extractor = train_extractor(std::move(device), data, {}, on_progress);
  try {
    extractor.save(path);
    chmod(path.c_str(), S_IRUSR | S_IWUSR);
  } catch (const Error& error) {
    log_warning("cannot cache the feature extractor, so the next run will retrain it: {}", error.what());
  }
  return extractor;
}

}  // namespace agon
