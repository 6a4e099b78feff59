#pragma once

// Every operation a device must offer: one argument struct per operation, with the shapes in its comments.
//
// Conventions
//   R         replicas of a batched model; every operand is a Block: replica r starts `stride` elements after replica
//   r-1,
//             and stride 0 means that all replicas share one block.
//   images    channels last, [R, B, H, W, C]; a fully connected layer sees [R, B, F].
//   matrices  row-major.
//   split     a network of one replica (a server's generator) may spread one operation over threads; a batched model of
//   many
//             does not. It follows from the network's logical role, never from where it runs, so that rounding does
//             not depend on placement.
// An operation whose output is the input of the next needs no synchronization: a device runs them in order.

// Two operations are equal when all their fields are. Matrices are compared by content, not by address.

#include <compare>
#include <cstdint>
#include <memory>
#include <type_traits>
#include <vector>

#ifdef __CUDACC__
#define AGON_DEVICE_INLINE __host__ __device__ inline
#else
#define AGON_DEVICE_INLINE inline
#endif

namespace agon {

template <class T>
struct StridedPtr {
  T* data = nullptr;
  int64_t stride = 0;  ///< elements between replicas; 0: shared

  AGON_DEVICE_INLINE T* at(int64_t replica) const { return data + replica * stride; }
  AGON_DEVICE_INLINE explicit operator bool() const { return data != nullptr; }
  AGON_DEVICE_INLINE operator StridedPtr<const T>() const requires(!std::is_const_v<T>) { return {data, stride}; }
  bool operator==(const StridedPtr&) const = default;
};

/// A height and a width; of one number, both.
struct Size2d {
  int64_t height = 0, width = 0;

