#include "tools/app/release/release.h"

#include <filesystem>
#include <nlohmann/json.hpp>
#include <set>

#include "algorithms/checkpoint/run_files.h"
#include "algorithms/train/run_folder.h"
#include "datasets/pixel_text.h"
#include "engine/io/files.h"
#include "engine/io/folder.h"
#include "engine/io/formats.h"
#include "engine/io/sha256.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "tools/app/format.h"
#include "tools/app/outputs.h"
#include "tools/app/sample/sample.h"
#include "tools/app/sample/sample_output.h"
#include "tools/app/sample/samples.h"
#include "tools/app/sample_files.h"
#include "tools/app/sources.h"

namespace agon::app {
namespace {

namespace fs = std::filesystem;
using nlohmann::json;

constexpr const char* kVerdictFile = "verdict.json";
constexpr std::string_view kCardStart = "---\nlibrary_name: agon\n";
constexpr const char* kTeacherCard =
    "\n\n**The teacher has seen real images.** `teacher.safetensors` gives the samples their labels or masks. It was "
    "trained directly on the real data, and may reveal who was in them. The generator also works without it.";

/// Returns the folder that is `source`, or that holds that generator or checkpoint.
Folder folder_holding(const std::string& source) {
  const fs::path folder = fs::is_directory(source) ? fs::path(source) : fs::absolute(source).parent_path();
  return Folder(folder.filename() == "checkpoints" ? folder.parent_path() : folder);
}

/// Returns the hash of the weights of the generator's teacher, or null.
json teacher_hash(const Generator& generator) {
  return generator.teacher() ? json(weights_hash(generator.teacher()->weights())) : json();
}

/// Returns the JSON record of an audit that is stored for the model card: the verdict, its reasons, the number of
/// samples, and the hashes of the audited weights. It contains no names or paths, so that it can be published.
json verdict_record(const Generator& generator, const Audit& audit) {
  json record = {{"weights_hash", weights_hash(generator.weights())},
                 {"teacher_hash", teacher_hash(generator)},
                 {"verdict", name(audit.verdict)},
                 {"samples", audit.samples.count()},
                 {"reasons", json::array()}};
  for (const Audit::Reason& reason : audit.reasons) record["reasons"].push_back(reason.text);
  return record;
}

/// Parses `file` as untrusted JSON. Returns an empty object if the file is missing or does not hold an object.
json stored_object(const fs::path& file) {
  const json stored = fs::is_regular_file(file) ? parse_untrusted_json(read_text(file)) : json();
  read_format(stored, file);
  return stored.is_object() ? stored : json::object();
}

/// Returns why the run of `source` has failed its final check, or null. A model folder only records that it has.
json run_failure(const std::string& source) {
  if (stored_object(folder_holding(source) / "config.json").value("failed_final_check", json()) == true)
    return "the check at the end of its training found the generator or its teacher unusable";
  return stored_object(folder_holding(source) / "summary.json").value("collapse", json());
}

/// Returns the verdict_record() that `folder` holds for the weights of `generator`, or null. If the generator has a
/// teacher, the record must be for that teacher too, unless its verdict is "fail".
json stored_verdict(const Folder& folder, const Generator& generator) {
  for (const json& record :
       {stored_object(folder / kVerdictFile), stored_object(folder / "config.json").value("audit", json())}) {
    if (!record.is_object() || record.value("weights_hash", json()) != weights_hash(generator.weights())) continue;
    const bool is_well_formed =
        record.value("verdict", json()).is_string() && record.value("reasons", json()).is_array();
    if (!is_well_formed) continue;
    if (record.at("verdict") == name(Verdict::kFail)) return record;
    if (!generator.teacher() || record.value("teacher_hash", json()) == teacher_hash(generator)) return record;
  }
  return nullptr;
}

/// Returns whether `folder` records that these weights have failed an audit. A weaker audit must not undo that.
bool has_failed(const Folder& folder, const Generator& generator) {
  const json record = stored_verdict(folder, generator);
  return !record.is_null() && record.at("verdict") == name(Verdict::kFail);
}

/// Returns the number of samples behind a result of stored_verdict(); 0 if it is null.
int64_t audited_samples(const json& record) {
  return record.contains("samples") && record.at("samples").is_number_integer() ? record.at("samples").get<int64_t>()
                                                                                : 0;
}

/// Returns a message if the earlier audit in `record` overrules `audit`, and "" otherwise. An earlier audit does so if
/// its verdict was "review" and it checked more samples.
std::string earlier_review_text(const json& record, const Audit& audit) {
  if (audited_samples(record) <= audit.samples.count() || record.at("verdict") != name(Verdict::kReview)) return "";
  const json& reasons = record.at("reasons");
  return fmt::format(
      "An earlier audit of {} samples gave the verdict review, which stands until agon audit passes with as many.{}",
      format_count(audited_samples(record)),
      !reasons.empty() && reasons.front().is_string() ? " " + one_line(reasons.front().get<std::string>()) : "");
}

/// Adds reasons to the `audit` of a release, so that few samples cannot improve its verdict. `record` is the
/// stored_verdict() of its generator.
void add_sample_count_reasons(Audit& audit, const json& record) {
  if (const std::string text = earlier_review_text(record, audit); !text.empty())
    audit.add_reason(Verdict::kReview, text);
  if (std::max(audit.samples.count(), audited_samples(record)) < kMinAuditSamples)
    audit.add_reason(Verdict::kReview, fmt::format("An audit of so few samples can miss a leak of the generator. Raise "
                                                   "--samples to at least {}, or run agon audit on the run first.",
                                                   kMinAuditSamples));
}

std::string earlier_failure_text(const Folder& folder) {
  return fmt::format(
      "an earlier audit of these weights has failed, and that verdict stands; if it was given the wrong data, remove "
      "{} from the run's folder{}",
      kVerdictFile, folder.has(kVerdictFile) ? "" : ", and export the model again");
}

/// Returns text from a generator's file as Markdown that shows just that text.
std::string markdown_text(const json& text) {
  std::string escaped;
  for (const char c : one_line(text.is_string() ? text.get<std::string>() : json_text(text))) {
    if (std::string_view("\\`*[]<>|").find(c) != std::string_view::npos) escaped += '\\';
    escaped += c;
  }
  return escaped;
}

/// Returns the Markdown table of the model card that describes the training data: size, shape, classes and warnings.
std::string data_rows(const SamplingSpec& spec, const std::optional<Provenance>& provenance) {
  std::string rows = "| | |\n| --- | --- |\n";
  const auto add = [&](const char* title, const std::string& text) {
    if (!text.empty()) rows += fmt::format("| {} | {} |\n", title, markdown_text(text));
  };
  if (provenance) {
    int64_t images = 0;
    for (const Provenance::Part& part : provenance->data) images += part.images;
    if (images > 0)
      add("Size", format_count(images) + " samples" +
                      (provenance->sites > 0 ? fmt::format(", at {} sites", provenance->sites) : ""));
    if (provenance->pretrained)
      add("Initial weights", "from another model, with its own training data, whose warnings apply too");
  }
  add(spec.pixels.depth > 0 ? "Height x width x depth" : "Height x width x channels",
      fmt::format("{} x {} x {}", spec.sample.height, spec.sample.width, spec.sample.channels));
  if (source_window(spec)) add("Values", trimmed(window_text(*spec.pixels.window) + " " + spec.pixels.units));
  add("Classes", format_list(names_of_classes(spec)));
  add("Attributes", format_list(spec.annotations.attribute_names()));
  if (const size_t classes = spec.annotations.mask_values.size(); classes > 0)
    add("Masks", fmt::format("{} classes, with the background", classes));
  add("**Warning**", unfinished_text(spec));
  for (const std::string& warning : model_warnings(spec)) add("**Warning**", warning);
  return rows;
}

/// Returns the section "Audit" of the model card for a verdict_record(), which is null if there was no audit.
std::string audit_section(const json& record) {
  if (record.is_null())
    return "**These weights have not been audited.** Their samples may copy training images; `agon audit` looks for "
           "that.\n";
  std::string text = fmt::format(
      "The verdict is **{}**, for {} samples. Passing an audit is not a privacy guarantee, and does not show that the "
      "names above identify nobody.\n\n",
      markdown_text(record.at("verdict")), markdown_text(record.value("samples", json())));
  if (record.at("verdict") != "pass")
    text +=
        "**The audit could not rule out a leak.** A person must weigh these findings before this folder is passed "
        "on:\n\n";
  for (const json& reason : record.at("reasons")) text += fmt::format("- {}\n", markdown_text(reason));
  return text;
}

/// Removes the teacher from `generator`, with a warning, if it was trained on the data of several sites. Keeps it if
/// the user has passed --with-teacher (`is_requested`).
void withhold_federated_teacher(Generator& generator, bool is_requested, const Frontend& frontend) {
  if (!generator.teacher() || is_requested || !is_federated(generator.spec().provenance)) return;
  frontend.print(
      "agon: warning: {} is left out, because it has seen the images of several sites; if all of them agree, pass "
      "--with-teacher\n",
      kTeacherFile);
  generator.set_teacher(nullptr);
}

/// Writes a model folder: model.safetensors, the teacher if there is one, config.json and the model card README.md.
/// `verdict` is a verdict_record() or null, and `contents` is Markdown to add to the card after the audit's section.
void write_model(const Generator& generator, const std::string& folder, const std::string& description,
                 const json& verdict, bool failed_final_check, std::string contents, const Frontend& frontend) {
  const SamplingSpec& spec = generator.spec();
  std::string teacher_text = generator.teacher() ? kTeacherCard : "";
  if (generator.teacher() && is_federated(spec.provenance)) {
    frontend.print("agon: warning: {}\n", kFederatedTeacherWarning);
    teacher_text += fmt::format("\n\n**Warning:** {}", kFederatedTeacherWarning);
  }
  const std::optional<Provenance> provenance = Provenance::parse(spec.provenance, "the generator");
  json config = model_config(spec);
  config.update(
      {{"description", utf8_text(description)}, {"audit", verdict}, {"failed_final_check", failed_final_check}});
  if (failed_final_check)
    contents += "\n## Quality\n\n**The check at the end of training found the generator or its teacher unusable.**\n";
  const bool generates_unconditional_images = !generates_floats(spec) && spec.classes <= 0 && !spec.condition();
  const std::string card = fmt::format(
      R"({}{}tags:
- gan
- synthetic-data
---

# A generator trained with agon

## Training data

{}

{}
## Privacy

agon gives no formal guarantee of privacy: nothing limits what the weights and the samples can reveal about a person.{}

## Audit

{}{}
## Usage

```python
import agon

generator = agon.Generator.from_pretrained("path/to/this/folder")  # or its name on the Hugging Face Hub
samples, labels = generator.sample(16{})
```

On the command line, `agon sample` takes this folder in place of a run.
)",
      kCardStart, generates_unconditional_images ? "pipeline_tag: unconditional-image-generation\n" : "",
      description.empty() ? "The author has not described the data." : utf8_text(description),
      data_rows(spec, provenance), teacher_text, audit_section(verdict), contents,
      spec.condition_channels > 0 ? ", conditions=\"path/to/conditions\"" : "");
  AtomicFileGroup draft(folder);
  generator.save(draft.path("model.safetensors"));
  if (generator.teacher()) generator.teacher()->save(draft.path(kTeacherFile), spec.provenance);
  draft.write("config.json", json_text(with_format(FileKind::kModelConfig, config), 2) + "\n");
  draft.write("README.md", card);
  draft.commit();
  if (!generator.teacher()) Folder(folder).remove(kTeacherFile);
}

/// Returns the input of `sha256sum --check` for all files in `folder`.
std::string checksums_of(const fs::path& folder) {
  std::set<fs::path> files;
  for (const fs::directory_entry& entry : fs::recursive_directory_iterator(folder))
    if (entry.is_regular_file()) files.insert(entry.path());
  std::string text;
  for (const fs::path& file : files)
    text += fmt::format("{}  {}\n", sha256_of(MappedFile(file).bytes()), file.lexically_relative(folder).string());
  return text;
}

/// Owns a hidden temporary folder beside `target`, which commit() renames to `target`. A lock keeps other processes
/// out, and a draft that a killed process has left behind is deleted.
class DraftFolder {
 public:
  explicit DraftFolder(const fs::path& target)
      : target_(target),
        path_(target.parent_path() / ("." + target.filename().string() + ".draft")),
        lock_((make_folder(target.parent_path()), path_.string() + ".lock"), FileLock::IfTaken::kFail) {
    if (lock_.error() == EWOULDBLOCK)
      fail(ErrorCode::kUsage, "another process is writing {}; wait for it", target.string());
    fs::remove_all(path_);
    make_folder(path_);
  }
  ~DraftFolder() {
    std::error_code ignored;
    fs::remove_all(path_, ignored);
    fs::remove(path_.string() + ".lock", ignored);
  }
  const fs::path& path() const { return path_; }
  /// Adds SHA256SUMS, and moves the folder to its target.
  void commit() {
    write_atomically(path_ / "SHA256SUMS", checksums_of(path_));
    fs::rename(path_, target_);
  }

