// The remaining layers, losses and batch sampling. These operations are small or memory-bound.
#include <numeric>

#include "tools/bench/bench.h"

namespace agon::bench {
namespace {

constexpr int64_t kBatch = 20;

/// Adds the operations on images, for R replicas: blur, squeeze-and-excitation, pooling, upsampling and transposition.
void add_images(const Bench& bench, int64_t R) {
  constexpr int64_t kSide = 14;
  constexpr int64_t kChannels = 64;
  constexpr int64_t kHalf = kSide / 2;
  constexpr int64_t kIn = kBatch * kSide * kSide * kChannels;
  constexpr int64_t kOut = kBatch * kHalf * kHalf * kChannels;
  add_operation(bench, with_replicas("blur", R), 2 * R * kIn, [=](Arena& a) {
    return ops::Blur{.replicas = R,
                     .batch = kBatch,
                     .height = kSide,
                     .width = kSide,
                     .channels = kChannels,
                     .order = 2,
                     .scale = 1.f,
                     .x = a.floats(R, kIn),
                     .y = a.floats(R, kIn)};
  });
  add_operation(bench, with_replicas("blur and downsample", R), R * (kIn + kOut), [=](Arena& a) {
    return ops::Blur{.replicas = R,
                     .batch = kBatch,
                     .height = kSide,
                     .width = kSide,
                     .channels = kChannels,
                     .order = 3,
                     .scale = 1.f,
                     .x = a.floats(R, kIn),
                     .y = a.floats(R, kOut),
                     .backwards = false,
                     .intra_op = false,
                     .pad = 1,
                     .stride = 2};
  });
  add_operation(bench, with_replicas("squeeze and excitation", R), 2 * R * kIn, [=](Arena& a) {
    constexpr int64_t kHidden = kChannels / 4;
    constexpr int64_t kWeights = kChannels * kHidden;
    return ops::SqueezeExcitation{.replicas = R,
                                  .batch = kBatch,
                                  .pixels = kSide * kSide,
                                  .channels = kChannels,
                                  .hidden = kHidden,
                                  .x = a.floats(R, kIn),
                                  .w1 = a.floats(R, kWeights),
                                  .b1 = a.floats(R, kHidden),
                                  .w2 = a.floats(R, kWeights),
                                  .b2 = a.floats(R, kChannels),
                                  .saved = a.floats(R, 2 * kBatch * (kChannels + kHidden)),
                                  .result = a.floats(R, kIn)};
  });
  for (const auto& [name, kind] :
       {std::pair{"max", ops::Pool::Kind::kMax}, std::pair{"average", ops::Pool::Kind::kAverage}}) {
    add_operation(bench, with_replicas(std::string(name) + " pool", R), R * (kIn + kOut), [=, kind = kind](Arena& a) {
      return ops::Pool{.kind = kind,
                       .replicas = R,
                       .batch = kBatch,
                       .height = kSide,
                       .width = kSide,
                       .channels = kChannels,
                       .out_height = kHalf,
                       .out_width = kHalf,
                       .kernel = 2,
                       .stride = 2,
                       .pad = 0,
                       .x = a.floats(R, kIn),
                       .y = a.floats(R, kOut)};
    });
    add_operation(bench, with_replicas(std::string(name) + " pool grad", R), R * (2 * kIn + 2 * kOut),
                  [=, kind = kind](Arena& a) {
                    return ops::PoolGrad{.kind = kind,
                                         .replicas = R,
                                         .batch = kBatch,
                                         .height = kSide,
                                         .width = kSide,
                                         .channels = kChannels,
                                         .out_height = kHalf,
                                         .out_width = kHalf,
                                         .kernel = 2,
                                         .stride = 2,
                                         .pad = 0,
                                         .x = a.floats(R, kIn),
                                         .y = a.floats(R, kOut),
                                         .dy = a.floats(R, kOut),
                                         .dx = a.floats(R, kIn)};
                  });
  }
  add_operation(bench, with_replicas("upsample", R), R * (kIn + kOut), [=](Arena& a) {
    return ops::Upsample{.replicas = R,
                         .batch = kBatch,
                         .height = kHalf,
                         .width = kHalf,
                         .channels = kChannels,
                         .factor = 2,
                         .x = a.floats(R, kOut),
                         .y = a.floats(R, kIn)};
  });
  add_operation(bench, with_replicas("upsample grad", R), R * (kIn + kOut), [=](Arena& a) {
    return ops::UpsampleGrad{.replicas = R,
                             .batch = kBatch,
                             .height = kHalf,
                             .width = kHalf,
                             .channels = kChannels,
                             .factor = 2,
                             .dy = a.floats(R, kIn),
                             .dx = a.floats(R, kOut)};
  });
  add_operation(bench, with_replicas("transpose", R), 2 * R * kIn, [=](Arena& a) {
    return ops::Transpose{.replicas = R,
                          .batch = kBatch,
                          .rows = kSide * kSide,
                          .cols = kChannels,
                          .x = a.floats(R, kIn),
                          .y = a.floats(R, kIn)};
  });
}

/// Adds the operations on feature vectors, for R replicas: layer norm, mini-batch discrimination and embeddings.
void add_vectors(const Bench& bench, int64_t R) {
  constexpr int64_t kFeatures = 8192;
  constexpr int64_t kKernels = 50;
  constexpr int64_t kDims = 5;
  constexpr int64_t kWidth = 512;
  constexpr int64_t kLatent = 100;
  constexpr int64_t kClasses = 10;
  constexpr int64_t kSize = kBatch * kWidth;
  constexpr int64_t kProjection = kBatch * kKernels * kDims;
  add_operation(bench, with_replicas("layer norm", R), 2 * R * kSize, [=](Arena& a) {
    return ops::LayerNorm{.replicas = R,
                          .rows = kBatch,
                          .cols = kWidth,
                          .x = a.floats(R, kSize),
                          .y = a.floats(R, kSize),
                          .gamma = a.floats(R, kWidth),
                          .beta = a.floats(R, kWidth),
                          .saved = a.floats(R, 2 * kBatch)};
  });
  add_operation(bench, with_replicas("layer norm grad", R), 3 * R * kSize, [=](Arena& a) {
    return ops::LayerNormGrad{.replicas = R,
                              .rows = kBatch,
                              .cols = kWidth,
                              .x = a.floats(R, kSize),
                              .dy = a.floats(R, kSize),
                              .gamma = a.floats(R, kWidth),
                              .saved = a.floats(R, 2 * kBatch),
                              .dx = a.floats(R, kSize),
                              .dgamma = a.floats(R, kWidth),
                              .dbeta = a.floats(R, kWidth)};
  });
  const auto out = kBatch * (kFeatures + kKernels);
  add_operation(bench, with_replicas("mini-batch discrimination", R), R * (2 * kBatch * kFeatures), [=](Arena& a) {
    return ops::MinibatchDiscrimination{.replicas = R,
                                        .groups = 2,
                                        .batch = kBatch / 2,
                                        .features = kFeatures,
                                        .kernels = kKernels,
                                        .dims = kDims,
                                        .x = a.floats(R, kBatch * kFeatures),
                                        .m = a.floats(R, kProjection),
                                        .y = a.floats(R, out)};
  });
  add_operation(bench, with_replicas("mini-batch discrimination grad", R), R * (2 * kBatch * kFeatures), [=](Arena& a) {
    return ops::MinibatchDiscriminationGrad{.replicas = R,
                                            .groups = 2,
                                            .batch = kBatch / 2,
                                            .features = kFeatures,
                                            .kernels = kKernels,
                                            .dims = kDims,
                                            .m = a.floats(R, kProjection),
                                            .y = a.floats(R, out),
                                            .dy = a.floats(R, out),
                                            .dm = a.floats(R, kProjection),
                                            .dx = a.floats(R, kBatch * kFeatures)};
  });
  const int64_t latent = kBatch * kLatent;
  add_operation(bench, with_replicas("embedding", R), 3 * R * latent, [=](Arena& a) {
    return ops::Embedding{.replicas = R,
                          .batch = kBatch,
                          .cols = kLatent,
                          .classes = kClasses,
                          .labels = a.ints(R, kBatch),
                          .table = a.floats(R, kClasses * kLatent),
                          .x = a.floats(R, latent),
                          .y = a.floats(R, latent)};
  });
  add_operation(bench, with_replicas("embedding grad", R), 4 * R * latent, [=](Arena& a) {
    return ops::EmbeddingGrad{.replicas = R,
                              .batch = kBatch,
                              .cols = kLatent,
                              .classes = kClasses,
                              .labels = a.ints(R, kBatch),
                              .table = a.floats(R, kClasses * kLatent),
                              .x = a.floats(R, latent),
                              .dy = a.floats(R, latent),
                              .dtable = a.floats(R, kClasses * kLatent),
                              .dx = a.floats(R, latent)};
  });
}

/// Adds the GAN loss, the operations on labels, and the loading of a batch, for R replicas.
void add_batches(const Bench& bench, int64_t R) {
  constexpr int64_t kClasses = 10;
  constexpr int64_t kLogits = kBatch * (1 + kClasses);
  add_operation(bench, with_replicas("gan loss", R), 2 * R * kLogits, [=](Arena& a) {
    return ops::GanLoss{.kind = ops::GanLossKind::kNonSaturating,
                        .role = ops::GanRole::kReal,
                        .replicas = R,
                        .batch = kBatch,
                        .classes = kClasses,
                        .logits = a.floats(R, kLogits),
                        .labels = a.ints(R, kBatch),
                        .dlogits = a.floats(R, kLogits),
                        .loss = a.floats(R, 1)};
  });
  add_operation(bench, with_replicas("one hot", R), R * kLogits, [=](Arena& a) {
    return ops::OneHot{.replicas = R,
                       .batch = kBatch,
                       .classes = kClasses,
                       .labels = a.ints(R, kBatch),
                       .x = a.floats(R, kBatch * kClasses)};
  });
  add_operation(bench, with_replicas("random labels", R), R * kBatch, [=](Arena& a) {
    return ops::RandomLabels{.replicas = R, .count = kBatch, .classes = kClasses, .y = a.ints(R, kBatch), .key = {}};
  });
  constexpr int64_t kItems = 6000;
  constexpr int64_t kSide = 28;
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
  constexpr int64_t kWidth = 512;
  constexpr int64_t kSize = kBatch * kWidth;
  constexpr int64_t kWeights = kWidth * kWidth;
  constexpr int64_t kClasses = 10;
  add_operation(bench, with_replicas("projection", R), 3 * R * kBatch, [=](Arena& a) {
    return ops::Projection{.replicas = R,
                           .batch = kBatch,
                           .classes = kClasses,
                           .labels = a.ints(R, kBatch),
                           .x = a.floats(R, kBatch * (1 + kClasses)),
                           .y = a.floats(R, kBatch)};
  });
  add_operation(bench, with_replicas("gradient penalty", R), R * kSize, [=](Arena& a) {
    return ops::GradientPenalty{.replicas = R,
                                .batch = kBatch,
                                .cols = kWidth,
                                .g = a.floats(R, kSize),
                                .dg = a.floats(R, kSize),
                                .value = a.floats(R, 1),
                                .weight = 1.f,
                                .target = 0.f};
  });
  add_operation(bench, with_replicas("blend", R), 3 * R * kSize, [=](Arena& a) {
    return ops::Blend{
        .replicas = R, .batch = kBatch, .cols = kWidth, .x = a.floats(R, kSize), .y = a.floats(R, kSize), .key = {}};
  });
  add_operation(bench, with_replicas("spectral norm", R), 2 * R * kWeights, [=](Arena& a) {
    return ops::SpectralNorm{.replicas = R,
                             .rows = kWidth,
                             .cols = kWidth,
                             .w = a.floats(R, kWeights),
                             .u = a.floats(R, kWidth),
                             .v = a.floats(R, kWidth),
                             .y = a.floats(R, kWeights),
                             .sigma = a.floats(R, 1),
                             .workspace = a.floats(R, kWidth),
                             .updates = true};
  });
  add_operation(bench, with_replicas("spectral grad", R), 4 * R * kWeights, [=](Arena& a) {
    return ops::SpectralGrad{.replicas = R,
                             .rows = kWidth,
                             .cols = kWidth,
                             .g = a.floats(R, kWeights),
                             .y = a.floats(R, kWeights),
                             .u = a.floats(R, kWidth),
                             .v = a.floats(R, kWidth),
                             .sigma = a.floats(R, 1)};
  });
  constexpr int64_t kSide = 32;
  constexpr int64_t kImage = kBatch * kSide * kSide * 3;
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
    return ops::AugmentPipe{.direction = ops::Augment::Direction::kForward,
                            .replicas = R,
                            .batch = kBatch,
                            .height = kSide,
                            .width = kSide,
                            .channels = 3,
                            .p = 0.5f,
                            .x = a.floats(R, kImage),
                            .y = a.floats(R, kImage),
                            .key = {}};
  });
  add_operation(bench, with_replicas("random affine", R), 2 * R * kImage, [=](Arena& a) {
    return ops::RandomAffine{.replicas = R,
                             .batch = kBatch,
                             .height = kSide,
                             .width = kSide,
                             .channels = 3,
                             .flip = true,
                             .rotation = 0.25f,
                             .zoom = 0.1f,
                             .translation = 0.05f,
                             .curve = 0.14f,
                             .x = a.floats(R, kImage),
                             .y = a.floats(R, kImage),
                             .key = {}};
  });
}