  Size2d() = default;
  AGON_DEVICE_INLINE Size2d(int64_t both) : height(both), width(both) {}
  AGON_DEVICE_INLINE Size2d(int64_t height, int64_t width) : height(height), width(width) {}
  AGON_DEVICE_INLINE int64_t area() const { return height * width; }
  auto operator<=>(const Size2d&) const = default;
};

/// How products of dense and convolution layers round their operands: not at all, to 10 bits of mantissa where the
/// device has units for that (others compute in fp32), or to bfloat16. Sums and everything else are fp32.
enum class Precision { kFp32, kTf32, kBf16 };
enum class Activation { kNone, kRelu, kLeakyRelu, kTanh, kSigmoid, kElu };

/// The key of random numbers: they are a pure function of (seed, stream, worker, iteration, draw, element).
struct RandomKey {
  uint64_t seed = 0;
  uint32_t stream = 0;                  ///< what the numbers are for (see engine/random.h)
  uint32_t draw = 0;                    ///< which draw of this stream within the iteration
  const uint32_t* workers = nullptr;    ///< [R] worker number of each replica; null: replica number
  const uint64_t* iteration = nullptr;  ///< device-resident iteration counter; null: 0
  bool operator==(const RandomKey&) const = default;
};

/// What a product does to an element of its result before it writes it: y = f(y + bias).
struct Epilogue {
  StridedPtr<const float> bias;  ///< [R, columns of the result]; null: none
  Activation activation = Activation::kNone;
  float slope = 0.2f;  ///< of LeakyReLU below 0; alpha of ELU
  explicit operator bool() const { return bias || activation != Activation::kNone; }
  bool operator==(const Epilogue&) const = default;
};

namespace ops {

/// c[r] = f(a[r] * b[r] (+ c[r]) + bias[r]); op(a) is [m, k], op(b) is [k, n], c is [m, n]. A transposed operand is
/// stored the other way round: a [k, m] when transpose_a, b [n, k] when transpose_b. Dense (no padding between rows).
struct Gemm {
  int64_t replicas, m, n, k;
  bool transpose_a = false, transpose_b = false;
  StridedPtr<const float> a, b;
  StridedPtr<float> c;
  bool accumulate = false;
  Precision precision = Precision::kFp32;
  bool split = false;
  Epilogue epilogue = {};
  bool operator==(const Gemm&) const = default;
};

/// 2-D cross-correlation between an image side x [R, B, H, W, Cin] and a map side y [R, B, H', W', Cout], with
/// w [R, Kh, Kw, Cin / groups, Cout], H' = (H + 2 pad - Kh) / stride + 1. Each of `groups` equal parts of the map's
/// channels depends on the same part of the image's alone.
///   kForward        y = f(x * w + bias)     (reads x, w; overwrites y)
///   kInputGrad      x = f(y * w^T + bias)   (reads y, w; overwrites x): also the forward pass of a transposed one
///   kWeightGrad     w = sum over B, H', W' of x (x) y   (reads x, y; overwrites w; has no epilogue)
struct Convolution {
  enum class Direction { kForward, kInputGrad, kWeightGrad };
  Direction direction;
  int64_t replicas, batch;
  int64_t height, width, in_channels;           // H, W, Cin
  int64_t out_height, out_width, out_channels;  // H', W', Cout
  Size2d kernel;
  int64_t stride;
  Size2d pad;
  StridedPtr<float> x, w, y;
  Precision precision = Precision::kFp32;
  bool split = false;
  Epilogue epilogue = {};
  int64_t groups = 1;
  bool operator==(const Convolution&) const = default;
};

/// An epilogue alone, in place over y [R, rows, cols]: for results of other operations than products.
struct BiasActivation {
  int64_t replicas, rows, cols;
  StridedPtr<float> y;
  Epilogue epilogue;
  bool split = false;
  bool operator==(const BiasActivation&) const = default;
};

/// dy <- dy * f'(y) in place; dbias [R, cols] (null: not wanted) is overwritten with the sum over rows, in row order.
struct BiasActivationGrad {
  int64_t replicas, rows, cols;
  StridedPtr<float> dy;
  StridedPtr<const float> y;  ///< the activation's output
  StridedPtr<float> dbias;
  Activation activation = Activation::kNone;
  float slope = 0.2f;
  bool split = false;
  bool operator==(const BiasActivationGrad&) const = default;
};

/// Batch normalization over the rows of each group: x, y [R, groups, rows, cols] (rows = samples * H * W).
/// gamma and beta may be null together: 1 and 0.
///   training   statistics of the batch; running mean and variance <- (1 - momentum) * running + momentum * batch
///              (unbiased variance, as PyTorch keeps it), updated by every group in turn
///   otherwise  the running statistics
/// saved [R, groups, 2, cols] receives mean and 1/sqrt(var + epsilon), for the backward pass.
struct BatchNorm {
  int64_t replicas, groups, rows, cols;
  StridedPtr<const float> x;
  StridedPtr<float> y;
  StridedPtr<const float> gamma, beta;          // [R, cols]
  StridedPtr<float> running_mean, running_var;  // [R, cols]
  StridedPtr<float> saved;
  float momentum = 0.1f, epsilon = 1e-5f;
  bool training = true;
  bool split = false;
  bool operator==(const BatchNorm&) const = default;
};

/// Backward of BatchNorm in training mode. dx may be null, dgamma and dbeta may be null together; both are overwritten.
struct BatchNormGrad {
  int64_t replicas, groups, rows, cols;
  StridedPtr<const float> x, dy;
  StridedPtr<const float> gamma, saved;
  StridedPtr<float> dx, dgamma, dbeta;
  bool split = false;
  bool operator==(const BatchNormGrad&) const = default;
};

/// Layer normalization of each row: x, y [R, rows, cols]; saved [R, rows, 2] mean and 1/sqrt(var + epsilon).
struct LayerNorm {
  int64_t replicas, rows, cols;
  StridedPtr<const float> x;
  StridedPtr<float> y;
  StridedPtr<const float> gamma, beta;  // [R, cols]
  StridedPtr<float> saved;
  float epsilon = 1e-5f;
  bool split = false;
  bool operator==(const LayerNorm&) const = default;
};
struct LayerNormGrad {
  int64_t replicas, rows, cols;
  StridedPtr<const float> x, dy, gamma, saved;
  StridedPtr<float> dx, dgamma, dbeta;
  bool split = false;
  bool operator==(const LayerNormGrad&) const = default;
};

/// y = x * mask / (1 - rate), the mask a function of the key alone, so the backward pass is the same operation on dy.
struct Dropout {
  int64_t replicas, count;  // elements per replica
  StridedPtr<const float> x;
  StridedPtr<float> y;  ///< may be x
  float rate;
  RandomKey key;
  bool split = false;
  bool operator==(const Dropout&) const = default;
};

/// Pooling of x [R, B, H, W, C] to y [R, B, H', W', C], H' = (H + 2 pad - K) / stride + 1 (windows clipped at the
/// edges; an average counts only the elements inside).
struct Pool {
  enum class Kind { kMax, kAverage };
  Kind kind;
  int64_t replicas, batch, height, width, channels, out_height, out_width, kernel, stride, pad;
  StridedPtr<const float> x;
  StridedPtr<float> y;
  bool split = false;
  bool operator==(const Pool&) const = default;
};
/// dx is overwritten. A maximum passes its gradient to the first element that attains it.
struct PoolGrad {
  Pool::Kind kind;
  int64_t replicas, batch, height, width, channels, out_height, out_width, kernel, stride, pad;
  StridedPtr<const float> x, y, dy;
  StridedPtr<float> dx;
  bool split = false;
  bool operator==(const PoolGrad&) const = default;
};

/// Nearest-neighbor upsampling of x [R, B, H, W, C] to y [R, B, H f, W f, C].
struct Upsample {
  int64_t replicas, batch, height, width, channels, factor;
  StridedPtr<const float> x;
  StridedPtr<float> y;
  bool split = false;
  bool operator==(const Upsample&) const = default;
};
/// dx [R, B, H, W, C] = sums of dy over each f x f block.
struct UpsampleGrad {
  int64_t replicas, batch, height, width, channels, factor;
  StridedPtr<const float> dy;
  StridedPtr<float> dx;
  bool split = false;
  bool operator==(const UpsampleGrad&) const = default;
};

/// y[r, b, j, i] = x[r, b, i, j]: between channels-last images and the flat feature order of PyTorch (channels first).
struct Transpose {
  int64_t replicas, batch, rows, cols;  // x [R, B, rows, cols]
  StridedPtr<const float> x;
  StridedPtr<float> y;
  bool split = false;
  bool operator==(const Transpose&) const = default;
};

/// y[r, b, :] = table[label] * x[r, b, :] (+ shift[label]): a class label enters a network.
/// table, shift [R, classes, cols]. Of images, `pixels` rows that follow each other have the same label.
struct Embedding {
  int64_t replicas, batch, cols, classes;
  StridedPtr<const int32_t> labels;  // [R, B / pixels]
  StridedPtr<const float> table;
  StridedPtr<const float> x;
  StridedPtr<float> y;
  bool split = false;
  int64_t pixels = 1;
  StridedPtr<const float> shift = {};
  bool operator==(const Embedding&) const = default;
};
/// dtable is overwritten: dtable[label] = sum over the samples of that label, in order, of dy * x. So is dshift
/// (null: not wanted), with the sum of dy. dx (null: not wanted) = dy * table[label].
struct EmbeddingGrad {
  int64_t replicas, batch, cols, classes;
  StridedPtr<const int32_t> labels;
  StridedPtr<const float> table, x, dy;
  StridedPtr<float> dtable, dx;
  bool split = false;
  int64_t pixels = 1;
  StridedPtr<float> dshift = {};
  bool operator==(const EmbeddingGrad&) const = default;
};

/// A number for each sample from one for all and one for its class (Miyato & Koyama 2018), x [R, B, 1 + classes]:
///   y[r, b] = x[r, b, 0] + x[r, b, 1 + label]
/// Backwards, x is overwritten: these two get y[r, b], the others 0.
struct Projection {
  int64_t replicas, batch, classes;
  StridedPtr<const int32_t> labels;  // [R, B]
  StridedPtr<float> x, y;
  bool backwards = false;
  bool operator==(const Projection&) const = default;
};

/// Mini-batch discrimination (Salimans et al. 2016, section 3.2), its pairwise part. m [R, G, B, kernels, dims] is the
/// projection x T of every sample of a group; o_ik = sum over j != i in the group of exp(-|m_ik - m_jk|_1).
/// y [R, G, B, features + kernels] = [x, o].
struct MinibatchDiscrimination {
  int64_t replicas, groups, batch, features, kernels, dims;
  StridedPtr<const float> x, m;
  StridedPtr<float> y;
  bool split = false;
  bool operator==(const MinibatchDiscrimination&) const = default;
};
/// dm is overwritten; dx (null: not wanted) is overwritten with the first `features` columns of dy.
struct MinibatchDiscriminationGrad {
  int64_t replicas, groups, batch, features, kernels, dims;
  StridedPtr<const float> m, y, dy;
  StridedPtr<float> dm, dx;
  bool split = false;
  bool operator==(const MinibatchDiscriminationGrad&) const = default;
};

enum class GanLossKind { kNonSaturating, kMinimax, kLeastSquares, kHinge, kWasserstein, kSquaredProbability };
enum class GanRole { kReal, kFake, kGenerator };  ///< loss of D on real data, of D on generated data, or of G

/// squares [R, rows] += the squared norm of each row's own gradient of a dense layer, x^T dy and dy for the bias:
/// (|x|^2 + 1) |dy|^2. With in = 0 there is no x, and it is |dy|^2. Computed in double, where no square of a float
/// underflows or overflows. The result is infinite if |x|^2 exceeds the range of float: such an x would amplify the
/// rounding error of a denormal dy beyond the clipping bound.
struct GradientNorms {
  int64_t replicas, rows, in, out;
  StridedPtr<const float> x, dy;  // [R, rows, in], [R, rows, out]
  bool bias = true;
  StridedPtr<float> squares;
  bool operator==(const GradientNorms&) const = default;
};

/// Value and gradient of a GAN loss on logits [R, B, 1 + classes]: column 0 is real/fake, the others are the class head
/// of an ACGAN (classes 0: none), trained with softmax cross-entropy on `labels` [R, B].
///   kMinimax        D: -log D(x), -log(1 - D(x))   G: log(1 - D(x))       (Goodfellow 2014; D = sigmoid(logit))
///   kNonSaturating  D: the same                     G: -log D(x)
///   kLeastSquares   D: (l - 1)^2 / 2, l^2 / 2        G: (l - 1)^2 / 2      (Mao 2017; l the logit)
///   kSquaredProbability  D: (1 - D(x))^2, D(x)^2   G: (1 - D(x))^2        (Toutouh 2019)
///   kHinge          D: max(0, 1 - l), max(0, 1 + l)  G: -l
///   kWasserstein    D: -l, l                         G: -l
/// With `rivals` [R, B, 1 + classes], l is the difference to the logit of a sample of the other kind (relativistic:
/// Jolicoeur-Martineau 2018). D's loss of such a pair is counted half with each of the two.
/// dlogits [R, B, 1 + classes] is overwritten with `scale` times the per-sample gradient (scale 1/B: gradient of the
/// mean). loss [R] (null: not wanted) += the mean over B of the samples' losses, in order. With squares [R, B] (null:
/// none), the squared norms of the samples' gradients, each sample's gradient is scaled down to a norm of at most
/// `clip`; an infinite one counts nothing.
struct GanLoss {
  GanLossKind kind;
  GanRole role;
  int64_t replicas, batch, classes;
  StridedPtr<const float> logits;
  StridedPtr<const int32_t> labels;
  StridedPtr<float> dlogits;
  StridedPtr<float> loss;
  float scale = 1.f;
  StridedPtr<const float> rivals = {};
  StridedPtr<const float> squares = {};
  float clip = 0.f;
  bool operator==(const GanLoss&) const = default;
};

/// A penalty on a steep network: weight / 2 times the mean over B of (|g_b| - target)^2, g [R, B, cols] its gradient at
/// each sample. slope [R, B, cols] is overwritten with the penalty's derivative with respect to g; value [R] += the
/// penalty.
struct GradientPenalty {
  int64_t replicas, batch, cols;
  StridedPtr<const float> g;
  StridedPtr<float> slope, value;
  float weight, target = 0.f;
  bool operator==(const GradientPenalty&) const = default;
};

/// y[r, b] = u x[r, b] + (1 - u) y[r, b], with a number u in [0, 1) for each sample b of `cols` values.
struct Blend {
  int64_t replicas, batch, cols;
  StridedPtr<const float> x;
  StridedPtr<float> y;
  RandomKey key;
  bool operator==(const Blend&) const = default;
};

/// Softmax cross-entropy of logits [R, B, classes] with labels [R, B]; as GanLoss otherwise.
struct SoftmaxLoss {
  int64_t replicas, batch, classes;
  StridedPtr<const float> logits;
  StridedPtr<const int32_t> labels;
  StridedPtr<float> dlogits;
  StridedPtr<float> loss;
  float scale = 1.f;
  bool operator==(const SoftmaxLoss&) const = default;
};

/// A step of power iteration: with `updates`, vector [R, count] becomes x / |x|. value [R] (null: not wanted) = <x,
/// vector>.
struct SingularVector {
  int64_t replicas, count;
  StridedPtr<const float> x;
  StridedPtr<float> vector, value;
  bool updates;
  bool operator==(const SingularVector&) const = default;
};

/// y[r, i] = x[r, i] / divisor[r]; x itself where the divisor is 0, as before the first step of a power iteration.
struct Divide {
  int64_t replicas, count;
  StridedPtr<const float> x, divisor;
  StridedPtr<float> y;
  bool operator==(const Divide&) const = default;
};

/// The gradient g [R, rows, cols] with respect to y = w / sigma becomes that with respect to w, sigma = v^T w u:
/// g <- (g - <g, y> v u^T) / sigma. u [R, cols], v [R, rows], sigma [R].
struct SpectralGrad {
  int64_t replicas, rows, cols;
  StridedPtr<float> g;
  StridedPtr<const float> y, u, v, sigma;
  bool operator==(const SpectralGrad&) const = default;
};

/// Differentiable augmentation of images (Zhao et al. 2020), x [R, B, H, W, C] -> y: brightness, saturation and
/// contrast change by up to `color` times the paper's range, the image moves by up to a share `translation` of its
/// sides, and a hole with a share `cutout` of its sides becomes 0. What happens to a sample is a function of the key. y
/// = A x + a:
///   kForward  that;   kLinear  A x alone;   kBackward  A^T x
struct Augment {
  enum class Direction { kForward, kLinear, kBackward };
  Direction direction;
  int64_t replicas, batch, height, width, channels;
  float color, translation, cutout;
  StridedPtr<const float> x;
  StridedPtr<float> y;
  RandomKey key;
  bool operator==(const Augment&) const = default;
};

/// How an optimizer changes weights w with their gradient g, in place:
///   kAdam     m <- beta1 m + (1 - beta1) g; v <- beta2 v + (1 - beta2) g^2;
///             w <- w - rate m / (1 - beta1^t) / (sqrt(v / (1 - beta2^t)) + epsilon)    (Kingma & Ba 2014)
///   kSgd      m <- beta1 m + g; w <- w - rate m    (PyTorch's; without momentum beta1 is 0 and m null)
///   kRmsProp  v <- beta2 v + (1 - beta2) g^2; w <- w - rate g / (sqrt(v) + epsilon)
/// and then, with clip > 0, w <- min(max(w, -clip), clip), the weight clipping of WGAN.
/// g is scale times the gradient that the operation says, to which with noise > 0 normal numbers are added first.
struct Optimizer {
  enum class Kind { kAdam, kSgd, kRmsProp };
  Kind kind = Kind::kAdam;
  StridedPtr<float> w, m, v;              // [R, count]
  StridedPtr<const float> learning_rate;  // [R]
  StridedPtr<const int32_t> steps;        // [R], t: the number of this step, from 1 on (see Count)
  float beta1 = 0.9f, beta2 = 0.999f, epsilon = 1e-8f, scale = 1.f, clip = 0.f;
  float noise = 0.f;  ///< standard deviation of the numbers that are drawn with `key`: number first + i for weight i
  RandomKey key = {};
  int64_t first = 0;

