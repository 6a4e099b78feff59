#include "algorithms/train/code_history.h"

#include <fmt/format.h>

#include <map>
#include <sstream>

namespace agon {
namespace {

constexpr const char* kCodeFile = ".code";  // one line for each build: "ITERATION HASH"
constexpr const char* kNoOwnCode = "none";

/// Returns the hashes by the iteration after which they have trained.
std::map<int64_t, std::string> read_code_history(const Folder& run) {
  std::map<int64_t, std::string> history;
  std::istringstream lines(run.has(kCodeFile) ? run.read(kCodeFile) : "");
  int64_t iteration = 0;
  for (std::string hash; lines >> iteration >> hash;) history[iteration] = hash;
  return history;
}

}  // namespace

std::string record_code(const Folder& run, int64_t iteration, const std::string& hash) {
  std::map<int64_t, std::string> history = read_code_history(run);
  history.erase(history.lower_bound(iteration), history.end());
  if (history.empty() && hash.empty()) {
    run.remove(kCodeFile);
    return "";
  }
  const std::string before = history.empty() ? "" : history.rbegin()->second;
  const std::string now = hash.empty() ? kNoOwnCode : hash;
  if (now != before) history[iteration] = now;
  std::string text;
  for (const auto& [start, code] : history) text += fmt::format("{} {}\n", start, code);
  run.write(kCodeFile, text);
  return before.empty() || before == now ? "" : fmt::format("the code changed from {} to {}", before, now);
}

std::string code_of_run(const Folder& run) {
  std::string text;
  for (const auto& [start, code] : read_code_history(run))
    text =
        start == 0 ? code : fmt::format("{}, then {} after iteration {}", text.empty() ? "unknown" : text, code, start);
  return text;
}

}  // namespace agon
