#include "engine/pretrained/hub_environment.h"

#include <unistd.h>

#include <algorithm>
#include <cctype>
#include <charconv>
#include <filesystem>

#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "kernels/runtime/cache_folder.h"
#include "kernels/runtime/home_folder.h"

namespace agon {
namespace {

std::string env_or(const char* name, const std::string& otherwise) {
  return env_var(name).empty() ? otherwise : env_var(name);
}

/// Returns `name` if that variable is set, and otherwise `fallback`.
const char* name_in_use(const char* name, const char* fallback) { return env_var(name).empty() ? fallback : name; }

bool env_flag(const char* name) {
  const std::string value = ascii_lower(env_var(name));
  return value == "1" || value == "on" || value == "yes" || value == "true";
}

/// Expands $NAME and ${NAME} if NAME is set, like Python's os.path.expandvars().
std::string with_variables_expanded(std::string path) {
  for (size_t at = path.find('$'); at != std::string::npos; at = path.find('$', at)) {
    const bool has_braces = path[at + 1] == '{';
    const size_t begin = at + (has_braces ? 2 : 1);
    size_t end = begin;
    while (std::isalnum(static_cast<unsigned char>(path[end])) || path[end] == '_') ++end;
    const char* value = std::getenv(path.substr(begin, end - begin).c_str());
    if (!value || (has_braces && path[end] != '}')) {
      ++at;
      continue;
    }
    path.replace(at, end - at + (has_braces ? 1 : 0), value);
    at += std::string_view(value).size();
  }
  return path;
}

std::string env_path(const char* name, const std::string& otherwise) {
  return with_variables_expanded(expand_home(env_or(name, otherwise)));
}

std::string hub_home() { return env_path("HF_HOME", env_or("XDG_CACHE_HOME", "~/.cache") + "/huggingface"); }

long env_timeout(const char* name) {
  constexpr long kDefaultSeconds = 10;
  constexpr long kMaxSeconds = 1'000'000;  // libcurl counts milliseconds in an int
  const std::string text = trimmed(env_or(name, "0"));
  long seconds = 0;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), seconds);
  if (error != std::errc() || *end != '\0' || seconds < 0)
    fail(ErrorCode::kUsage, "{} is \"{}\", expected a whole number of seconds", name, text);
  return seconds == 0 ? kDefaultSeconds : std::min(seconds, kMaxSeconds);
}

std::string clean_token(std::string token) {
  std::erase_if(token, [](char c) { return c == '\r' || c == '\n'; });
  return trimmed(token);
}

/// Returns the token and its origin, as HubEnvironment describes them.
std::pair<std::string, std::string> find_token() {
  if (env_flag("HF_HUB_DISABLE_IMPLICIT_TOKEN")) return {"", "no token, since HF_HUB_DISABLE_IMPLICIT_TOKEN is set"};
  const char* variable = name_in_use("HF_TOKEN", "HUGGING_FACE_HUB_TOKEN");
  if (const std::string token = clean_token(env_var(variable)); !token.empty())
    return {token, fmt::format("the token in {}", variable)};
  const std::string path = env_path("HF_TOKEN_PATH", hub_home() + "/token");
  std::error_code ignored;
  const std::string token = std::filesystem::exists(path, ignored) ? clean_token(read_text(path)) : "";
  return {token, (token.empty() ? "no token, since there is none in HF_TOKEN or " : "the token in ") + path};
}

}  // namespace

std::string hub_cache_folder() {
  return env_path(name_in_use("HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE"), hub_home() + "/hub");
}

std::string hub_offline_variable() {
  const char* variable = name_in_use("HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE");
  return env_flag(variable) ? variable : "";
}

HubEnvironment read_hub_environment() {
  std::string endpoint = env_or("HF_ENDPOINT", "https://huggingface.co");
  while (endpoint.ends_with('/')) endpoint.pop_back();
  const auto [token, token_origin] = find_token();
  return {.endpoint = endpoint,
          .token = token,
          .token_origin = token_origin,
          .connect_timeout = env_timeout("HF_HUB_ETAG_TIMEOUT"),
          .stall_timeout = env_timeout("HF_HUB_DOWNLOAD_TIMEOUT"),
          .shows_progress = isatty(STDERR_FILENO) != 0 && !env_flag("HF_HUB_DISABLE_PROGRESS_BARS")};
}

}  // namespace agon
