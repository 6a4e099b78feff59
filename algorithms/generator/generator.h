#pragma once

#include <functional>
#include <iterator>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "algorithms/generator/generator_spec.h"

namespace agon {

class Dataset;
class Teacher;

/// Names the teacher's file, which lies beside that of its generator.
inline constexpr const char* kTeacherFile = "teacher.safetensors";

/// Writes the condition [H, W, channels] of sample number `index`, on the host.
using ConditionSource = std::function<void(int64_t index, float* condition)>;

/// Counts the part of a run's training data that has reached its generator.
struct TrainedPart {
  int64_t images = 0;
  int64_t sites = 0;  ///< 0 if one dataset was partitioned
};

/// Describes a trained generator apart from its weights: its network, and what sampling and saving need beyond that.
struct SamplingSpec : GeneratorSpec {
  std::string provenance = {};            ///< JSON: its training data; empty if unknown
  ConditionSource condition_source = {};  ///< for sampling with `condition_channels`; not saved
  int64_t iterations_done = 0;            ///< iterations completed, if the run is unfinished; otherwise 0
  int64_t iterations_planned = 0;         ///< iterations planned, if the run is unfinished; otherwise 0
  int64_t cut_from = 0;  ///< the iterations that were planned first, if a deadline has cut most of them; otherwise 0
  int64_t cut_to = 0;    ///< the iterations that the deadline has left
  std::optional<TrainedPart> trained_part = {};  ///< set if only a part of the data in `provenance` has reached it
};

/// Holds one generator of a mixture.
struct MixtureComponent {
  GeneratorWeights generator;
  double weight = 1;  ///< relative probability that a sample comes from this generator
};

/// Holds the inputs that, with their labels, determine a generator's samples.
struct Latents {
  std::vector<float> vectors;     ///< [count, GeneratorSpec::latent]
  std::vector<float> attributes;  ///< [count, number of attributes], not normalized; may be empty
};

/// Holds the labels, masks, attributes and latent vectors of generated samples.
struct SampleAnnotations : Annotations {
  /// [count]: the teacher's labels or, without a teacher, the requested ones. Empty without classes.
  std::vector<int32_t> labels = {};
  std::vector<float> latents = {};  ///< [count, GeneratorSpec::latent], the vectors that have given the samples
};

/// Samples from, saves and exports a trained generator or a mixture of generators. Inference only.
class Generator {
 public:
  /// Creates a generator; call set() before using it.
  Generator(std::shared_ptr<Device> device, SamplingSpec spec);
  Generator(Generator&&) noexcept;
  Generator& operator=(Generator&&) noexcept;
  ~Generator();
  /// Loads a generator.safetensors. Throws Error(kData) if the file is of another kind, corrupt or inconsistent, or
  /// if it asks for more memory than its size justifies; see check_untrusted(). With `with_teacher`, its teacher must
  /// be in the same folder. Without its teacher, a generator has neither masks nor soft labels.
  static Generator open(std::shared_ptr<Device> device, const std::string& path, bool with_teacher = true);

  /// Atomically writes a safetensors file with the state_dict of the equivalent torch.nn.Sequential. The keys of a
  /// mixture start with "members.0.", "members.1.", ..., and its weights are in the metadata entry "mixture". It holds
  /// the rounded_statistics() of the attributes.
  void save(const std::string& path) const;
  /// Calls save(), and first writes the teacher, if there is one, into the same folder.
  void save_with_teacher(const std::string& path) const;
  /// Atomically writes an ONNX model, with further `metadata`. Throws Error(kUsage) if ONNX cannot hold it.
  ///
  /// Inputs, each only if the generator takes it:
  ///   noise      [n, latent]
  ///   label      [n], int64
  ///   condition  an image [n, C', H, W], or attributes [n, A] (see AnnotationInfo::Attribute::normalize())
  /// Outputs:
  ///   image      [n, C, H, W] in [-1, 1]; H and W follow those of an image condition, if the layers allow it
  ///   mask       [n, classes - 1, H, W], if the generator draws masks itself. A pixel belongs to the class with the
  ///              largest value, or to the background if none is above 0.
  void save_onnx(const std::string& path, const std::map<std::string, std::string>& metadata = {}) const;

