// The cache has the layout of huggingface_hub: models--OWNER--MODEL/snapshots/REVISION/FILE, and refs/main with the
// revision.
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <filesystem>
#include <map>
#include <memory>
#include <mutex>

#include "engine/io/files.h"
#include "engine/io/folder.h"
#include "engine/io/sha256.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/pretrained/hub_client.h"
#include "engine/pretrained/hub_environment.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

/// Pins a model to one revision and to the hashes of its files.
struct Pin {
  std::string revision;  // commit in the Hub's repository
  std::string config;    // SHA-256 of config.json
  std::string weights;   // SHA-256 of model.safetensors
};

constexpr const char* kConfig = "config.json";
constexpr const char* kWeights = "model.safetensors";
constexpr const char* kTeacher = "teacher.safetensors";
constexpr size_t kMaxConfigBytes = 100'000'000;
constexpr size_t kMaxPinnedBytes = 110'000'000;

/// Returns the models that agon is tested with.
const std::map<std::string, Pin>& model_pins() {
  static const std::map<std::string, Pin> pins = {
      {"facebook/dinov2-small",
       {"ed25f3a31f01632728cabb09d1542f84ab7b0056", "1809f83e3bdb1609a501a610ad4a742f4fd8ae44d72ca4aa0df52d1f2ac8628d",
        "ae1e99fcefd534ed978cdeb8326f08030c96e28b7a81ffcbc98a857c84d14be1"}},
      {"timm/efficientnet_b0.ra_in1k",
       {"1b5383e5f79cc0f7fc067e372f8f26a5fa73f26a", "c8146deb938c28e0e895b1d2d437d204aa757cb76a5d53c76120e259fe4efe92",
        "d569899762ea9b1384ee07f4af64805cf8caa1c55f9253ebb1080dc40e87a2cd"}},
      {"timm/mobilenetv3_small_100.lamb_in1k",
       {"76b303ec28c466e9df37f4745dfb7aef20ab87ae", "07194b4b5f5140b0d1d1b80c49b6568b726c6e2f88858340cb7618061816b6e8",
        "46d2c063b18125884c48937afa4c49e18128869e52e8db96df48bf0a4d7ff697"}},
      {"timm/resnet18.a1_in1k",
       {"491b427b45c94c7fb0e78b5474cc919aff584bbf", "a15887d36094642dbffa237f2c7b66101d7f8ab704c45981b9fafb107cd99d28",
        "80c49dee3da4822c009c5a7fe591e9223c5a2cfcf95a4067ca4dfb5a7b89c612"}},
      {"timm/resnet50.a1_in1k",
       {"767268603ca0cb0bfe326fa87277f19c419566ef", "ff00d936f02c3b5f9f80a169d651ed28f9b6dc9cb1fd0464f92da4761caaac50",
        "773525d5821de224f8f30c33377b7a795d7863e08522698200d3217d3f2a41bb"}}};
  return pins;
}

Pin pin_of(const std::string& name) { return model_pins().contains(name) ? model_pins().at(name) : Pin{}; }

ModelSource& model_source() {
  static ModelSource source;
  return source;
}

std::string sha256_of_file(const std::string& path) { return sha256_of(MappedFile(path).bytes()); }

/// Returns sha256_of_file(), cached until the file changes, because the hash is checked whenever a network is built.
std::string remembered_sha256(const std::string& path) {
  static std::mutex mutex;
  static std::map<std::tuple<dev_t, ino_t, time_t, long>, std::string> hashes;
  struct stat status;
  if (stat(path.c_str(), &status) != 0) return sha256_of_file(path);
  const std::scoped_lock lock(mutex);
  std::string& hash = hashes[{status.st_dev, status.st_ino, status.st_ctim.tv_sec, status.st_ctim.tv_nsec}];
  if (hash.empty()) hash = sha256_of_file(path);
  return hash;
}

/// Returns a sink that writes a download to `draft`, a file that will get the name `path` or another.
HubClient::Sink file_sink(std::unique_ptr<AtomicFile>& draft, const std::string& path) {
  return [&draft, path](int64_t offset, std::string_view bytes) {
    if (offset == 0) {
      draft.reset();  // first, because an earlier draft may hold the lock on its temporary name
      draft = std::make_unique<AtomicFile>(path);
    }
    draft->write(bytes.data(), bytes.size());
  };
}

