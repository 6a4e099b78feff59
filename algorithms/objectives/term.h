// The header to include in a term of the objective.
#pragma once

#include <functional>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "engine/autograd/losses.h"
#include "engine/nn/graph/layer_spec.h"

namespace agon {

/// Defines one term of the objective by the functions that its TermKind::Role calls for. Each returns one number.
struct Term {
  /// Computes a loss from a real and a generated batch. If the term reads an output of the discriminator, `real.images`
  /// and `fake.images` hold that output, such as the logits, instead of the images.
  using Loss = std::function<Value(const Samples& real, const Samples& fake)>;
  /// Applies the discriminator, and returns the logits whose sum a penalty differentiates.
  using Critic = std::function<Value(const Samples& x)>;

  Loss discriminator_loss = {};
  Loss generator_loss = {};  ///< Its `real` is empty unless TermKind::needs_real_samples.
  std::function<Value(const Critic& D, const Samples& real, const Samples& fake)> penalty = {};
  /// Is set if this term applies a built-in loss to each logit separately. Some algorithms rely on that loss's formula.
  std::optional<ops::GanLossKind> pointwise_loss = {};
};

/// Describes a type of term for the parser, `agon layers` and the generated reference.
struct TermKind {
  /// Says what a term trains, and what it reads unless its argument `output` names an output of the discriminator.
  enum class Role {
    kAdversarial,  ///< a loss of both networks, on each output that no other loss names; valid as gan.loss
    kClassifier,   ///< a loss of both networks, on class logits that `output` must name
    kGenerator,    ///< a loss of the generator alone, on the samples
    kPenalty,      ///< a penalty on the discriminator, on the outputs of kAdversarial; valid as discriminator.penalty
  };

  std::string name;  ///< as written in gan.terms
  Role role;
  /// True if the generator's loss or the penalty reads real samples, or the discriminator's loss pairs them with
  /// others. Algorithms that train the generator where there are no data reject such losses.
  bool needs_real_samples = false;
  int64_t logits_per_class = 1;                ///< size of the output that Role::kClassifier reads, for each class
  std::string description;                     ///< what the term does, with its options and their defaults
  std::string torch;                           ///< the PyTorch equivalent
  std::vector<std::string> numbers = {};       ///< names of the term's numeric options
  std::function<Term(const Arguments&)> make;  ///< factory
};

/// Registers a type of term at startup. Define one in the term's source file; see l1.cpp.
struct TermRegistration {
  /// Adds `kind` to the registry. A duplicate name is reported when that term is used.
  explicit TermRegistration(TermKind kind);
};

namespace detail {

/// Returns the registered types of terms by name.
const std::map<std::string, TermKind>& term_kinds();

/// Returns the names of the terms that have `role`.
std::vector<std::string> term_names(TermKind::Role role);

}  // namespace detail

}  // namespace agon