  /// Returns the description.
  const SamplingSpec& spec() const { return spec_; }
  /// Returns the device.
  Device& device() const { return *device_; }
  /// Returns the number of generators in the mixture, 1 for a single generator.
  int64_t members() const { return std::ssize(mixture_); }
  /// Replaces SamplingSpec::provenance, which save() and save_onnx() store as the metadata entry "provenance".
  void set_provenance(std::string json) { spec_.provenance = std::move(json); }
  /// Replaces SamplingSpec::trained_part and GeneratorSpec::class_frequencies.
  void set_trained_on(std::optional<TrainedPart> part, std::vector<double> class_frequencies) {
    spec_.trained_part = part;
    spec_.class_frequencies = std::move(class_frequencies);
  }
  /// Records how far training had got, if fewer iterations are `done` than `planned`.
  void set_progress(int64_t done, int64_t planned) {
    spec_.iterations_done = done < planned ? done : 0;
    spec_.iterations_planned = done < planned ? planned : 0;
  }
  /// Records that a deadline has cut the run from `planned` to `last` iterations, if it has lost more than half of
  /// them.
  void set_deadline_cut(int64_t planned, int64_t last) {
    spec_.cut_from = 2 * last < planned ? planned : 0;
    spec_.cut_to = 2 * last < planned ? last : 0;
  }
  /// Returns the teacher, or null.
  const std::shared_ptr<Teacher>& teacher() const { return teacher_; }
  /// Lets `teacher` label all further samples. Null removes the teacher, and its masks, from spec().
  /// Throws Error(kData) if it is for other images, classes or masks.
  void set_teacher(std::shared_ptr<Teacher> teacher);
  /// Turns on rejection sampling: sample() draws each sample up to `attempts` times, until the teacher assigns it the
  /// requested class. The default is 1. Has no effect after set_latents().
  void set_attempts(int64_t attempts) { attempts_ = attempts; }
  /// Returns true if the network has a layer "truncation", as StyleGAN's has after its mapping network.
  bool has_truncation_layer() const;
  /// Sets psi of the truncation trick (Karras et al. 2019). It applies to the "truncation" layer if the network has
  /// one, and otherwise scales the random latent vectors.
  void set_truncation(float psi) { truncation_ = psi; }
  /// Replaces SamplingSpec::conditions.
  void set_conditions(ConditionSource conditions) { spec_.condition_source = std::move(conditions); }
  /// Fixes attributes, by index, for all further samples. The others are drawn; see AnnotationInfo::draw().
  void fix_attributes(std::map<int64_t, double> values) { fixed_attributes_ = std::move(values); }
  /// Draws all further attributes from their rounded_statistics(), as the generator of a saved file does.
  void round_attribute_statistics();
  /// Returns the latent vectors and attributes that sample() uses for `labels` [count], `seed` and kSampling.
  Latents draw_latents(const std::vector<int32_t>& labels, uint64_t seed);
  /// Makes sample number i use row i of `latents` instead of random values. There must be a row for every sample that
  /// is generated afterwards. fix_attributes() takes precedence.
  void set_latents(Latents latents) { latents_ = std::move(latents); }
  /// Returns the latent vectors and attributes that set_latents() was given.
  const Latents& latents() const { return latents_; }
  /// Returns the weights, or those of the first member of a mixture.
  const GeneratorWeights& weights() const { return mixture_.front().generator; }
  /// Replaces the weights. Throws Error(kData) if the sizes are wrong.
  void set(const GeneratorWeights& weights);
  /// Replaces the weights by a non-empty mixture, whose mixture weights must be non-negative and not all zero.
  void set(std::vector<MixtureComponent> mixture);

  /// Generates one sample per label; the values of the labels are ignored if unconditional. The noise of sample i
  /// depends only on (seed, stream, iteration, first + i), so the result does not depend on how a request is split into
  /// chunks.
  ///   labels [count] -> [1, count, H, W, C], images in [-1, 1], on the device and valid until the next call
  /// Samples end in the channels of their condition. Throws Error(kUsage) if `labels` is empty, a label is out of
  /// range, or conditions are missing.
  Tensor sample(const std::vector<int32_t>& labels, uint64_t seed, RandomStream stream, uint64_t iteration,
                int64_t first = 0);
  /// Returns how many samples images() generates at a time, which bounds the memory for large images.
  int64_t chunk_size() const;
  /// Appends the labels, masks, attributes and latent vectors of the last sample() to `annotations`.
  void append_annotations(SampleAnnotations& annotations) const;
  /// Works like sample(), but returns 8-bit images [count, H, W, C] on the host. Appends to `annotations` unless that
  /// is null. Throws Error(kRun) if a pixel is not finite.
  std::vector<uint8_t> images(const std::vector<int32_t>& labels, uint64_t seed, RandomStream stream,
                              uint64_t iteration, SampleAnnotations* annotations = nullptr, int64_t first = 0);

