// Convolution dispatch: lists the candidate algorithms (implicit GEMM, im2col, cuDNN) for the autotuner.
#include <tuple>

#include "kernels/common/composite.h"
#include "kernels/common/input_checks.h"
#include "kernels/common/workspace.h"
#include "kernels/cuda/conv/cudnn_conv.h"
#include "kernels/cuda/conv/depthwise.h"
#include "kernels/cuda/conv/im2col.h"
#include "kernels/cuda/conv/implicit_gemm.h"
#include "kernels/cuda/runtime/algo_check.h"

namespace agon::cuda {

std::vector<Algo> convolution_algos(Context& context, const ops::Convolution& op) {
  // agon's own kernel supports every shape, and is the default. im2col and cuDNN are added if they support this shape.
  const auto own_kernel = is_depthwise(op) ? convolve_depthwise : convolve_implicit_gemm;
  std::vector<Algo> algos{{"implicit", [&, own_kernel] { own_kernel(context, op); }}};
  if (workspace::is_pointwise(op) || workspace::im2col_bytes(op) > 0)
    algos.push_back({"im2col", [&] {
                       convolve_im2col(context, op);
                       // convolve_im2col() applies the epilogue of an input gradient itself.
                       if (op.direction != ops::Convolution::Direction::kInputGrad) launch(context, epilogue_of(op));
                     }});
  for (const auto& [name, grouped, rank] :
       {std::tuple{"cudnn", false, 0}, {"cudnn-2", false, 1}, {"cudnn-3", false, 2}, {"cudnn-grouped", true, 0}})
    if (context.autotuner().may_use(name))
      if (const std::function<void()> convolve = context.cudnn().prepare(context, op, grouped, rank))
        algos.push_back({name, [&, convolve] {
                           convolve();
                           launch(context, epilogue_of(op));
                         }});
  return algos;
}

void launch(Context& context, const ops::Convolution& op) {
  check_output_size(op);
  if (op.replicas == 0 || op.batch == 0) return;
  context.autotuner().run(
      fmt::format("R{} {}{}", op.replicas, shape_of(op), workspace::shares_weights(op) ? " shared" : ""), op,
      convolution_algos, context);
}

}  // namespace agon::cuda
