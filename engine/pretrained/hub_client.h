// Downloads the files of a model from the Hugging Face Hub. Retries and resumes as huggingface_hub does.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <string_view>

#include "engine/pretrained/http.h"
#include "engine/pretrained/hub_environment.h"

namespace agon {

/// Returns true if `text` consists of `digits` lowercase hexadecimal digits, as a commit (40) or a SHA-256 hash (64).
bool is_hex(const std::string& text, size_t digits);

/// Throws the DownloadError for `model`. `reason` says what went wrong and what to do.
[[noreturn]] void fail_download(const std::string& model, const std::string& reason, bool is_offline = false);

/// Downloads files of one model, all from the same commit.
class HubClient {
 public:
  /// Receives the `bytes` of a file that begin at `offset`. That is either the end of what it has received so far, or 0
  /// if the download starts over.
  using Sink = std::function<void(int64_t offset, std::string_view bytes)>;

  /// Prepares to download from the commit `revision`, or from the branch "main". Opens no connection. Throws what
  /// read_hub_environment() throws, and DownloadError if the plugin with libcurl cannot be loaded.
  HubClient(std::string model, std::string revision);

  /// Passes `file` to `sink`. Returns the SHA-256 hash that the Hub reports for it, or "" if it reports none. Throws
  /// DownloadError if the file cannot be had, and what `sink` throws.
  std::string download(const std::string& file, const Sink& sink);
  /// Works like download(), but returns nullopt if the model has no such file.
  std::optional<std::string> download_if_present(const std::string& file, const Sink& sink);

  /// Returns the commit of the files. Until the first download, it may be "main".
  const std::string& revision() const { return revision_; }

 private:
  /// Makes one request for the rest of `file`, of which `sink` has `received` bytes, and updates that number.
  HttpResponse attempt(const std::string& file, const Sink& sink, int64_t& received);
  /// Repeats attempt() until it succeeds, fails for good, or the retries are used up. Returns the last response.
  HttpResponse attempt_with_retries(const std::string& file, const Sink& sink);
  /// Returns the hash of a complete download, as download() does, or throws the DownloadError that explains `response`.
  std::string hash_or_error(const std::string& file, const HttpResponse& response) const;

  std::string model_;
  std::string revision_;
  HubEnvironment environment_;
  const HttpPlugin* http_ = nullptr;
  bool has_connected_ = false;  // From then on, no failure means that this machine is offline.
};

}  // namespace agon
