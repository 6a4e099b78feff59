#include "engine/pretrained/hub_client.h"

#include <algorithm>
#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <thread>
#include <utility>

#include "engine/nn/graph/download_error.h"
#include "engine/text.h"
#include "kernels/runtime/log.h"
#include "kernels/runtime/plugin.h"

namespace agon {
namespace {

using End = HttpResponse::End;

constexpr int kMaxRetries = 5;         // in a row without progress; the waits are 1, 2, 4, 8 and 8 s
constexpr int kMaxOfflineRetries = 2;  // Fewer, because a machine without a network waits for them at every start.
constexpr int64_t kMaxBackoffSeconds = 8;
constexpr int64_t kMaxWaitSeconds = 600;  // The Hub counts its rate limits over five minutes.
constexpr int64_t kMaxFileBytes = 8'000'000'000;

bool is_success(const HttpResponse& response) {
  return response.end == End::kComplete && (response.status == 200 || response.status == 206);
}

/// Returns true if another attempt may succeed. After the status 416, it must start from the first byte.
bool is_transient(const HttpResponse& response) {
  if (response.end != End::kComplete) return response.end == End::kUnreachable || response.end == End::kInterrupted;
  return response.status == 408 || response.status == 416 || response.status == 429 || response.status >= 500;
}

/// Returns the number that follows `key` in a header such as `"resolvers";r=0;t=55`, or -1.
int64_t number_after(std::string header, const std::string& key) {
  std::erase(header, ' ');
  const size_t at = header.find(key);
  return at == std::string::npos ? -1 : std::strtoll(header.c_str() + at + key.size(), nullptr, 10);
}

/// Returns the seconds for which the Hub asks its clients to wait, or nullopt if it does not say.
std::optional<int64_t> requested_wait(const HttpResponse& response) {
  const std::string limit = response.header("ratelimit");  // r: remaining requests, t: seconds until the reset
  if (response.status == 429 && number_after(limit, ";r=") == 0 && number_after(limit, ";t=") >= 0)
    return number_after(limit, ";t=");
  if (response.headers.contains("retry-after")) return std::max<int64_t>(0, response.retry_after);
  return std::nullopt;
}

/// Says in a few words how a request has failed.
std::string failure_text(const HttpResponse& response) {
  if (response.end != End::kComplete) return one_line(response.error);
  const std::string message = one_line(response.header("x-error-message").substr(0, 300));
  return fmt::format("HTTP status {}{}", response.status, message.empty() ? "" : ", \"" + message + '"');
}

/// Explains the status 401 or 403.
std::string access_advice(const HttpResponse& response, const std::string& model, const HubEnvironment& environment) {
  const std::string sent = "agon sent " + environment.token_origin;
  constexpr const char* kLogIn = "log in with `hf auth login`, or set HF_TOKEN";
  if (response.header("x-error-code") == "GatedRepo")
    return fmt::format("The model is gated, and {}. Request access at {}/{}, and then {}", sent, environment.endpoint,
                       model, kLogIn);
  if (response.status == 403)
    return fmt::format("Access is forbidden, and {}. Use a token with the permission to read this model: {}", sent,
                       kLogIn);
  return fmt::format("The model is private or does not exist{}; {}. Check the name, and {}",
                     environment.token.empty() ? "" : ", or the token is invalid or has expired", sent, kLogIn);
}

/// Explains a failed request, and says what to do.
std::string failure_advice(const HttpResponse& response, const std::string& model, const HubEnvironment& environment) {
  if (response.end == End::kUnreachable) return "Check the network, https_proxy and HF_ENDPOINT";
  if (response.end == End::kInterrupted) return "Try again; on a slow network, raise HF_HUB_DOWNLOAD_TIMEOUT";
  if (response.end == End::kUntrusted)
    return "Install the package ca-certificates, or name a file with the certificates to trust in SSL_CERT_FILE";
  if (response.end == End::kInvalid) return "Check HF_ENDPOINT";
  if (response.status == 401 || response.status == 403) return access_advice(response, model, environment);
  if (response.status == 429) {
    const std::optional<int64_t> wait = requested_wait(response);
    return fmt::format("Too many requests have reached the Hub's rate limit. Try again {}{}",
                       wait ? fmt::format("in {} s", *wait) : "later",
                       environment.token.empty() ? ", or log in with `hf auth login` for a higher limit" : "");
  }
  return is_transient(response) ? "The Hub is failing; try again later" : "Check the name and HF_ENDPOINT";
}

/// Shows on one line of the terminal how much of a file has arrived, and erases that line at the end.
class DownloadProgress {
 public:
  DownloadProgress() = default;
  DownloadProgress(const DownloadProgress&) = delete;
  DownloadProgress& operator=(const DownloadProgress&) = delete;
  ~DownloadProgress() {
    if (shown_ > 0) std::fputs("\r\033[K", stderr);
  }

  void show(const std::string& file, int64_t received, int64_t total) {
    constexpr int64_t kMegabyte = 1'000'000;
    if (received / kMegabyte == shown_) return;
    shown_ = received / kMegabyte;
    const std::string of_total = total < received ? "" : fmt::format(" of {}", total / kMegabyte);
    std::fputs(fmt::format("\r{}: {}{} MB", file, shown_, of_total).c_str(), stderr);
  }

