// Shows the user all text from the data that is about to be sent or released.
#pragma once

#include <string>
#include <utility>
#include <vector>

#include "tools/app/frontend.h"

namespace agon::app {

/// Holds lists of texts, each with a title such as "classes".
using SharedText = std::vector<std::pair<std::string, std::vector<std::string>>>;

/// Prints all of `text` that is not empty, after a line that begins with `action`, such as "the model holds".
void show_text(const char* action, const SharedText& text, const Frontend& frontend);

}  // namespace agon::app
