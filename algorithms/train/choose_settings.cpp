#include "algorithms/train/choose_settings.h"

#include <nlohmann/json.hpp>

#include "algorithms/core/options.h"
#include "algorithms/train/plan.h"
#include "kernels/device.h"
#include "kernels/runtime/log.h"

namespace agon {

Settings choose_settings(const Settings& open, const DataShape& data, Communicator& processes) {
  Settings settings = complete_settings(open, data, processes);
  if (!needs_auto_config(open) || processes.rank() > 0) return settings;
  const DeviceProperties device = open_device(config_of(settings).run.device, 1)->properties();
  if (const std::string warning =
          memory_warning(settings, plan_memory(settings, data, device), device, processes.size());
      !warning.empty())
    log_warning("warning: {}", warning);
  return settings;
}

}  // namespace agon
