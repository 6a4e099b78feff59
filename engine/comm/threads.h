#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <vector>

#include "engine/comm/communicator.h"

namespace agon {

/// Runs `work` in `count` threads that simulate the ranks of a run, each with its own communicator. If a thread throws,
/// the others stop and the first exception is rethrown. Appends a copy of every message to `log`, if given.
void run_as_processes(int count, const std::function<void(std::shared_ptr<Communicator>)>& work,
                      std::vector<std::vector<std::byte>>* log = nullptr);

}  // namespace agon
