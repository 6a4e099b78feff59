#pragma once

// Helpers that serve() and join() share.

#include <nlohmann/json_fwd.hpp>
#include <string>

#include "datasets/sites.h"
#include "engine/comm/rendezvous.h"
#include "engine/sim/comm_stats.h"

namespace agon::app {

/// Parses HOST:PORT, with an IPv6 address in brackets. Throws Error(kUsage) if it is malformed or the TLS flags are
/// inconsistent.
Address parse_address(const std::string& text, const Credentials& files);

/// Returns a summary such as "1,200 images of 1 x 28 x 28 in 10 classes for 2 workers".
std::string describe_site(const DatasetMetadata& site);

/// Returns the training messages of each site's workers: {site: {kind: {"sent_bytes", "received_bytes"}}}.
nlohmann::json traffic_by_site(const CommStats& comm_stats, const Sites& sites);

}  // namespace agon::app
