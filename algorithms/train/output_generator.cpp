#include "algorithms/train/output_generator.h"

#include <algorithm>
#include <utility>

#include "algorithms/train/participation.h"
#include "algorithms/train/provenance.h"
#include "datasets/float_samples.h"
#include "datasets/sites.h"
#include "engine/distributed/replicas.h"
#include "engine/text.h"

namespace agon {
namespace {

/// Returns the mixture of worker `holder`. Returns the first of `mixtures` if that worker has none, which happens
/// before the first evaluation has chosen a holder, and after the holder has failed.
const GeneratorMixture& mixture_held_by(int64_t holder, const std::vector<GeneratorMixture>& mixtures) {
  const auto found = std::ranges::find(mixtures, holder, &GeneratorMixture::holder);
  return found == mixtures.end() ? mixtures.front() : *found;
}

}  // namespace

OutputGenerator::OutputGenerator(TrainContext& context, const Program& program, const DataSource& data)
    : context_(context), program_(program), data_(data) {
  if (context.world().is_server()) model_.emplace(context.device(), spec());
}

SamplingSpec OutputGenerator::spec() const {
  SamplingSpec spec{*context_.networks().generator()};
  const Dataset& local = data_.sites ? data_.sites->local_dataset() : data_.train;
  spec.condition_source = detail::conditions_of(data_.test ? *data_.test : local, spec);
  return spec;
}

GeneratorWeights OutputGenerator::fetch(int64_t index) { return calibrated(program_.generator_weights(index)); }

std::vector<MixtureComponent> OutputGenerator::gather_with_first(const GeneratorWeights& first) {
  if (program_.mixtures().empty()) return {{calibrated(first)}};
  return gather();
}

GeneratorWeights OutputGenerator::calibrated(GeneratorWeights weights) {
  if (!context_.world().is_server()) return weights;
  // Rebuild the inference model if the label weights or the annotations have changed since it was created.
  if (const GeneratorSpec& now = *context_.networks().generator();
      now.label_weights != model_->spec().label_weights || now.annotations != model_->spec().annotations)
    model_.emplace(context_.device(), spec());
  return model_->recalibrate(std::move(weights));
}

std::vector<MixtureComponent> OutputGenerator::gather(const std::function<void(int64_t worker, Generator&)>& visit) {
  const std::vector<GeneratorMixture> mixtures = program_.mixtures();
  if (mixtures.empty()) return {{fetch(0)}};  // The output is a single generator.
  const GeneratorMixture& best = mixture_held_by(top_mixture_, mixtures);
  const bool is_server = context_.world().is_server();
  const bool visits = is_server && visit;
  std::vector<MixtureComponent> components(best.members.size());
  // Fetching a generator is a collective, and only rank 0 knows which mixture scored best in the last evaluation. So
  // all generators are fetched, and `visit` sees them on the way, which saves the caller a second transfer.
  for (int64_t i = 0; i < program_.num_generators(); ++i) {
    GeneratorWeights weights = program_.generator_weights(i);
    const bool is_in_output = is_server && std::ranges::count(best.members, i) > 0;
    if (is_in_output || visits) weights = model_->recalibrate(std::move(weights));
    for (size_t j = 0; j < components.size(); ++j)
      if (best.members[j] == i) components[j] = {weights, best.weights[j]};
    if (visits) visit(context_.membership().owners()[i], load({{std::move(weights)}}));
  }
  return components;
}

std::vector<MixtureComponent> OutputGenerator::own_generator() const {
  const bool has_worker = !context_.membership().local_workers().empty();
  GeneratorWeights all;
  for (const Model& model : context_.networks().generator_models) {
    const BatchedModel& batched = model.batched();
    GeneratorWeights part;
    if (batched.replicas() > 0) part = {batched.replica_weights(0), batched.replica_state(0)};
    if (batched.on_server()) broadcast_weights(context_.world(), batched.network(), part);
    append_weights(all, part);
  }
  if (!has_worker) return {};
  return {{Generator(context_.device(), spec()).recalibrate(std::move(all))}};
}

void OutputGenerator::broadcast_mixture(std::vector<MixtureComponent>& components) const {
  Communicator& processes = context_.world().processes();
  const int64_t count = processes.broadcast(std::ssize(components));
  const int64_t max_count = context_.workload().workers;
  if (count < 1 || count > max_count)
    fail(ErrorCode::kData, "expected a mixture of 1 to {} generators from the server, got {}", max_count, count);
  components.resize(count);
  for (auto& [generator, weight] : components) {
    broadcast_weights(context_.world(), *context_.networks().generator()->network, generator);
    processes.broadcast(&weight, sizeof(weight));
  }
}

void OutputGenerator::broadcast(std::vector<MixtureComponent>& components) {
  if (is_generator_kept_at_sites(context_))
    components = own_generator();
  else
    broadcast_mixture(components);
  for (const auto& add_on : context_.networks().add_ons) add_on->broadcast();
  Communicator& processes = context_.world().processes();
  const std::string names = processes.broadcast(json_text(warning_names(inherited_warnings_)));
  inherited_warnings_ = parse_warning_kinds(UntrustedJson::parse(names, "the warnings of the initial generator"));
}

Generator& OutputGenerator::load(std::vector<MixtureComponent> components) {
  if (!context_.world().is_server()) model_.emplace(context_.device(), spec());
  model_->set(std::move(components));
  describe_data(*model_);
  model_->set_progress(0, 0);
  model_->set_deadline_cut(0, 0);
  for (const auto& add_on : context_.networks().add_ons) add_on->attach_to(*model_);
  return *model_;
}

void OutputGenerator::describe_data(Generator& generator) const {
  generator.set_provenance(provenance());
  record_participation(context_, data_, generator);
}

std::string OutputGenerator::provenance() const {
  Provenance result = Provenance::of(context_, data_);
  result.warnings.insert(inherited_warnings_.begin(), inherited_warnings_.end());
  return json_text(result.to_json());
}

}  // namespace agon
