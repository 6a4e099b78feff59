// Reads the settings that earlier versions of agon have written.
#pragma once

#include <string>

namespace agon {

/// Says what a file of settings is read for.
enum class ConfigUse {
  kStart,    ///< a new run; the file may be a user's
  kResume,   ///< the run that wrote it, which must continue exactly
  kInspect,  ///< reports and audits of that run, which can do without a key
};

/// Returns the TOML `text` without the keys that this build does not know, if a run wrote it.
/// Such a key gives a warning with kInspect, and else Error(kUsage), naming `origin`; a private run always the latter.
/// Throws RefusedFile for a newer file.
std::string upgrade_config(const std::string& text, const std::string& origin, ConfigUse use);

}  // namespace agon
