// Lets names from a site's data leave its machine only if the user has confirmed them.
#pragma once

#include <string>

#include "datasets/sites.h"
#include "tools/app/frontend.h"

namespace agon::app {

/// Holds the flags of `agon join` that confirm names in advance.
struct NameConfirmation {
  bool lists_classes = false;  ///< --classes was given, so the user has typed every class name
  std::string consent;         ///< --consent: a settings_hash(), the value that confirm_names() asks for, or empty
};

/// Returns true if `consent` has the form of a settings_hash().
bool is_settings_hash(const std::string& consent);

/// Shows all text in the metadata of `site`. If it has names from the data that `given` does not confirm, asks the
/// user. Throws Error(kUsage), which says what to pass, if the answer is no or nobody can be asked.
void confirm_names(const DatasetMetadata& site, const NameConfirmation& given, const Frontend& frontend);

}  // namespace agon::app
