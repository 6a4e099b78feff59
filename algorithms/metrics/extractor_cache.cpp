// Feature extractors that were trained once are kept in the user's cache folder, so that runs on the same data share
// one.
#include <spdlog/spdlog.h>
#include <unistd.h>

#include <cerrno>
#include <filesystem>
#include <optional>

#include "algorithms/metrics/extractor.h"
#include "engine/io/checksum.h"
#include "engine/io/files.h"
#include "kernels/error.h"
#include "kernels/runtime/cache_folder.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

// To be raised when layers or training change, so that old files are not reused; if that concerns MNIST,
// mnist.safetensors is trained again.
constexpr int kExtractorVersion = 3;
constexpr uint64_t kMnist = 0xa6b47a3a8f955dc5;  // checksum of its training images, whatever their shape

std::vector<std::string> cache_folders(const std::string& fallback) {
  std::vector<std::string> folders = {cache_folder(), fallback};
  std::erase(folders, "");
  return folders;
}

/// The first folder of the list that exists or can be made, and written to; empty if none.
std::string writable(const std::vector<std::string>& folders) {
  for (const std::string& folder : folders) {
    std::error_code error;
    fs::create_directories(folder, error);
    if (access(folder.c_str(), W_OK | X_OK) == 0) return folder;
  }
  return "";
}

}  // namespace

FeatureExtractor cached_extractor(std::shared_ptr<Device> device, const DataSource& data, const ExtractorWatch& watch,
                                  const std::string& fallback_folder) {
  const Dataset& train = data.train;
  const std::string shape = fmt::format("{}x{}x{}", train.height(), train.width(), train.channels());
  if (train.checksum() == kMnist && shape == "28x28x1")
    return FeatureExtractor::read(std::move(device),
                                  SafetensorsFile::parse(mnist_extractor(), "agon's feature extractor of MNIST"));

  // The card tells the accuracy on the test split, so that split is part of the key.
  const std::string test = data.test ? checksum_text(data.test->checksum()) : "none";
  const std::string kind = device->name().substr(0, device->name().find(':'));
  const std::string name = fmt::format("/scorer-v{}-{}-{}-{}-{}.safetensors", kExtractorVersion, kind, shape,
                                       checksum_text(train.checksum()), test);
  const std::vector<std::string> folders = cache_folders(fallback_folder);
  const auto kept = [&]() -> std::optional<FeatureExtractor> {
    for (const std::string& folder : folders)
      if (std::error_code ignored; fs::exists(folder + name, ignored)) try {
          return FeatureExtractor::open(device, folder + name);
        } catch (const Error& error) {
          spdlog::warn("{}; it is trained again", error.what());
        }
    return std::nullopt;
  };
  if (std::optional<FeatureExtractor> extractor = kept()) return std::move(*extractor);
  const std::string folder = writable(folders);
  if (folder.empty()) return train_extractor(std::move(device), data, {}, watch);

  // One process at a time trains it; the others wait and then find it. Where files cannot be locked, several train the
  // same feature extractor: slow, not wrong.
  const std::string path = folder + name, lock = path + ".lock";
  std::optional<FileLock> turn(std::in_place, lock, FileLock::IfTaken::kGiveUp);
  if (turn->error() == EWOULDBLOCK) {
    spdlog::warn("waiting for another agon, which trains the feature extractor of these data and holds {}", lock);
    turn.emplace(lock, FileLock::IfTaken::kWait);
    if (std::optional<FeatureExtractor> extractor = kept()) return std::move(*extractor);
  }
  FeatureExtractor extractor = train_extractor(std::move(device), data, {}, watch);
  try {
    extractor.save(path);
  } catch (const Error& error) {
    spdlog::warn("the feature extractor could not be kept for later runs: {}", error.what());
  }
  return extractor;
}

}  // namespace agon
