// The mean absolute difference between each generated sample and the real one that has the same condition (Isola et al.
// 2017) or, on an output of the discriminator, between their features (Wang et al. 2018).
#include "algorithms/objectives/term.h"

namespace agon {
namespace {

Value l1(const Samples& real, const Samples& fake) { return l1_loss(fake.images, real.images); }

const TermRegistration l1_registration{
    {.name = "l1",
     .role = TermKind::Role::kGenerator,
     .needs_real_samples = true,
     .description = "Pulls each generated sample toward the real one that has the same condition (see "
                    "gan.condition_channels), by the mean absolute difference.",
     .torch = "g_loss += weight * F.l1_loss(fake, real)",
     .make = [](const Arguments&) { return Term{.generator_loss = l1}; }}};

}  // namespace
}  // namespace agon