 private:
  fs::path target_;
  fs::path path_;
  FileLock lock_;
};

/// Returns where and how the samples of a release are written into `folder`.
SampleOutput released_samples(const fs::path& folder, const SamplingSpec& spec) {
  if (generates_floats(spec)) return {folder / "samples.npz"};
  return {folder / "samples/", spec.classes > 0 && spec.annotations.mask_values.empty() ? "classes" : ""};
}

/// Removes the teacher from `generator`, with a warning, unless membership inference has cleared it. --with-teacher
/// (`is_requested`) keeps a teacher on which the `attack` is missing or inconclusive, but never one that it has
/// flagged.
void withhold_leaking_teacher(Generator& generator, const std::optional<MembershipAttack>& attack, bool is_requested,
                              const Frontend& frontend) {
  if (!generator.teacher()) return;
  const bool is_flagged = attack && attack->flagged();
  const bool is_unproven = !attack || attack->inconclusive();
  const bool may_leak = is_flagged || (is_unproven && !is_requested);
  if (!may_leak) return;
  frontend.print("agon: warning: the release has no {}, because the audit could not rule out that it leaks\n",
                 kTeacherFile);
  generator.set_teacher(nullptr);
}

/// Returns the Markdown that the model card of a release has about the audit's page and the samples.
std::string release_card_text(const SamplingSpec& spec, const AuditResult::Filtered& samples, bool withholds_teacher) {
  return fmt::format(
      R"(
[audit.html](audit.html) has the findings.{}

## Samples

`{}` holds {} of the audited samples; {} were left out because they lie close to a training image, which can also
happen by chance. New samples of the generator have not been searched for copies. `sha256sum --check SHA256SUMS`
verifies all files.
)",
      withholds_teacher ? " The teacher that labeled the samples was left out, because it may leak." : "",
      released_samples("", spec).path, format_count(samples.kept), format_count(samples.total - samples.kept));
}

