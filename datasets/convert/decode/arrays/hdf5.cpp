// Calls the HDF5 plugin in a child process, because libhdf5 can crash or loop on a corrupt file.
#include "datasets/convert/decode/arrays/hdf5.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

#include <csignal>
#include <cstring>
#include <filesystem>
#include <nlohmann/json.hpp>
#include <optional>

#include "datasets/convert/reader.h"
#include "datasets/sample_buffer.h"
#include "engine/io/files.h"
#include "engine/io/temporary_file.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "kernels/runtime/plugin.h"

namespace agon {
namespace {

/// Runs `call`, an entry point of the HDF5 plugin, in a child process with a CPU time limit, and returns what it writes
/// to the file descriptor `out`. `bytes` is the expected size of that output, which goes to a temporary file if it does
/// not fit into memory. Throws Error(kData) if the call fails or crashes, and Error(kRun) if it cannot start or write.
FileBytes call_hdf5(const std::string& path, uint64_t bytes, const std::function<bool(int out)>& call) {
  std::optional<TemporaryFile> disk;
  if (!SampleBuffer::fits_in_memory(bytes)) disk.emplace("an array of " + path);
  const int out = disk ? fcntl(disk->descriptor(), F_DUPFD_CLOEXEC, 0) : memfd_create("agon-hdf5", MFD_CLOEXEC);
  const std::shared_ptr<void> closer(nullptr, [out](void*) { close(out); });
  const uint64_t size = std::filesystem::file_size(path);
  // Allow 10 s, plus 1 s for each MB of the file, plus 1 s for each 50 MB of output.
  const rlim_t seconds = 10 + size / 1'000'000 + std::min(bytes, kMaxHdf5Compression * size) / 50'000'000;
  const pid_t child = out < 0 ? -1 : fork();
  if (child < 0) fail(ErrorCode::kRun, "cannot start a process to read {}: {}", path, std::strerror(errno));
  if (child == 0) {
    const rlimit cpu{seconds, seconds}, no_core{0, 0};
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    setrlimit(RLIMIT_CPU, &cpu);
    setrlimit(RLIMIT_CORE, &no_core);
    for (const int signal : {SIGINT, SIGTERM, SIGSEGV, SIGBUS, SIGFPE, SIGABRT}) std::signal(signal, SIG_DFL);
    dup2(open("/dev/null", O_WRONLY), STDERR_FILENO);
    _exit(call(out) ? 0 : 1);
  }
  int status = -1;
  while (waitpid(child, &status, 0) < 0 && errno == EINTR) continue;
  if (const int error = WEXITSTATUS(status) - kHdf5WriteError; WIFEXITED(status) && error > 0) {
    if (disk) disk->fail_to_store(error, bytes);
    fail(ErrorCode::kRun, "cannot hold an array of {} in memory: {}", path, std::strerror(error));
  }
  const auto output = std::make_shared<const MappedFile>(fmt::format("/proc/self/fd/{}", out));
  if (status == 0) return {output->bytes(), output};
  const std::string reason(reinterpret_cast<const char*>(output->bytes().data()),
                           std::min<size_t>(output->bytes().size(), 300));
  fail(ErrorCode::kData, "cannot read {} as HDF5: {}", path,
       WIFEXITED(status) ? utf8_text(reason) : "it is corrupt, and made the HDF5 library crash or hang");
}

std::string_view hdf5_text(const FileBytes& output) {
  return {reinterpret_cast<const char*>(output.bytes.data()), output.bytes.size()};
}

}  // namespace

std::vector<NamedArray> list_hdf5(const std::string& path) {
  std::string reason;
  const auto* plugin = static_cast<const Hdf5Plugin*>(open_plugin("hdf5", kHdf5PluginEntry, reason));
  if (!plugin) fail(ErrorCode::kData, "cannot read {}: {}", path, reason);
  std::vector<NamedArray> arrays;
  const FileBytes listing = call_hdf5(path, 0, [&](int out) { return plugin->list(path.c_str(), out); });
  for (const nlohmann::json& entry : parse_json(hdf5_text(listing))) {
    NamedArray array{.name = entry.at("name"), .shape = entry.at("shape").get<std::vector<int64_t>>()};
    const auto reader = [&](uint64_t bytes) {
      return [plugin, path, bytes, name = array.name] {
        return call_hdf5(path, bytes, [&](int out) { return plugin->read(path.c_str(), name.c_str(), out); });
      };
    };
    array.load = reader(0);
    if (entry.contains("other")) {
      array.type.other = entry.at("other");
    } else if (entry.at("type") != "strings") {
      array.type = ElementType::from_numpy(entry.at("type").get<std::string>());
      array.load = reader(std::max<int64_t>(0, array.size()) * array.type.bytes);
    } else {  // Strings are read now, because their length is known only then. Each ends in a zero byte.
      const FileBytes output = array.load();
      std::vector<std::string_view> strings;
      for (std::string_view rest = hdf5_text(output); rest.ends_with('\0');
           rest.remove_prefix(strings.back().size() + 1))
        strings.push_back(rest.substr(0, rest.find('\0')));
      const NamedArray padded = string_array(array.name, strings, path);
      array.type = padded.type;
      array.load = padded.load;
    }
    arrays.push_back(std::move(array));
  }
  return arrays;
}

}  // namespace agon