/// Adds operations of DINOv2-S on one image.
void add_pretrained(const Bench& bench) {
  constexpr int64_t kHeads = 6;
  constexpr int64_t kTokens = 257;
  constexpr int64_t kHead = 64;
  constexpr int64_t kScores = kHeads * kTokens * kTokens;
  constexpr int64_t kKeys = kHeads * kTokens * kHead;
  constexpr int64_t kHidden = 4 * kKeys;
  add_operation(bench, "attention scores/257x257x64", 2 * kKeys + kScores, [](Arena& a) {
    const auto keys = a.floats(1, kKeys);
    return ops::BatchedGemm{.replicas = 1,
                            .batch = kHeads,
                            .m = kTokens,
                            .n = kTokens,
                            .k = kHead,
                            .transpose_a = false,
                            .transpose_b = true,
                            .a = keys,
                            .b = keys,
                            .c = a.floats(1, kScores)};
  });
  add_operation(bench, "softmax", 2 * kScores, [](Arena& a) {
    return ops::Softmax{
        .replicas = 1, .rows = kHeads * kTokens, .cols = kTokens, .x = a.floats(1, kScores), .y = a.floats(1, kScores)};
  });
  add_operation(bench, "gelu/257x1536", 2 * kHidden, [](Arena& a) {
    const ops::MapReduce::Axes sizes{1, 1, 1, 1, kHidden}, dense{0, 0, 0, 0, 1};
    return ops::MapReduce{.replicas = 1,
                          .sizes = sizes,
                          .a = a.floats(1, kHidden),
                          .a_strides = dense,
                          .b = {},
                          .b_strides = {},
                          .y = a.floats(1, kHidden),
                          .y_strides = dense,
                          .function = Function::kGelu};
  });
  add_operation(bench, "resize 32 to 224", 3 * (32 * 32 + 224 * 224), [](Arena& a) {
    const auto x = a.floats(1, 3 * 32 * 32);
    const auto y = a.floats(1, 3 * 224 * 224);
    return ops::Resize{.mode = ops::Resize::Mode::kBicubic,
                       .antialias = true,
                       .replicas = 1,
                       .batch = 1,
                       .height = 32,
                       .width = 32,
                       .channels = 3,
                       .out_height = 224,
                       .out_width = 224,
                       .x = x,
                       .y = y};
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
