// The cache has the layout of huggingface_hub: models--OWNER--MODEL/snapshots/REVISION/FILE, and refs/main with the
// revision. Downloads run the system's curl, which knows its certificates and proxies; agon links no HTTP client.
#include <fcntl.h>
#include <spawn.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>
#include <filesystem>
#include <map>
#include <mutex>
#include <sstream>

#include "engine/io/files.h"
#include "engine/io/folder.h"
#include "engine/io/sha256.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "kernels/runtime/cache_folder.h"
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

bool is_hex(const std::string& text, size_t digits) {
  return text.size() == digits && text.find_first_not_of("0123456789abcdef") == std::string::npos;
}

std::string env_or(const char* name, const std::string& otherwise) {
  return env_var(name).empty() ? otherwise : env_var(name);
}

bool env_flag(const char* name) {
  const std::string value = ascii_lower(env_var(name));
  return value == "1" || value == "on" || value == "yes" || value == "true";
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

/// Returns the HTTP headers in `text` by lowercase name, without quotes. The first value of a repeated header counts.
std::map<std::string, std::string> parse_http_headers(const std::string& text) {
  std::map<std::string, std::string> headers;
  std::istringstream lines(text);
  for (std::string line; std::getline(lines, line);)
    if (const size_t colon = line.find(':'); colon != std::string::npos) {
      std::string value = trimmed(line.substr(colon + 1));
      std::erase(value, '"');
      headers.emplace(ascii_lower(line.substr(0, colon)), value);
    }
  return headers;
}

/// Manages one model's folder in the cache. If a local folder has the model's name, it is used in place of the cache.
class CachedModel {
 public:
  explicit CachedModel(const std::string& name) : name_(name), pin_(pin_of(name)), revision_(pin_.revision) {
    const std::string home = env_or("HF_HOME", env_or("XDG_CACHE_HOME", env_var("HOME") + "/.cache") + "/huggingface");
    folder_ = env_or("HF_HUB_CACHE", home + "/hub") + "/models--" + std::string(name).replace(name.find('/'), 1, "--");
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
    if (needs_download()) {
      if (!model_source() && env_flag("HF_HUB_OFFLINE"))
        fail_download("it is not in " + folder_ + ", and HF_HUB_OFFLINE is set");
      if (std::error_code error; !std::filesystem::create_directories(folder_, error) && error)
        fail_download(
            fmt::format("cannot create {} ({}); HF_HUB_CACHE selects another cache", folder_, error.message()));
      const FileLock lock(folder_ + "/.lock", FileLock::IfTaken::kWait);  // One process downloads for all.
      if (!is_complete()) download_all();
    }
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

  [[noreturn]] void fail_download(const std::string& reason) const {
    for (const char* file : {"/.body", "/.headers", "/.errors", "/.lock"}) unlink((folder_ + file).c_str());
    rmdir(folder_.c_str());  // if it is empty
    fail(ErrorCode::kData,
         "cannot get the model {}: {}. Check the name and the network, or pass a folder with its {} and {} instead",
         name_, reason, kConfig, kWeights);
  }

  /// Fetches the model's files into the cache: from the model_source() if there is one, and otherwise from the Hub.
  void download_all() {
    log_warning("downloading {}{} into {}", name_, model_source() ? " from the server" : "", folder_);
    if (model_source()) {
      receive(kConfig, pin_.config);
      receive(kWeights, pin_.weights);
      return;
    }
    if (!is_hex(revision_, 40)) revision_ = "main";
    download(kConfig, pin_.config);
    // A generator may come with a teacher network. Fetch that first, because the weights mark the model as complete.
    try {
      if (read_text(path(kConfig)).find("\"teacher\": true") != std::string::npos) download("teacher.safetensors", "");
    } catch (const Error& error) {  // A missing teacher is no error: the owner may have withheld it.
      if (std::string_view(error.what()).find("error: 404") == std::string_view::npos) throw;
    }
    download(kWeights, pin_.weights);
    if (!pin_.revision.empty()) return;
    make_folder(folder_ + "/refs");
    write_atomically(folder_ + "/refs/main", revision_);
  }

  /// Fetches a pinned file part by part from the model_source(), checks its `hash`, and stores it in the cache.
  void receive(const char* file, const std::string& hash) {
    std::string bytes;
    // The first part that is not full ends the file.
    for (int64_t part = 0; std::ssize(bytes) == part * kModelPartBytes && bytes.size() < kMaxPinnedBytes; ++part)
      bytes += model_source()(hash, part);
    if (const std::string found = sha256_of(std::as_bytes(std::span(bytes))); found != hash)
      fail_download(fmt::format("expected its {} to have the SHA-256 hash {}, but the server sent one with {}", file,
                                hash, found));
    make_folder(folder_ + "/snapshots/" + revision_);
    write_atomically(path(file), bytes);
  }

  /// Downloads a file, and checks it against `hash`, or else against the one that the Hub reports.
  void download(const char* file, std::string hash) {
    const std::string body = folder_ + "/.body";
    std::map<std::string, std::string> headers = run_curl(file, body);
    if (revision_ == "main") revision_ = headers["x-repo-commit"];
    if (!is_hex(revision_, 40)) fail_download("the server reported no revision, as the Hugging Face Hub would");
    // For a large file, the Hub's ETag is its SHA-256 hash.
    const std::string& tag = headers[headers.contains("x-linked-etag") ? "x-linked-etag" : "etag"];
    if (hash.empty() && is_hex(tag, 64)) hash = tag;
    if (const std::string found = sha256_of_file(body); !hash.empty() && found != hash)
      fail_download(fmt::format("expected its {} to have the SHA-256 hash {}, found {}", file, hash, found));
    make_folder(folder_ + "/snapshots/" + revision_);
    write_atomically(path(file), MappedFile(body).bytes());
    for (const char* temporary : {"/.body", "/.headers", "/.errors"}) unlink((folder_ + temporary).c_str());
  }

  /// Downloads `file` with curl to the path `body`. Returns the response headers by lowercase name; if redirects repeat
  /// a header, the first value counts. Throws Error(kData) if the download fails.
  std::map<std::string, std::string> run_curl(const char* file, const std::string& body) const {
    const std::string url =
        fmt::format("{}/{}/resolve/{}/{}", env_or("HF_ENDPOINT", "https://huggingface.co"), name_, revision_, file);
    const std::string seconds = env_or("HF_HUB_DOWNLOAD_TIMEOUT", "30");
    const std::string header_file = folder_ + "/.headers";
    const bool shows_progress = file == kWeights && isatty(STDERR_FILENO) && !env_flag("HF_HUB_DISABLE_PROGRESS_BARS");
    std::vector<std::string> arguments = {"curl", "--fail", "--location", "--globoff", "--proto", "=http,https"};
    arguments.insert(arguments.end(), {"--connect-timeout", seconds, "--speed-time", seconds, "--speed-limit", "1000"});
    arguments.insert(arguments.end(), {"--max-filesize", "8000000000", "--dump-header", header_file});
    arguments.insert(arguments.end(), {"--output", body, "--header", "@-", "--url", url});
    if (shows_progress)
      arguments.push_back("--progress-bar");
    else
      arguments.insert(arguments.end(), {"--silent", "--show-error", "--stderr", folder_ + "/.errors"});
    // The token goes to curl's standard input ("@-" above), because other users can read a process's arguments.
    const std::string token = env_var("HF_TOKEN").substr(0, 1024);
    const std::string authorization = token.empty() ? "" : "Authorization: Bearer " + token + "\n";
    if (spawn_curl_and_wait(arguments, authorization) != 0)
      fail_download(shows_progress ? "curl failed" : trimmed(read_text(folder_ + "/.errors")));
    return parse_http_headers(read_text(header_file));
  }

  /// Runs curl with `input`, which must fit into a pipe's buffer, as its standard input. Returns its wait status.
  int spawn_curl_and_wait(std::vector<std::string>& arguments, const std::string& input) const {
    std::vector<char*> argv;
    for (std::string& argument : arguments) argv.push_back(argument.data());
    argv.push_back(nullptr);

    int ends[2];
    if (pipe2(ends, O_CLOEXEC) != 0) fail_download(std::strerror(errno));
    const int read_end = ends[0];
    const int write_end = ends[1];
    int error = write(write_end, input.data(), input.size()) < 0 ? errno : 0;
    close(write_end);

    posix_spawn_file_actions_t actions;
    posix_spawn_file_actions_init(&actions);
    posix_spawn_file_actions_adddup2(&actions, read_end, STDIN_FILENO);
    pid_t process = 0;
    if (error == 0) error = posix_spawnp(&process, "curl", &actions, nullptr, argv.data(), environ);
    posix_spawn_file_actions_destroy(&actions);
    close(read_end);
    if (error != 0) fail_download(fmt::format("cannot run curl ({}); install it", std::strerror(error)));

    int status = 0;
    while (waitpid(process, &status, 0) < 0 && errno == EINTR) continue;
    return status;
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
