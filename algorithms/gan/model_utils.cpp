#include "algorithms/gan/gan.h"

#include <numeric>

#include "engine/io/checksum.h"
#include "kernels/common/mixing.h"

namespace agon {

void copy(Device& device, const Batch& from, const Batch& to) {
  if (from.x.replicas != to.x.replicas || from.x.size_per_replica() != to.x.size_per_replica())
    fail(ErrorCode::kUsage, "copy(): the source has {} x {} values, but the destination has {} x {}", from.x.replicas,
         from.x.size_per_replica(), to.x.replicas, to.x.size_per_replica());
  if (from.x.replicas == 0) return;
  device.run(ops::Axpby{.replicas = from.x.replicas,
                        .count = from.x.size_per_replica(),
                        .x = from.x.block(),
                        .y = to.x.block(),
                        .a = 0.f,
                        .b = 1.f});
  if (from.condition && to.condition) copy(device, {from.condition, {}}, {to.condition, {}});
  if (!from.y) return;
  std::vector<int64_t> all(from.y.replicas);
  std::iota(all.begin(), all.end(), 0);
  device.run(ops::Select{from.y.batch, from.y.block(), to.y.block(), selection(all)});
}

std::vector<int64_t> initial_workers(const World& world, int64_t max) {
  std::vector<int64_t> workers = world.membership().local_workers();
  if (max > 0) workers.resize(max);
  return workers;
}

ModelOptions with_distinct_init(ModelOptions options, const std::string& name) {
  if (!name.empty() && options.trains)
    options.init_stream = static_cast<uint32_t>(checksum64(name.data(), name.size()));
  return options;
}

}  // namespace agon
