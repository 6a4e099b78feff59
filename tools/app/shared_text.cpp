#include "tools/app/shared_text.h"

#include <fmt/ranges.h>

#include "engine/text.h"

namespace agon::app {

void show_text(const char* action, const SharedText& text, const Frontend& frontend) {
  std::string lines;
  for (const auto& [title, items] : text)
    if (const std::string list = fmt::to_string(fmt::join(items, ", ")); !list.empty())
      lines += fmt::format("  {}: {}\n", title, one_line(list));
  if (!lines.empty()) frontend.print("agon: {} this text; check that it identifies nobody:\n{}", action, lines);
}

}  // namespace agon::app
