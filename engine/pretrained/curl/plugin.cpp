// Implements HttpPlugin with libcurl.
#include <curl/curl.h>
#include <unistd.h>

#include <array>
#include <exception>
#include <memory>

#include "engine/pretrained/http.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "kernels/runtime/cache_folder.h"

namespace agon {
namespace {

/// Holds what libcurl's callbacks need.
struct Transfer {
  CURL* curl;
  const HttpBodySink* sink;
  HttpResponse response;
  std::exception_ptr thrown;  // by `sink`; it must not unwind libcurl's frames

  /// Updates the status, the length and the wait of `response`.
  void update_response() {
    curl_off_t length = -1;
    curl_off_t retry_after = 0;
    curl_easy_getinfo(curl, CURLINFO_RESPONSE_CODE, &response.status);
    curl_easy_getinfo(curl, CURLINFO_CONTENT_LENGTH_DOWNLOAD_T, &length);
    curl_easy_getinfo(curl, CURLINFO_RETRY_AFTER, &retry_after);
    response.length = length;
    response.retry_after = retry_after;
  }
};

size_t on_header(char* data, size_t /*one*/, size_t bytes, void* transfer) {
  const std::string_view line(data, bytes);
  if (const size_t colon = line.find(':'); colon != std::string_view::npos)
    static_cast<Transfer*>(transfer)->response.headers.emplace(ascii_lower(line.substr(0, colon)),
                                                               trimmed(line.substr(colon + 1)));
  return bytes;
}

size_t on_body(char* data, size_t /*one*/, size_t bytes, void* pointer) {
  Transfer& transfer = *static_cast<Transfer*>(pointer);
  try {
    transfer.update_response();
    (*transfer.sink)(transfer.response, {data, bytes});
    return bytes;
  } catch (...) {
    transfer.thrown = std::current_exception();
    return 0;
  }
}

/// Selects the trusted certificates: those that the environment names, or else the system's. libcurl's own default
/// comes last, because in a bundle or a wheel it is a path on the machine that has built them.
void set_certificates(CURL* curl) {
  if (const std::string folder = env_var("SSL_CERT_DIR"); !folder.empty())
    curl_easy_setopt(curl, CURLOPT_CAPATH, folder.c_str());
  std::string file = env_var("SSL_CERT_FILE");
  if (file.empty()) file = env_var("CURL_CA_BUNDLE");
  // The bundles of Debian and Ubuntu, of RHEL and Fedora, of SUSE, and of Alpine and Arch.
  for (const char* system : {"/etc/ssl/certs/ca-certificates.crt", "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
                             "/etc/ssl/ca-bundle.pem", "/etc/ssl/cert.pem"})
    if (file.empty() && access(system, R_OK) == 0) file = system;
  if (!file.empty()) curl_easy_setopt(curl, CURLOPT_CAINFO, file.c_str());
}

void set_request(CURL* curl, const HttpRequest& request) {
  constexpr long kMaxRedirects = 20;
  curl_easy_setopt(curl, CURLOPT_URL, request.url.c_str());
  curl_easy_setopt(curl, CURLOPT_PROTOCOLS_STR, "http,https");
  curl_easy_setopt(curl, CURLOPT_USERAGENT, "agon/" AGON_VERSION);
  curl_easy_setopt(curl, CURLOPT_FOLLOWLOCATION, 1L);
  curl_easy_setopt(curl, CURLOPT_MAXREDIRS, kMaxRedirects);
  curl_easy_setopt(curl, CURLOPT_FAILONERROR, 1L);
  curl_easy_setopt(curl, CURLOPT_SUPPRESS_CONNECT_HEADERS, 1L);
  curl_easy_setopt(curl, CURLOPT_NOSIGNAL, 1L);
  curl_easy_setopt(curl, CURLOPT_CONNECTTIMEOUT, request.connect_timeout);
  curl_easy_setopt(curl, CURLOPT_LOW_SPEED_TIME, request.stall_timeout);
  curl_easy_setopt(curl, CURLOPT_LOW_SPEED_LIMIT, 1L);
  if (request.offset > 0) curl_easy_setopt(curl, CURLOPT_RANGE, fmt::format("{}-", request.offset).c_str());
  if (request.token.empty()) return;
  // libcurl drops these credentials when a redirect leads to another scheme, host or port.
  curl_easy_setopt(curl, CURLOPT_HTTPAUTH, CURLAUTH_BEARER);
  curl_easy_setopt(curl, CURLOPT_XOAUTH2_BEARER, request.token.c_str());
}

HttpResponse::End end_of(CURL* curl, CURLcode code) {
  using enum HttpResponse::End;
  long proxy_status = 0;
  long bytes_sent = 0;
  curl_easy_getinfo(curl, CURLINFO_HTTP_CONNECTCODE, &proxy_status);
  curl_easy_getinfo(curl, CURLINFO_REQUEST_SIZE, &bytes_sent);
  if (code != CURLE_OK && proxy_status >= 300) return kUnreachable;  // The proxy did not open a tunnel.
  switch (code) {
    case CURLE_OK:
    case CURLE_HTTP_RETURNED_ERROR:
      return kComplete;
    case CURLE_COULDNT_RESOLVE_PROXY:
    case CURLE_COULDNT_RESOLVE_HOST:
    case CURLE_COULDNT_CONNECT:
    case CURLE_PROXY:
      return kUnreachable;
    case CURLE_OPERATION_TIMEDOUT:
      return bytes_sent == 0 ? kUnreachable : kInterrupted;
    case CURLE_PEER_FAILED_VERIFICATION:
    case CURLE_SSL_CACERT_BADFILE:
      return kUntrusted;
    case CURLE_UNSUPPORTED_PROTOCOL:
    case CURLE_URL_MALFORMAT:
    case CURLE_TOO_MANY_REDIRECTS:
      return kInvalid;
    default:
      return kInterrupted;
  }
}

HttpResponse get(const HttpRequest& request, const HttpBodySink& sink) {
  static const CURLcode initialized = curl_global_init(CURL_GLOBAL_DEFAULT);
  std::array<char, CURL_ERROR_SIZE> message{};
  Transfer transfer{.sink = &sink};
  const std::unique_ptr<CURL, decltype(&curl_easy_cleanup)> handle(curl_easy_init(), curl_easy_cleanup);
  if (initialized != CURLE_OK || !handle) fail(ErrorCode::kRun, "cannot initialize {}", curl_version());
  CURL* const curl = handle.get();
  transfer.curl = curl;
  set_request(curl, request);
  set_certificates(curl);
  curl_easy_setopt(curl, CURLOPT_ERRORBUFFER, message.data());
  curl_easy_setopt(curl, CURLOPT_HEADERFUNCTION, on_header);
  curl_easy_setopt(curl, CURLOPT_HEADERDATA, &transfer);
  curl_easy_setopt(curl, CURLOPT_WRITEFUNCTION, on_body);
  curl_easy_setopt(curl, CURLOPT_WRITEDATA, &transfer);

  const CURLcode code = curl_easy_perform(curl);
  if (transfer.thrown) std::rethrow_exception(transfer.thrown);
  transfer.update_response();
  transfer.response.end = end_of(curl, code);
  if (transfer.response.end != HttpResponse::End::kComplete)
    transfer.response.error = message[0] != '\0' ? message.data() : curl_easy_strerror(code);
  return transfer.response;
}

const HttpPlugin plugin{AGON_PLUGIN_ABI, get};

}  // namespace
}  // namespace agon

extern "C" const void* agon_http_plugin() { return &agon::plugin; }
