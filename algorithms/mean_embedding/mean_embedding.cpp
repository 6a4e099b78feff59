#include "algorithms/mean_embedding/mean_embedding.h"

#include <Eigen/Core>
#include <algorithm>
#include <bit>
#include <cmath>
#include <cstring>
#include <map>
#include <numeric>

#include "algorithms/core/options.h"
#include "engine/erase.h"
#include "engine/io/checksum.h"
#include "engine/io/files.h"

namespace agon {
namespace {

using Statistic = SummaryLayout::Statistic;

/// Returns the standard deviation of the noise in the message of one worker.
double release_noise(const TrainContext& context) { return context.privacy() ? context.privacy()->release_noise() : 0; }

/// Adds up the features of records, so that none changes the sum by more than 1 in the L2 norm.
class BoundedSum {
 public:
  /// Prepares for at most `terms` records, a number that must not depend on private data.
  BoundedSum(const SummaryLayout& layout, int64_t terms)
      : layout_(layout),
        // The rounding errors of two sums differ by less than this.
        max_norm_(1 / (1 + 0x1p-52 * static_cast<double>(terms * terms + 4 * layout.size()))),
        sums_(layout.size()) {}
  ~BoundedSum() { erase_values(group_); }

  /// Adds a sample as a record of its own.
  void add(std::span<const double> features, int32_t label) { add_to(sums_, features, label); }
  /// Adds a sample to the current group.
  void add_to_group(std::span<const double> features, int32_t label) {
    group_.resize(sums_.size());
    add_to(group_, features, label);
  }
  /// Adds the current group as one record. Each statistic of its samples' sum is scaled by the same factor.
  void end_group() {
    auto group = Eigen::VectorXd::Map(group_.data(), std::ssize(group_));
    double excess = 1;
    for (const Statistic& one : layout_.statistics)
      excess =
          std::max(excess, group.segment(one.first, one.rows * one.size).norm() / std::sqrt(one.share) / max_norm_);
    Eigen::VectorXd::Map(sums_.data(), group.size()) += group / excess;
    group.setZero();
  }
  std::vector<double> take() { return std::move(sums_); }

 private:
  void add_to(std::vector<double>& sums, std::span<const double> features, int32_t label) const {
    for (const Statistic& one : layout_.statistics) {
      // The bound must not rely on the feature map, whose weights the server may have chosen.
      const auto block = Eigen::VectorXd::Map(&features[one.feature], one.size);
      if (const double norm = block.norm(); std::isfinite(norm))
        Eigen::VectorXd::Map(&sums.at(one.first + (one.rows > 1 ? label : 0) * one.size), one.size) +=
            max_norm_ * std::sqrt(one.share) / std::max(1.0, norm) * block;
    }
  }

