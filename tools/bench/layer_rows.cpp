// The remaining layers, losses and batch sampling. These operations are small or memory-bound.
#include <numeric>

#include "tools/bench/bench.h"

namespace agon::bench {
namespace {

constexpr int64_t kBatch = 20;

void add_images(const Bench& bench, int64_t R) {
  constexpr int64_t kSide = 14, kChannels = 64, kHalf = kSide / 2;
  constexpr int64_t kIn = kBatch * kSide * kSide * kChannels, kOut = kBatch * kHalf * kHalf * kChannels;
  add_operation(bench, with_replicas("blur", R), 2 * R * kIn, [=](Arena& a) {
    return ops::Blur{R, kBatch, kSide, kSide, kChannels, /*order=*/2, 1.f, a.floats(R, kIn), a.floats(R, kIn)};
  });
  add_operation(bench, with_replicas("blur and downsample", R), R * (kIn + kOut), [=](Arena& a) {
    return ops::Blur{R,
                     kBatch,
                     kSide,
                     kSide,
                     kChannels,
                     /*order=*/3,
                     1.f,
                     a.floats(R, kIn),
                     a.floats(R, kOut),
                     /*backwards=*/false,
                     /*intra_op=*/false,
                     /*pad=*/1,
                     /*stride=*/2};
  });
  add_operation(bench, with_replicas("squeeze and excitation", R), 2 * R * kIn, [=](Arena& a) {
    constexpr int64_t kHidden = kChannels / 4, kWeights = kChannels * kHidden;
    return ops::SqueezeExcitation{R,
                                  kBatch,
                                  kSide * kSide,
                                  kChannels,
                                  kHidden,
                                  a.floats(R, kIn),
                                  a.floats(R, kWeights),
                                  a.floats(R, kHidden),
                                  a.floats(R, kWeights),
                                  a.floats(R, kChannels),
                                  a.floats(R, 2 * kBatch * (kChannels + kHidden)),
                                  a.floats(R, kIn)};
  });
  for (const auto& [name, kind] :
       {std::pair{"max", ops::Pool::Kind::kMax}, std::pair{"average", ops::Pool::Kind::kAverage}}) {
    add_operation(bench, with_replicas(std::string(name) + " pool", R), R * (kIn + kOut), [=, kind = kind](Arena& a) {
      return ops::Pool{
          kind, R, kBatch, kSide, kSide, kChannels, kHalf, kHalf, 2, 2, 0, a.floats(R, kIn), a.floats(R, kOut)};
    });
    add_operation(bench, with_replicas(std::string(name) + " pool grad", R), R * (2 * kIn + 2 * kOut),
                  [=, kind = kind](Arena& a) {
                    return ops::PoolGrad{kind,
                                         R,
                                         kBatch,
                                         kSide,
                                         kSide,
                                         kChannels,
                                         kHalf,
                                         kHalf,
                                         2,
                                         2,
                                         0,
                                         a.floats(R, kIn),
                                         a.floats(R, kOut),
                                         a.floats(R, kOut),
                                         a.floats(R, kIn)};
                  });
  }
  add_operation(bench, with_replicas("upsample", R), R * (kIn + kOut), [=](Arena& a) {
    return ops::Upsample{R, kBatch, kHalf, kHalf, kChannels, 2, a.floats(R, kOut), a.floats(R, kIn)};
  });
  add_operation(bench, with_replicas("upsample grad", R), R * (kIn + kOut), [=](Arena& a) {
    return ops::UpsampleGrad{R, kBatch, kHalf, kHalf, kChannels, 2, a.floats(R, kIn), a.floats(R, kOut)};
  });
  add_operation(bench, with_replicas("transpose", R), 2 * R * kIn, [=](Arena& a) {
    return ops::Transpose{R, kBatch, kSide * kSide, kChannels, a.floats(R, kIn), a.floats(R, kIn)};
  });
}

void add_vectors(const Bench& bench, int64_t R) {
  constexpr int64_t kFeatures = 8192, kKernels = 50, kDims = 5, kWidth = 512, kLatent = 100, kClasses = 10;
  constexpr int64_t kSize = kBatch * kWidth, kProjection = kBatch * kKernels * kDims;
  add_operation(bench, with_replicas("layer norm", R), 2 * R * kSize, [=](Arena& a) {
    return ops::LayerNorm{R,
                          kBatch,
                          kWidth,
                          a.floats(R, kSize),
                          a.floats(R, kSize),
                          a.floats(R, kWidth),
                          a.floats(R, kWidth),
                          a.floats(R, 2 * kBatch)};
  });
  add_operation(bench, with_replicas("layer norm grad", R), 3 * R * kSize, [=](Arena& a) {
    return ops::LayerNormGrad{R,
                              kBatch,
                              kWidth,
                              a.floats(R, kSize),
                              a.floats(R, kSize),
                              a.floats(R, kWidth),
                              a.floats(R, 2 * kBatch),
                              a.floats(R, kSize),
                              a.floats(R, kWidth),
                              a.floats(R, kWidth)};
  });
  const auto out = kBatch * (kFeatures + kKernels);
  add_operation(bench, with_replicas("mini-batch discrimination", R), R * (2 * kBatch * kFeatures), [=](Arena& a) {
    return ops::MinibatchDiscrimination{R,
                                        2,
                                        kBatch / 2,
                                        kFeatures,
                                        kKernels,
                                        kDims,
                                        a.floats(R, kBatch * kFeatures),
                                        a.floats(R, kProjection),
                                        a.floats(R, out)};
  });
  add_operation(bench, with_replicas("mini-batch discrimination grad", R), R * (2 * kBatch * kFeatures), [=](Arena& a) {
    return ops::MinibatchDiscriminationGrad{R,
                                            2,
                                            kBatch / 2,
                                            kFeatures,
                                            kKernels,
                                            kDims,
                                            a.floats(R, kProjection),
                                            a.floats(R, out),
                                            a.floats(R, out),
                                            a.floats(R, kProjection),
                                            a.floats(R, kBatch * kFeatures)};
  });
  const int64_t latent = kBatch * kLatent;
  add_operation(bench, with_replicas("embedding", R), 3 * R * latent, [=](Arena& a) {
    return ops::Embedding{R,
                          kBatch,
                          kLatent,
                          kClasses,
                          a.ints(R, kBatch),
                          a.floats(R, kClasses * kLatent),
                          a.floats(R, latent),
                          a.floats(R, latent)};
  });
  add_operation(bench, with_replicas("embedding grad", R), 4 * R * latent, [=](Arena& a) {
    return ops::EmbeddingGrad{R,
                              kBatch,
                              kLatent,
                              kClasses,
                              a.ints(R, kBatch),
                              a.floats(R, kClasses * kLatent),
                              a.floats(R, latent),
                              a.floats(R, latent),
                              a.floats(R, kClasses * kLatent),
                              a.floats(R, latent)};
  });
}

void add_batches(const Bench& bench, int64_t R) {
  constexpr int64_t kClasses = 10, kLogits = kBatch * (1 + kClasses);
  add_operation(bench, with_replicas("gan loss", R), 2 * R * kLogits, [=](Arena& a) {
    return ops::GanLoss{ops::GanLossKind::kNonSaturating,
                        ops::GanRole::kReal,
                        R,
                        kBatch,
                        kClasses,
                        a.floats(R, kLogits),
                        a.ints(R, kBatch),
                        a.floats(R, kLogits),
                        a.floats(R, 1)};
  });
  add_operation(bench, with_replicas("one hot", R), R * kLogits, [=](Arena& a) {
    return ops::OneHot{R, kBatch, kClasses, a.ints(R, kBatch), a.floats(R, kBatch * kClasses)};
  });
  add_operation(bench, with_replicas("random labels", R), R * kBatch, [=](Arena& a) {
    return ops::RandomLabels{R, kBatch, kClasses, a.ints(R, kBatch), {}};
  });
  constexpr int64_t kItems = 6000, kSide = 28;
  add_operation(bench, with_replicas("gather", R), R * kBatch * kSide * kSide * 5 / 4, [=](Arena& a) {
    std::vector<int32_t> indices(kItems);
    std::iota(indices.begin(), indices.end(), 0);
    std::vector<int64_t> begin;
    for (int64_t n = 0; n <= R; ++n) begin.push_back(n * kItems / R);
    ops::LoadBatch op{.replicas = R, .batch = kBatch, .channels = 1, .height = kSide, .width = kSide};
    op.images = a.values(std::vector<uint8_t>(kItems * kSide * kSide, 77));
    op.indices = a.values(indices);
    op.begin = a.values(begin);
    op.x = a.floats(R, kBatch * kSide * kSide);
    return op;
  });
}

/// Adds the projection discriminator, gradient penalties, spectral normalization and augmentation.
void add_regularizers(const Bench& bench, int64_t R) {
  constexpr int64_t kWidth = 512, kSize = kBatch * kWidth, kWeights = kWidth * kWidth, kClasses = 10;
  add_operation(bench, with_replicas("projection", R), 3 * R * kBatch, [=](Arena& a) {
    return ops::Projection{
        R, kBatch, kClasses, a.ints(R, kBatch), a.floats(R, kBatch * (1 + kClasses)), a.floats(R, kBatch)};
  });
  add_operation(bench, with_replicas("gradient penalty", R), R * kSize, [=](Arena& a) {
    return ops::GradientPenalty{
        R, kBatch, kWidth, a.floats(R, kSize), a.floats(R, kSize), a.floats(R, 1), /*weight=*/1.f, /*target=*/0.f};
  });
  add_operation(bench, with_replicas("blend", R), 3 * R * kSize,
                [=](Arena& a) { return ops::Blend{R, kBatch, kWidth, a.floats(R, kSize), a.floats(R, kSize), {}}; });
  add_operation(bench, with_replicas("spectral norm", R), 2 * R * kWeights, [=](Arena& a) {
    return ops::SpectralNorm{R,
                             kWidth,
                             kWidth,
                             a.floats(R, kWeights),
                             a.floats(R, kWidth),
                             a.floats(R, kWidth),
                             a.floats(R, kWeights),
                             a.floats(R, 1),
                             a.floats(R, kWidth),
                             /*updates=*/true};
  });
  add_operation(bench, with_replicas("spectral grad", R), 4 * R * kWeights, [=](Arena& a) {
    return ops::SpectralGrad{R,
                             kWidth,
                             kWidth,
                             a.floats(R, kWeights),
                             a.floats(R, kWeights),
                             a.floats(R, kWidth),
                             a.floats(R, kWidth),
                             a.floats(R, 1)};
  });
  constexpr int64_t kSide = 32, kImage = kBatch * kSide * kSide * 3;
  add_operation(bench, with_replicas("augment", R), 2 * R * kImage, [=](Arena& a) {
    return ops::Augment{.direction = ops::Augment::Direction::kForward,
                        .replicas = R,
                        .batch = kBatch,
                        .height = kSide,
                        .width = kSide,
                        .channels = 3,
                        .color = 1,
                        .translation = 0.125f,
                        .cutout = 0.5f,
                        .x = a.floats(R, kImage),
                        .y = a.floats(R, kImage),
                        .key = {}};
  });
  add_operation(bench, with_replicas("augment pipe", R), 2 * R * kImage, [=](Arena& a) {
    return ops::AugmentPipe{ops::Augment::Direction::kForward,
                            R,
                            kBatch,
                            kSide,
                            kSide,
                            3,
                            0.5f,
                            a.floats(R, kImage),
                            a.floats(R, kImage),
                            {}};
  });
  add_operation(bench, with_replicas("random affine", R), 2 * R * kImage, [=](Arena& a) {
    return ops::RandomAffine{
        R, kBatch, kSide, kSide, 3, true, 0.25f, 0.1f, 0.05f, 0.14f, a.floats(R, kImage), a.floats(R, kImage), {}};
  });
}

/// Adds operations of DINOv2-S on one image.
void add_pretrained(const Bench& bench) {
  constexpr int64_t kHeads = 6, kTokens = 257, kHead = 64, kScores = kHeads * kTokens * kTokens;
  constexpr int64_t kKeys = kHeads * kTokens * kHead, kHidden = 4 * kKeys;
  add_operation(bench, "attention scores/257x257x64", 2 * kKeys + kScores, [](Arena& a) {
    const auto keys = a.floats(1, kKeys);
    return ops::BatchedGemm{1, kHeads, kTokens, kTokens, kHead, false, true, keys, keys, a.floats(1, kScores)};
  });
  add_operation(bench, "softmax", 2 * kScores, [](Arena& a) {
    return ops::Softmax{1, kHeads * kTokens, kTokens, a.floats(1, kScores), a.floats(1, kScores)};
  });
  add_operation(bench, "gelu/257x1536", 2 * kHidden, [](Arena& a) {
    const ops::MapReduce::Axes sizes{1, 1, 1, 1, kHidden}, dense{0, 0, 0, 0, 1};
    return ops::MapReduce{1, sizes, a.floats(1, kHidden), dense, {}, {}, a.floats(1, kHidden), dense, Function::kGelu};
  });
  add_operation(bench, "resize 32 to 224", 3 * (32 * 32 + 224 * 224), [](Arena& a) {
    const auto x = a.floats(1, 3 * 32 * 32), y = a.floats(1, 3 * 224 * 224);
    return ops::Resize{ops::Resize::Mode::kBicubic, true, 1, 1, 32, 32, 3, 224, 224, x, y};
  });
}

}  // namespace

void add_layer_rows(const Bench& bench) {
  add_pretrained(bench);
  for (const int64_t replicas : {1, 10, 100}) {
    add_images(bench, replicas);
    add_vectors(bench, replicas);
    add_batches(bench, replicas);
    add_regularizers(bench, replicas);
  }
}

}  // namespace agon::bench
