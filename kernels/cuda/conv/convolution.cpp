// Convolutions: which ways there are to compute a shape.
#include "kernels/common/input_checks.h"
#include "kernels/cuda/conv/cudnn_conv.h"
#include "kernels/cuda/conv/im2col.h"
#include "kernels/cuda/conv/implicit_gemm.h"
#include "kernels/cuda/runtime/context.h"

namespace agon::cuda {
namespace {

constexpr int64_t kMaxUnfolded = int64_t{1} << 30;  // bytes that patches may take

}  // namespace

void launch(Context& context, const ops::Convolution& op) {
  check_map_size(op);
  if (op.replicas == 0 || op.batch == 0) return;
  const auto finish = [&] {  // for ways that only multiply
    const bool forward = op.direction == ops::Convolution::Direction::kForward;
    const int64_t pixels = forward ? op.out_height * op.out_width : op.height * op.width;
    launch(context, ops::BiasActivation{op.replicas, op.batch * pixels, forward ? op.out_channels : op.in_channels,
                                        forward ? op.y : op.x, op.epilogue});
  };
  std::vector<Algo> algos{{"implicit", [&] { convolve_implicitly(context, op); }}};
  if (op.groups == 1 && unfolded_bytes(op) <= kMaxUnfolded)
    algos.push_back({"unfolded", [&] {
                       convolve_unfolded(context, op);
                       finish();
                     }});
  if (context.autotuner().may_take("cudnn"))
    if (const DnnPlan* plan = context.dnn_plans().plan(context, op))
      algos.push_back({"cudnn", [&, plan] {
                         convolve_by_dnn(context, *plan, op);
                         finish();
                       }});
  context.autotuner().run(fmt::format("R{} {}", op.replicas, shape_of(op)), algos, context, !context.capturing);
}

}  // namespace agon::cuda