  /// Returns `weights` with batch norm statistics recomputed from fresh samples ("standing statistics", Brock et al.
  /// 2019) and recomputed spectral norm vectors. Running statistics lag behind training, and after FedAvg or EMA they
  /// do not match the averaged weights, which can give black images. Does not change this generator.
  GeneratorWeights recalibrate(GeneratorWeights weights);

 private:
  /// Limits the values of the samples in one pass, which bounds the memory for large images.
  static constexpr int64_t kChunkValues = 1 << 22;

  /// Identifies the random numbers of some samples.
  struct Draw {
    std::vector<int32_t> labels;
    std::vector<uint32_t> indices;  // of the samples
    uint64_t seed;
    RandomStream stream;
    uint64_t iteration;
    uint32_t attempt = 0;
  };
  /// Holds the inputs and the annotations of one sample.
  struct Record {
    int32_t label;  // ~label (negative) if the teacher rejects the requested label but has none to offer
    std::vector<float> latent = {};
    std::vector<float> attributes = {};
    std::vector<float> soft_labels = {};
    std::vector<uint8_t> mask = {};
  };

  void load(const GeneratorWeights& weights);
  /// Prepares the noise, labels and conditions of the next pass, and returns them.
  std::vector<Record> prepare(const Draw& draw);
  /// Allocates the buffers of a pass with `count` samples.
  void allocate_buffers(int64_t count);
  /// Draws the attributes of each sample into `records`, and sets them as the conditions.
  void prepare_attributes(const Draw& draw, std::vector<Record>& records);
  /// Reads the condition of each sample, which has `shape`, from SamplingSpec::conditions.
  void prepare_conditions(const Draw& draw, const Shape& shape);
  /// Sets the noise to the given latent vectors or to random ones, and copies it into `records`.
  void prepare_noise(const Draw& draw, std::vector<Record>& records);
  /// Returns the samples of one attempt, and sets their `records`.
  Tensor generate(const Draw& draw, std::vector<Record>& records);
  /// Redraws those `samples` of `draw` to which the teacher gives another class than the requested one, and updates
  /// `records_`. A sample that is never accepted stays as it was first drawn.
  Tensor redraw_rejected(const Draw& draw, const Tensor& samples);
  /// Lets the teacher label `samples`.
  void ask_teacher(const Tensor& samples, std::vector<Record>& records);
  Tensor forward(float calibration_momentum = 0);
  /// Returns the network's output for the prepared pass, with each sample from a random member of the mixture.
  Tensor forward_mixture(const Draw& draw);

  std::shared_ptr<Device> device_;
  SamplingSpec spec_;
  std::unique_ptr<BatchedModel> model_;
  std::vector<MixtureComponent> mixture_;
  TensorBuffer noise_;       // [1, count, latent]
  TensorBuffer conditions_;  // [1, count, ...]
  std::map<int64_t, double> fixed_attributes_;
  Latents latents_;
  std::shared_ptr<Teacher> teacher_;
  int64_t attempts_ = 1;
  float truncation_ = 1;
  std::vector<Record> records_;  // of the last sample()
  TensorBuffer accepted_;        // [1, count, H, W, C], if samples were drawn again
  TensorBuffer samples_;         // [1, count, H, W, C], if that is not the network's output
  TensorBuffer mixed_;           // [1, count, ...]: the output of a mixture
  LabelBuffer labels_;           // [1, count]
  Buffer<uint32_t> sample_ids_;  // [count]
  Buffer<uint64_t> iteration_;   // [1]
};

namespace detail {

/// Returns a source that cycles through the samples of `data`, and takes their last spec.condition_channels channels as
/// conditions. The source is empty if the generator takes no such condition, or if `data` is empty.
ConditionSource conditions_of(const Dataset& data, const GeneratorSpec& spec);

}  // namespace detail

/// Returns the XXH64 hash of the weights and state, as 16 hex digits.
std::string weights_hash(const GeneratorWeights& weights);

}  // namespace agon
