// Lets --set and --plugin take several values, in agon and in agon-bench.
#pragma once

#include <string>
#include <vector>

namespace agon::app {

/// Rewrites `--set a.b=1 c.d=2` as `--set a.b=1 --set c.d=2`, and likewise for --plugin. CLI11 takes only one value per
/// occurrence, because a positional argument may follow.
inline std::vector<std::string> with_options_repeated(const std::vector<std::string>& words) {
  const auto is_value = [](const std::string& option, const std::string& word) {
    if (option == "--plugin") return word.ends_with(".so");
    // An assignment looks like section.key=value. A slash before the equals sign makes the word a path.
    const size_t equals = word.find('=');
    return equals != word.npos && word.find('.') < equals && word.find('/') > equals;
  };
  std::vector<std::string> rewritten;
  std::string option;  // The option that may receive more values.
  for (const std::string& word : words) {
    const bool has_first_value = !rewritten.empty() && rewritten.back() != option;
    if (const std::string name = word.substr(0, word.find('=')); name == "--set" || name == "--plugin")
      option = name;
    else if (has_first_value && !option.empty() && is_value(option, word))
      rewritten.push_back(option);
    else if (has_first_value)
      option.clear();
    rewritten.push_back(word);
  }
  return rewritten;
}

}  // namespace agon::app
