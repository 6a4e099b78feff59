// Checks that a run's settings suit the masks and attributes of its data.
#pragma once

#include "algorithms/core/data_shape.h"
#include "algorithms/generator/generator_spec.h"

namespace agon {

/// Returns the name of the attribute that gan.site_condition gives to the images of `site`.
inline std::string site_attribute(const std::string& site) { return "site=" + site; }

/// Sets what `spec` says about masks and attributes. Throws Error(kUsage) if the settings do not suit them.
void describe_annotations(GeneratorSpec& spec, const Settings& settings, const DataShape& data);

/// Throws Error(kUsage) if custom `layers` do not read the attributes that are their condition.
void check_reads_condition(const nlohmann::json& layers, const char* network, const GeneratorSpec& spec);

}  // namespace agon