 private:
  int64_t shown_ = 0;  // megabytes
};

}  // namespace

bool is_hex(const std::string& text, size_t digits) {
  return text.size() == digits && text.find_first_not_of("0123456789abcdef") == std::string::npos;
}

void fail_download(const std::string& model, const std::string& reason, bool is_offline) {
  throw DownloadError(fmt::format("cannot get the model {}: {}. You can also pass a folder with its config.json and "
                                  "model.safetensors",
                                  model, reason),
                      is_offline);
}

HubClient::HubClient(std::string model, std::string revision)
    : model_(std::move(model)), revision_(std::move(revision)), environment_(read_hub_environment()) {
  std::string reason;
  http_ = static_cast<const HttpPlugin*>(open_plugin("curl", kHttpPluginEntry, reason));
  if (!http_) fail_download(model_, reason);
}

std::string HubClient::download(const std::string& file, const Sink& sink) {
  return hash_or_error(file, attempt_with_retries(file, sink));
}

std::optional<std::string> HubClient::download_if_present(const std::string& file, const Sink& sink) {
  const HttpResponse response = attempt_with_retries(file, sink);
  if (response.status == 404) return std::nullopt;
  return hash_or_error(file, response);
}

HttpResponse HubClient::attempt(const std::string& file, const Sink& sink, int64_t& received) {
  const HttpRequest request{.url = fmt::format("{}/{}/resolve/{}/{}", environment_.endpoint, model_, revision_, file),
                            .token = environment_.token,
                            .offset = received,
                            .connect_timeout = environment_.connect_timeout,
                            .stall_timeout = environment_.stall_timeout};
  DownloadProgress progress;
  std::optional<int64_t> first_byte;  // of this response's body within the file
  HttpResponse response = http_->get(request, [&](const HttpResponse& so_far, std::string_view bytes) {
    if (!is_success(so_far)) return;
    if (!first_byte) {
      first_byte = so_far.status == 206 ? number_after(so_far.header("content-range"), "bytes") : 0;
      if (first_byte != 0 && first_byte != request.offset)
        fail_download(model_, fmt::format("expected {} from byte {} on, got the range \"{}\"; check HF_ENDPOINT", file,
                                          request.offset, so_far.header("content-range")));
      received = *first_byte;
    }
    if (std::max(so_far.length, received) > kMaxFileBytes)
      fail_download(model_, fmt::format("its {} has more than {} bytes; check the name", file, kMaxFileBytes));
    sink(received, bytes);
    received += std::ssize(bytes);
    if (environment_.shows_progress) progress.show(file, received, *first_byte + so_far.length);
  });
  has_connected_ |= response.end != End::kUnreachable || !response.headers.empty();
  // The branch may move before the next request.
  if (const std::string commit = response.header("x-repo-commit"); revision_ == "main" && is_hex(commit, 40))
    revision_ = commit;
  if (response.status == 416) received = 0;
  // Without a Content-Length, a dropped connection looks like the end of the file.
  const int64_t size = std::max({int64_t{1}, number_after(response.header("x-linked-size"), ""),
                                 number_after(response.header("content-range"), "/")});
  if (is_success(response) && received < size) {
    response.end = End::kInterrupted;
    response.error = fmt::format("the file ends early, after {} bytes", received);
  }
  return response;
}

HttpResponse HubClient::attempt_with_retries(const std::string& file, const Sink& sink) {
  int64_t received = 0;
  int64_t furthest = 0;
  int retries = 0;
  while (true) {
    HttpResponse response = attempt(file, sink, received);
    if (received > furthest) retries = 0;
    furthest = std::max(furthest, received);
    const std::optional<int64_t> requested = requested_wait(response);
    const int max_retries = has_connected_ ? kMaxRetries : kMaxOfflineRetries;
    if (!is_transient(response) || retries == max_retries || requested > kMaxWaitSeconds) return response;
    const int64_t seconds = requested ? *requested + 1 : std::min(kMaxBackoffSeconds, int64_t{1} << retries);
    ++retries;
    if (has_connected_)
      log_warning("the download of {}/{} failed ({}); retry {} of {} in {} s", model_, file, failure_text(response),
                  retries, max_retries, seconds);
    std::this_thread::sleep_for(std::chrono::seconds(seconds));
  }
}

std::string HubClient::hash_or_error(const std::string& file, const HttpResponse& response) const {
  if (!is_success(response))
    fail_download(model_,
                  fmt::format("the request for {} at {} failed ({}). {}", file, environment_.endpoint,
                              failure_text(response), failure_advice(response, model_, environment_)),
                  /*is_offline=*/!has_connected_);
  if (!is_hex(revision_, 40))
    fail_download(model_, fmt::format("{} reported no revision, as the Hugging Face Hub would; check HF_ENDPOINT",
                                      environment_.endpoint));
  // For a large file, the Hub's ETag is its SHA-256 hash.
  std::string tag = response.header(response.headers.contains("x-linked-etag") ? "x-linked-etag" : "etag");
  if (tag.starts_with("W/")) tag.erase(0, 2);
  std::erase(tag, '"');
  return is_hex(tag, 64) ? tag : "";
}

}  // namespace agon
