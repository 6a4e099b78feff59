#include "algorithms/core/context.h"

#include <spdlog/spdlog.h>

#include <algorithm>
#include <cmath>
#include <map>
#include <nlohmann/json.hpp>
#include <numeric>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/options.h"
#include "datasets/float_samples.h"
#include "datasets/formats/per_record.h"
#include "engine/distributed/router.h"
#include "kernels/runtime/counting_device.h"

namespace agon {
namespace {

/// Reads the gradient penalty. R1 and R2 (Mescheder et al. 2018) are |grad_x D|^2 / 2 at real and generated samples;
/// WGAN-GP (Gulrajani et al. 2017) is (|grad_x D| - 1)^2 at interpolates.
Penalty read_penalty(const Settings& settings, const Network& discriminator) {
  using At = Penalty::At;
  const RunConfig::Discriminator& options = config_of(settings).discriminator;
  const At at = options.penalty;
  const bool gp = at == At::kInterpolated;
  const int64_t every = options.penalty_every;
  const double weight = options.penalty_weight * static_cast<double>(every);
  const Penalty penalty{.at = at, .weight = (gp ? 2 : 1) * weight, .target = gp ? 1. : 0., .every = every};
  if (const Network::Node* const layer = discriminator.find_not_piecewise_linear(); penalty && layer)
    fail(ErrorCode::kUsage,
         "discriminator.penalty \"{}\" needs double backward, which is implemented for dense and convolution layers, "
         "relu, leaky_relu, average pooling and dropout, but not for {}; remove that layer, or set "
         "discriminator.penalty to \"none\"",
         options.penalty.name, layer->where);
  return penalty;
}

/// Returns the number of class logits that follow the discriminator's real/fake logit. Throws Error(kUsage) if its
/// output does not fit the loss.
int64_t class_heads(const Network& discriminator, int64_t classes) {
  const Network::Node& last = discriminator.nodes().back();
  if (const auto activation = last.layer->activation(); activation && activation->first == Activation::kSigmoid)
    fail(ErrorCode::kUsage, "{}: the losses take logits and apply the sigmoid themselves; remove this layer",
         last.where);
  if (discriminator.takes_labels() && discriminator.output() == Shape{1, 1, 1}) return 0;  // projection
  if (discriminator.output() != Shape{1, 1, 1 + classes})
    fail(ErrorCode::kUsage,
         "the discriminator outputs {}, expected {} (real/fake{}); end its layers with \"dense heads\"",
         discriminator.output().text(), 1 + classes, classes ? fmt::format(" and {} classes", classes) : "");
  return classes;
}

bool is_conditional(const Settings& settings, int64_t classes) {
  const std::string choice = config_of(settings).gan.conditional;
  if (choice == "yes" && classes == 0)
    fail(ErrorCode::kUsage,
         "gan.conditional is \"yes\", but the data have no labels; use labeled data, or set it to \"no\"");
  return choice == "yes" || (choice == "auto" && classes > 0);
}

}  // namespace

GanConfig make_gan_config(const Settings& settings, const Shape& sample, int64_t data_classes) {
  const int64_t classes = is_conditional(settings, data_classes) ? data_classes : 0;
  const RunConfig& config = config_of(settings);
  GanConfig gan{.precision = config.run.precision,
                .batch = config.algorithm.batch_size,
                .local_steps = config.algorithm.local_steps,
                .workers = config.world.workers,
                .seed = config.run.seed};
  gan.relativistic = config.gan.loss.name == "relativistic";
  gan.loss.kind = config.gan.loss;

  nlohmann::json layers = layer_list(settings, "generator");
  GeneratorSpec& spec = gan.generator;
  spec.latent = config.gan.latent_dim;
  spec.classes = classes;
  const auto make_generator = [&] {
    spec.network = std::make_shared<Network>("generator", Shape{1, 1, spec.latent},
                                             parse_layers(layers, "generator", 1 + classes));
  };
  make_generator();
  if (classes > 0 && !spec.network->takes_labels()) {  // condition it through the latent vector
    layers.insert(layers.begin(), nlohmann::json{{"layer", "class_embedding"}, {"classes", classes}});
    make_generator();
  }
  spec.layers = layers.dump();
  spec.sample = spec.network->output();
  if (spec.sample != sample)
    fail(ErrorCode::kUsage, "the generator outputs {}, but the data are {}; {}", spec.sample.text(), sample.text(),
         spec.sample.size() == sample.size()
             ? fmt::format("end its layers with {{layer = \"reshape\", height = {}, width = {}, channels = {}}}",
                           sample.height, sample.width, sample.channels)
             : "leave out the preset to get networks that fit the data, choose a generator.net (or generator.layers) "
               "for this shape, or resize the images with --size and --channels");
  if (algorithm_of(settings).has_discriminators)
    gan.discriminator = std::make_shared<Network>(
        "discriminator", sample, parse_layers(layer_list(settings, "discriminator"), "discriminator", 1 + classes));
  for (const Network* network : {spec.network.get(), gan.discriminator.get()}) {
    if (!network) continue;
    const Network::Node* const flat_batch_norm =
        network->find([](const Network::Node& node) { return node.in.flat() && node.layer->uses_batch_statistics(); });
    if (flat_batch_norm && gan.batch == 1)
      fail(ErrorCode::kUsage,
           "{} normalizes over the batch, but algorithm.batch_size is 1; use a larger batch, or layer_norm",
           flat_batch_norm->where);
    const Network::Node* const mismatched = network->find(
        [&](const Network::Node& node) { return node.layer->classes() > 0 && node.layer->classes() != classes; });
    if (mismatched && classes > 0)
      fail(ErrorCode::kUsage, "{} is for {} classes, but the data have {}", mismatched->where,
           mismatched->layer->classes(), classes);
    if (mismatched)
      fail(ErrorCode::kUsage, "{} takes class labels, but {}", mismatched->where,
           data_classes > 0 ? "gan.conditional is \"no\"" : "the data have none");
  }
  if (gan.discriminator) {
    gan.loss.classes = class_heads(*gan.discriminator, classes);
    gan.penalty = read_penalty(settings, *gan.discriminator);
  }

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
  gan.releases_statistic = algorithm_of(settings).releases_statistic;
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

PrivacyEngine::Setup GanConfig::privacy_setup() const {
  return {.discriminator = discriminator,
          .shard_sizes = shard_sizes,
          .batch = batch,
          .local_steps = local_steps,
          .precision = precision,
          .has_penalty = penalty && penalty.at != Penalty::At::kGenerated,  // R2 reads no real sample
          .relativistic = relativistic,
          .releases_statistic = releases_statistic};
}

namespace {

Placement placement_of(const Settings& settings, int64_t workers, int processes) {
  std::vector<int64_t> ranks;
  for (const nlohmann::json& rank : config_of(settings).world.ranks) {
    if (!rank.is_number_integer())
      fail(ErrorCode::kUsage, "world.ranks contains {}, expected integer ranks such as [0, 0, 1, 2]", rank.dump());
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

/// Returns the fewest samples that a worker needs. Batches wrap around a small shard, except for the Poisson samples of
/// DP-SGD.
int64_t min_shard_size(const Settings& settings, const GanConfig& gan) {
  return is_private(settings) && gan.discriminator ? gan.batch : 1;
}

void warn_about_capped_counts(const Sites& sites) {
  const std::vector<double> scales = sites.count_scales();
  for (size_t worker = 0; const DatasetMetadata& site : sites.metadata()) {
    if (scales[worker] < 1)
      spdlog::warn(
          "warning: site {} reports over ten times as many samples as the median site; {:.3g}% of them count in "
          "weighted averages and epoch lengths",
          site.site, 100 * scales[worker]);
    worker += site.workers.size();
  }
}

/// Enables screening if world.screening asks for it. Without sites, every worker counts as one.
void init_screening(const Settings& settings, const DataSource& data, World& world, StateRegistry& state) {
  if (data.sites &&
      std::ranges::any_of(data.sites->partition().shards, [](const auto& shard) { return shard.empty(); }))
    check_no_simulated_attack(settings);  // Some sites are in other processes.
  Screening::Options options{.clip_factor = config_of(settings).world.clip_factor};
  if (const std::string mode = config_of(settings).world.screening; mode == "off" || (mode == "auto" && !data.sites))
    return;
  for (int64_t worker = 0; worker < world.membership().workers(); ++worker)
    options.sites.push_back(data.sites ? data.sites->site_of(worker) : fmt::format("worker {}", worker));
  world.enable_screening(std::move(options));
  Screening& screening = *world.screening();
  state.add(
      "screening", [&screening] { return screening.to_json(); },
      [&screening](const UntrustedJson& saved) { screening.restore(saved); });
}

void check_batches(const Settings& settings, const GanConfig& gan) {
  const int64_t smallest = std::ranges::min(gan.shard_sizes), min = min_shard_size(settings, gan);
  if (smallest < min)
    fail(ErrorCode::kUsage, "the smallest of the {} shards has {} samples, expected at least {}; use fewer workers{}",
         gan.workers, smallest, min, min > 1 ? " or, for DP-SGD, a smaller algorithm.batch_size" : "");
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
  if (is_private(settings))
    return PerRecordPartition(data.classes, config.world.workers, config.data.partition).expected_counts(data.count);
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
      gan_(make_gan_config(settings_, shape_of(data).sample, shape_of(data).classes)) {
  if (gan_.conditional()) gan_.generator.class_names = shape_of(data).class_names;
  gan_.generator.units = data.sites ? data.sites->all().units : units_of(data.train);
  Partition split;
  if (data.sites) {
    gan_.shard_sizes = sizes_of(data.sites->all().workers);
    gan_.count_scales = data.sites->count_scales();
    check_site_shards(settings, gan_, *data.sites);
    if (processes->rank() == 0) warn_about_capped_counts(*data.sites);
  } else {
    if (is_private(settings_)) check_per_record(data.train.notes(), data.train.name());
    gan_.shard_sizes = sizes_of(worker_class_counts(settings_, shape_of(data)));
    check_batches(settings_, gan_);
    split = partition_of_run(settings_, data.train);
  }
  world_ = std::make_unique<World>(device_, gan_.seed, processes,
                                   placement_of(settings, gan_.workers, processes->size()), gan_.links);
  processes->enable_fault_tolerance(config().world.timeout);
  world_->set_transport(open_transport(config().world.transport, device_, processes),
                        config().world.all_reduce == "ordered" ? AllReduceOrder::kOrdered : AllReduceOrder::kAuto);
  if (data.sites) {
    shards_ = std::make_unique<Shards>(device_, *data.sites);
  } else {
    std::vector<std::vector<int64_t>> class_counts = split.class_counts(data.train.labels(), data.train.classes());
    for (int64_t worker = 0; worker < gan_.workers; ++worker)  // as at sites, a process has only its own shards
      if (world_->membership().rank_of(worker) != processes->rank()) split.shards[worker].clear();
    shards_ = std::make_unique<Shards>(device_, data.train, split, std::move(class_counts));
  }
  state_ = std::make_unique<StateRegistry>(*world_);
  init_screening(settings_, data, *world_, *state_);
  std::shared_ptr<BudgetGuard> guard = data.sites ? data.sites->budget() : nullptr;
  if (guard && !is_private(settings_))
    fail(ErrorCode::kUsage, "this site's data have a privacy budget, but the run does not use differential privacy");
  if (!guard) guard = std::make_shared<TargetGuard>(PrivacyBudget{config().privacy.epsilon, config().privacy.delta});
  init_privacy(std::move(guard));
}

void check_no_simulated_attack(const Settings& settings) {
  if (const char* key = "algorithm.byzantine_workers"; settings.has(key) && settings.integer(key) > 0)
    fail(ErrorCode::kUsage,
         "{} is {}, which would make real sites attack the run; set it to 0, and use algorithm.byzantine_tolerance to "
         "configure robust aggregation",
         key, settings.integer(key));
}

void check_site_shards(const Settings& settings, const GanConfig& gan, const Sites& sites) {
  const std::vector<int64_t> sizes = sizes_of(sites.all().workers);
  for (int64_t worker = 0; worker < std::ssize(sizes); ++worker)
    if (const int64_t size = sizes[worker]; size < min_shard_size(settings, gan))
      fail(ErrorCode::kUsage,
           "a worker at site {} has {} samples, expected at least {}; with DP-SGD, use a smaller algorithm.batch_size",
           sites.site_of(worker), size, min_shard_size(settings, gan));
  PrivacyEngine::Setup setup = gan.privacy_setup();
  setup.shard_sizes = sizes;
  if (!PrivacyEngine::enabled(settings, setup)) return;
  std::map<uint64_t, int64_t> owners;  // by checksum; sites that withhold theirs have a ledger instead
  for (int64_t worker = 0; worker < std::ssize(sizes); ++worker)
    if (const auto [owner, is_new] = owners.emplace(sites.all().checksums[worker], worker);
        !is_new && owner->first != 0)
      fail(
          ErrorCode::kUsage,
          "worker {} at {} has the same data as worker {} at {}, but privacy accounting assumes that each sample is at "
          "one worker; remove the duplicate",
          worker, sites.site_of(worker), owner->second, sites.site_of(owner->second));
}

TrainContext::TrainContext(const Settings& settings, const DataShape& data)
    : settings_(with_site_workers(settings, data)),
      device_(std::make_shared<CountingDevice>()),
      gan_(make_gan_config(settings_, data.sample, data.classes)) {
  if (gan_.conditional()) gan_.generator.class_names = data.class_names;
  const std::vector<std::vector<int64_t>> class_counts = worker_class_counts(settings_, data);
  gan_.shard_sizes = sizes_of(class_counts);
  gan_.count_scales = data.count_scales;
  if (data.workers.empty() || min_shard_size(settings_, gan_) > 1) check_batches(settings_, gan_);  // sites may be tiny
  world_ = std::make_unique<World>(device_, gan_.seed, local_communicator(), placement_of(settings, gan_.workers, 1),
                                   gan_.links);
  shards_ = std::make_unique<Shards>(device_, data.sample, class_counts);
  state_ = std::make_unique<StateRegistry>(*world_);
  init_privacy(std::make_shared<TargetGuard>(PrivacyBudget{}));  // There are no samples.
}

void TrainContext::init_privacy(std::shared_ptr<BudgetGuard> guard) {
  privacy_ = PrivacyEngine::make(settings_, gan_.privacy_setup(), device_, std::move(guard));
  if (!privacy_) return;
  shards_->seal(gan_.shard_sizes);
  privacy_->set_positions(shards_->positions());
  world_->router().restrict_sources(
      [state = state_.get()](const void* data, size_t bytes) { return state->is_releasable(data, bytes); });
  state_->add_per_worker("private steps", privacy_->steps());
  // All ranks must agree on the iteration at which the budget ends.
  if (config().privacy.epsilon > 0)
    state_->add("private steps per iteration", privacy_->steps_per_iteration(), 0, kMaxSteps * kMaxSteps);
}

BatchedModel& TrainContext::add_model(const std::string& name, std::shared_ptr<const Network> network,
                                      ModelOptions options, Place place, std::vector<int64_t> workers,
                                      StateRegistry::Lifetime lifetime) {
  options.on_server = place == Place::kServer;
  if (options.on_server) workers.assign(world_->is_server() ? 1 : 0, 0);
  options.replicas = std::ssize(workers);
  options.split = options.on_server || gan_.workers == 1;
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
                  .labels = train.labels()};
  if (!data.sites) return shape;
  const DatasetMetadata& all = data.sites->all();
  const std::vector<int64_t> sizes = sizes_of(all.workers);
  shape.classes = std::ssize(all.classes);
  shape.class_names = all.classes;
  shape.count = std::accumulate(sizes.begin(), sizes.end(), int64_t{0});
  shape.workers = all.workers;
  shape.count_scales = data.sites->count_scales();
  return shape;
}

int64_t epoch_iterations(double mean_shard, double epochs, int64_t batch) {
  if (epochs == 0) return 0;
  return std::max<int64_t>(1, static_cast<int64_t>(mean_shard * epochs / static_cast<double>(batch)));
}

}  // namespace agon