/// Throws Error(kUsage) if writing a model into `folder` would replace a run, a release or, without `force`, files that
/// agon did not write.
void check_model_destination(const std::string& folder, bool force) {
  check_writable(folder + "/");
  if (!force) check_formats(folder);
  const fs::path card = Folder(folder) / "README.md";
  for (const char* file : {"config.toml", "generator.safetensors", "SHA256SUMS"})
    if (Folder(folder).has(file))
      fail(ErrorCode::kUsage, "{} holds a run or a release; choose another folder for the model", folder);
  if (force) return;
  const auto holds_earlier_export = [&] { return fs::exists(card) && read_text(card).starts_with(kCardStart); };
  for (const char* file : {"README.md", "config.json", "model.safetensors", kTeacherFile})
    if (Folder(folder).has(file) && !holds_earlier_export())
      fail(ErrorCode::kUsage, "{} has a {} that agon did not write; choose another folder, or pass --force", folder,
           file);
}

/// Returns the description of the data if `folder` is a model folder that has one, and "" otherwise.
std::string stored_description(const Folder& folder) {
  if (!folder.has("model.safetensors")) return "";
  const json description = stored_object(folder / "config.json").value("description", json());
  return description.is_string() ? description.get<std::string>() : "";
}

/// Audits a generator, and writes its release unless the verdict forbids that.
AuditResult write_audited_release(Generator& generator, AuditArguments arguments, const ModelFolderOptions& options,
                                  const fs::path& target, const AuditPageWriter& write_page, const Frontend& frontend) {
  DraftFolder draft(target);
  const SampleOutput output = released_samples(draft.path(), generator.spec());
  arguments.without_copies = output.path;
  arguments.layout = output.layout;
  arguments.out = draft.path() / "audit.html";
  AuditResult result = audit(arguments, frontend, &generator);
  add_sample_count_reasons(result.audit, stored_verdict(folder_holding(arguments.source), generator));
  if (!run_failure(arguments.source).is_null())
    result.audit.add_reason(Verdict::kReview,
                            "The check at the end of training found the generator or its teacher unusable.");
  const Audit& found = result.audit;
  const Verdict threshold = arguments.fail_on == "review" ? Verdict::kReview : Verdict::kFail;
  if (found.verdict >= threshold || result.filtered->kept == 0)
    fail(ErrorCode::kVerdict, "nothing was released, because the audit's verdict is {}: {} agon audit shows the images",
         name(found.verdict), found.reasons.empty() ? "All samples are copies." : found.reasons.front().text);

  const json record = verdict_record(generator, found);  // It records the audited teacher, also if that is withheld.
  const bool had_teacher = generator.teacher() != nullptr;
  withhold_federated_teacher(generator, options.with_teacher, frontend);
  withhold_leaking_teacher(generator, found.teacher_attack, options.with_teacher, frontend);
  const bool withholds_teacher = had_teacher && !generator.teacher();
  write_page(arguments, result);
  const bool failed_final_check = !run_failure(arguments.source).is_null();
  write_model(generator, draft.path(), options.description, record, failed_final_check,
              release_card_text(generator.spec(), *result.filtered, withholds_teacher), frontend);
  draft.commit();
  return result;
}

}  // namespace

