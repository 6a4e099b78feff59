// Parses lists of layers, and looks up their types.
#pragma once

#include <map>
#include <nlohmann/json.hpp>
#include <string>
#include <vector>

#include "engine/nn/graph/layer.h"

namespace agon {

/// Returns the list of tables that one entry of a layer list stands for. An entry is a table, such as {layer =
/// "conv2d", out_channels = 16, kernel_size = 3}, or a text as make_network() describes it. Throws Error(kUsage), which
/// names `where`, if a text is malformed.
nlohmann::json layer_tables(const nlohmann::json& entry, const std::string& where);

/// Parses a layer list, whose tables may contain nested lists. The word "heads" in an option is replaced with `heads`,
/// the number of discriminator outputs that the loss needs. Error messages name `network` and the entries' `places` in
/// their file. Throws Error(kUsage) if an entry is malformed.
std::vector<LayerSpec> parse_layers(const nlohmann::json& list, const std::string& network, int64_t heads,
                                    const std::vector<std::string>& places = {});

/// Returns the registered layer types by name.
const std::map<std::string, LayerKind>& layer_kinds();

/// Returns a layer type. Throws Error(kUsage), naming `where` and suggesting the closest match, if it is unknown.
const LayerKind& layer_kind(const std::string& type, const std::string& where);

}  // namespace agon
