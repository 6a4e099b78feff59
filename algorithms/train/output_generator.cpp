#include "algorithms/train/output_generator.h"

#include <algorithm>
#include <utility>

#include "algorithms/gan/make_gan_config.h"
#include "algorithms/train/participation.h"
#include "algorithms/train/provenance.h"
#include "datasets/float_samples.h"
#include "datasets/sites.h"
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

OutputGenerator::OutputGenerator(TrainContext& context, const Algorithm& algorithm, const DataSource& data)
    : context_(context), algorithm_(algorithm), data_(data) {
  if (context.world().is_server()) model_.emplace(context.device(), spec());
}

SamplingSpec OutputGenerator::spec() const {
  SamplingSpec spec{context_.gan().generator};
  const Dataset& local = data_.sites ? data_.sites->local_dataset() : data_.train;
  spec.condition_source = detail::conditions_of(data_.test ? *data_.test : local, spec);
  return spec;
}

GeneratorWeights OutputGenerator::fetch(int64_t index) {
  GeneratorWeights weights = algorithm_.generator_weights(index);
  if (!context_.world().is_server()) return weights;
  // Rebuild the inference model if the label weights or the annotations have changed since it was created.
  if (const GeneratorSpec& now = context_.gan().generator;
      now.label_weights != model_->spec().label_weights || now.annotations != model_->spec().annotations)
    model_.emplace(context_.device(), spec());
  return model_->recalibrate(std::move(weights));
}

std::vector<MixtureComponent> OutputGenerator::gather(const std::function<void(int64_t worker, Generator&)>& visit) {
  const std::vector<GeneratorMixture> mixtures = algorithm_.mixtures();
  if (mixtures.empty()) return {{fetch(0)}};  // The output is a single generator.
  const GeneratorMixture& best = mixture_held_by(top_mixture_, mixtures);
  const bool is_server = context_.world().is_server();
  const bool visits = is_server && visit;
  std::vector<MixtureComponent> components(best.members.size());
  // Fetching a generator is a collective, and only rank 0 knows which mixture scored best in the last evaluation. So
  // all generators are fetched, and `visit` sees them on the way, which saves the caller a second transfer.
  for (int64_t i = 0; i < algorithm_.num_generators(); ++i) {
    GeneratorWeights weights = algorithm_.generator_weights(i);
    const bool is_in_output = is_server && std::ranges::count(best.members, i) > 0;
    if (is_in_output || visits) weights = model_->recalibrate(std::move(weights));
    for (size_t j = 0; j < components.size(); ++j)
      if (best.members[j] == i) components[j] = {weights, best.weights[j]};
    if (visits) visit(context_.membership().owners()[i], load({{std::move(weights)}}));
  }
  return components;
}

void OutputGenerator::broadcast(std::vector<MixtureComponent>& components) {
  Communicator& processes = context_.world().processes();
  const int64_t count = processes.broadcast(std::ssize(components));
  const int64_t max_count = context_.gan().workers;
  if (count < 1 || count > max_count)
    fail(ErrorCode::kData, "expected a mixture of 1 to {} generators from the server, got {}", max_count, count);
  components.resize(count);

  const auto broadcast_weights = [&](const Network& network, GeneratorWeights& model) {
    model.weights.resize(network.parameters());
    model.state.resize(network.state());
    processes.broadcast(model.weights.data(), model.weights.size() * sizeof(float));
    processes.broadcast(model.state.data(), model.state.size() * sizeof(float));
  };
  for (auto& [generator, weight] : components) {
    broadcast_weights(*context_.gan().generator.network, generator);
    processes.broadcast(&weight, sizeof(weight));
  }
  if (const auto& teacher = context_.gan().teacher) {
    received_teacher_ = algorithm_.teacher_weights();
    broadcast_weights(*teacher->network, received_teacher_);
  }
  const std::string names = processes.broadcast(json_text(warning_names(inherited_warnings_)));
  inherited_warnings_ = parse_warning_kinds(UntrustedJson::parse(names, "the warnings of the initial generator"));
}

Generator& OutputGenerator::load(std::vector<MixtureComponent> components) {
  if (!context_.world().is_server()) model_.emplace(context_.device(), spec());
  model_->set(std::move(components));
  describe_data(*model_);
  model_->set_progress(0, 0);
  model_->set_deadline_cut(0, 0);
  model_->set_teacher(teacher());
  return *model_;
}

std::shared_ptr<Teacher> OutputGenerator::teacher() const {
  if (!context_.gan().teacher) return nullptr;
  return std::make_shared<Teacher>(context_.device(), context_.gan().teacher->task,
                                   context_.world().is_server() ? algorithm_.teacher_weights() : received_teacher_);
}

void OutputGenerator::describe_data(Generator& generator) const {
  generator.set_provenance(provenance());
  record_participation(context_, algorithm_, data_, generator);
}

std::string OutputGenerator::provenance() const {
  Provenance result = Provenance::of(context_, data_);
  result.warnings.insert(inherited_warnings_.begin(), inherited_warnings_.end());
  return json_text(result.to_json());
}

}  // namespace agon
