#include "datasets/formats/per_record.h"

#include <fmt/ranges.h>

#include "datasets/formats/window.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

// Packed files store notes, so these phrases are part of their format.
constexpr std::string_view kDependenceMark = "; a private run needs ", kCaveatMark = "In a private run, ";

}  // namespace

std::string dependence_note(std::string_view choice, std::string_view remedy) {
  return fmt::format("{}{}{}.", choice, kDependenceMark, remedy);
}

std::string class_dependence_note() {
  return dependence_note("A class has a single record, so the list of classes reveals it", "--classes NAME,NAME,...");
}

std::string privacy_caveat_note(std::string_view caveat) { return fmt::format("{}{}", kCaveatMark, caveat); }

bool is_privacy_note(std::string_view note) {
  return note.starts_with(kCaveatMark) || note.find(kDependenceMark) != note.npos;
}

void check_per_record(const std::vector<std::string>& notes, const std::string& source) {
  std::vector<std::string_view> found;
  for (const std::string& note : notes)
    if (note.find(kDependenceMark) != note.npos || note.find(kFromData) != note.npos) found.push_back(note);
  if (!found.empty())
    fail(
        ErrorCode::kData,
        "differential privacy expects that no record affects how the others are read, but in {} one can. Do as follows "
        "(for a packed file, while converting it again):\n  {}",
        source, fmt::join(found, "\n  "));
}

void log_privacy_caveats(const std::vector<std::string>& notes, const std::string& source) {
  for (const std::string& note : notes)
    if (note.starts_with(kCaveatMark)) log_warning("warning: {}: {}", source, note);
}

}  // namespace agon
