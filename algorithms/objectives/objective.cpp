#include "algorithms/objectives/objective.h"

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <sstream>

#include "engine/nn/graph/node.h"
#include "engine/text.h"

namespace agon {
namespace {

using TermRole = TermKind::Role;

std::map<std::string, TermKind>& term_registry() {
  static std::map<std::string, TermKind> kinds;
  return kinds;
}

const TermKind& term_kind(const TermSpec& spec) {
  const auto found = detail::term_kinds().find(spec.type);
  if (found == detail::term_kinds().end()) {
    std::vector<std::string> names;
    for (const auto& [name, kind] : detail::term_kinds()) names.push_back(name);
    fail(ErrorCode::kUsage, "{}: unknown term \"{}\"; did you mean \"{}\"?", spec.where, spec.type,
         nearest(spec.type, names));
  }
  if (!found->second.make)
    fail(ErrorCode::kUsage, "{}: two terms are registered as \"{}\"; rename yours", spec.where, spec.type);
  return found->second;
}

/// Returns the index of the output that the argument "output" names.
size_t output_index(const TermSpec& spec, const Network& discriminator) {
  std::vector<std::string> names;
  for (const size_t output : discriminator.outputs()) names.push_back(discriminator.values()[output].name);
  const std::string& name = spec.texts.at("output");
  if (const auto found = std::ranges::find(names, name); found != names.end() && !name.empty())
    return found - names.begin();
  fail(ErrorCode::kUsage,
       "{0}: the discriminator has no output \"{1}\"; give one of its layers `name = \"{1}\", output = true`",
       spec.where, name);
}

/// Throws Error(kUsage) unless each of the discriminator's `outputs` holds logits: either one real/fake logit and one
/// per class, or a single channel. With classes, a single channel suffices only if the discriminator takes the labels,
/// another output has class logits, or the objective `has_classifier`.
void check_logits(const Network& discriminator, const std::vector<size_t>& outputs, int64_t classes,
                  bool has_classifier) {
  const auto has_class_logits = [&](size_t output) { return discriminator.output(output) == Shape{1, 1, 1 + classes}; };
  const bool sees_classes =
      classes == 0 || has_classifier || discriminator.takes_labels() || std::ranges::any_of(outputs, has_class_logits);
  for (const size_t output : outputs) {
    const std::string& where = discriminator.producer(discriminator.outputs()[output])->spec.where;
    if (discriminator.final_activation(output) == Activation::kSigmoid)
      fail(ErrorCode::kUsage, "{}: the losses take logits and apply the sigmoid themselves; remove this layer", where);
    if (output > 0 && !has_class_logits(output) && discriminator.output(output).channels > 1)
      fail(ErrorCode::kUsage,
           "{} outputs {}, which are no logits; name it as the `output` of a term in gan.terms, or remove `output = "
           "true`",
           where, discriminator.output(output).text());
    if (!has_class_logits(output) && !(sees_classes && discriminator.output(output).channels == 1))
      fail(ErrorCode::kUsage,
           "the discriminator outputs {}, expected {} (real/fake{}); end its layers with \"linear heads\" after {}, or "
           "for patches with one channel{}",
           discriminator.output(output).text(), 1 + classes, classes ? fmt::format(" and {} classes", classes) : "",
           where, sees_classes ? "" : " and gan.conditional = \"no\"");
  }
}

/// Throws Error(kUsage) unless the run has classes, and the classifier's term `spec` names an output of the right size.
void check_classifier(const TermSpec& spec, const Network& discriminator, int64_t classes) {
  if (classes == 0)
    fail(ErrorCode::kUsage, "{} needs class labels, but the data have none or gan.conditional is \"no\"; remove it",
         spec.where);
  const int64_t logits = term_kind(spec).logits_per_class * classes;
  const bool names_output = spec.texts.contains("output") && output_index(spec, discriminator) > 0;
  if (!names_output)
    fail(ErrorCode::kUsage,
         "{} needs an output of its own; give the discriminator a layer {{layer = \"linear\", out_features = {}, name "
         "= \"classes\", output = true}} that is not its last, and give the term `output = \"classes\"`",
         spec.where, logits);
  const Shape& found = discriminator.output(output_index(spec, discriminator));
  if (found != Shape{1, 1, logits})
    fail(ErrorCode::kUsage, "{}: expected {} logits for {} classes, but the output \"{}\" has {}; set its out_features",
         spec.where, logits, classes, spec.texts.at("output"), found.text());
}

}  // namespace

TermRegistration::TermRegistration(TermKind kind) {
  const auto [entry, is_new] = term_registry().emplace(kind.name, kind);
  if (!is_new) entry->second.make = nullptr;  // term_kind() reports the duplicate
}

const std::map<std::string, TermKind>& detail::term_kinds() { return term_registry(); }

std::vector<std::string> detail::term_names(TermKind::Role role) {
  std::vector<std::string> names;
  for (const auto& [name, kind] : detail::term_kinds())
    if (kind.role == role) names.push_back(name);
  return names;
}

std::vector<TermSpec> detail::parse_terms(const nlohmann::json& list, const std::string& key) {
  if (constexpr size_t kMaxTerms = 64; list.size() > kMaxTerms)
    fail(ErrorCode::kUsage, "{} has {} terms, expected at most {}", key, list.size(), kMaxTerms);
  std::vector<TermSpec> specs;
  for (nlohmann::json entry : list) {
    const std::string place = fmt::format("{}[{}]", key, specs.size());
    const std::string entry_text = json_text(entry);
    // Convert a string such as "l1 100" to a table.
    if (entry.is_string()) {
      std::istringstream words(entry.get<std::string>());
      std::string type;
      std::string weight = "1";
      std::string rest;
      words >> type >> weight >> rest;
      if (rest.empty() && std::isfinite(parse_double(weight)))
        entry = {{"term", type}, {"weight", parse_double(weight)}};
    }
    if (!entry.is_object() || !entry["term"].is_string())
      fail(ErrorCode::kUsage, "{}: expected \"l1 100\" or {{term = \"l1\", weight = 100}}, found {}", place,
           entry_text);
    TermSpec& spec = specs.emplace_back();
    spec.type = entry["term"];
    spec.where = fmt::format("{} \"{}\"", place, spec.type);
    for (const auto& [name, value] : entry.items())
      if (name != "term") spec.set(name, value);
  }
  return specs;
}

bool detail::has_penalty(const std::vector<TermSpec>& terms) {
  return std::ranges::any_of(terms, [](const TermSpec& spec) { return term_kind(spec).role == TermRole::kPenalty; });
}

Objective::Objective(const std::vector<TermSpec>& terms, const std::shared_ptr<const Network>& network,
                     int64_t classes) {
  const Network& discriminator = *network;
  std::vector<size_t> logits;  // the outputs for terms that name none: the first, and those that no loss names
  for (size_t i = 0; i < discriminator.outputs().size(); ++i) {
    logits.push_back(i);
    shapes_.push_back(discriminator.output(i));
  }
  for (const TermSpec& spec : terms) {
    const TermKind& kind = term_kind(spec);
    std::vector<std::string> numbers = kind.numbers;
    numbers.push_back("weight");
    if (kind.role == TermRole::kPenalty) numbers.push_back("every");
    spec.check(numbers, {"output"});
    Entry entry{&kind, kind.make(spec), spec.where, spec.number("weight", 1, 0, 1e9), spec.integer("every", 1)};
    const bool lacks_loss =
        !entry.term.generator_loss || (kind.role != TermRole::kGenerator && !entry.term.discriminator_loss);
    const bool lacks_function = kind.role == TermRole::kPenalty ? !entry.term.penalty : lacks_loss;
    if (lacks_function) fail(ErrorCode::kUsage, "{}: its Term lacks a function that its role calls for", spec.where);
    if (kind.role == TermRole::kClassifier) check_classifier(spec, discriminator, classes);
    if (spec.texts.contains("output"))
      entry.outputs = {output_index(spec, discriminator)};
    else if (kind.role == TermRole::kGenerator)
      entry.outputs = {shapes_.size()};  // stands for the samples themselves
    if (kind.role != TermRole::kPenalty && !entry.outputs.empty() && entry.outputs.front() > 0)
      std::erase(logits, entry.outputs.front());
    terms_.push_back(std::move(entry));
  }
  // Assign the default outputs, and give each penalty the part of the discriminator that computes its outputs.
  const bool has_classifier = find([](const Entry& entry) { return entry.kind->role == TermRole::kClassifier; });
  for (Entry& entry : terms_) {
    if (entry.outputs.empty()) entry.outputs = logits;
    if (entry.kind->role == TermRole::kAdversarial) check_logits(discriminator, entry.outputs, classes, has_classifier);
    if (entry.kind->role != TermRole::kPenalty) continue;
    std::vector<size_t> values;
    for (const size_t output : entry.outputs) values.push_back(discriminator.outputs()[output]);
    entry.part = std::make_shared<Network>(network, values);
  }
}

Objective Objective::restricted_to(const std::vector<size_t>& outputs) const {
  Objective part;
  for (const size_t output : outputs) part.shapes_.push_back(shapes_[output]);
  for (const Entry& entry : terms_) {
    Entry kept = entry;
    kept.outputs.clear();
    // Renumber the outputs. The index after the last output stands for the samples, and is always kept.
    for (const size_t output : entry.outputs)
      if (const auto found = std::ranges::find(outputs, output); found != outputs.end() || output == shapes_.size())
        kept.outputs.push_back(found - outputs.begin());
    if (!kept.outputs.empty()) part.terms_.push_back(std::move(kept));
  }
  return part;
}

Objective Objective::with_generator_loss(Term::Loss loss) const {
  Objective changed = *this;
  changed.terms_.at(0).term.generator_loss = std::move(loss);
  return changed;
}

const Objective::Entry* Objective::find(const std::function<bool(const Entry&)>& predicate) const {
  const auto found = std::ranges::find_if(terms_, predicate);
  return found == terms_.end() ? nullptr : &*found;
}

const Objective::Entry* Objective::loss_with_real_samples() const {
  return find(
      [](const Entry& entry) { return entry.kind->role != TermRole::kPenalty && entry.kind->needs_real_samples; });
}

ops::GanLoss Objective::pointwise_loss(const std::string& algorithm) const {
  const Entry& first = terms_.at(0);
  const auto is_loss_on_extra_output = [](const Entry& entry) {
    return entry.kind->role == TermRole::kClassifier || (entry.term.pointwise_loss && entry.outputs.front() > 0);
  };
  const auto is_unsupported = [&](const Entry& entry) {
    if (&entry == &first) return !entry.term.pointwise_loss || entry.weight != 1;
    return entry.kind->role != TermRole::kPenalty && !is_loss_on_extra_output(entry);
  };
  if (const Entry* other = find(is_unsupported))
    fail(ErrorCode::kUsage, "{} needs one loss of each sample's logit, and does not support {}; choose another",
         algorithm, other->where);
  if (first.outputs.size() > 1 || !shapes_.front().flat())
    fail(ErrorCode::kUsage, "{} needs one logit for each sample, but the discriminator has {}", algorithm,
         first.outputs.size() > 1 ? "several outputs" : "patches of " + shapes_.front().text());
  return {.kind = *first.term.pointwise_loss, .classes = shapes_.front().channels - 1};
}

bool Objective::reads_real_outputs() const {
  return find([&](const Entry& entry) {
    return entry.kind->role != TermRole::kPenalty && entry.kind->needs_real_samples &&
           entry.outputs.front() < shapes_.size();
  });
}

Value Objective::loss(Term::Loss Term::*which, const Samples& real, const std::vector<Value>& on_real,
                      const Samples& fake, const std::vector<Value>& on_fake) const {
  const auto with_output = [&](Samples samples, const std::vector<Value>& outputs, size_t index) {
    if (index < shapes_.size()) samples.images = outputs.at(index);
    return samples;
  };
  Value sum;
  for (const Entry& entry : terms_) {
    const Term::Loss& function = entry.term.*which;
    if (!function) continue;
    const bool reads_real = which == &Term::discriminator_loss || entry.kind->needs_real_samples;
    for (const size_t i : entry.outputs) {
      const Value term =
          function(reads_real ? with_output(real, on_real, i) : Samples(), with_output(fake, on_fake, i));
      if (term.batch() * term.shape().size() != 1)
        fail(ErrorCode::kUsage, "{}: expected a loss with one element; take its mean()", entry.where);
      sum = sum.defined() ? add(sum, term, entry.weight) : entry.weight * term;
    }
  }
  return sum;
}

}  // namespace agon
