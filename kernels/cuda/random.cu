// Normal samples, random labels, dropout masks and interpolation weights from the counter-based Philox generator. Each
// thread converts one Philox block to four numbers.
#include "kernels/common/formulas.h"
#include "kernels/common/philox.h"
#include "kernels/cuda/fusion.h"
#include "kernels/cuda/launch.cuh"

namespace agon::cuda {
namespace {

struct Four {
  float value[4];
};

AGON_DEVICE_INLINE Four normals(const PhiloxBlock& block) {
  const formulas::NormalPair p = formulas::normal_pair(block.word[0], block.word[1]);
  const formulas::NormalPair q = formulas::normal_pair(block.word[2], block.word[3]);
  return {{p.first, p.second, q.first, q.second}};
}

/// Draws four numbers per thread, from one Philox block. The first `fill_blocks` threads draw the normal numbers of
/// `fill`, and the others draw `labels`. Either operation may be empty.
struct Sample {
  ops::RandomFill fill;
  ops::RandomLabels labels;
  uint32_t fill_blocks;

  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t block) const {
    if (block < fill_blocks) {
      const Four numbers = normals(RandomWords(fill.key, r).block(block));
      for (int64_t lane = 0, i = int64_t{block} * 4; lane < 4; ++lane, ++i)
        if (i < fill.count) fill.y.at(r)[i] = numbers.value[lane] * fill.stddev;
    } else {
      const PhiloxBlock words = RandomWords(labels.key, r).block(block - fill_blocks);
      for (int64_t lane = 0, i = int64_t{block - fill_blocks} * 4; lane < 4; ++lane, ++i)
        if (i < labels.count) labels.y.at(r)[i] = formulas::uniform_label(words.word[lane], labels.classes);
    }
  }
};

struct Dropout {
  ops::Dropout op;
  float scale;
  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t block) const {
    const PhiloxBlock words = RandomWords(op.key, r).block(block);
    const float* x = op.x.at(r);
    float* y = op.y.at(r);
    for (int64_t lane = 0, i = int64_t{block} * 4; lane < 4 && i < op.count; ++lane, ++i)
      y[i] = formulas::uniform(words.word[lane]) < op.rate ? 0.f : x[i] * scale;
  }
};

struct Blend {
  ops::Blend op;
  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t i) const {
    const uint32_t b = i / static_cast<uint32_t>(op.cols);
    const float u = formulas::uniform(RandomWords(op.key, r).block(b / 4).word[b % 4]);
    float& y = op.y.at(r)[i];
    y = std::fma(u, op.x.at(r)[i] - y, y);
  }
};

}  // namespace

void launch(Context& context, const ops::Blend& op) {
  launch_each_index(context, op.replicas, op.batch * op.cols, Blend{op});
}

void launch(Context& context, const ops::RandomFill& latents, const ops::RandomLabels& labels) {
  const int64_t fill_blocks = ceil_div(latents.count, 4);
  launch_each_index(context, latents.replicas, fill_blocks + ceil_div(labels.count, 4),
                    Sample{latents, labels, static_cast<uint32_t>(fill_blocks)});
}

void launch(Context& context, const ops::RandomFill& op) { launch(context, op, ops::RandomLabels{}); }

void launch(Context& context, const ops::RandomLabels& op) { launch(context, ops::RandomFill{op.replicas}, op); }

void launch(Context& context, const ops::Dropout& op) {
  launch_each_index(context, op.replicas, ceil_div(op.count, 4), Dropout{op, 1.f / (1.f - op.rate)});
}

}  // namespace agon::cuda
