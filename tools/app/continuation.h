// Continues a run of serve() in a new one, whose sites and data may differ (agon serve --continue-from).
#pragma once

#include <string>

#include "algorithms/train/trainer.h"
#include "tools/app/frontend.h"

namespace agon::app {

/// Ends the refusals of a changed federation.
inline constexpr const char* kContinueAdvice =
    "to train on with other sites or data, the server's operator starts a new run with agon serve --continue-from RUN";

/// Throws Error(kUsage) unless `folder` holds a generator of serve(), and is not in use. `flag` names it in messages.
void check_served_run(const std::string& folder, const char* flag);

/// Returns the ID of the run in `folder`, which has passed check_served_run().
std::string served_run_id(const std::string& folder);

/// Makes `settings`, those of the run in `earlier` with overrides, start from its networks. Reopens the settings that
/// follow from the sites. Throws Error(kUsage) if an override names other initial weights.
void continue_run(Settings& settings, const std::string& earlier, bool quiet, const Frontend& frontend);

/// Throws Error(kUsage) if the run that `settings` continue is in use, or has trained on since continue_run() counted
/// its epsilon. Call it just before its weights are loaded.
void check_earlier_run_unchanged(const Settings& settings);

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
/// `out` has them from the same `server`. With `is_private`, uses only those that were trained under a privacy budget.
/// Returns what it has done, for the log, or "" if that is not up to the site.
std::string load_earlier_discriminators(Trainer& trainer, const std::string& out, const std::string& server,
                                        bool is_private);

}  // namespace agon::app