  /// The same for the weights from number `begin` on.
  Optimizer from(int64_t begin) const {
    Optimizer rest = *this;
    for (StridedPtr<float>* all : {&rest.w, &rest.m, &rest.v})
      if (*all) all->data += begin;
    rest.first += begin;
    return rest;
  }
  bool operator==(const Optimizer&) const = default;
};
/// One step with gradients g [R, count].
struct Step {
  int64_t replicas, count;
  StridedPtr<const float> g;
  Optimizer optimizer;
  bool split = false;
  bool operator==(const Step&) const = default;
};
/// One step of a dense layer's weights w [R, in, out], whose gradient x^T dy, with x [R, rows, in] and dy [R, rows,
/// out], does not pass through memory. With less than 256 rows it has the bits of Gemm and Step. With dbias [R, out]
/// (null: none) the step also changes the `out` weights that follow w, whose gradient that is.
struct DenseStep {
  int64_t replicas, rows, in, out;
  StridedPtr<const float> x, dy, dbias;
  Optimizer optimizer;
  Precision precision = Precision::kFp32;
  bool split = false;
  bool operator==(const DenseStep&) const = default;
};
/// n[r] += 1: begins a step, which may take several operations.
struct Count {
  int64_t replicas;
  StridedPtr<int32_t> n;
  bool operator==(const Count&) const = default;
};

/// y[r, i] = value.
struct Fill {
  int64_t replicas, count;
  StridedPtr<float> y;
  float value = 0.f;
  bool operator==(const Fill&) const = default;
};

/// y[r, i] is drawn with the key from the normal distribution around 0.
struct RandomFill {
  int64_t replicas, count;
  StridedPtr<float> y;
  float stddev = 1.f;
  RandomKey key;
  bool operator==(const RandomFill&) const = default;
};
/// y[r, i] uniform in 0..classes-1.
struct RandomLabels {
  int64_t replicas, count, classes;
  StridedPtr<int32_t> y;
  RandomKey key;
  bool operator==(const RandomLabels&) const = default;
};

/// A batch of real samples for each replica, read from data resident on the device.
/// Worker n's shard is indices[begin[n] .. begin[n + 1]) (m of them). Its position runs on by `batch` per draw,
/// position = (iteration * draws + draw) * batch + i; within each epoch (position / m) the shard is read in a fresh
/// pseudo-random order, a bijection keyed by (seed, stream, worker, epoch), so every sample is seen once per epoch.
/// With positions [R, B] (null: none) those are read instead.
/// Images are U8 [count, C, H, W] -> x [R, B, H, W, C] = u8 * scale + shift; points are F32 [count, C, H, W], copied.
struct Gather {
  int64_t replicas, batch, channels, height, width;
  const uint8_t* images = nullptr;
  const float* points = nullptr;
  const int32_t* labels = nullptr;   ///< [count] or null
  const int32_t* indices = nullptr;  ///< all shards, one after the other
  const int64_t* begin = nullptr;    ///< [workers + 1]
  float scale = 1.f, shift = 0.f;
  uint32_t draws = 1;
  RandomKey key;
  StridedPtr<float> x;
  StridedPtr<int32_t> y;  ///< [R, B] labels; null: not wanted
  StridedPtr<const int32_t> positions = {};
  bool operator==(const Gather&) const = default;
};

/// The mixing primitive: out[i] = sum over j of M[i][j] * in[j], rows in CSR form, terms in the order listed; `count`
/// elements each. out may be in: the product is then formed block by block. A row with no entries leaves out[i] as it
/// is.
struct Mix {
  int64_t count;  // elements per row
  StridedPtr<const float> in;
  StridedPtr<float> out;
  struct Rows {
    std::vector<int64_t> begin;   // [rows + 1]
    std::vector<int64_t> column;  // [entries]
    std::vector<float> weight;    // [entries]
    int64_t rows() const { return static_cast<int64_t>(begin.size()) - 1; }
    bool operator==(const Rows&) const = default;
  };
  std::shared_ptr<const Rows> matrix;
  bool operator==(const Mix& other) const {
    return count == other.count && in == other.in && out == other.out &&
           (matrix == other.matrix || *matrix == *other.matrix);
  }
};
/// The same for labels and other integers; every row selects one column.
struct Select {
  int64_t count;
  StridedPtr<const int32_t> in;
  StridedPtr<int32_t> out;
  std::shared_ptr<const Mix::Rows> matrix;
  bool operator==(const Select& other) const {
    return count == other.count && in == other.in && out == other.out &&
           (matrix == other.matrix || *matrix == *other.matrix);
  }
};

/// Mixing that tolerates liars: out[i] = (sum of row i's weights) times a robust average of its columns, element by
/// element except with kKrum; `count` elements each. NaN counts as the largest value. A row with no entries leaves
/// out[i] as it is.
///   kMedian        the middle value, or the mean of the middle two
///   kTrimmedMean   the mean without the `tolerate` smallest and largest values (fewer where a row is too short)
///   kKrum          the column whose n - tolerate - 2 nearest others (at least one) are nearest in squared
///                  distance; of equal ones the first (Blanchard et al. 2017)
struct RobustMix {
  enum class Rule { kMedian, kTrimmedMean, kKrum };
  Rule rule;
  int64_t count;
  StridedPtr<const float> in;
  StridedPtr<float> out;
  std::shared_ptr<const Mix::Rows> matrix;
  int64_t tolerate = 0;
  bool operator==(const RobustMix& other) const {
    return rule == other.rule && count == other.count && in == other.in && out == other.out &&
           tolerate == other.tolerate && (matrix == other.matrix || *matrix == *other.matrix);
  }
};

/// Replaces x [R, rows, cols] with the values that arrive when each row is sent in fewer bits.
///   kBf16   every value rounded to bfloat16
///   kBf16Stochastic  the same, but to either neighbor, the nearer the likelier: small changes arrive, too, on average.
///           Values that bfloat16 has stay. Value i of a replica takes number first + i of the key, the same in all
///   kInt8   every value rounded to the nearest multiple of (largest magnitude of the row) / 127
///   kTopK   the `keep` values of largest magnitude, of equal ones the first; the others become 0
/// With error [R, rows, cols] (null: not wanted) the row sent is x + error, and error becomes what was lost.
struct Compress {
  enum class Codec { kBf16, kBf16Stochastic, kInt8, kTopK };
  Codec codec;
  int64_t replicas, rows, cols;
  StridedPtr<float> x, error;
  int64_t keep = 0;
  RandomKey key = {};
  int64_t first = 0;
  bool operator==(const Compress&) const = default;
};

/// y <- y * a + x * b, element-wise, for `count` elements of each of `rows` rows, which lie x_step and y_step apart.
struct Axpby {
  int64_t replicas, count;
  StridedPtr<const float> x;
  StridedPtr<float> y;
  float a = 1.f, b = 1.f;
  bool split = false;
  int64_t rows = 1, x_step = 0, y_step = 0;
  bool operator==(const Axpby&) const = default;
};

/// Advances a device-resident counter by one.
struct Advance {
  uint64_t* counter;
  bool operator==(const Advance&) const = default;
};

}  // namespace ops

/// The list of all operations; devices declare and define one `run` for each.
// clang-format off
#define AGON_OPERATIONS(X) \
  X(Gemm) X(Convolution) X(BiasActivation) X(BiasActivationGrad) X(BatchNorm) X(BatchNormGrad) \
  X(LayerNorm) X(LayerNormGrad) X(Dropout) X(Pool) X(PoolGrad) X(Upsample) X(UpsampleGrad) \
  X(Transpose) X(Embedding) X(EmbeddingGrad) X(Projection) X(MinibatchDiscrimination) \
  X(MinibatchDiscriminationGrad) X(GradientNorms) X(GanLoss) X(GradientPenalty) X(Blend) X(SoftmaxLoss) \
  X(SingularVector) X(Divide) X(SpectralGrad) X(Augment) X(Step) X(DenseStep) X(Count) X(Fill) \
  X(RandomFill) X(RandomLabels) X(Gather) X(Mix) X(Select) X(RobustMix) X(Compress) X(Axpby) \
  X(Advance)
// clang-format on

}  // namespace agon
