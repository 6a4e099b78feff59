#include "algorithms/core/context.h"

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <numeric>
#include <utility>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/annotated_data.h"
#include "algorithms/core/options.h"
#include "datasets/float_samples.h"
#include "datasets/formats/masks.h"
#include "engine/nn/graph/torch_layout.h"
#include "engine/text.h"
#include "kernels/runtime/counting_device.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

/// Returns the terms of the objective: gan.loss, discriminator.penalty and gan.terms.
std::vector<TermSpec> terms_of(const RunConfig& config) {
  std::vector<TermSpec> terms{{{fmt::format("gan.loss \"{}\"", config.gan.loss)}, config.gan.loss}};
  if (const RunConfig::Discriminator& D = config.discriminator; D.penalty != "none")
    terms.push_back({{fmt::format("discriminator.penalty \"{}\"", D.penalty),
                      {{"weight", D.penalty_weight}, {"every", D.penalty_every}}},
                     D.penalty});
  std::ranges::copy(parse_terms(config.gan.terms, "gan.terms"), std::back_inserter(terms));
  return terms;
}

/// Returns the layers that name a pretrained model, in a list and in those nested in it.
std::vector<LayerSpec> layers_with_models(const std::vector<LayerSpec>& layers) {
  std::vector<LayerSpec> found;
  for (const LayerSpec& spec : layers) {
    if (spec.texts.contains("model")) found.push_back(spec);
    for (const auto& [key, list] : spec.lists) std::ranges::copy(layers_with_models(list), std::back_inserter(found));
  }
  return found;
}

/// Throws Error(kUsage) if the `model` that is named at `where` is not pinned.
void check_model_is_pinned(const std::string& model, const std::string& where) {
  if (std::ranges::count(pinned_models(), model) == 0)
    fail(ErrorCode::kUsage, "{} names the model \"{}\", but a site loads only those whose hashes it knows: {}", where,
         printable(model), format_list(pinned_models()));
}

/// Throws Error(kUsage) if discriminator.backbone contradicts the layers, on which it has no effect once they are set.
void check_backbone(const Settings& settings, int64_t classes) {
  const std::string& backbone = config_of(settings).discriminator.backbone;
  if (backbone == "auto") return;
  std::vector<LayerSpec> found;
  if (algorithm_of(settings).has_discriminators)
    found = layers_with_models(parse_layers(layer_list(settings, "discriminator"), "discriminator", 1 + classes,
                                            settings.places("discriminator.layers")));
  const auto is_backbone = [&](const LayerSpec& spec) { return spec.texts.at("model") == backbone; };
  if (backbone == "none" ? !found.empty() : std::ranges::none_of(found, is_backbone))
    fail(ErrorCode::kUsage,
         "discriminator.backbone is {}, but it applies only to the automatic discriminator of a new run; remove it, or "
         "start a run without a preset, in which generator.init_from may name an earlier one",
         printable(backbone));
}

/// Tells the layers that treat a network's input as colors that its last `channels` channels are masks.
std::vector<LayerSpec> with_mask_option(std::vector<LayerSpec> layers, int64_t channels) {
  for (LayerSpec& spec : layers)
    if (channels > 0 && (spec.type == "augment" || spec.type == "pretrained") &&
        (spec.inputs.empty() ? &spec == &layers.front() || (&spec)[-1].numbers.contains("mask_channels")
                             : spec.inputs.front() == "input") &&
        spec.number("first_stage", 0) == 0)
      spec.numbers.emplace("mask_channels", channels);
  return layers;
}

