// A network with its weights and its optimizer, as a function of Values.
#pragma once

#include <concepts>

#include "engine/autograd/value.h"
#include "engine/nn/graph/network.h"
#include "engine/nn/model_options.h"
#include "kernels/open_device.h"

namespace agon {

class BatchedModel;
class Tape;
struct ModelImpl;

/// Configures one call of a model.
struct CallOptions {
  int64_t groups = 1;       ///< equal parts of the batch with separate batch statistics
  double augmentation = 1;  ///< multiplies the probability of augment_pipe
  /// If set, this part of the model's network runs in its place, and the inputs and outputs are those of the part.
  std::shared_ptr<const Network> part = nullptr;
  std::optional<RandomKey> key = {};  ///< seeds the random layers; by default, each call gets a new key
};

/// Refers to a model on the server, or to one on each worker, like a torch.nn.Module with its optimizer. Get one from
/// World::server_model() or World::worker_model(). Copies refer to the same weights. Mistakes throw Error(kUsage).
class Model {
 public:
  Model(const Model&) = default;
  Model& operator=(const Model&) = default;

  /// Applies the network, and returns the output of its last layer. See outputs().
  template <std::same_as<Value>... Values>
  Value operator()(const Values&... inputs) const {
    return outputs({inputs...}).front();
  }
  /// Applies the network to its `inputs` [B, ...], followed by labels [B] if a layer takes classes. Returns all
  /// outputs: that of the last layer, then those of the layers with output=true. Each call has its own batch statistics
  /// and random numbers. Images may have any height and width for which the layers need the same parameters.
  std::vector<Value> outputs(std::vector<Value> inputs, const CallOptions& options = {}) const;
  /// Applies a network with one input to each of several `batches` of equal size, with separate batch statistics. This
  /// is one pass, which saves time and memory if the batches are small.
  std::vector<Value> each(const std::vector<Value>& batches) const;
  /// Returns a function that runs a slice of the network, such as StyleGAN's mapping network. `input` and `output` name
  /// the input or the layers at whose outputs the slice starts and ends; an empty `output` means the last layer. The
  /// function accepts only the image size for which the network was built. Throws Error(kUsage) if a name is unknown,
  /// or if the slice needs another input or labels.
  std::function<Value(const Value&)> part(const std::string& input, const std::string& output = "") const;
  /// Selects training mode, which is the default for a model that trains, or evaluation mode.
  void train(bool training = true) const;
  /// Selects evaluation mode, in which dropout is off, batch norm uses its running statistics, and weights get no
  /// gradients. A call then saves no activations, unless an input depends on a model that trains.
  void eval() const { train(false); }

  /// Calls agon::step() for this model alone.
  void step(const Value& loss) const;
  /// Calls agon::backward() for this model alone.
  void backward(const Value& loss) const;
  /// Takes an optimizer step with the gradients that backward() has accumulated, and clears them.
  void step() const;
  /// Replaces OptimizerOptions::learning_rate, which the optimizer's schedule multiplies.
  void set_learning_rate(double rate) const;
  /// Zeroes the optimizer's moments and step counts.
  void reset_optimizer() const;

  /// Returns the trained parameters as one vector [1, P], which a loss may use. They follow each other as in
  /// torch.nn.utils.parameters_to_vector, but a convolution's weight has the axes [Kh, Kw, Cin, Cout], and a linear
  /// layer's has [inputs, outputs]. save() writes PyTorch's layout.
  Value weights() const;
  /// Replaces the trained parameters with a vector [1, P] in the order of weights().
  void set_weights(const Value& weights) const;
  /// Returns the gradients [1, P] that backward() has accumulated.
  Value gradients() const;
  /// Replaces the gradients with a vector [1, P], for the next step().
  void set_gradients(const Value& gradients) const;
  /// Replaces the weights and buffers with those of `other`, which has the same network and place.
  void copy_from(const Model& other) const;
  /// Recomputes the running statistics of batch norm and the singular vectors of spectral norm, like
  /// torch.optim.swa_utils.update_bn. An EMA needs this before it is used. The statistics are averaged over `passes`
  /// runs of `call`, each of which must call this model once, with inputs like those of training.
  void update_bn(int64_t passes, const std::function<void()>& call) const;

  /// Writes the server's model, or that of `worker`, on rank 0. The file is a state_dict in the safetensors format,
  /// which load(), PyTorch and, for a generator, agon's commands open. Collective for a model of the workers. Throws
  /// Error(kRun) if a weight is not finite or the file cannot be written.
  void save(const std::string& path, int64_t worker = 0) const;
  /// Loads a safetensors file on rank 0 into all replicas and their EMAs, like load_state_dict(strict=True). Reads only
  /// the tensors whose names begin with `prefix`, and strips a further prefix that they all share. Collective. Throws
  /// Error(kData) if the tensors do not match the network.
  void load(const std::string& path, const std::string& prefix = "") const;

  /// @cond INTERNAL
  /// Puts `batched` on a tape.
  Model(std::shared_ptr<Tape> tape, BatchedModel& batched);
  /// Puts `batched` on a tape of its own, whose random layers get `key`.
  explicit Model(BatchedModel& batched, const RandomKey& key = {});
  /// Returns the implementation.
  ModelImpl& impl() const;
  /// Returns the replicas in this process. The tape does not notice what is changed through them.
  BatchedModel& batched() const;
  /// @endcond

 private:
  std::shared_ptr<ModelImpl> impl_;
};

/// Accumulates the gradient of the scalar `loss` in `models`, and in no other model. If the loss is on the workers, a
/// worker's model gets the gradient of the sum of their losses, and a server's model that of their mean. A loss can be
/// backpropagated again until weights that it depends on change. Collective if the loss was computed through a
/// collective. Throws Error(kUsage) if the loss does not depend on one of the models, or depends on it only through an
/// earlier iteration or through weights that have since changed.
void backward(const std::vector<Model>& models, const Value& loss);

/// Calls backward(), and then Model::step() for each of `models`.
void step(const std::vector<Model>& models, const Value& loss);

}  // namespace agon