  const SummaryLayout& layout_;
  const double max_norm_;
  std::vector<double> sums_, group_;
};

/// Scales down the `messages` [senders, size] of each site whose sum is larger than the records that the site counts
/// with and their noise can explain.
void bound_by_site(const TrainContext& context, const std::vector<int64_t>& senders, const SummaryLayout& layout,
                   std::vector<float>& messages) {
  Screening* const screening = context.world().screening();
  if (!screening || messages.empty()) return;
  const GanConfig& gan = context.gan();
  const auto message = [&](size_t r) { return Eigen::VectorXf::Map(&messages[r * layout.size()], layout.size()); };
  std::map<std::string, std::vector<size_t>> sites;
  for (size_t r = 0; r < senders.size(); ++r) sites[screening->site_of(senders[r])].push_back(r);
  for (const auto& [name, rows] : sites) {
    Eigen::VectorXf sum = Eigen::VectorXf::Zero(layout.size());
    int64_t records = 0;
    for (const size_t r : rows) {
      sum += message(r);
      // The shards of simulated private workers have only expected sizes.
      records += context.sites() ? gan.shard_sizes[senders[r]] : context.shards().positions()[senders[r]];
    }
    const double excess = layout.excess({sum.data(), sum.data() + sum.size()}, static_cast<double>(records),
                                        release_noise(context) * std::sqrt(static_cast<double>(rows.size())));
    if (excess <= 1) continue;
    for (const size_t r : rows) message(r) /= static_cast<float>(excess);
    screening->report(senders[rows.front()], "clipped", "sent outsize statistics");
  }
}

}  // namespace

FeatureSpec MeanEmbedding::make_features(bool has_features) {
  const GanConfig& gan = context_.gan();
  const auto& options = context_.settings().get<EmbeddingOptions>();
  FeatureSpec spec{gan.sample(), gan.generator.generated_mask_channels(),
                   std::ssize(gan.generator.annotations.attributes)};
  if (!has_features) return spec;
  const bool is_flat = spec.sample.flat() && spec.attributes == 0;
  spec.kind = options.features != "auto" ? options.features : is_flat ? "fourier" : "quadratic";
  if (spec.kind != "quadratic" &&
      (spec.attributes > 0 || (spec.kind == "none" && (options.backbone == "none" || spec.mask_channels > 0))))
    fail(ErrorCode::kUsage, "algorithm.features is {}, which leaves nothing that describes the {}; remove it",
         spec.kind,
         spec.attributes > 0      ? "attributes"
         : spec.mask_channels > 0 ? "masks"
                                  : "images");
  if (spec.kind == "fourier") {
    spec.frequencies = options.frequencies > 0 ? options.frequencies : 1000;
    spec.seed = context_.summaries().empty() ? gan.seed : context_.summaries().front()->features.seed;
    maps_.push_back(fourier_features(spec));
  } else if (spec.kind == "quadratic") {
    spec.frequencies = std::min(options.frequencies > 0 ? options.frequencies : 256, spec.sample.size());
    maps_.push_back(
        quadratic_features(spec, gan.generator.latent, gan.generator.network->final_activation() == Activation::kTanh));
  }
  if (options.backbone != "none") {
    const ModelFiles model = find_training_model(options.backbone);
    spec.backbone = sha256_of(MappedFile(model.weights).bytes());
    spec.backbone_features = maps_.emplace_back(backbone_features(spec, model, context_.device()))->size() / 2;
  }
  return spec;
}

MeanEmbedding::MeanEmbedding(TrainContext& context, bool has_features)
    : context_(context),
      spec_(make_features(has_features)),
      classes_(std::max<int64_t>(1, context.gan().generator.classes)),
      detail_(SummaryLayout::detail_for(
          context.gan().mean_shard_size() * static_cast<double>(context.gan().workers), classes_,
          release_noise(context) * std::sqrt(static_cast<double>(context.gan().workers)))),
      layout_(spec_, classes_, detail_),
      has_sent_(context.gan().workers),
      counts_(context.gan().workers * classes_),
      sums_(layout_.size()),
      totals_(layout_.statistics.size() * classes_),
      variances_(totals_.size()),
      distance_(context.device(), 1) {
  double sensitivity = context.summaries().empty() ? layout_.replace_sensitivity() : 0;
  for (const auto& summary : context.summaries()) {
    if (summary->features != spec_)
      fail(ErrorCode::kUsage,
           "the summary of {} has other features than the settings ask for; remove algorithm.features, "
           "algorithm.frequencies and algorithm.backbone, or name the same weights",
           summary->site.site);
    sensitivity = std::max(sensitivity, summary->layout().replace_sensitivity());
  }
  if (context.privacy()) context.privacy()->set_replace_sensitivity(sensitivity);
  const auto save = [this] {
    return nlohmann::json{
        {"has_sent", has_sent_}, {"counts", counts_}, {"sums", sums_}, {"totals", totals_}, {"variances", variances_}};
  };
  context.state().add("mean embedding", save, [this](const UntrustedJson& saved) {
    const auto restore = [&](const char* key, std::vector<float>& values) {
      if (saved.at(key).size() != std::ssize(values))
        fail(ErrorCode::kUsage,
             "the saved mean embedding has {} {}, but the current settings need {}; resume with the run's original "
             "settings",
             saved.at(key).size(), key, values.size());
      std::ranges::copy(saved.at(key).numbers(std::ssize(values)), values.begin());
    };
    restore("counts", counts_);
    restore("sums", sums_);
    restore("totals", totals_);
    restore("variances", variances_);
    for (size_t n = 0; const UntrustedJson& has_sent : saved.at("has_sent").list(std::ssize(has_sent_)))
      has_sent_[n++] = has_sent.flag();
    if (!empty()) update_target();
  });
}

bool MeanEmbedding::empty() const { return std::ranges::count(has_sent_, true) == 0; }

std::vector<double> MeanEmbedding::exact_sums(int64_t worker, const SummaryLayout& layout) {
  constexpr int64_t kChunk = 64;
  const GanConfig& gan = context_.gan();
  Device& device = *context_.device();
  const int64_t m = context_.shards().positions()[worker], D = gan.sample().size(), A = spec_.attributes;
  const PrivacyEngine::Groups* const groups = context_.privacy() ? context_.privacy()->groups(worker) : nullptr;
  std::vector<int32_t> order(groups ? 0 : m);
  std::iota(order.begin(), order.end(), 0);
  std::vector<bool> ends_group(m);
  for (size_t g = 0; groups && g < groups->size(); ++g) {
    std::ranges::copy((*groups)[g], std::back_inserter(order));
    ends_group[order.size() - 1] = true;
  }
  BoundedSum sum(layout,
                 std::max(groups ? std::ssize(*groups) : m, context_.privacy() ? 2 * gan.shard_sizes[worker] : 0));

  const BatchBuffer buffer = gan.make_batch(context_.device(), 1, kChunk);
  Buffer<int32_t> positions(context_.device(), kChunk);
  std::vector<double> features{1};
  for (const auto& map : maps_) features.resize(features.size() + map->size());
  std::vector<float> x(D + A);  // Always the same address, so that the rounding depends on no other sample.
  for (int64_t first = 0; first < m; first += kChunk) {
    const int64_t count = std::min(kChunk, m - first);
    positions.set(std::span(order).subspan(first, count));
    const Batch batch = buffer.view().rows(0, count);
    context_.shards().sample_at({positions.data(), 0}, context_.rng().key_for_worker(worker, RandomStream::kSamples),
                                batch);
    std::vector<float> samples = to_host(device, batch.x),
                       attributes = A > 0 ? to_host(device, batch.condition) : std::vector<float>();
    std::vector<int32_t> labels = batch.y ? to_host<int32_t>(device, batch.y.data, count) : std::vector<int32_t>(count);
    for (int64_t i = 0; i < count; ++i) {
      std::copy_n(attributes.begin() + i * A, A, std::copy_n(&samples[i * D], D, x.begin()));
      for (size_t at = 1; const auto& map : maps_) {
        map->embed(std::span(x).first(D), std::span(x).last(A), std::span(features).subspan(at, map->size()));
        at += map->size();
      }
      groups ? sum.add_to_group(features, labels[i]) : sum.add(features, labels[i]);
      if (ends_group[first + i]) sum.end_group();
    }
    erase_values(samples);
    erase_values(attributes);
    erase_values(labels);
  }
  erase_values(x);
  erase_values(features);
  for (const Tensor& tensor : {buffer.view().x, buffer.view().condition})
    if (tensor) device.run(ops::Fill{1, tensor.size_per_replica(), tensor.block()});
  if (buffer.view().y)
    device.upload(buffer.view().y.data, std::vector<int32_t>(kChunk).data(), kChunk * sizeof(int32_t));
  return sum.take();
}

DataSummary MeanEmbedding::describe(int64_t worker) const {
  const GanConfig& gan = context_.gan();
  DatasetMetadata site = context_.sites()->all();
  site.site = context_.sites()->site_of(worker);
  if (!gan.conditional()) site.classes.clear();
  const DataShape records = in_records(context_.settings(), {.workers = site.workers, .worker_groups = site.groups});
  site.groups = {context_.privacy() ? records.worker_groups[worker] : 0};
  site.workers = {even_counts(gan.shard_sizes[worker], classes_)};
  site.checksums = {0};
  site = site.without_statistics(/*per_group=*/true);
  site.annotations.attributes = gan.generator.annotations.attributes;
  const std::string& backbone = context_.settings().get<EmbeddingOptions>().backbone;
  const std::string name = summary_file_name(*context_.sites(), worker);
  return {.site = site,
          .source = summary_source(name.substr(0, name.rfind('.'))),
          .request = context_.settings().get<RequestOptions>().name,
          .features = spec_,
          .backbone = spec_.backbone.empty() || std::ranges::count(pinned_models(), backbone) == 0 ? "" : backbone,
          .detail = detail_,
          .noise_multiplier = release_noise(context_),
          .delta = context_.privacy() ? context_.config().privacy.delta : 0};
}

void MeanEmbedding::save(int64_t worker, std::span<const float> values) const {
  if (context_.summary_folder().empty() || !context_.sites() || context_.gan().discriminator) return;
  DataSummary summary = describe(worker);
  summary.values.assign(values.begin(), values.end());
  make_folder(context_.summary_folder());
  summary.save(context_.summary_folder() + "/" + summary_file_name(*context_.sites(), worker));
}

void MeanEmbedding::add(std::span<const float> values, const SummaryLayout& layout, std::span<const int32_t> labels,
                        double noise, double weight) {
  const double count_scale = weight / std::sqrt(layout.statistics.front().share);
  for (const Statistic& from : layout.statistics) {
    const auto to = std::ranges::find(layout_.statistics, from.name, &Statistic::name);
    if (to == layout_.statistics.end()) continue;
    const size_t index = to - layout_.statistics.begin();
    const double scale = weight / std::sqrt(from.share);
    const auto row_of = [&](int64_t y) { return to->rows > 1 ? labels[y] : 0; };
    for (int64_t y = 0; y < from.rows; ++y)
      Eigen::VectorXf::Map(&sums_[to->first + row_of(y) * to->size], to->size) +=
          static_cast<float>(scale) * Eigen::VectorXf::Map(&values[from.first + y * from.size], from.size);
    for (int64_t y = 0; y < std::ssize(labels); ++y) {
      totals_[index * classes_ + row_of(y)] += static_cast<float>(count_scale * values[y]);
      if (y < from.rows) variances_[index * classes_ + row_of(y)] += static_cast<float>(std::pow(scale * noise, 2));
    }
  }
}

bool MeanEmbedding::gather() {
  const GanConfig& gan = context_.gan();
  if (!context_.summaries().empty()) {
    if (std::ranges::count(has_sent_, false) == 0) return false;
    for (const auto& summary : context_.summaries()) {
      if (has_sent_[summary->worker]) continue;
      std::vector<int32_t> labels(std::max<size_t>(1, summary->site.classes.size()));
      for (size_t y = 0; gan.conditional() && y < labels.size(); ++y)
        labels[y] = static_cast<int32_t>(std::ranges::find(gan.generator.class_names, summary->site.classes.at(y)) -
                                         gan.generator.class_names.begin());
      add(summary->values, summary->layout(), labels, summary->noise, summary->weight);
    }
    has_sent_.assign(has_sent_.size(), true);
    update_target();
    return true;
  }

  std::vector<int64_t> senders = context_.membership().owners();
  std::erase_if(senders, [&](int64_t worker) { return has_sent_[worker]; });
  if (senders.empty()) return false;
  CostTrace& trace = context_.trace();
  for (const int64_t worker : senders) {
    trace.set_active_workers({worker});
    for (const auto& map : maps_)
      trace.record_compute(false, "features", static_cast<double>(gan.shard_sizes[worker]) * map->embed_flops(), 0);
  }
  trace.set_active_workers(context_.membership().owners());

  // Screening expects values below about 1. A power of two keeps them exact.
  const auto unit = [&](int64_t worker) {
    return static_cast<float>(std::bit_ceil(static_cast<uint64_t>(gan.shard_sizes[worker])));
  };
  const int64_t size = layout_.size();
  std::vector<float> messages = context_.world().gather_statistics(senders, size, [&](int64_t worker) {
    std::vector<float> message;
    if (PrivacyEngine* privacy = context_.privacy())
      message = privacy->release(worker, size, [&] { return exact_sums(worker, layout_); });
    else
      std::ranges::copy(exact_sums(worker, layout_), std::back_inserter(message));
    if (context_.is_site()) save(worker, message);
    for (float& value : message) value /= unit(worker);
    return message;
  });
  for (int64_t i = 0; i < std::ssize(messages); ++i) messages[i] *= unit(senders[i / size]);
  bound_by_site(context_, senders, layout_, messages);
  std::vector<int32_t> labels(classes_);
  std::iota(labels.begin(), labels.end(), 0);
  for (int64_t r = 0; r * size < std::ssize(messages); ++r) {
    const std::span<const float> message(&messages[r * size], size);
    save(senders[r], message);
    add(message, layout_, labels, release_noise(context_), gan.count_scale(senders[r]));
    for (int64_t y = 0; y < classes_; ++y)
      counts_[senders[r] * classes_ + y] = static_cast<float>(message[y] / std::sqrt(layout_.statistics.front().share));
  }
  for (const int64_t worker : senders) has_sent_[worker] = true;
  update_target();
  return true;
}

void MeanEmbedding::update_target() {
  if (!context_.world().is_server() || !context_.device()->holds_data()) return;
  std::map<std::string, FeatureMeans> statistics;
  for (size_t index = 0; const Statistic& one : layout_.statistics) {
    FeatureMeans estimate;
    bool was_sent = false;
    for (int64_t y = 0; y < one.rows; ++y) {
      // A count that cannot be told from 0 would blow up the noise.
      const double total = totals_[index * classes_ + y],
                   count = std::max({total, 2.0 * std::sqrt(variances_[y]), 1e-3});
      for (int64_t i = 0; i < one.size; ++i) estimate.means.push_back(sums_[one.first + y * one.size + i] / count);
      estimate.counts.push_back(count);
      // Of a class that no summary has, nothing is known.
      estimate.errors.push_back(std::abs(total) < 1e-3 ? 1e3 : std::sqrt(variances_[index * classes_ + y]) / count);
      was_sent |= total != 0;
    }
    if (was_sent || one.name != "second_moment") statistics[one.name] = std::move(estimate);
    ++index;
  }
  for (const auto& map : maps_) map->set_target(statistics);
  if (spec_.attributes == 0) return;
  const std::vector<AnnotationInfo::Attribute>& attributes = context_.gan().generator.annotations.attributes;
  std::vector<AnnotationInfo::Component> components = maps_.front()->attributes();
  for (AnnotationInfo::Component& component : components)
    for (size_t a = 0; a < attributes.size(); ++a) {  // undoes Attribute::normalize()
      const AnnotationInfo::Attribute& one = attributes[a];
      const double center = one.is_number ? one.mean : 0.5, unit = one.is_number ? one.deviation : 0.5;
      component.means[a] = std::clamp(center + unit * component.means[a], one.low, one.high);
      component.deviations[a] = std::min(unit * component.deviations[a], one.high - one.low);
    }
  context_.set_attribute_components(std::move(components));
}

std::vector<int32_t> MeanEmbedding::even_labels(int64_t batch) const {
  std::vector<int32_t> order(classes_), labels(batch);
  std::iota(order.begin(), order.end(), 0);
  context_.rng().shared_random(RandomStream::kLabels).shuffle(order);
  const int64_t distinct = std::clamp<int64_t>(batch / 2, 1, classes_);
  for (int64_t i = 0; i < batch; ++i) labels[i] = order[i % distinct];
  return labels;
}

void MeanEmbedding::sample_labels(const Labels& labels) const {
  context_.device()->upload(labels.data, even_labels(labels.batch).data(), labels.batch * sizeof(int32_t));
}

void MeanEmbedding::sample_attributes(const Tensor& attributes) const {
  if (spec_.attributes == 0 || attributes.replicas == 0 || !context_.device()->holds_data()) return;
  const AnnotationInfo& info = context_.gan().generator.annotations;
  std::vector<float> values;
  for (uint32_t i = 0; const int32_t label : even_labels(attributes.batch)) {
    const HostRandom random(context_.gan().seed, RandomStream::kAlgorithm, i++, context_.world().iteration(),
                            /*draw=*/1);
    for (size_t a = 0; const float value : info.draw(label, {}, random))
      values.push_back(info.attributes[a++].normalize(value));
  }
  context_.device()->upload(attributes.data, values.data(), values.size() * sizeof(float));
}

Tensor MeanEmbedding::gradient(const Tensor& z, const Batch& X, MeanLoss* loss) {
  Device& device = *context_.device();
  const int64_t B = z.batch;
  if (gradient_.view().batch != B) gradient_ = TensorBuffer(context_.device(), 1, B, context_.gan().sample());
  for (const auto& map : maps_)
    context_.trace().record_compute(true, "features", static_cast<double>(B) * map->loss_flops(), 0);
  if (!context_.world().is_server() || !device.holds_data()) return gradient_;
  FeatureMap::Generated batch{std::vector<float>(z.size_per_replica()), std::vector<float>(X.x.size_per_replica()),
                              std::vector<int32_t>(B), std::vector<float>(B * spec_.attributes)};
  const auto for_each_array = [&](auto use) {  // Packed, they take one download, and so one synchronization.
    size_t offset = 0;
    const auto next = [&](const void* on_device, auto& on_host) {
      const size_t bytes = on_host.size() * sizeof(on_host[0]);
      if (on_device && bytes > 0) use(on_device, on_host.data(), std::exchange(offset, offset + bytes), bytes);
    };
    next(z.data, batch.latents), next(X.x.data, batch.samples), next(X.y.data, batch.labels);
    next(X.condition.data, batch.attributes);
    return static_cast<int64_t>(offset);
  };
  const int64_t size = for_each_array([](auto...) {});
  if (generated_.size() != size) generated_ = Buffer<std::byte>(context_.device(), size);
  for_each_array(
      [&](const void* from, void*, size_t at, size_t bytes) { device.copy(generated_.data() + at, from, bytes); });
  const std::vector<std::byte> packed = generated_.host();
  for_each_array([&](const void*, void* to, size_t at, size_t bytes) { std::memcpy(to, &packed[at], bytes); });
  std::vector<float> values(batch.samples.size());
  float distance = 0;
  for (const auto& map : maps_) distance += map->add_gradient(batch, values);
  gradient_.set(values);
  if (loss) {
    distance_.set(std::span(&distance, 1));
    device.run(ops::Axpby{.replicas = 1, .count = 1, .x = {distance_.data(), 1}, .y = loss->sums()});
    loss->count_pass();
  }
  return gradient_;
}

}  // namespace agon