json model_config(const SamplingSpec& spec) {
  const std::optional<Provenance> provenance = Provenance::parse(spec.provenance, "the generator");
  json config = {{"model_type", "agon"},
                 {"latent_dim", spec.latent},
                 {"sample_shape", {spec.sample.channels, spec.sample.height, spec.sample.width}},
                 {"class_names", names_of_classes(spec)},
                 {"attribute_names", spec.annotations.attribute_names()},
                 {"mask_values", spec.annotations.mask_values},
                 {"teacher", spec.has_teacher},
                 {"unfinished", spec.iterations_planned > 0},
                 {"pixels", parse_json(spec.pixels.to_json())},
                 {"provenance", provenance ? provenance->to_json() : json()}};
  return config;
}

void record_verdict(const std::string& source, const Generator& generator, const Audit& audit,
                    const Frontend& frontend) try {
  const Folder folder = folder_holding(source);
  const bool is_run_or_site_folder = folder.has("config.toml") || !read_site_note(folder.path()).empty();
  if (!is_run_or_site_folder) return;
  read_json_file(folder / kVerdictFile);  // Throws if the file has a newer format, so that it is not replaced.
  if (audit.verdict != Verdict::kFail && has_failed(folder, generator))
    return frontend.print("agon: warning: {}\n", earlier_failure_text(folder));
  // An audit of fewer samples replaces the record only with a worse verdict.
  const json earlier = audit.verdict == Verdict::kFail ? json() : stored_verdict(folder, generator);
  const std::string review_text = earlier_review_text(earlier, audit);
  const bool earlier_review_stands = !review_text.empty();
  if (audit.verdict == Verdict::kPass && earlier_review_stands) frontend.print("agon: warning: {}\n", review_text);
  const Verdict standing = earlier_review_stands ? Verdict::kReview : Verdict::kPass;
  const bool is_worse = audit.verdict > standing;
  if (is_worse || audit.samples.count() >= audited_samples(earlier))
    folder.write(kVerdictFile, json_text(with_format(FileKind::kVerdict, verdict_record(generator, audit))) + "\n");
} catch (const Error& error) {
  frontend.print("agon: warning: a model card will not have this verdict: {}\n", error.what());
}

