#include "algorithms/core/gan_config.h"

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <numeric>

#include "algorithms/core/context.h"
#include "algorithms/core/data_shape.h"
#include "algorithms/core/options.h"
#include "algorithms/core/registry.h"
#include "algorithms/core/rights.h"
#include "algorithms/gan/make_gan_config.h"
#include "algorithms/train/plan.h"
#include "engine/nn/graph/frozen_backbone.h"
#include "engine/nn/graph/init.h"
#include "engine/nn/graph/layer_list.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/nn/graph/torch_layout.h"
#include "engine/text.h"

namespace agon {
namespace {

/// Returns the terms of the objective: gan.loss, discriminator.penalty and gan.terms.
std::vector<TermSpec> terms_of(const RunConfig& config) {
  std::vector<TermSpec> terms{{{fmt::format("gan.loss \"{}\"", config.gan.loss)}, config.gan.loss}};
  if (const RunConfig::Discriminator& D = config.discriminator; D.penalty != "none")
    terms.push_back({{fmt::format("discriminator.penalty \"{}\"", D.penalty),
                      {{"weight", D.penalty_weight}, {"every", D.penalty_every}}},
                     D.penalty});
  std::ranges::copy(detail::parse_terms(config.gan.terms, "gan.terms"), std::back_inserter(terms));
  return terms;
}

/// Throws Error(kUsage) if discriminator.backbone disagrees with the discriminator's layers. The key only guides the
/// automatic choice of layers, so it would otherwise be ignored silently.
void check_backbone(const Settings& settings, int64_t classes) {
  const std::string& backbone = config_of(settings).discriminator.backbone;
  if (backbone == "auto") return;
  const std::vector<LayerSpec> found = layers_with_models(parse_layers(
      layer_list(settings, "discriminator"), "discriminator", 1 + classes, settings.places("discriminator.layers")));
  const auto is_backbone = [&](const LayerSpec& spec) { return spec.texts.at("model") == backbone; };
  const bool disagrees = backbone == "none" ? !found.empty() : std::ranges::none_of(found, is_backbone);
  if (disagrees)
    fail(ErrorCode::kUsage,
         "discriminator.backbone is {}, but it applies only to the automatic discriminator of a new run; remove it, or "
         "start a run without a preset, in which generator.init_from may name an earlier one",
         backbone);
}

/// Works like find_model(), but throws Error(kUsage) for DINOv2, which is reserved for evaluation.
ModelFiles find_training_model(const std::string& name) {
  ModelFiles files = find_model(name);
  if (read_text(files.config).find("\"dinov2\"") != std::string::npos)
    fail(ErrorCode::kUsage,
         "the run trains with {}, but DINOv2 is reserved for scores, which training on it would inflate; use "
         "another model, such as timm/mobilenetv3_small_100.lamb_in1k",
         name);
  return files;
}

/// Builds the network `name`, "generator" or "discriminator", from its `layers`. Frozen layers get their weights from
/// the key frozen_weights, or are initialized as `options` say. `is_penalized` makes the network twice differentiable.
/// Throws Error(kUsage) if the keys for weights do not fit the frozen layers, or if no layer is trained.
std::shared_ptr<const Network> build_network(const Settings& settings, const std::string& name,
                                             const nlohmann::json& layers, const std::vector<Network::Input>& inputs,
                                             int64_t classes, const ModelOptions& options, bool is_penalized = false) {
  const std::string path = config_of(settings).model(name).frozen_weights;
  const auto frozen_values = [path, options](const Network& network) {
    return path.empty() ? init_frozen(network, options.init, options.seed, options.init_stream)
                        : frozen_from_torch(network, SafetensorsFile::open(path));
  };
  const auto network = std::make_shared<Network>(
      name, inputs, parse_layers(layers, name, 1 + classes, settings.places(name + ".layers")),
      NetworkOptions{is_penalized, frozen_values, name == "discriminator" ? find_training_model : nullptr});
  const bool needs_frozen_weights = network->find(
      [](const Network::Node& node) { return node.spec.frozen && !node.parameters.empty() && !node.spec.values; });
  if (!path.empty() && !needs_frozen_weights)
    fail(ErrorCode::kUsage,
         "{0}.frozen_weights is set, but no layer with weights has `frozen = true`; for initial weights, use "
         "{0}.init_from",
         name);
  if (path.empty() && needs_frozen_weights && !config_of(settings).model(name).init_from.empty())
    fail(ErrorCode::kUsage,
         "{0}.init_from does not load frozen layers, which would stay random; set {0}.frozen_weights too, such as to "
         "the same state_dict",
         name);
  if (network->parameters() == 0 && network->frozen() > 0)
    fail(ErrorCode::kUsage, "all weights of the {} are frozen; add a layer that is trained", name);
  return network;
}

/// Splits the discriminator into its frozen backbone and its trained parts, so that the backbone's features can be
/// reused. Returns null if there is no such split, or if a gradient penalty passes through frozen layers.
std::shared_ptr<const BackboneSplit> split_discriminator(const GanConfig& gan) {
  const auto penalizes_frozen_layers = [&](const Objective::Entry& entry) {
    return entry.part && entry.part->find([](const Network::Node& node) { return node.spec.frozen; });
  };
  if (gan.objective.find(penalizes_frozen_layers)) return nullptr;
  const std::optional<BackboneSplit> split = BackboneSplit::of(gan.discriminator);
  return split ? std::make_shared<BackboneSplit>(*split) : nullptr;
}

/// Returns whether the generator takes class labels, for data with `classes` classes. Throws Error(kUsage) if
/// gan.conditional is "yes" but that is impossible.
bool is_conditional(const Settings& settings, int64_t classes) {
  const std::string choice = config_of(settings).gan.conditional;
  if (config_of(settings).gan.condition_channels > 0) {
    if (choice == "yes")
      fail(ErrorCode::kUsage,
           "gan.conditional is \"yes\" and gan.condition_channels is set, expected a class or a tensor as the "
           "condition; remove one");
    return false;
  }
  if (choice == "yes" && classes == 0)
    fail(ErrorCode::kUsage,
         "gan.conditional is \"yes\", but the data have no labels; use labeled data, or set it to \"no\"");
  return choice == "yes" || (choice == "auto" && classes > 0);
}

/// Throws Error(kUsage) unless the generator has exactly one output, of the given `shape`.
void check_generator_output(const GeneratorSpec& spec, const Shape& shape) {
  if (spec.network->outputs().size() > 1)
    fail(ErrorCode::kUsage, "{}: expected one output of the generator, its last layer; remove `output = true`",
         spec.network->producer(spec.network->outputs()[1])->spec.where);
  if (const Shape& output = spec.network->output(); output != shape)
    fail(ErrorCode::kUsage, "the generator outputs {}, but the data are {}{}; {}", output.text(), shape.text(),
         spec.condition_channels > 0 ? " without their condition" : "",
         output.size() == shape.size()
             ? fmt::format("end its layers with {{layer = \"reshape\", height = {}, width = {}, channels = {}}}",
                           shape.height, shape.width, shape.channels)
             : "leave out the preset to get networks that fit the data, choose a generator.net (or generator.layers) "
               "for this shape, or resize the images with --size and --channels");
}

/// Returns the task, the network and the training length of the run's teacher, or null if the run has none. Throws
/// Error(kUsage) if teacher.steps is set but there is nothing to teach.
std::shared_ptr<const TeacherConfig> teacher_config(const Settings& settings, const DataShape& data) {
  const RunConfig& config = config_of(settings);
  const bool has_classes = is_conditional(settings, data.classes) && data.classes > 1;
  // Classes that are derived from the masks need not be predicted separately.
  const SupervisedTask task{data.sample, has_classes && !data.has_foreground_classes() ? data.classes : 0,
                            data.annotations.mask_channels()};
  int64_t steps = 0;
  if (config.teacher.steps.word.empty())
    steps = config.teacher.steps.value;
  else if (task.mask_channels > 0)  // "auto"
    steps = std::min<int64_t>(iterations_of(settings), 1000);
  if (steps == 0) return nullptr;
  if (data.sample.flat() || task.classes + task.mask_channels == 0)
    fail(ErrorCode::kUsage,
         "teacher.steps is set, but a teacher needs images with masks, or with several classes that the generator "
         "takes; remove it");
  // All workers together take 96 images in a step, and fewer if these are larger than 64 x 64.
  const double side = std::sqrt(static_cast<double>(data.sample.height * data.sample.width));
  const int64_t images = std::llround(std::clamp(96 * 64 / side, 24., 96.));
  const int64_t batch = std::clamp<int64_t>(images / model_owners(settings), 4, 32);
  return std::make_shared<const TeacherConfig>(TeacherConfig{task, task.network("teacher"), steps, batch});
}

/// Throws Error(kUsage) if custom `layers` do not read the attributes that are their condition.
void check_reads_condition(const nlohmann::json& layers, const char* network, const GeneratorSpec& spec) {
  if (!spec.annotations.attributes.empty() && json_text(layers).find("\"condition\"") == std::string::npos)
    fail(ErrorCode::kUsage,
         "no layer of the {} takes the input \"condition\", which holds the attributes; leave out the preset to get "
         "networks that do, or pass --attributes none",
         network);
}

/// Returns true if an `entry` of a layer list is a table whose layer has the numeric option `key`.
bool has_option(const nlohmann::json& entry, const std::string& key) {
  if (!entry.contains("layer") || !entry["layer"].is_string()) return false;
  const auto kind = layer_kinds().find(entry["layer"].get<std::string>());
  return kind != layer_kinds().end() && std::ranges::count(kind->second.numbers, key) > 0;
}

/// Throws Error(kUsage) if `network` has a one-hot encoding of the worker for another number of `workers`.
void check_worker_one_hot(const Network& network, int64_t workers) {
  const auto* one_hot =
      network.find([](const Network::Node& layer) { return layer.traits.computes == Computes::kWorkerOneHot; });
  if (one_hot && one_hot->out.channels != workers)
    fail(ErrorCode::kUsage, "{} is for {} workers, but the run has {}; remove its \"workers\"", one_hot->spec.where,
         one_hot->out.channels, workers);
}

/// Builds the generator. Adds a class embedding if the run needs one and the layers have none.
GeneratorSpec make_generator_spec(const Settings& settings, const DataShape& data, int64_t classes, bool has_teacher,
                                  const ModelOptions& options) {
  const RunConfig::Gan& gan = config_of(settings).gan;
  GeneratorSpec spec{data};
  spec.latent = gan.latent_dim;
  spec.condition_channels = at_most(data.sample.channels - 1, "gan.condition_channels", gan.condition_channels);
  if (classes == 0) spec.set_classes({});
  if (classes > 0) spec.class_frequencies = class_frequencies(data);
  if (spec.annotations != AnnotationInfo() && gan.condition_channels > 0)
    fail(ErrorCode::kUsage,
         "gan.condition_channels cannot be combined with masks or attributes; pass --masks none and --attributes none");
  spec.has_teacher = has_teacher;
  if (!spec.has_teacher) spec.annotations.mask_values.clear();  // Masks come from the teacher.
  nlohmann::json layers = layer_list(settings, "generator");
  // Layers that depend on the number of workers get it here, so that the settings stay valid if that number changes.
  for (nlohmann::json& layer : layers)
    if (has_option(layer, "workers") && !layer.contains("workers"))
      layer["workers"] = config_of(settings).world.workers;
  const auto build = [&] {
    spec.network = build_network(settings, "generator", layers, spec.inputs(), classes, options);
  };
  check_reads_condition(layers, "generator", spec);
  build();
  if (classes > 0 && !spec.network->takes_labels()) {  // condition it through the latent vector
    // A first layer that names its inputs would bypass the embedding.
    if (layers.front().contains("input") || layers.front().contains("inputs"))
      fail(ErrorCode::kUsage,
           "the data have classes, but no layer of the generator takes them; add one, such as conditional_batch_norm, "
           "or set gan.conditional to \"no\"");
    layers.insert(layers.begin(), nlohmann::json{{"layer", "class_embedding"}, {"classes", classes}});
    build();
  }
  check_worker_one_hot(*spec.network, config_of(settings).world.workers);
  Shape generated = data.sample;
  generated.channels -= spec.condition_channels;
  check_generator_output(spec, generated);
  return spec;
}

/// Throws Error(kUsage) if `network` would compute batch statistics of a single value.
void check_fits_batch_size(const Network& network, int64_t batch) {
  const Network::Node* const flat_batch_norm =
      network.find([](const Network::Node& node) { return node.in.flat() && node.traits.batch_statistics; });
  if (flat_batch_norm && batch == 1)
    fail(ErrorCode::kUsage,
         "{} normalizes over the batch, but algorithm.batch_size is 1; use a larger batch, or layer_norm",
         flat_batch_norm->spec.where);
}

/// Throws Error(kUsage) if a layer of `network` takes labels of another number of classes than the run's `classes`,
/// which is 0 for an unconditional run.
void check_fits_classes(const Network& network, int64_t classes, const GeneratorSpec& spec, const DataShape& data) {
  const Network::Node* const mismatched = network.find(
      [&](const Network::Node& node) { return node.traits.classes > 0 && node.traits.classes != classes; });
  if (!mismatched) return;
  if (classes > 0)
    fail(ErrorCode::kUsage, "{} is for {} classes, but the data have {}", mismatched->spec.where,
         mismatched->traits.classes, classes);
  const char* reason = "the data have none";
  if (spec.condition_channels > 0)
    reason = "the condition is a tensor";
  else if (data.classes > 0)
    reason = "gan.conditional is \"no\"";
  fail(ErrorCode::kUsage, "{} takes class labels, but {}", mismatched->spec.where, reason);
}

}  // namespace

GanConfig make_gan_config(const Settings& settings, const DataShape& data) {
  const int64_t classes = is_conditional(settings, data.classes) ? data.classes : 0;
  const RunConfig& config = config_of(settings);
  GanConfig gan{workload_of(settings)};
  gan.local_steps = config.algorithm.local_steps;
  const auto model_options = [&](const char* network, uint32_t stream) {
    OptimizerOptions optimizer = config.model(network).optimizer;
    optimizer.schedule.iterations = iterations_of(settings);
    optimizer.schedule.burn_in = {config.gan.burn_in};
    return ModelOptions{.precision = gan.precision,
                        .optimizer = optimizer,
                        .init = config.model(network).init,
                        .seed = gan.seed,
                        .init_stream = stream,
                        .shared_init = config.gan.shared_init};
  };
  gan.generator_options = model_options("generator", /*stream=*/1);
  gan.discriminator_options = model_options("discriminator", /*stream=*/2);

  gan.teacher = teacher_config(settings, data);
  gan.generator = make_generator_spec(settings, data, classes, gan.teacher != nullptr, gan.generator_options);
  const GeneratorSpec& spec = gan.generator;
  check_backbone(settings, classes);
  const std::vector<TermSpec> terms = terms_of(config);
  std::vector<Network::Input> inputs{{"input", gan.sample()}};
  if (spec.condition()) inputs.push_back({"condition", *spec.condition()});
  check_reads_condition(layer_list(settings, "discriminator"), "discriminator", spec);
  gan.discriminator = build_network(settings, "discriminator", layer_list(settings, "discriminator"), inputs, classes,
                                    gan.discriminator_options, detail::has_penalty(terms));
  for (const Network* network : {spec.network.get(), gan.discriminator.get()}) {
    check_fits_batch_size(*network, gan.batch);
    check_fits_classes(*network, classes, spec, data);
  }
  gan.objective = Objective(terms, gan.discriminator, classes);
  gan.split = split_discriminator(gan);
  if (const double start = config.discriminator.backbone_start; start > 0) {
    if (!gan.split || !gan.split->beside)
      fail(ErrorCode::kUsage,
           "discriminator.backbone_start is {:g}, which needs frozen layers on the input, and a last layer and "
           "penalties that do not depend on them; set it to 0",
           start);
    gan.backbone_start += std::llround(start * static_cast<double>(iterations_of(settings)));
  }
  gan.feature_cache = config.discriminator.feature_cache * 1'000'000;  // MB to bytes
  return gan;
}

int64_t model_owners(const Settings& settings) {
  const char* const key = "algorithm.discriminators";
  return settings.has(key) && settings.integer(key) > 0 ? settings.integer(key) : config_of(settings).world.workers;
}

double teacher_flops(const Settings& settings, const DataShape& data) {
  const auto teacher = teacher_config(settings, data);
  if (!teacher) return 0;
  const PassFlops pass = count_flops(teacher->network, teacher->batch);
  return static_cast<double>(teacher->steps * model_owners(settings)) *
         (pass.forward + pass.backward[static_cast<int>(Grads::kParams)]);
}

FlopEstimate estimate_flops(const Settings& settings, const DataShape& data) {
  Settings without_teacher = settings;
  without_teacher.set_integer("teacher.steps", 0);
  FlopEstimate flops = extrapolate_flops(without_teacher, data);
  flops.once += teacher_flops(settings, data);
  return flops;
}

void TrainContext::build_gan() {
  gan_ = std::make_shared<GanConfig>(make_gan_config(settings_, *data_));
  static_cast<Workload&>(*gan_) = workload_;
  shards_->split_off_conditions(gan_->generator.condition_channels);
  shards_->add_column(Column::kMasks, gan_->generator);
  shards_->add_normalized_attributes(gan_->generator);
}

const GanConfig& TrainContext::gan() const {
  if (!gan_)
    fail(ErrorCode::kUsage,
         "a Program has no settings for networks; derive it from Algorithm to use Gan, or else read workload()");
  return *gan_;
}

void TrainContext::set_label_weights(std::vector<double> weights) {
  gan();  // Throws without one.
  gan_->generator.label_weights = std::move(weights);
}

std::shared_ptr<const Network> GanConfig::part_without_backbone() const { return split ? split->beside : nullptr; }

int64_t GanConfig::cached_bytes_per_sample() const {
  const int64_t bytes = split ? split->feature_floats() * int64_t{sizeof(float)} : 0;
  const double samples = std::accumulate(shard_sizes.begin(), shard_sizes.end(), 0.0);
  return samples * static_cast<double>(bytes) <= static_cast<double>(feature_cache) ? bytes : 0;
}

}  // namespace agon
