#pragma once

#include "algorithms/objectives/term.h"
#include "engine/nn/graph/network.h"

namespace agon {

/// Holds one parsed entry of gan.terms, such as {term = "l1", weight = 100}.
struct TermSpec : Arguments {
  std::string type;  ///< registered name
};

namespace detail {

/// Parses a list of terms. Entries are strings ("l1", or "l1 100" with the weight) or tables. `key` names the list in
/// error messages. Throws Error(kUsage) if an entry is malformed.
std::vector<TermSpec> parse_terms(const nlohmann::json& list, const std::string& key);

/// Returns true if one of `terms` is a penalty, which needs NetworkOptions::twice_differentiable.
bool has_penalty(const std::vector<TermSpec>& terms);

}  // namespace detail

/// Holds the weighted sum of terms that trains a GAN. It is immutable.
class Objective {
 public:
  /// Holds one term.
  struct Entry {
    const TermKind* kind;
    Term term;
    std::string where;  ///< location for error messages
    double weight;      ///< multiplies the term
    int64_t every;      ///< a penalty applies every this many iterations, with its weight multiplied by this
    /// Indices of the discriminator's outputs that the term reads. The index after the last output means the samples.
    std::vector<size_t> outputs;
    /// For a penalty, the part of the discriminator that computes `outputs`; otherwise null.
    std::shared_ptr<const Network> part;
  };

  /// Creates an objective without terms, for an algorithm without discriminators.
  Objective() = default;
  /// Binds `terms` to the outputs of the discriminator `network`, for data with `classes` classes (0: unconditional).
  /// Logits are [1 + classes] with an auxiliary classifier, or else one per sample or patch. Throws Error(kUsage) for
  /// an unknown term or argument, and for outputs that do not fit.
  Objective(const std::vector<TermSpec>& terms, const std::shared_ptr<const Network>& network, int64_t classes);

  /// Returns the terms.
  const std::vector<Entry>& terms() const { return terms_; }
  /// Returns the objective of a discriminator that has only these `outputs`, without the terms on the others.
  Objective restricted_to(const std::vector<size_t>& outputs) const;
  /// Returns the objective with the generator's loss of the first term, gan.loss, replaced by `loss`.
  Objective with_generator_loss(Term::Loss loss) const;
  /// Returns the first term that satisfies `predicate`, or null.
  const Entry* find(const std::function<bool(const Entry&)>& predicate) const;
  /// Returns the first loss with TermKind::needs_real_samples, or null. Penalties do not count.
  const Entry* loss_with_real_samples() const;
  /// Returns the `kind` and `classes` of gan.loss, for an algorithm that relies on its formula. Throws Error(kUsage),
  /// naming `algorithm`, unless gan.loss is a function of one logit per sample. Other terms may only be penalties,
  /// classifiers, or such losses on further outputs, like those of feature discriminators.
  ops::GanLoss pointwise_loss(const std::string& algorithm) const;

  /// Returns the sum of the losses of the discriminator or of the generator, without penalties.
  ///   on_real, on_fake  the discriminator's outputs; the generator's loss needs `on_real` only if reads_real_outputs()
  Value loss(Term::Loss Term::*which, const Samples& real, const std::vector<Value>& on_real, const Samples& fake,
             const std::vector<Value>& on_fake) const;
  /// Returns whether the generator's loss reads an output of the discriminator on real samples.
  bool reads_real_outputs() const;

 private:
  std::vector<Entry> terms_;
  std::vector<Shape> shapes_;  // of the discriminator's outputs
};

}  // namespace agon
