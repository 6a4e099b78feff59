// Continues a run of serve() in a new one, whose sites and data may differ (agon serve --continue-from).
#pragma once

#include <string>

#include "algorithms/train/trainer.h"
#include "tools/app/frontend.h"

namespace agon::app {

/// Ends the refusals of a changed federation.
inline constexpr const char* kContinueAdvice =
    "to train on with other sites or data, the server's operator starts a new run with agon serve --continue-from RUN";

/// Throws Error(kUsage) unless `folder` holds a generator of serve(), and is not in use.
void check_served_run(const std::string& folder);

/// Makes `settings`, those of the run in `earlier` with overrides, start from its networks.
/// Throws Error(kUsage) if an override names other initial weights.
void continue_run(Settings& settings, const std::string& earlier, bool quiet, const Frontend& frontend);

/// Throws Error(kUsage) if discriminator.init_from names a run whose discriminators have stayed at its sites.
void check_discriminator_is_here(const Settings& settings);

/// Returns `settings` with layers for `classes` classes, if they continue a run: a site may have brought a new class.
Settings with_class_count(Settings settings, int64_t classes);

/// Records in a site's `folder` for a run what load_earlier_discriminators() needs to know about that run.
void write_run_origin(const std::string& folder, const std::string& server, const Trainer& trainer);

/// Throws Error(kUsage) if a site's `folder` for a run belongs to another `server`. Any of the run's sites knows its
/// ID.
void check_run_origin(const std::string& folder, const std::string& server);

/// Gives a site's workers the discriminators that they had in the run that `trainer` continues, if the site's folder
/// `out` has them from the same `server`.
/// Returns what it has done, for the log, or "" if that is not up to the site.
std::string load_earlier_discriminators(Trainer& trainer, const std::string& out, const std::string& server);

}  // namespace agon::app
