// Caches trained feature extractors and the features of real images on disk, so that runs on the same data share them.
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

std::vector<std::string> cache_folders(const std::string& fallback) {
  std::vector<std::string> folders = {cache_folder(), fallback};
  std::erase(folders, "");
  return folders;
}

/// Returns the first folder that is writable, creating it if necessary, or "" if there is none.
std::string first_writable(const std::vector<std::string>& folders) {
  for (const std::string& folder : folders) {
    std::error_code error;
    fs::create_directories(folder, error);
    if (access(folder.c_str(), W_OK | X_OK) == 0) return folder;
  }
  return "";
}

}  // namespace

FeatureExtractor::Output FeatureExtractor::extract_cached(const Dataset& data, std::span<const int32_t> indices) {
  if (!card_.pretrained || cache_folder().empty() || indices.empty() || !data.images()) return extract(data, indices);
  const std::string key =
      fmt::format("{} {} {} {}x{}x{}", kExtractorVersion, hash(), device_->name().substr(0, device_->name().find(':')),
                  data.height(), data.width(), data.channels());
  Checksum sum;
  sum.add(key.data(), key.size());
  for (const int32_t i : indices) sum.add(data.images() + i * data.values_per_item(), data.values_per_item());
  const std::string folder = cache_folder() + "/features",
                    path = fmt::format("{}/{}.safetensors", folder, checksum_text(sum.value()));
  Output output{.count = std::ssize(indices), .width = model_->network().output().size()};
  std::error_code error;
  if (fs::exists(path, error)) try {
      const SafetensorsFile file = SafetensorsFile::open(path);
      file.verify();
      output.features = file.at("features", "F32", {output.count, output.width}).values<float>();
      if (on_progress_) on_progress_({.step = output.count, .steps = output.count, .trains = false});
      return output;
    } catch (const Error& failure) {
      log_warning("{}; computing the features again", failure.what());
    }
  output = extract(data, indices);
  fs::create_directories(folder, error);
  fs::permissions(folder, fs::perms::owner_all, error);
  if (!error) try {
      SafetensorsWriter writer;
      writer.add("features", "F32", {output.count, output.width}, output.features.data());
      writer.write(path);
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

  // The card records the test accuracy, so the test split is part of the key. The prefix "scorer" keeps existing
  // caches valid.
  const std::string test = data.test ? checksum_text(data.test->checksum()) : "none";
  const std::string kind = device->name().substr(0, device->name().find(':'));
  const std::string name = fmt::format("/scorer-v{}-{}-{}-{}-{}.safetensors", kExtractorVersion, kind, shape,
                                       checksum_text(train.checksum()), test);
  const std::vector<std::string> folders = cache_folders(fallback_folder);
  const auto load_cached = [&]() -> std::optional<FeatureExtractor> {
    for (const std::string& folder : folders)
      if (std::error_code ignored; fs::exists(folder + name, ignored)) try {
          return FeatureExtractor::open(device, folder + name);
        } catch (const Error& error) {
          log_warning("{}; retraining the feature extractor", error.what());
        }
    return std::nullopt;
  };
  if (std::optional<FeatureExtractor> extractor = load_cached()) return std::move(*extractor);
  const std::string folder = first_writable(folders);
  if (folder.empty()) return train_extractor(std::move(device), data, {}, on_progress);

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
  } catch (const Error& error) {
    log_warning("cannot cache the feature extractor, so the next run will retrain it: {}", error.what());
  }
  return extractor;
}

}  // namespace agon
