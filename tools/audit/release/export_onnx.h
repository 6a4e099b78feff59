// Exports a generator, a teacher or the network of a user's own program to ONNX.
#pragma once

#include <string>

#include "datasets/sample_units.h"
#include "tools/app/frontend.h"
#include "tools/audit/release/clearance.h"

namespace agon::app {

/// Exports `source`, which is a generator, a teacher's file or the model of a user's own program, to the .onnx file
/// `out`. Its metadata hold the verdict as "audit", and the leaks that `flags` let out as "allowed_leaks", both as
/// JSON. Returns the units of a generator of float samples, and empty units otherwise.
/// Throws Error(kUsage) for a bad `out` or a network that ONNX cannot hold, Error(kData) for a bad source, and
/// otherwise like decide_clearance().
SampleUnits export_onnx(const std::string& source, const std::string& out, const SharingFlags& flags,
                        const Frontend& frontend);

}  // namespace agon::app