/// Manages one model's folder in the cache. If a local folder has the model's name, it is used in place of the cache.
class CachedModel {
 public:
  explicit CachedModel(const std::string& name) : name_(name), pin_(pin_of(name)), revision_(pin_.revision) {
    folder_ = hub_cache_folder() + "/models--" + std::string(name).replace(name.find('/'), 1, "--");
    std::error_code ignored;
    is_local_ = std::filesystem::is_directory(name, ignored);
    if (is_local_) folder_ = name;
  }

  std::string path(const char* file) const {
    return is_local_ ? Folder(folder_) / file : fmt::format("{}/snapshots/{}/{}", folder_, revision_, file);
  }

  bool needs_download() { return !is_local_ && !is_complete(); }

  /// Returns the paths of the model's files, after downloading them if necessary and checking the pinned hashes.
  ModelFiles files() {
    if (needs_download()) model_source() ? receive_from_server() : download_from_hub();
    for (const auto& [file, hash] : {std::pair{kConfig, pin_.config}, {kWeights, pin_.weights}})
      if (const std::string found = hash.empty() ? "" : remembered_sha256(path(file)); found != hash)
        fail(ErrorCode::kData, "{} is corrupt: expected the SHA-256 hash {}, found {}; remove {} to download it again",
             path(file), hash, found, folder_);
    return {name_, path(kConfig), path(kWeights)};
  }

 private:
  /// Returns true if the cache has both files. For a model that is not pinned, also reads its revision from refs/main.
  bool is_complete() {
    std::error_code ignored;
    if (pin_.revision.empty() && std::filesystem::exists(folder_ + "/refs/main", ignored))
      revision_ = trimmed(read_text(folder_ + "/refs/main"));
    return is_hex(revision_, 40) && std::filesystem::exists(path(kConfig), ignored) &&
           std::filesystem::exists(path(kWeights), ignored);
  }

  /// Calls `fetch`, which stores the model's files, unless another process does that first. One downloads for all.
  void fill_cache(const std::function<void()>& fetch) {
    if (std::error_code error; !std::filesystem::create_directories(folder_, error) && error)
      fail_download(name_,
                    fmt::format("cannot create {} ({}); HF_HUB_CACHE selects another cache", folder_, error.message()));
    const std::string lock_path = folder_ + "/.lock";
    const FileLock lock(lock_path, FileLock::IfTaken::kWait);
    if (is_complete()) return;
    log_warning("downloading {}{} into {}", name_, model_source() ? " from the server" : "", folder_);
    try {
      make_folder(folder_);  // The previous holder of the lock may have failed, and removed it.
      fetch();
    } catch (const Error&) {
      unlink(lock_path.c_str());
      rmdir(folder_.c_str());  // if it is empty
      throw;
    }
  }

  /// Throws DownloadError unless `bytes`, the contents of `file`, have the hash `expected` or that is empty.
  void check_hash(const char* file, std::span<const std::byte> bytes, const std::string& expected) const {
    if (const std::string found = expected.empty() ? "" : sha256_of(bytes); found != expected)
      fail_download(name_, fmt::format("expected its {} to have the SHA-256 hash {}, but the server sent one with {}",
                                       file, expected, found));
  }

  /// Fetches the files of a pinned model part by part from the model_source().
  void receive_from_server() {
    fill_cache([&] {
      for (const auto& [file, hash] : {std::pair{kConfig, pin_.config}, {kWeights, pin_.weights}}) {
        std::string bytes;
        // The first part that is not full ends the file.
        for (int64_t part = 0; std::ssize(bytes) == part * kModelPartBytes && bytes.size() < kMaxPinnedBytes; ++part)
          bytes += model_source()(hash, part);
        check_hash(file, std::as_bytes(std::span(bytes)), hash);
        make_folder(folder_ + "/snapshots/" + revision_);
        write_atomically(path(file), bytes);
      }
    });
  }

  /// Fetches the model's files from the Hub, and checks them against the pinned hashes or else those that it reports.
  void download_from_hub() {
    if (const std::string variable = hub_offline_variable(); !variable.empty())
      fail_download(name_, fmt::format("it is not in {}, and {} is set", folder_, variable), /*is_offline=*/true);
    // The first request comes before any write, so that an offline machine needs no writable cache.
    HubClient hub(name_, is_hex(revision_, 40) ? revision_ : "main");
    std::string config;
    const std::string reported = hub.download(kConfig, [&](int64_t offset, std::string_view bytes) {
      config.replace(offset, std::string::npos, bytes);
      if (config.size() > kMaxConfigBytes) fail_download(name_, "its config.json is too large; check the name");
    });
    check_hash(kConfig, std::as_bytes(std::span(config)), pin_.config.empty() ? reported : pin_.config);
    fill_cache([&] { download_weights(hub, config); });
  }