void save_model(const std::string& source, const std::string& folder, const ModelFolderOptions& options,
                const Frontend& frontend) {
  const OutputCheck check(folder, [&] { check_model_destination(folder, frontend.force); });
  Generator generator = open_generator(open_device("cpu"), source, frontend);
  withhold_federated_teacher(generator, options.with_teacher, frontend);
  show_model_text(generator.spec(), frontend);
  const Folder origin = folder_holding(source);
  const json verdict = stored_verdict(origin, generator);
  const std::string earlier_description = stored_description(origin);
  const bool failed_final_check = !run_failure(source).is_null();
  write_model(generator, folder, options.description.empty() ? earlier_description : options.description, verdict,
              failed_final_check, /*contents=*/"", frontend);
  if (verdict.is_null() || verdict.at("verdict") != "pass")
    frontend.print("agon: warning: {}, and the model card says so\n",
                   verdict.is_null() ? "these weights have not been audited (agon audit)"
                                     : "the audit's verdict is " + verdict.at("verdict").get<std::string>());
}

ReleaseResult release(AuditArguments arguments, const std::string& folder, const ModelFolderOptions& options,
                      const AuditPageWriter& write_page, const Frontend& frontend) {
  check_writable(folder + "/");
  const fs::path target = (fs::weakly_canonical(fs::absolute(folder)) / "").parent_path();
  if (fs::exists(target) && !(fs::is_directory(target) && fs::is_empty(target)))
    fail(ErrorCode::kUsage, "{} exists already; a release needs a new or empty folder", folder);
  generator_file(arguments.source);  // Throws if there is none.
  check_arguments(arguments);
  arguments.no_images = true;
  Generator generator =
      open_generator(open_device(arguments.device, static_cast<int>(arguments.threads)), arguments.source, frontend);
  const SamplingSpec& spec = generator.spec();
  if (spec.condition_channels > 0)
    fail(ErrorCode::kUsage,
         "the samples of {} contain real masks or channels as their conditions, and cannot be released; agon export "
         "writes the model alone",
         arguments.source);
  if (const Folder origin = folder_holding(arguments.source); has_failed(origin, generator))
    fail(ErrorCode::kVerdict, "nothing was released, because {}", earlier_failure_text(origin));
  if (const json failure = run_failure(arguments.source); failure.is_string() && !frontend.force)
    fail(ErrorCode::kVerdict, "nothing was released, because {}. If its samples will do, pass --force",
         failure.get<std::string>());
  show_model_text(spec, frontend);
  AuditResult result = write_audited_release(generator, arguments, options, target, write_page, frontend);
  result.page = fs::path(folder) / "audit.html";
  result.filtered->path = released_samples(folder, spec).path;
  return {folder, result};
}

json ReleaseResult::to_json() const {
  json result = audit.to_json();
  result["release"] = {{"folder", folder}, {"samples", audit.filtered->kept}};
  return result;
}

}  // namespace agon::app
