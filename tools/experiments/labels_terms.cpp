// The auxiliary classifiers that labels.py tries, as a plugin. Their terms read an output of the discriminator.
#include "algorithms/objectives/term.h"

namespace agon {
namespace {

/// Returns the cross-entropy of logits [b, 1 + classes], whose first column is not used.
Value class_loss(const Samples& x) {
  return cross_entropy(x.images.narrow(Dim::kChannels, 1, x.images.shape().channels - 1), x.labels);
}

/// Returns the logits [b, 2 classes] of ADC-GAN: those of the real classes, then those of the generated ones.
Value joint_logits(const Samples& x) { return x.images.view(x.images.batch(), {1, 1, x.images.shape().size()}); }

Value adc_discriminator_loss(const Samples& real, const Samples& fake) {
  const auto loss = [](const Samples& x, bool is_real) {
    const Value y = x.labels.one_hot(), zeros = full_like(y, 0);
    return cross_entropy(joint_logits(x), cat({is_real ? y : zeros, is_real ? zeros : y}, Dim::kChannels));
  };
  return loss(real, true) + loss(fake, false);
}

Value adc_generator_loss(const Samples& /*real*/, const Samples& fake) {
  const int64_t classes = fake.images.shape().size() / 2;
  const auto half = [&](int64_t i) { return joint_logits(fake).narrow(Dim::kChannels, i * classes, classes); };
  return ((half(1) - half(0)) * fake.labels.one_hot()).sum(kPerSample).mean();
}

const TermRegistration classifier_registration{
    {.name = "classifier",
     .role = TermKind::Role::kAdversarial,
     .description = "Trains a classifier on real samples, and the generator on its cross-entropy.",
     .torch = "d_loss = F.cross_entropy(C(real), y); g_loss = F.cross_entropy(C(fake), y)",
     .make = [](const Arguments&) {
       return Term{.discriminator_loss = [](const Samples& real, const Samples&) { return class_loss(real); },
                   .generator_loss = [](const Samples&, const Samples& fake) { return class_loss(fake); }};
     }}};

const TermRegistration adc_registration{
    {.name = "adc",
     .role = TermKind::Role::kAdversarial,
     .description = "Classifies samples both by class and as real or generated (Hou et al. 2022).",
     .torch = "d_loss = F.cross_entropy(C(real), y) + F.cross_entropy(C(fake), K + y); "
              "g_loss = F.cross_entropy(C(fake), y) - F.cross_entropy(C(fake), K + y)",
     .make = [](const Arguments&) {
       return Term{.discriminator_loss = adc_discriminator_loss, .generator_loss = adc_generator_loss};
     }}};

}  // namespace
}  // namespace agon
