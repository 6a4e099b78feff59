// The interface of the plugin libagon_curl.so. It is loaded only for a download, because libcurl and its dependencies
// would slow down every start of agon.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <string>
#include <string_view>

namespace agon {

/// Describes a GET request.
struct HttpRequest {
  std::string url;           ///< http or https; redirects are followed
  std::string token;         ///< bearer token, or ""; sent only to the scheme, host and port of `url`
  int64_t offset = 0;        ///< first byte to ask for; the server may ignore it, and then answers with the status 200
  long connect_timeout = 0;  ///< seconds
  long stall_timeout = 0;    ///< seconds without any data
};

/// Describes how a request has gone so far.
struct HttpResponse {
  /// Lists the ways in which a transfer can end.
  enum class End {
    kComplete,     ///< a whole response has arrived, with any status
    kUnreachable,  ///< no connection could be made
    kInterrupted,  ///< the connection broke or stalled
    kUntrusted,    ///< the server's certificate could not be verified
    kInvalid,      ///< another attempt would fail in the same way, as for a malformed URL or a redirect loop
  };
  End end = End::kComplete;  ///< valid once the request has returned
  std::string error;         ///< libcurl's message, unless the transfer is complete
  long status = 0;           ///< HTTP status of the last response, or 0 if there was none
  int64_t length = -1;       ///< bytes in its body, or -1 if unknown
  int64_t retry_after = 0;   ///< seconds that its header Retry-After asks for, or 0
  /// The headers by lowercase name. If the responses along a chain of redirects repeat one, its first value counts.
  std::map<std::string, std::string> headers;

  /// Returns the value of the header with the lowercase `name`, or "".
  std::string header(const std::string& name) const { return headers.contains(name) ? headers.at(name) : ""; }
};

/// Receives the next `bytes` of the body of `response`.
using HttpBodySink = std::function<void(const HttpResponse& response, std::string_view bytes)>;

/// Holds the entry points of the plugin.
struct HttpPlugin {
  const char* abi;  ///< AGON_PLUGIN_ABI of the plugin's build
  /// Makes one attempt, and passes the body to `sink` unless the status is an error. Throws what `sink` throws.
  HttpResponse (*get)(const HttpRequest& request, const HttpBodySink& sink);
};
/// Names the exported function that returns the HttpPlugin.
inline constexpr const char* kHttpPluginEntry = "agon_http_plugin";

}  // namespace agon
