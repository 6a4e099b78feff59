#include "tools/audit/release/audit.h"

#include <filesystem>
#include <memory>
#include <nlohmann/json.hpp>

#include "algorithms/train/run_files.h"
#include "algorithms/train/run_folder.h"
#include "datasets/float_samples.h"
#include "datasets/raw_split.h"
#include "engine/io/folder.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/text.h"
#include "tools/app/errors.h"
#include "tools/app/format.h"
#include "tools/app/outputs.h"
#include "tools/app/sample_files.h"
#include "tools/app/samples.h"
#include "tools/app/sources.h"
#include "tools/app/train/progress.h"
#include "tools/audit/release/audit_data.h"
#include "tools/audit/release/audit_run.h"
#include "tools/audit/release/release.h"
#include "tools/sample/evaluate.h"
#include "tools/sample/sample.h"
#include "tools/sample/sample_output.h"

namespace agon::app {
namespace {

/// Returns the path of the page: --out, or audit.html in the run folder, or else in the current folder.
std::string audit_page_path(const AuditArguments& arguments) {
  const std::string out =
      arguments.out.empty() ? Folder(run_folder_of(arguments.source)) / "audit.html" : arguments.out;
  if (!out.ends_with(".html") && !out.ends_with(".htm"))
    fail(ErrorCode::kUsage, "--out is {}, expected a name that ends in .html", out);
  check_writable(out);
  return out;
}

/// Writes the samples that do not count as copies, and returns their number. Writes nothing if there are none.
int64_t write_without_copies(const SampleOutput& output, const Dataset& samples, const Memorization& found,
                             const SamplingSpec& spec, const Frontend& frontend) {
  std::vector<int32_t> indices;
  for (int32_t i = 0; i < samples.count(); ++i)
    if (!found.is_copy(i)) indices.push_back(i);
  RawSplit kept = subset(unpacked(samples), std::move(indices));
  kept.findings.clear();
  kept.pixel_info = {};
  if (kept.count > 0) write_samples(output, in_memory(kept), spec, frontend);
  return kept.count;
}

/// Builds a SamplingSpec for `samples` that were loaded from a file, so that they can be treated like the output of a
/// generator. The intensity window is dropped, because loaded images have been converted to 8 bits.
SamplingSpec spec_of(const Dataset& samples, const std::string& provenance) {
  SamplingSpec spec{{samples.schema()}, provenance};
  spec.pixels.window.reset();
  spec.annotations = {.mask_values = samples.annotations().mask_values};
  return spec;
}

/// Converts `arguments` to the options of an audit against `real`. Downloads the extractor, and opens the source's run.
AuditOptions audit_options_of(const AuditArguments& arguments, const AuditData& real, const Frontend& frontend) {
  AuditOptions options{
      .samples = arguments.samples.value_or(0),
      .seed = arguments.seed,
      .utility = {.steps = arguments.steps, .max_workers = arguments.max_workers, .seed = arguments.seed}};
  if (arguments.extractor.empty())
    options.extractor = default_extractor(
        real.train, "auditing without DINOv2 (`--extractor none` silences this), which finds more kinds of copies",
        frontend);
  else if (arguments.extractor != "none")
    options.extractor = download_model(arguments.extractor).name;
  options.run = open_audit_run(arguments.source, real, std::max<int64_t>(1, options.utility.max_workers));
  return options;
}

/// Generates the samples of a release. Throws if they cannot be compared with the training images `train`.
Dataset generate_release_samples(Generator& generator, const Dataset& train, const AuditArguments& arguments) {
  constexpr int64_t kDefaultCount = 5000;
  const SamplingSpec& spec = generator.spec();
  const bool is_2d_points = spec.sample == Shape{1, 1, 2};
  check_auditable(train, spec.sample, is_2d_points);
  const std::vector<int32_t> labels =
      audit_labels(spec, train, arguments.samples.value_or(kDefaultCount), arguments.seed);
  return generate_block(generator, labels, {.seed = arguments.seed}).samples;
}

/// Adds a reason to the verdict for each kind of warning about the real images: the warnings about `train`, and those
/// that `provenance` has recorded in training. A bad test split does not matter if --unseen (`has_unseen`) replaces it.
void add_data_warnings(Audit& audit, const Dataset& train, const std::optional<Provenance>& provenance,
                       bool has_unseen) {
  WarningKinds kinds = warning_kinds(train.findings());
  if (provenance) kinds.insert(provenance->warnings.begin(), provenance->warnings.end());
  for (const Finding::Kind kind : kinds) {
    const bool is_about_replaced_split = has_unseen && (kind == Finding::kSplitsOverlap || kind == Finding::kPoorSplit);
    audit.add_reason(is_about_replaced_split ? Verdict::kPass : Verdict::kReview, warning_text(kind));
  }
}

/// Adds reasons if the audit has seen too few samples of a generator, or only a part of the training images.
void add_coverage_reasons(Audit& result, const AuditSource& real, const std::optional<Provenance>& provenance,
                          bool has_generator) {
  const Dataset& train = real.data.train;
  if (constexpr size_t kMinSamples = 100; has_generator && result.memorization.matches.size() < kMinSamples)
    result.add_reason(
        Verdict::kReview,
        fmt::format(
            "Too few samples were checked to tell whether the generator copies. Raise --samples to at least {}.",
            kMinSamples));
  int64_t trained_images = 0;
  for (const Provenance::Part& part : provenance ? provenance->data : real.parts) trained_images += part.images;
  if (real.data.incomplete.empty() && trained_images > train.count())
    result.add_reason(Verdict::kPass, fmt::format("This audit covers {} of the {} training images. Every other site "
                                                  "must run its own audit before a release.",
                                                  train.count(), trained_images));
}

}  // namespace

void check_arguments(const AuditArguments& arguments) {
  check_range("--samples", arguments.samples, 1, 1'000'000);
  check_range("--steps", arguments.steps, 10, 1'000'000);
  check_range("--max-workers", arguments.max_workers, 0);
  check_range("--threads", arguments.threads, 0, 4096);
  if (!arguments.fail_on.empty() && arguments.fail_on != "review" && arguments.fail_on != "fail")
    fail(ErrorCode::kUsage, "--fail-on is {}, expected review or fail", arguments.fail_on);
}

AuditResult audit(const AuditArguments& arguments, const Frontend& frontend, Generator* generator) {
  check_arguments(arguments);
  if (!std::filesystem::exists(arguments.source)) generator_file(arguments.source);  // Throws "not found".
  const std::string out = audit_page_path(arguments);
  const OutputCheck check = check_may_replace(out, frontend);
  const auto device = open_device(arguments.device, static_cast<int>(arguments.threads));
  const std::string recorded = stored_provenance(arguments.source);
  const std::optional<Provenance> provenance = Provenance::parse(recorded, arguments.source);
  const AuditSource real =
      open_audit_data(arguments.source, provenance, arguments.data, arguments.unseen, arguments.reading, frontend);
  const Dataset& train = real.data.train;
  AuditOptions options = audit_options_of(arguments, real.data, frontend);
  Progress progress(frontend);
  options.on_progress = [&](const std::string& stage, double done) { progress.show_stage(stage, done); };

  // The source holds either samples or a generator. `doubts` lists the parts of the samples that could not be read.
  std::vector<std::string> doubts;
  std::optional<Dataset> samples = load_samples(arguments.source, train, data_options(arguments.reading), &doubts);
  if (samples && options.samples > 0)
    fail(ErrorCode::kUsage, "--samples applies to a generator, but {} contains samples; remove --samples",
         arguments.source);
  std::optional<Generator> opened;
  if (!samples && !generator) generator = &opened.emplace(open_generator(device, arguments.source, frontend));
  const SamplingSpec spec = generator ? generator->spec() : spec_of(*samples, recorded);

  const SampleOutput output{arguments.without_copies, arguments.layout};
  const bool writes_samples = !output.path.empty();
  if (writes_samples) check_output(output, spec, /*count=*/1, frontend);
  // Samples that will be written out must be the very ones that were audited, so they are generated up front.
  if (generator && writes_samples) {
    samples = generate_release_samples(*generator, train, arguments);
    options.run.generator = generator;
  }
  Audit result;
  if (generator && !writes_samples)
    result = audit_generator(device, *generator, real.data, options);
  else
    result = audit_samples(device, source_window(spec) ? quantize(*samples) : *samples, real.data, options);

  result.notes.insert(result.notes.begin(), real.notes.begin(), real.notes.end());
  for (const std::string& doubt : doubts) result.add_reason(Verdict::kReview, doubt);
  if (!doubts.empty()) result.memorization_verdict = std::max(result.memorization_verdict, Verdict::kReview);
  if (const std::string text = unfinished_text(spec); !text.empty())
    result.add_reason(Verdict::kPass, text + " Audit it again if the run goes on.");
  add_data_warnings(result, train, provenance, !arguments.unseen.empty());
  add_coverage_reasons(result, real, provenance, generator != nullptr);

  std::optional<AuditResult::Filtered> filtered;
  if (writes_samples)
    filtered = {output.path, write_without_copies(output, *samples, result.memorization, spec, frontend),
                samples->count()};
  if (generator) record_verdict(arguments.source, *generator, result, frontend);
  return {std::move(result), provenance, real.name, out, filtered};
}

nlohmann::json AuditResult::to_json() const {
  nlohmann::json json = audit.to_json();
  json["provenance"] = provenance ? provenance->to_json() : nlohmann::json();
  json["page"] = page;
  if (filtered)
    json["without_copies"] = {{"path", filtered->kept > 0 ? nlohmann::json(filtered->path) : nlohmann::json()},
                              {"samples", filtered->kept}};
  return json;
}

void check_verdict(const AuditArguments& arguments, const AuditResult& result) {
  const Audit& found = result.audit;
  if (arguments.fail_on.empty()) return;
  const Verdict threshold = arguments.fail_on == "fail" ? Verdict::kFail : Verdict::kReview;
  if (found.verdict >= threshold)
    fail(ErrorCode::kVerdict, "the verdict is {} (--fail-on {}): {} See {}", name(found.verdict), arguments.fail_on,
         found.reasons.front().text, result.page);
}

}  // namespace agon::app
