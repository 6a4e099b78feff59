#pragma once

// Double-precision reference for one replica of a network, as plain loops over the layers' definitions. Gradients are
// central differences, so they share no code with the backward passes under test.

#include <algorithm>
#include <cmath>
#include <functional>
#include <limits>
#include <vector>

#include "engine/nn/graph/network.h"
#include "engine/nn/graph/node.h"

namespace agon::reference {

using Doubles = std::vector<double>;

/// Holds one replica's parameters and inputs, laid out as in a BatchedModel.
struct Replica {
  Doubles weights;  // [P]
  Doubles state;    // [S]
  Doubles x;        // [B, H, W, C]
  std::vector<int32_t> labels;
};

struct Pass {
  int64_t batch, groups = 1;
  bool training = true;
};

/// Holds the arguments of one layer's forward pass.
struct LayerWork {
  const LayerSpec& spec;
  const Network::Node& node;
  const Pass& pass;
  Replica& replica;
  Doubles& frozen;

  /// Returns element j of the layer's i-th parameter.
  double& parameter(size_t i, int64_t j) const {
    const Parameter& p = node.parameters[i];
    return (p.frozen ? frozen : p.trained() ? replica.weights : replica.state)[node.offsets[i] + j];
  }
  double number(const char* key, double otherwise) const { return spec.number(key, otherwise); }
  int64_t integer(const char* key, int64_t otherwise) const {
    return static_cast<int64_t>(number(key, static_cast<double>(otherwise)));
  }
};

inline int64_t at(const Shape& s, int64_t b, int64_t i, int64_t j, int64_t c) {
  return ((b * s.height + i) * s.width + j) * s.channels + c;
}

inline Doubles linear(const LayerWork& w, const Doubles& x) {
  const int64_t in = w.node.in.size(), out = w.node.out.size();
  const bool bias = w.integer("bias", 1) != 0;
  Doubles y(w.pass.batch * out);
  for (int64_t b = 0; b < w.pass.batch; ++b)
    for (int64_t o = 0; o < out; ++o) {
      double sum = bias ? w.parameter(1, o) : 0;
      for (int64_t i = 0; i < in; ++i) sum += x[b * in + i] * w.parameter(0, i * out + o);
      y[b * out + o] = sum;
    }
  return y;
}

/// Calls visit(image index, map index, weight index) for every multiply-add of one sample's convolution.
inline void each_product(const LayerWork& w, const Shape& image, const Shape& map, auto visit) {
  const auto [K, across] = w.spec.pair("kernel_size");
  const auto [pad, side] = w.spec.pair("padding", 0, 0);
  const int64_t stride = w.integer("stride", 1);
  const int64_t groups = w.integer("groups", 1), in = image.channels / groups, out = map.channels / groups;
  for (int64_t i = 0; i < map.height; ++i)
    for (int64_t j = 0; j < map.width; ++j)
      for (int64_t u = 0; u < K; ++u)
        for (int64_t v = 0; v < across; ++v) {
          const int64_t row = i * stride - pad + u, col = j * stride - side + v;
          if (row < 0 || row >= image.height || col < 0 || col >= image.width) continue;
          for (int64_t c = 0; c < image.channels; ++c)
            for (int64_t o = c / in * out; o < (c / in + 1) * out; ++o)
              visit(at(image, 0, row, col, c), at(map, 0, i, j, o),
                    ((u * across + v) * in + c % in) * map.channels + o);
        }
}

inline Doubles convolution(const LayerWork& w, const Doubles& x, bool transposed) {
  const Shape &in = w.node.in, &out = w.node.out;
  Doubles y(w.pass.batch * out.size());
  const bool bias = w.integer("bias", 1) != 0;
  for (int64_t i = 0; i < static_cast<int64_t>(y.size()); ++i) y[i] = bias ? w.parameter(1, i % out.channels) : 0;
  for (int64_t b = 0; b < w.pass.batch; ++b) {
    const double* from = x.data() + b * in.size();
    double* to = y.data() + b * out.size();
    if (transposed)
      each_product(w, out, in,
                   [&](int64_t image, int64_t map, int64_t k) { to[image] += from[map] * w.parameter(0, k); });
    else
      each_product(w, in, out,
                   [&](int64_t image, int64_t map, int64_t k) { to[map] += from[image] * w.parameter(0, k); });
  }
  return y;
}

inline Doubles activation(const LayerWork& w, const Doubles& x) {
  const std::string& kind = w.spec.type;
  const double slope = kind == "elu" ? w.number("alpha", 1) : w.number("negative_slope", 0.01);
  Doubles y = x;
  for (double& v : y) {
    if (kind == "relu") v = std::max(v, 0.0);
    if (kind == "leaky_relu") v = v > 0 ? v : slope * v;
    if (kind == "tanh") v = std::tanh(v);
    if (kind == "sigmoid") v = 1 / (1 + std::exp(-v));
    if (kind == "elu") v = v > 0 ? v : slope * std::expm1(v);
  }
  return y;
}

inline Doubles batch_norm(const LayerWork& w, const Doubles& x) {
  const int64_t C = w.node.in.channels, groups = w.pass.training ? w.pass.groups : 1;
  const int64_t rows = static_cast<int64_t>(x.size()) / C / groups;
  const double momentum = w.number("momentum", 0.1), epsilon = w.number("eps", 1e-5);
  const bool conditional = w.spec.type == "conditional_batch_norm";
  Doubles y(x.size());
  for (int64_t g = 0; g < groups; ++g)
    for (int64_t c = 0; c < C; ++c) {
      const auto element = [&](int64_t row) { return (g * rows + row) * C + c; };
      double mean = w.parameter(2, c), variance = w.parameter(3, c);
      if (w.pass.training) {
        mean = variance = 0;
        for (int64_t i = 0; i < rows; ++i) mean += x[element(i)] / static_cast<double>(rows);
        for (int64_t i = 0; i < rows; ++i) variance += std::pow(x[element(i)] - mean, 2) / static_cast<double>(rows);
        const double unbiased = variance * static_cast<double>(rows) / static_cast<double>(rows - 1);
        w.parameter(2, c) = (1 - momentum) * w.parameter(2, c) + momentum * mean;
        w.parameter(3, c) = (1 - momentum) * w.parameter(3, c) + momentum * unbiased;
      }
      for (int64_t i = 0; i < rows; ++i) {
        const int64_t sample = element(i) / w.node.in.size();
        const int64_t entry = conditional ? w.replica.labels[sample] * C + c : c;
        y[element(i)] =
            (x[element(i)] - mean) / std::sqrt(variance + epsilon) * w.parameter(0, entry) + w.parameter(1, entry);
      }
    }
  return y;
}

inline Doubles layer_norm(const LayerWork& w, const Doubles& x) {
  const int64_t C = w.node.in.channels;
  Doubles y(x.size());
  for (size_t first = 0; first < x.size(); first += C) {
    double mean = 0, variance = 0;
    for (int64_t c = 0; c < C; ++c) mean += x[first + c] / static_cast<double>(C);
    for (int64_t c = 0; c < C; ++c) variance += std::pow(x[first + c] - mean, 2) / static_cast<double>(C);
    for (int64_t c = 0; c < C; ++c)
      y[first + c] =
          (x[first + c] - mean) / std::sqrt(variance + w.number("eps", 1e-5)) * w.parameter(0, c) + w.parameter(1, c);
  }
  return y;
}

inline Doubles group_norm(const LayerWork& w, const Doubles& x) {
  const int64_t C = w.node.in.channels, size = w.node.in.size(), G = w.integer("num_groups", 1);
  const auto group_of = [&](int64_t i) { return i / size * G + i % C / (C / G); };
  const auto count = static_cast<double>(size / G);
  Doubles mean(w.pass.batch * G), variance(mean.size()), y(x.size());
  for (int64_t i = 0; i < std::ssize(x); ++i) mean[group_of(i)] += x[i] / count;
  for (int64_t i = 0; i < std::ssize(x); ++i) variance[group_of(i)] += std::pow(x[i] - mean[group_of(i)], 2) / count;
  for (int64_t i = 0; i < std::ssize(x); ++i)
    y[i] =
        (x[i] - mean[group_of(i)]) / std::sqrt(variance[group_of(i)] + w.number("eps", 1e-5)) * w.parameter(0, i % C) +
        w.parameter(1, i % C);
  return y;
}

inline Doubles pool(const LayerWork& w, const Doubles& x) {
  const Shape &in = w.node.in, &out = w.node.out;
  const int64_t K = w.integer("kernel_size", 2), stride = w.integer("stride", K), pad = w.integer("padding", 0);
  const bool maximum = w.spec.type == "max_pool2d";
  Doubles y(w.pass.batch * out.size());
  for (int64_t b = 0; b < w.pass.batch; ++b)
    for (int64_t i = 0; i < out.height; ++i)
      for (int64_t j = 0; j < out.width; ++j)
        for (int64_t c = 0; c < out.channels; ++c) {
          double largest = -1e300, sum = 0;
          int64_t count = 0;
          for (int64_t row = std::max<int64_t>(0, i * stride - pad); row < std::min(in.height, i * stride - pad + K);
               ++row)
            for (int64_t col = std::max<int64_t>(0, j * stride - pad); col < std::min(in.width, j * stride - pad + K);
                 ++col) {
              const double v = x[at(in, b, row, col, c)];
              largest = std::max(largest, v), sum += v, ++count;
            }
          y[at(out, b, i, j, c)] = maximum ? largest : sum / static_cast<double>(count);
        }
  return y;
}

/// Converts between channels-last images and PyTorch's flat order (channel, row, column).
inline Doubles reorder(const LayerWork& w, const Doubles& x, const Shape& image, bool to_flat) {
  Doubles y(x.size());
  for (int64_t b = 0; b < w.pass.batch; ++b)
    for (int64_t i = 0; i < image.height; ++i)
      for (int64_t j = 0; j < image.width; ++j)
        for (int64_t c = 0; c < image.channels; ++c) {
          const int64_t last = at(image, b, i, j, c);
          const int64_t flat = b * image.size() + (c * image.height + i) * image.width + j;
          to_flat ? y[flat] = x[last] : y[last] = x[flat];
        }
  return y;
}

inline Doubles upsample(const LayerWork& w, const Doubles& x) {
  const int64_t f = w.integer("scale_factor", 2);
  const Shape &in = w.node.in, &out = w.node.out;
  Doubles y(w.pass.batch * out.size());
  for (int64_t b = 0; b < w.pass.batch; ++b)
    for (int64_t i = 0; i < out.height; ++i)
      for (int64_t j = 0; j < out.width; ++j)
        for (int64_t c = 0; c < out.channels; ++c) y[at(out, b, i, j, c)] = x[at(in, b, i / f, j / f, c)];
  return y;
}

inline Doubles class_embedding(const LayerWork& w, const Doubles& x) {
  const int64_t F = w.node.in.size();
  Doubles y = x;
  for (int64_t b = 0; b < w.pass.batch; ++b)
    for (int64_t i = 0; i < F; ++i) y[b * F + i] *= w.parameter(0, w.replica.labels[b] * F + i);
  return y;
}

inline Doubles concatenate_class(const LayerWork& w, const Doubles& x) {
  const int64_t F = w.node.in.size(), E = w.integer("features", 32);
  Doubles y;
  for (int64_t b = 0; b < w.pass.batch; ++b) {
    y.insert(y.end(), x.begin() + b * F, x.begin() + (b + 1) * F);
    for (int64_t i = 0; i < E; ++i) y.push_back(w.parameter(0, w.replica.labels[b] * E + i));
  }
  return y;
}

inline Doubles crop(const LayerWork& w, const Doubles& x) {
  const Shape &in = w.node.in, &out = w.node.out;
  Doubles y(w.pass.batch * out.size());
  for (int64_t b = 0; b < w.pass.batch; ++b)
    for (int64_t i = 0; i < out.height; ++i)
      for (int64_t j = 0; j < out.width; ++j)
        for (int64_t c = 0; c < out.channels; ++c) y[at(out, b, i, j, c)] = x[at(in, b, i, j, c)];
  return y;
}

/// Computes mini-batch discrimination (Salimans et al. 2016, section 3.2).
inline Doubles minibatch_discrimination(const LayerWork& w, const Doubles& x) {
  const int64_t F = w.node.in.size(), kernels = w.integer("kernels", 50), dims = w.integer("dims", 5);
  const int64_t out = F + kernels, group = w.pass.batch / w.pass.groups;
  const auto projection = [&](int64_t b, int64_t k, int64_t d) {
    double sum = 0;
    for (int64_t i = 0; i < F; ++i) sum += x[b * F + i] * w.parameter(0, i * kernels * dims + k * dims + d);
    return sum;
  };
  Doubles y(w.pass.batch * out);
  for (int64_t b = 0; b < w.pass.batch; ++b) {
    for (int64_t i = 0; i < F; ++i) y[b * out + i] = x[b * F + i];
    for (int64_t other = b / group * group; other < b / group * group + group; ++other)
      for (int64_t k = 0; k < kernels && other != b; ++k) {
        double distance = 0;
        for (int64_t d = 0; d < dims; ++d) distance += std::abs(projection(b, k, d) - projection(other, k, d));
        y[b * out + F + k] += std::exp(-distance);
      }
  }
  return y;
}

inline Doubles projection(const LayerWork& w, const Doubles& x) {
  Doubles y;
  for (int64_t b = 0; b < w.pass.batch; ++b) {
    const int64_t first = b * w.node.in.size();
    y.push_back(x[first] + x[first + 1 + w.replica.labels[b]]);
  }
  return y;
}

/// Sums the inputs, or concatenates them along the channels.
inline Doubles merge(const LayerWork& w, const std::vector<Doubles>& inputs) {
  Doubles y(w.pass.batch * w.node.out.size());
  for (size_t j = 0, channel = 0; j < inputs.size(); ++j) {
    const size_t C = w.spec.shapes[j].channels;
    for (size_t i = 0; i < inputs[j].size(); ++i) y[i / C * w.node.out.channels + channel + i % C] += inputs[j][i];
    if (w.spec.type == "cat") channel += C;
  }
  return y;
}

inline Doubles apply(const LayerWork& w, const std::vector<Doubles>& inputs) {
  const std::string& kind = w.spec.type;
  const Doubles& x = inputs.front();
  if (kind == "residual" || kind == "add" || kind == "cat") return merge(w, inputs);
  if (kind == "linear") return linear(w, x);
  if (kind == "conv2d" || kind == "conv_transpose2d") return convolution(w, x, kind == "conv_transpose2d");
  if (kind == "batch_norm" || kind == "conditional_batch_norm") return batch_norm(w, x);
  if (kind == "projection") return projection(w, x);
  if (kind == "group_norm") return group_norm(w, x);
  if (kind == "layer_norm") return layer_norm(w, x);
  if (kind == "max_pool2d" || kind == "avg_pool2d") return pool(w, x);
  if (kind == "flatten") return reorder(w, x, w.node.in, true);
  if (kind == "reshape") return reorder(w, x, w.node.out, false);
  if (kind == "upsample") return upsample(w, x);
  if (kind == "class_embedding") return class_embedding(w, x);
  if (kind == "concatenate_class") return concatenate_class(w, x);
  if (kind == "crop") return crop(w, x);
  if (kind == "minibatch_discrimination") return minibatch_discrimination(w, x);
  if (kind == "dropout" && (!w.pass.training || w.number("p", 0.5) == 0)) return x;
  if (kind == "relu" || kind == "leaky_relu" || kind == "tanh" || kind == "sigmoid" || kind == "elu")
    return activation(w, x);
  fail(ErrorCode::kUsage, "the reference knows no layer \"{}\"", kind);
}

/// Applies a network to `replica.x`, and updates the running statistics in `replica.state`.
inline Doubles forward(const Network& network, const Pass& pass, Replica& replica) {
  const std::vector<float> floats = network.frozen_values();
  Doubles frozen(floats.begin(), floats.end());
  std::vector<Doubles> values{replica.x};
  for (const Network::Node& node : network.nodes()) {
    std::vector<Doubles> inputs;
    for (const size_t input : node.inputs) inputs.push_back(values[input]);
    values.push_back(apply({node.spec, node, pass, replica, frozen}, inputs));
  }
  return values[network.outputs().front()];
}

/// Returns df/d(value) by fourth-order central differences; f reads `value` by reference. A large step may cross a kink
/// (ReLU, maximum, absolute value) and a small one amplifies rounding errors, so this uses the step size that agrees
/// best with the next smaller one.
inline double derivative(double& value, const std::function<double()>& f) {
  const double here = value;
  const auto slope = [&](double h) {
    const auto difference = [&](double step) {
      value = here + step;
      const double up = f();
      value = here - step;
      const double down = f();
      value = here;
      return (up - down) / (2 * step);
    };
    return (4 * difference(h / 2) - difference(h)) / 3;
  };
  double best = 0, min = std::numeric_limits<double>::infinity();
  for (double h = 1e-3; h > 1e-7 && min > 1e-8 * (1 + std::abs(best)); h /= 10) {
    const double found = slope(h), difference = std::abs(found - slope(h * 0.7));
    if (difference < min) best = found, min = difference;
  }
  return best;
}

/// Returns the gradient of sum(dy * y) with respect to `values`, a member of `replica`.
inline Doubles gradient(const Network& network, const Pass& pass, Replica replica, Doubles Replica::*values,
                        const Doubles& dy) {
  const Doubles state = replica.state;
  const auto objective = [&] {
    replica.state = state;
    const Doubles y = forward(network, pass, replica);
    double sum = 0;
    for (size_t i = 0; i < y.size(); ++i) sum += dy[i] * y[i];
    return sum;
  };
  Doubles result;
  for (double& value : replica.*values) result.push_back(derivative(value, objective));
  return result;
}

}  // namespace agon::reference
