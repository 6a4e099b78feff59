// Permissions that only the user's own arguments can grant, because a settings file may come from anybody.
#pragma once

#include <string>
#include <vector>

#include "engine/config/settings.h"

namespace agon {

struct LayerSpec;

/// Holds a setting that lets agon read files outside a dataset's folder.
struct DataRight {
  std::string assignment;  ///< such as "data.follow_links=true"
  std::string flag;        ///< the same as a flag, quoted for a shell
};

/// Returns the rights that `settings` use although no assignment `by_caller` ("key=value") has set them.
std::vector<DataRight> ungranted_rights(const Settings& settings, const std::vector<std::string>& by_caller);

/// Returns an error message that asks the user to pass the flags of `rights`, which the settings file `origin` needs.
/// Returns "" if `rights` is empty.
std::string rights_error(const std::vector<DataRight>& rights, const std::string& origin);

/// Throws Error(kUsage) if `settings` need a plugin and none is loaded. Plugins run native code.
void check_plugins(const Settings& settings, const std::string& origin);

/// Downloads the model `name`, which the user has asked for explicitly, unless it is one of the pinned models that
/// find_model() downloads by itself. Does nothing if `name` is not a model name.
void download_if_unpinned(const std::string& name);

/// Calls download_if_unpinned() for the models that the assignments `by_caller` have put into `settings`.
void download_assigned_models(const Settings& settings, const std::vector<std::string>& by_caller);

/// Returns the layers that name a pretrained model, in a list and in those nested in it.
std::vector<LayerSpec> layers_with_models(const std::vector<LayerSpec>& layers);

}  // namespace agon