/// Builds the "generator" or the "discriminator". `options` must describe its initialization.
std::shared_ptr<const Network> build_network(const Settings& settings, const std::string& name,
                                             const nlohmann::json& layers, const std::vector<Network::Input>& inputs,
                                             int64_t classes, const ModelOptions& options, bool is_penalized = false,
                                             int64_t mask_channels = 0) {
  const std::string path = config_of(settings).model(name).frozen_weights;
  const auto frozen_values = [path, options](const Network& network) {
    return path.empty() ? init_frozen(network, options.init, options.seed, options.init_stream)
                        : frozen_from_torch(network, SafetensorsFile::open(path));
  };
  const auto network = std::make_shared<Network>(
      name, inputs,
      with_mask_option(parse_layers(layers, name, 1 + classes, settings.places(name + ".layers")), mask_channels),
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

/// Returns GanConfig::split.
std::optional<BackboneSplit> split_discriminator(const GanConfig& gan) {
  const auto penalizes_frozen_layers = [&](const Objective::Entry& entry) {
    return entry.part && entry.part->find([](const Network::Node& node) { return node.spec.frozen; });
  };
  return gan.objective.find(penalizes_frozen_layers) ? std::nullopt : BackboneSplit::of(gan.discriminator);
}

bool is_conditional(const Settings& settings, int64_t classes) {
  const std::string choice = config_of(settings).gan.conditional;
  if (const RunConfig::Gan& gan = config_of(settings).gan;
      gan.condition_channels > 0 || gan.masks == MaskSource::kCondition) {
    if (choice == "yes")
      fail(ErrorCode::kUsage,
           "gan.conditional is \"yes\" and {} is set, expected a class or a tensor as the condition; remove one",
           gan.masks == MaskSource::kCondition ? "gan.masks" : "gan.condition_channels");
    return false;
  }
  if (choice == "yes" && classes == 0)
    fail(ErrorCode::kUsage,
         "gan.conditional is \"yes\", but the data have no labels; use labeled data, or set it to \"no\"");
  return choice == "yes" || (choice == "auto" && classes > 0);
}

/// Throws Error(kUsage) unless the generator has one output, and the discriminators would get samples of `shape`.
void check_generator_output(const GeneratorSpec& spec, const Shape& shape, bool has_mask_channels) {
  if (spec.network->outputs().size() > 1)
    fail(ErrorCode::kUsage, "{}: expected one output of the generator, its last layer; remove `output = true`",
         spec.network->producer(spec.network->outputs()[1])->spec.where);
  if (const Shape& output = spec.adversarial_part()->output(); output != shape)
    fail(ErrorCode::kUsage, "the generator outputs {}, but the data are {}{}; {}", output.text(), shape.text(),
         has_mask_channels             ? " with the channels of their masks"
         : spec.condition_channels > 0 ? " without their condition"
                                       : "",
         output.size() == shape.size()
             ? fmt::format("end its layers with {{layer = \"reshape\", height = {}, width = {}, channels = {}}}",
                           shape.height, shape.width, shape.channels)
             : "leave out the preset to get networks that fit the data, choose a generator.net (or generator.layers) "
               "for this shape, or resize the images with --size and --channels");
}

/// Builds the generator. Adds a class embedding and a segmenter if the run needs them and the layers have none.
GeneratorSpec make_generator_spec(const Settings& settings, const DataShape& data, int64_t classes,
                                  const ModelOptions& options) {
  const RunConfig::Gan& gan = config_of(settings).gan;
  GeneratorSpec spec{.latent = gan.latent_dim, .classes = classes, .sample = data.sample};
  spec.condition_channels = at_most(data.sample.channels - 1, "gan.condition_channels", gan.condition_channels);
  if (classes > 0) spec.class_names = data.class_names;
  describe_annotations(spec, settings, data);
  const int64_t masks = spec.generated_mask_channels(), drawn_masks = gan.masks == MaskSource::kGenerate ? masks : 0;
  nlohmann::json layers = layer_list(settings, "generator");
  const auto build = [&] {
    spec.network = build_network(settings, "generator", layers, spec.inputs(), classes, options);
    if (masks > 0) spec.segmenter = SegmenterSplit::of(spec.network, masks);
  };
  check_reads_condition(layers, "generator", spec);
  build();
  if (spec.segmenter && gan.masks != MaskSource::kSegment)
    fail(ErrorCode::kUsage, "the generator's last layer is a segmenter, but gan.masks is not \"segment\"; set it");
  if (classes > 0 && !spec.network->takes_labels()) {  // condition it through the latent vector
    if (layers.front().contains("input") || layers.front().contains("inputs"))
      fail(ErrorCode::kUsage,
           "the data have classes, but no layer of the generator takes them; add one, such as conditional_batch_norm, "
           "or set gan.conditional to \"no\"");
    layers.insert(layers.begin(), nlohmann::json{{"layer", "class_embedding"}, {"classes", classes}});
    build();
  }
  Shape generated = data.sample;
  generated.channels += drawn_masks - spec.condition_channels;
  check_generator_output(spec, generated, drawn_masks > 0);
  if (gan.masks == MaskSource::kSegment && !spec.segmenter) {
    layers.push_back(SegmenterSplit::layer(generated, masks));
    build();
  }
  spec.layers = json_text(layers);
  return spec;
}

/// Separates the channels of `shards` that the discriminators do not judge.
void split_off_channels(Shards& shards, const GeneratorSpec& spec) {
  shards.split_off_conditions(spec.given_channels());
  if (spec.segmenter) shards.split_off_masks(spec.annotations.mask_channels());
}

}  // namespace

ModelFiles find_training_model(const std::string& name) {
  ModelFiles files = find_model(name);
  if (read_text(files.config).find("\"dinov2\"") != std::string::npos)
    fail(ErrorCode::kUsage,
         "the run trains with {}, but DINOv2 is reserved for scores, which training on it would inflate; use "
         "another model, such as timm/mobilenetv3_small_100.lamb_in1k",
         name);
  return files;
}

GanConfig make_gan_config(const Settings& settings, const DataShape& data) {
  const int64_t classes = is_conditional(settings, data.classes) ? data.classes : 0;
  const RunConfig& config = config_of(settings);
  GanConfig gan{.precision = config.run.precision,
                .batch = config.algorithm.batch_size,
                .local_steps = config.algorithm.local_steps,
                .workers = config.world.workers,
                .seed = config.run.seed};
  const auto model_options = [&](const char* network, uint32_t stream) {
    OptimizerOptions optimizer = config.model(network).optimizer;
    optimizer.schedule.iterations = iterations_of(settings);
    at_most(optimizer.schedule.iterations, fmt::format("{}.warmup", network), optimizer.schedule.warmup);
    return ModelOptions{.precision = gan.precision,
                        .optimizer = optimizer,
                        .init = config.model(network).init,
                        .seed = gan.seed,
                        .init_stream = stream,
                        .shared_init = config.gan.shared_init};
  };
  gan.generator_options = model_options("generator", 1);
  gan.discriminator_options = model_options("discriminator", 2);

  const GeneratorSpec& spec = gan.generator = make_generator_spec(settings, data, classes, gan.generator_options);
  check_backbone(settings, classes);
  const std::vector<TermSpec> terms = terms_of(config);
  if (algorithm_of(settings).has_discriminators) {
    std::vector<Network::Input> inputs{{"input", gan.sample()}};
    if (spec.condition()) inputs.push_back({"condition", *spec.condition()});
    check_reads_condition(layer_list(settings, "discriminator"), "discriminator", spec);
    gan.discriminator = build_network(settings, "discriminator", layer_list(settings, "discriminator"), inputs, classes,
                                      gan.discriminator_options, has_penalty(terms),
                                      spec.segmenter ? 0 : spec.generated_mask_channels());
  } else if (!config.gan.terms.empty()) {
    fail(ErrorCode::kUsage, "gan.terms is set, but {} has an objective of its own; remove it", config.algorithm.name);
  }
  for (const Network* network : {spec.network.get(), gan.discriminator.get()}) {
    if (!network) continue;
    const Network::Node* const flat_batch_norm =
        network->find([](const Network::Node& node) { return node.in.flat() && node.traits.batch_statistics; });
    if (flat_batch_norm && gan.batch == 1)
      fail(ErrorCode::kUsage,
           "{} normalizes over the batch, but algorithm.batch_size is 1; use a larger batch, or layer_norm",
           flat_batch_norm->spec.where);
    const Network::Node* const mismatched = network->find(
        [&](const Network::Node& node) { return node.traits.classes > 0 && node.traits.classes != classes; });
    if (mismatched && classes > 0)
      fail(ErrorCode::kUsage, "{} is for {} classes, but the data have {}", mismatched->spec.where,
           mismatched->traits.classes, classes);
    if (mismatched)
      fail(ErrorCode::kUsage, "{} takes class labels, but {}", mismatched->spec.where,
           spec.given_channels() > 0 ? "the condition is a tensor"
           : data.classes > 0        ? "gan.conditional is \"no\""
                                     : "the data have none");
  }
  if (gan.discriminator) gan.objective = Objective(terms, gan.discriminator, classes);
  if (gan.discriminator) gan.split = split_discriminator(gan);
  if (const double start = config.discriminator.backbone_start; start > 0 && gan.discriminator) {
    if (!gan.split || !gan.split->beside)
      fail(ErrorCode::kUsage,
           "discriminator.backbone_start is {:g}, which needs frozen layers on the input, and a last layer and "
           "penalties that do not depend on them; set it to 0",
           start);
    gan.backbone_start += std::llround(start * static_cast<double>(iterations_of(settings)));
  }
  gan.feature_cache = config.discriminator.feature_cache * 1'000'000;
  gan.links = std::make_shared<LinkSimulator>(config.sim, gan.workers, gan.seed);
  return gan;
}

std::vector<double> GanConfig::sample_counts(const std::vector<int64_t>& list) const {
  std::vector<double> counts;
  for (int64_t worker : list) counts.push_back(static_cast<double>(shard_sizes[worker]) * count_scale(worker));
  return counts;
}

double GanConfig::mean_shard_size() const {
  double total = 0;
  for (int64_t worker = 0; worker < workers; ++worker) total += std::round(sample_counts({worker}).front());
  return std::floor(total / static_cast<double>(workers));
}

int64_t GanConfig::cached_bytes_per_sample() const {
  const int64_t bytes = split ? split->feature_floats() * int64_t{sizeof(float)} : 0;
  const double samples = std::accumulate(shard_sizes.begin(), shard_sizes.end(), 0.0);
  return samples * static_cast<double>(bytes) <= static_cast<double>(feature_cache) ? bytes : 0;
}

namespace {

Placement placement_of(const Settings& settings, int64_t workers, int processes) {
  std::vector<int64_t> ranks;
  for (const nlohmann::json& rank : config_of(settings).world.ranks) {
    if (!rank.is_number_integer())
      fail(ErrorCode::kUsage, "world.ranks contains {}, expected integer ranks such as [0, 0, 1, 2]", json_text(rank));
    ranks.push_back(rank.get<int64_t>());
  }
  return ranks.empty() ? place_evenly(workers, processes, config_of(settings).world.server)
                       : place_listed(ranks, workers, processes);
}

/// Returns `settings` with world.workers set to the sites' total, if the data are at sites.
Settings with_site_workers(Settings settings, const DataShape& data) {
  if (!data.workers.empty()) settings.set_integer("world.workers", std::ssize(data.workers));
  return settings;
}

void warn_about_capped_counts(const Sites& sites) {
  const std::vector<double> scales = sites.count_scales();
  for (size_t worker = 0; const DatasetMetadata& site : sites.metadata()) {
    if (scales[worker] < 1)
      log_warning(
          "warning: site {} reports over ten times as many samples as the median site; {:.3g}% of them count in "
          "weighted averages and epoch lengths",
          site.site, 100 * scales[worker]);
    worker += site.workers.size();
  }
}

/// Enables screening if world.screening asks for it. Without sites, every worker counts as one.
void init_screening(const Settings& settings, const DataSource& data, World& world) {
  if (data.sites && data.summaries.empty() &&
      std::ranges::any_of(data.sites->partition().shards, [](const auto& shard) { return shard.empty(); }))
    check_allowed_at_sites(settings);  // Some sites are in other processes.
  if (const std::string mode = config_of(settings).world.screening; mode == "off" || (mode == "auto" && !data.sites))
    return;
  std::vector<std::string> sites;
  for (int64_t worker = 0; worker < world.membership().workers(); ++worker)
    sites.push_back(data.sites ? data.sites->site_of(worker) : fmt::format("worker {}", worker));
  world.enable_screening(std::move(sites));
}

void check_batches(const GanConfig& gan) {
  if (std::ranges::min(gan.shard_sizes) == 0)
    fail(ErrorCode::kUsage, "the smallest of the {} shards has 0 samples, expected at least 1; use fewer workers",
         gan.workers);
  if (const int64_t largest = std::ranges::max(gan.shard_sizes); gan.discriminator && largest < gan.batch)
    fail(ErrorCode::kUsage,
         "algorithm.batch_size is {}, but even the largest of the {} shards has {} samples; use fewer workers or a "
         "smaller batch",
         gan.batch, gan.workers, largest);
}

}  // namespace

std::vector<std::vector<int64_t>> worker_class_counts(const Settings& settings, const DataShape& data) {
  if (!data.workers.empty()) return data.workers;
  const RunConfig& config = config_of(settings);
  std::vector<int32_t> labels = data.labels;
  if (labels.empty() && data.classes > 0)
    for (int64_t i = 0; i < data.count; ++i) labels.push_back(static_cast<int32_t>(i % data.classes));
  return partition(labels, data.count, data.classes, config.world.workers, config.data.partition)
      .class_counts(labels, data.classes);
}

const RunConfig& TrainContext::config() const { return config_of(settings_); }

TrainContext::TrainContext(const Settings& settings, const DataSource& data, std::shared_ptr<Communicator> processes,
                           std::shared_ptr<Device> device)
    : settings_(with_site_workers(settings, shape_of(data))),
      device_(device ? std::move(device) : open_device(config().run.device, static_cast<int>(config().run.threads))),
      gan_(make_gan_config(settings_, shape_of(data))),
      summaries_(data.summaries) {
  if (is_private(settings_) && summaries_.empty())
    fail(ErrorCode::kUsage,
         "privacy.epsilon is {:g}, but the data are not summaries, and training adds no noise; use agon train or agon "
         "summarize, which summarize them, or remove the key",
         config().privacy.epsilon);
  if (!summaries_.empty() && !algorithm_of(settings_).fits_summaries)
    fail(ErrorCode::kUsage, "algorithm.name is {}, but only dp-merf trains on summaries; remove the key",
         config().algorithm.name);
  if (config().gan.site_condition && !data.sites)
    fail(ErrorCode::kUsage,
         "gan.site_condition is set, but the data are not at sites; use data.sites or --site-column");
  gan_.generator.units = data.sites ? data.sites->all().units : units_of(data.train);
  gan_.generator.pixels = released_pixel_info(data);
  Partition split;
  if (data.sites) {
    gan_.shard_sizes = sizes_of(data.sites->all().workers);
    gan_.count_scales = data.sites->count_scales();
    check_site_shards(*data.sites);
    if (processes->rank() == 0) warn_about_capped_counts(*data.sites);
  } else {
    gan_.shard_sizes = sizes_of(worker_class_counts(settings_, shape_of(data)));
    check_batches(gan_);
    split = partition_of_run(settings_, data.train);
  }
  world_ = std::make_unique<World>(device_, gan_.seed, processes,
                                   placement_of(settings, gan_.workers, processes->size()), gan_.links);
  processes->enable_fault_tolerance(config().world.timeout);
  world_->set_transport(open_transport(config().world.transport, device_, processes, config().world.stall_timeout),
                        config().world.all_reduce == "ordered" ? AllReduceOrder::kOrdered : AllReduceOrder::kAuto);
  const Dataset& local = data.sites ? data.sites->local_dataset() : data.train;
  if (data.sites) {
    init_shards(local, data.sites->partition(), data.sites->all().workers, shape_of(data).worker_sites);
  } else {
    std::vector<std::vector<int64_t>> class_counts = split.class_counts(data.train.labels(), data.train.classes());
    for (int64_t worker = 0; worker < gan_.workers; ++worker)  // as at sites, a process has only its own shards
      if (world_->membership().rank_of(worker) != processes->rank()) split.shards[worker].clear();
    init_shards(data.train, split, std::move(class_counts), {});
  }
  gan_.generator.conditions = conditions_of(data.test ? *data.test : local, gan_.generator);
  state_ = std::make_unique<StateRegistry>(*world_);
  init_screening(settings_, data, *world_);
}

void TrainContext::init_shards(const Dataset& data, const Partition& partition,
                               std::vector<std::vector<int64_t>> class_counts,
                               const std::vector<std::string>& worker_sites) {
  const AnnotationInfo& info = gan_.generator.annotations;
  shards_ =
      std::make_unique<Shards>(device_, with_mask_channels(data, info.mask_values), partition, std::move(class_counts));
  split_off_channels(*shards_, gan_.generator);
  if (info.attributes.empty()) return;
  const size_t all = info.attributes.size(), own = data.annotations().attribute_names.size();  // The sites come last.
  std::vector<float> values(data.count() * all);
  for (size_t n = 0; n < partition.shards.size(); ++n)
    for (size_t a = 0; a < all; ++a) {
      const bool is_own_site = a >= own && info.attributes[a].name == site_attribute(worker_sites.at(n));
      const AnnotationInfo::Attribute& attribute = info.attributes[a];
      for (const int32_t i : partition.shards[n]) {
        const double value = a < own ? data.annotations().attributes[i * own + a] : is_own_site;
        values[i * all + a] = attribute.normalize(std::clamp(value, attribute.low, attribute.high));
      }
    }
  shards_->set_conditions(std::ssize(info.attributes), values);
}

void check_allowed_at_sites(const Settings& settings) {
  const RunConfig& config = config_of(settings);
  if (config.gan.masks == MaskSource::kCondition)
    fail(ErrorCode::kUsage, "gan.masks is \"condition\", but the server must not see the sites' masks; remove it");
  if (config.gan.condition_channels > 0)
    fail(ErrorCode::kUsage,
         "gan.condition_channels is {}, but the conditions are a part of the sites' data, which the server must not "
         "see; set it to 0 to generate all channels",
         config.gan.condition_channels);
  for (const char* network : {"generator", "discriminator"}) {
    if (!config.model(network).frozen_weights.empty())
      fail(ErrorCode::kUsage, "{}.frozen_weights is set, but a site reads no file that the server names; remove it",
           network);
    if (const nlohmann::json& layers = config.model(network).layers; !layers.empty())
      for (const LayerSpec& spec : layers_with_models(parse_layers(layers, network, 1)))
        check_model_is_pinned(spec.texts.at("model"), spec.where);
  }
  if (const std::string& backbone = config.discriminator.backbone; backbone != "auto" && backbone != "none")
    check_model_is_pinned(backbone, "discriminator.backbone");
  if (const char* key = "algorithm.data_parallel"; settings.has(key) && settings.raw(key) == true)
    fail(ErrorCode::kUsage, "{} is for the GPUs of a cluster; remove it, or use the algorithm all-reduce", key);
  if (const char* key = "algorithm.byzantine_workers"; settings.has(key) && settings.integer(key) > 0)
    fail(ErrorCode::kUsage,
         "{} is {}, which would make real sites attack the run; set it to 0, and use algorithm.byzantine_tolerance to "
         "configure robust aggregation",
         key, settings.integer(key));
}

void check_site_shards(const Sites& sites) {
  const std::vector<int64_t> sizes = sizes_of(sites.all().workers);
  for (int64_t worker = 0; worker < std::ssize(sizes); ++worker)
    if (sizes[worker] == 0)
      fail(ErrorCode::kUsage, "a worker at site {} has 0 samples, expected at least 1", sites.site_of(worker));
}

TrainContext::TrainContext(const Settings& settings, const DataShape& data)
    : settings_(with_site_workers(settings, data)),
      device_(std::make_shared<CountingDevice>()),
      gan_(make_gan_config(settings_, data)) {
  const std::vector<std::vector<int64_t>> class_counts = worker_class_counts(settings_, data);
  gan_.shard_sizes = sizes_of(class_counts);
  gan_.count_scales = data.count_scales;
  if (data.workers.empty()) check_batches(gan_);  // sites may be tiny
  world_ = std::make_unique<World>(device_, gan_.seed, local_communicator(), placement_of(settings, gan_.workers, 1),
                                   gan_.links);
  const GeneratorSpec& spec = gan_.generator;
  Shape sample = data.sample;
  sample.channels += spec.annotations.mask_channels();
  shards_ = std::make_unique<Shards>(device_, sample, class_counts);
  split_off_channels(*shards_, spec);
  if (!spec.annotations.attributes.empty()) shards_->set_conditions(std::ssize(spec.annotations.attributes), {});
  state_ = std::make_unique<StateRegistry>(*world_);
}

BatchedModel& TrainContext::add_model(const std::string& name, std::shared_ptr<const Network> network,
                                      ModelOptions options, Place place, std::vector<int64_t> workers,
                                      StateRegistry::Lifetime lifetime) {
  options.on_server = place == Place::kServer;
  if (options.on_server) workers.assign(world_->is_server() ? 1 : 0, 0);
  options.replicas = std::ssize(workers);
  options.intra_op = options.on_server || gan_.workers == 1 || algorithm_of(settings_).takes_turns;
  options.trace = &world_->trace();
  return state_->add(name, BatchedModel(device_, std::move(network), options, workers), lifetime);
}

DataShape shape_of(const DataSource& data) {
  const Dataset& train = data.train;
  DataShape shape{.sample = {train.height(), train.width(), train.channels()},
                  .classes = train.classes(),
                  .count = train.count(),
                  .value_bytes = train.is_float() ? 4 : 1,
                  .class_names = train.class_names(),
                  .labels = train.labels(),
                  .annotations = data.sites ? data.sites->all().annotations
                                            : AnnotationInfo::of(train.annotations(), train.labels())};
  if (!data.sites) return shape;
  const DatasetMetadata& all = data.sites->all();
  shape.summaries = std::ssize(data.summaries);
  const std::vector<int64_t> sizes = sizes_of(all.workers);
  shape.classes = std::ssize(all.classes);
  shape.class_names = all.classes;
  shape.count = std::accumulate(sizes.begin(), sizes.end(), int64_t{0});
  shape.workers = all.workers;
  shape.count_scales = data.sites->count_scales();
  for (const DatasetMetadata& site : data.sites->metadata())
    shape.worker_sites.insert(shape.worker_sites.end(), site.workers.size(), site.site);
  return shape;
}

int64_t epoch_iterations(double mean_shard, double epochs, int64_t batch) {
  if (epochs == 0) return 0;
  return std::max<int64_t>(1, static_cast<int64_t>(mean_shard * epochs / static_cast<double>(batch)));
}

}  // namespace agon
