// The auxiliary discriminative classifier of ADC-GAN (Hou et al. 2022). It has 2K logits for K classes: first those of
// the real classes, then those of the generated ones. Unlike ACGAN's classifier, it does not reward the generator for
// drawing only the most typical images of a class.
#include "algorithms/objectives/term.h"

namespace agon {
namespace {

/// Returns the cross-entropy of the logits [b, 2K] in `x`, whose targets are the real or the generated classes.
Value joint_cross_entropy(const Samples& x, bool is_real) {
  const Value classes = x.labels.one_hot();
  const Value zeros = full_like(classes, 0);
  const Value target = is_real ? cat({classes, zeros}, Dim::kChannels) : cat({zeros, classes}, Dim::kChannels);
  return cross_entropy(x.images, target);
}

Value adc_discriminator_loss(const Samples& real, const Samples& fake) {
  const Value real_loss = joint_cross_entropy(real, /*is_real=*/true);
  return real_loss + joint_cross_entropy(fake, /*is_real=*/false);
}

/// Returns log C(y, generated | x) - log C(y, real | x), in which the softmax's denominator cancels.
Value adc_generator_loss(const Samples& /*real*/, const Samples& fake) {
  const int64_t K = fake.labels.classes();
  const Value as_real = fake.images.narrow(Dim::kChannels, 0, K);
  const Value as_generated = fake.images.narrow(Dim::kChannels, K, K);
  return ((as_generated - as_real) * fake.labels.one_hot()).sum(kPerSample).mean();
}

const TermRegistration adc_registration{
    {.name = "adc",
     .role = TermKind::Role::kClassifier,
     .logits_per_class = 2,
     .description = "Trains a classifier that also tells real from generated samples, as in ADC-GAN (Hou et al. 2022). "
                    "Its `output` C has two logits for each of the K classes.",
     .torch = "d_loss += weight * (F.cross_entropy(C(real), y_real) + F.cross_entropy(C(fake), K + y)); "
              "g_loss += weight * (F.cross_entropy(C(fake), y) - F.cross_entropy(C(fake), K + y))",
     .make = [](const Arguments&) {
       return Term{.discriminator_loss = adc_discriminator_loss, .generator_loss = adc_generator_loss};
     }}};

}  // namespace
}  // namespace agon