  /// Downloads the networks that `config` describes, and stores all files once they are complete.
  void download_weights(HubClient& hub, const std::string& config) {
    // A generator may come with a teacher network. A missing teacher is no error: the owner may have withheld it.
    std::unique_ptr<AtomicFile> teacher;
    std::optional<std::string> teacher_hash;
    if (config.find("\"teacher\": true") != std::string::npos)
      teacher_hash = hub.download_if_present(kTeacher, file_sink(teacher, folder_ + "/" + kTeacher));
    if (teacher_hash) check_hash(kTeacher, MappedFile(teacher->draft_path()).bytes(), *teacher_hash);
    std::unique_ptr<AtomicFile> weights;
    const std::string reported = hub.download(kWeights, file_sink(weights, folder_ + "/" + kWeights));
    check_hash(kWeights, MappedFile(weights->draft_path()).bytes(), pin_.weights.empty() ? reported : pin_.weights);

    revision_ = hub.revision();
    make_folder(folder_ + "/snapshots/" + revision_);
    write_atomically(path(kConfig), config);
    if (teacher_hash) teacher->commit_as(path(kTeacher));
    weights->commit_as(path(kWeights));  // last, because the weights mark the model as complete
    if (!pin_.revision.empty()) return;
    make_folder(folder_ + "/refs");
    write_atomically(folder_ + "/refs/main", revision_);
  }

  std::string name_;
  Pin pin_;
  std::string revision_;
  std::string folder_;
  bool is_local_;
};

/// Implements find_model() and, with `downloads_unpinned`, download_model().
ModelFiles find_in_hub(const std::string& name, bool downloads_unpinned) {
  if (model_pins().contains(name)) return CachedModel(name).files();
  if (model_source())
    fail(ErrorCode::kUsage, "expected one of the pinned models {}, got \"{}\"; a site loads no other",
         format_list(pinned_models()), name);
  if (std::error_code ignored; std::filesystem::is_directory(name, ignored))
    return {name, Folder(name) / kConfig, Folder(name) / kWeights};
  if (!is_hub_name(name))
    fail(ErrorCode::kData,
         "expected a model's name, such as facebook/dinov2-small, or a folder with its config.json and "
         "model.safetensors, got \"{}\"",
         name);
  CachedModel model(name);
  if (model.needs_download() && !downloads_unpinned)
    fail(ErrorCode::kUsage,
         "a file names the model {0}, which is not on this machine and is downloaded only on request; if you trust it, "
         "add --download {0}",
         name);
  return model.files();
}

std::vector<std::string> pinned_names() {
  std::vector<std::string> names;
  for (const auto& [name, pin] : model_pins()) names.push_back(name);
  return names;
}

/// Implements read_model_part(): finds the cached file with the pinned `hash`, and returns one part of its bytes.
std::string read_pinned_part(const std::string& hash, int64_t part) {
  for (const auto& [name, pin] : model_pins()) {
    const std::string path = CachedModel(name).path(hash == pin.config ? kConfig : kWeights);
    const bool has_hash = hash == pin.config || hash == pin.weights;
    std::error_code ignored;
    if (!has_hash || !std::filesystem::exists(path, ignored)) continue;
    const MappedFile file(path);
    const int64_t size = std::ssize(file.bytes());
    if (part < 0 || part > size / kModelPartBytes) return "";
    return {reinterpret_cast<const char*>(file.bytes().data()) + part * kModelPartBytes,
            static_cast<size_t>(std::min(kModelPartBytes, size - part * kModelPartBytes))};
  }
  fail(ErrorCode::kData, "the server has no pinned model with the hash {}", hash);
}

const ModelHubRegistration hub_registration{
    {.find_model = find_in_hub,
     .pinned_models = pinned_names,
     .read_model_part = read_pinned_part,
     .set_model_source = [](ModelSource source) { model_source() = std::move(source); }}};

}  // namespace
}  // namespace agon
