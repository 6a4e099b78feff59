// The header to include in a term of the objective.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "engine/autograd/losses.h"
#include "engine/distributed/batch.h"
#include "engine/nn/graph/layer_spec.h"
#include "engine/nn/graph/math.h"

namespace agon {

/// Holds what a loss reads of one batch, and where it writes its gradient.
struct LossInput {
  Tensor values;    ///< [R, b, ...] one output of the discriminator, or the samples themselves
  Labels labels;    ///< [R, b] or null
  Tensor gradient;  ///< [R, b, ...] to be overwritten with LossContext::scale times each sample's gradient

  /// Returns false if the batch is absent.
  explicit operator bool() const { return static_cast<bool>(values); }
};

/// Holds the arguments of a loss, for all replicas at once.
struct LossContext {
  Math math;
  /// Absent from the generator's loss unless TermKind::needs_real_samples; it has no gradient there.
  LossInput real;
  LossInput fake;
  float scale;             ///< 1 / b gives the gradient of the mean loss, and 1 gives b times that
  StridedPtr<float> loss;  ///< [R], to which the mean loss is added
  float weight = 1;        ///< of the loss and its gradients; 1 unless TermKind::applies_weight

  /// Adds function(fake.values, real.values), a mean over the samples, to `loss`, and writes fake.gradient by automatic
  /// differentiation. The second argument is undefined if `real` is absent.
  void minimize(const std::function<Value(const Value& fake, const Value& real)>& function) const;
};

/// Holds the arguments of a penalty, for all replicas at once.
struct PenaltyContext {
  Math math;
  Batch both;     ///< [R, 2 b, ...] the real samples, then the generated ones
  RandomKey key;  ///< for the term's own random numbers
  /// Adds  factor / 2 * mean((|dD(x)/dx| - target)^2),  times the term's weight, to the discriminator's loss and
  /// gradients. The mean is over the samples x of `at`.
  std::function<void(const Batch& at, double factor, double target)> add_gradient_penalty;

  /// Returns the real samples [R, b, ...].
  Batch real() const { return both.rows(0, both.x.batch / 2); }
  /// Returns the generated samples [R, b, ...].
  Batch fake() const { return both.rows(both.x.batch / 2, both.x.batch / 2); }
};

/// Defines one term of the objective. It has no state, and queues operations for all replicas at once. Its
/// TermKind::Role says which methods are called.
class Term {
 public:
  virtual ~Term() = default;

  /// Queues the discriminator's loss, and its gradients c.real.gradient and c.fake.gradient.
  virtual void discriminator_loss(const LossContext& /*c*/) const {}
  /// Queues the generator's loss, and its gradient c.fake.gradient.
  virtual void generator_loss(const LossContext& /*c*/) const {}
  /// Queues a penalty on the discriminator. Also called without replicas, so that every process counts its cost.
  virtual void penalize(const PenaltyContext& /*c*/) const {}
  /// Returns the loss of ops::GanLoss that this term equals, if any. Some algorithms rely on its formula.
  virtual std::optional<ops::GanLossKind> pointwise_loss() const { return std::nullopt; }
};

/// Describes a type of term for the parser, `agon layers` and the generated reference.
struct TermKind {
  /// Says what a term trains, and what it reads unless its argument `output` names an output of the discriminator.
  enum class Role {
    kAdversarial,  ///< a loss of both networks, on each output that no other loss names; fits gan.loss
    kGenerator,    ///< a loss of the generator alone, on the samples
    kPenalty,      ///< a penalty on the discriminator, at the same outputs as kAdversarial; fits discriminator.penalty
  };

  std::string name;  ///< as written in gan.terms
  Role role;
  /// The generator's loss or the penalty reads real samples, or the discriminator's loss relates them to other samples.
  /// Algorithms that train the generator where there are no data reject such losses.
  bool needs_real_samples = false;
  std::string description;                ///< what the term does, with its options and their defaults
  std::string torch;                      ///< the PyTorch equivalent
  std::vector<std::string> numbers = {};  ///< keys of its own options
  std::function<std::unique_ptr<Term>(const Arguments&)> make;  ///< factory
  bool applies_weight = false;  ///< the loss applies LossContext::weight itself, which saves operations
};

/// Registers a type of term at startup. Define one in the term's source file; see l1.cpp.
struct TermRegistration {
  /// Adds `kind` to the registry. A duplicate name is reported when that term is used.
  explicit TermRegistration(TermKind kind);
};

/// Returns the registered types of terms by name.
const std::map<std::string, TermKind>& term_kinds();

/// Returns the names of the terms that have `role`.
std::vector<std::string> term_names(TermKind::Role role);

}  // namespace agon
