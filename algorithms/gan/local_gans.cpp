#include "algorithms/gan/gan.h"

namespace agon {

LocalGans::LocalGans(TrainContext& context, int64_t replicas, StateRegistry::Lifetime lifetime)
    : device_(*context.device()),
      steps_(context.gan().local_steps),
      discriminators_(context, Place::kWorkers, {.replicas = replicas, .lifetime = lifetime}),
      generators_(context, Place::kWorkers,
                  {.batch = context.gan().batch, .replicas = replicas, .lifetime = lifetime}) {}

void LocalGans::train_step(const GradHook& grad_hook) {
  for (int64_t l = 0; l < steps_; ++l) {
    copy(device_, generators_.generate(static_cast<uint32_t>(l)), discriminators_.fake_batch());
    discriminators_.step(l, grad_hook);
  }
  const Batch fake = generators_.generate(static_cast<uint32_t>(steps_));
  generators_.train_step(discriminators_.feedback(fake), 1.0 / static_cast<double>(fake.x.batch), grad_hook);
}

void LocalGans::set_worker_offset(int64_t first) {
  discriminators_.set_worker_offset(first);
  generators_.set_worker_offset(first);
}

}  // namespace agon
