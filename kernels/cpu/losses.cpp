// Losses and their gradients. A batch of logits is small, so each replica runs on one thread.
#include <cmath>

#include "kernels/common/formulas.h"
#include "kernels/common/input_checks.h"
#include "kernels/cpu/operations.h"

namespace agon::cpu {
namespace {

int32_t checked(int32_t label, int64_t classes) {
  if (label < 0 || label >= classes) fail_label("class head", label, classes);
  return label;
}

void add_mean(const StridedPtr<float>& loss, int64_t replica, double total, int64_t batch) {
  if (loss) *loss.at(replica) += static_cast<float>(total / static_cast<double>(batch));
}

}  // namespace

void enqueue(Stream& stream, const ops::GanLoss& op) {
  stream.add({op.replicas, 1, /*cross_replica=*/false, [op](int64_t r, int64_t) {
                double total = 0;
                for (int64_t b = 0; b < op.batch; ++b) {
                  const int64_t row = b * (1 + op.classes);
                  const float* logits = op.logits.at(r) + row;
                  float* gradient = op.dlogits.at(r) + row;
                  // Column 0 is the real/fake logit. A relativistic loss subtracts the logit of the paired sample.
                  const float paired = op.paired_logits ? op.paired_logits.at(r)[row] : 0.f;
                  const formulas::ValueAndGrad adversarial = formulas::gan_loss(op.kind, op.role, logits[0] - paired);
                  gradient[0] = op.scale * adversarial.grad;
                  total += formulas::pair_weighted(op, adversarial.value);
                  // The other columns are the logits of the auxiliary classifier.
                  if (op.classes == 0) continue;
                  const int32_t label = checked(op.labels.at(r)[b], op.classes);
                  total += formulas::softmax_cross_entropy(logits + 1, op.classes, label, op.scale, gradient + 1);
                }
                if (op.loss && !op.accumulate) *op.loss.at(r) = 0;
                add_mean(op.loss, r, total, op.batch);
              }});
}

void enqueue(Stream& stream, const ops::GradientPenalty& op) {
  stream.add({op.replicas, 1, /*cross_replica=*/false, [op](int64_t r, int64_t) {
                double total = 0;
                for (int64_t b = 0; b < op.batch; ++b) {
                  const float* g = op.g.at(r) + b * op.cols;
                  float* dg = op.dg.at(r) + b * op.cols;
                  double squares = 0;
                  for (int64_t i = 0; i < op.cols; ++i) squares += double{g[i]} * g[i];
                  const formulas::ValueAndGrad penalty = formulas::gradient_penalty(op, std::sqrt(squares));
                  for (int64_t i = 0; i < op.cols; ++i) dg[i] = penalty.grad * g[i];
                  total += penalty.value;
                }
                add_mean(op.value, r, total, op.batch);
              }});
}

void enqueue(Stream& stream, const ops::OneHot& op) {
  stream.add({op.replicas, 1, /*cross_replica=*/false, [op](int64_t r, int64_t) {
                for (int64_t b = 0; b < op.batch; ++b) formulas::one_hot(op, r, b);
              }});
}

}  // namespace agon::cpu
