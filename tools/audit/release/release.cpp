#include "tools/audit/release/release.h"

#include <filesystem>
#include <nlohmann/json.hpp>
#include <set>

#include "algorithms/train/run_files.h"
#include "engine/io/files.h"
#include "engine/io/sha256.h"
#include "kernels/error.h"
#include "kernels/open_device.h"
#include "tools/app/outputs.h"
#include "tools/app/sources.h"
#include "tools/sample/sample.h"
#include "tools/sample/sample_output.h"

namespace agon::app {
namespace {

namespace fs = std::filesystem;
using nlohmann::json;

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
    clear();
  }
  ~DraftFolder() {
    std::error_code ignored;
    fs::remove_all(path_, ignored);
    fs::remove(path_.string() + ".lock", ignored);
  }
  const fs::path& path() const { return path_; }
  /// Removes all files.
  void clear() const {
    fs::remove_all(path_);
    make_folder(path_);
  }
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
  if (spec.is_float) return {folder / "samples.npz"};
  return {folder / "samples/", spec.classes > 0 && spec.annotations.mask_values.empty() ? "classes" : ""};
}

/// Audits samples of `generator`, and writes those that are not copies into the emptied `draft`.
AuditResult audit_into(const DraftFolder& draft, Generator& generator, AuditArguments& arguments,
                       const Frontend& frontend) {
  draft.clear();
  const SampleOutput output = released_samples(draft.path(), generator.spec());
  arguments.without_copies = output.path;
  arguments.layout = output.layout;
  arguments.out = draft.path() / "audit.html";
  return audit(arguments, frontend, &generator);
}

/// Adds the reasons for the verdict of a release that its own `audit` does not know. `standing` is the audit whose
/// verdict stands, which may be that one.
void add_release_reasons(Audit& audit, const AuditRecord& standing, bool failed_final_check) {
  if (const std::string text = overruling_text(standing, audit); !text.empty())
    audit.add_reason(standing.verdict, text);
  if (std::max(audit.samples.count(), standing.samples) < kMinAuditSamples)
    audit.add_reason(Verdict::kReview, fmt::format("An audit of so few samples can miss a leak of the generator. Raise "
                                                   "--samples to at least {}, or run agon audit on the run first.",
                                                   kMinAuditSamples));
  if (failed_final_check)
    audit.add_reason(Verdict::kReview, "The check at the end of training found the generator or its teacher unusable.");
}

/// Throws Error(kVerdict) if the verdict reaches --fail-on, or if no sample is left.
void check_release_verdict(const AuditResult& result, const std::string& fail_on) {
  const Audit& found = result.audit;
  if (!fail_on.empty() && found.verdict >= (fail_on == "review" ? Verdict::kReview : Verdict::kFail))
    fail(ErrorCode::kVerdict, "nothing was released, because the audit's verdict is {}: {} agon audit shows the images",
         name(found.verdict), found.reasons.front().text);
  if (result.filtered->kept == 0)
    fail(ErrorCode::kVerdict, "nothing was released, because all samples are copies; agon audit shows the images");
}

/// Audits a generator, and writes what decide_clearance() lets leave into `target`.
AuditResult write_audited_release(Generator& generator, AuditArguments arguments, const ModelFolderOptions& options,
                                  const fs::path& target, const AuditPageWriter& write_page, const Frontend& frontend) {
  SharingRequest request{arguments.source, ModelHashes::of(generator), options.flags,
                         SharingRequest::Occasion::kBeforeAudit, is_federated(generator.spec().provenance)};
  if (!decide_clearance(request).soft_labels) generator.set_teacher(nullptr);
  check_can_record(arguments.source);
  show_model_text(generator.spec(), frontend);

  request.occasion = SharingRequest::Occasion::kRelease;
  DraftFolder draft(target);
  AuditResult result = audit_into(draft, generator, arguments, frontend);
  Clearance clearance = decide_clearance(request);
  if (generator.teacher() && !clearance.soft_labels) {
    // The teacher has also chosen the samples and their classes, so removing the soft labels is not enough.
    frontend.print("agon: {}; auditing samples without the teacher\n", clearance.why_no_teacher);
    generator.set_teacher(nullptr);
    result = audit_into(draft, generator, arguments, frontend);
    clearance = decide_clearance(request);
  }
  const bool failed_final_check = !final_check_failure(arguments.source).empty();
  add_release_reasons(result.audit, *clearance.verdict, failed_final_check);
  check_release_verdict(result, arguments.fail_on);

  clearance.verdict = AuditRecord::of(generator, result.audit);  // The card is about the samples beside it.
  write_page(arguments, result);
  const CardContents contents{.description = options.description,
                              .failed_final_check = failed_final_check,
                              .samples_path = released_samples("", generator.spec()).path,
                              .samples = result.filtered->kept,
                              .copies = result.filtered->total - result.filtered->kept};
  write_model_folder(draft.path(), generator, clearance, contents, frontend);
  draft.commit();
  return result;
}

}  // namespace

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
      open_for_sharing(open_device(arguments.device, static_cast<int>(arguments.threads)), arguments.source, frontend);
  const SamplingSpec& spec = generator.spec();
  if (spec.condition_channels > 0)
    fail(ErrorCode::kUsage,
         "the samples of {} contain real masks or channels as their conditions, and cannot be released; agon export "
         "writes the model alone",
         arguments.source);
  if (const std::string failure = final_check_failure(arguments.source); !failure.empty() && !frontend.force)
    fail(ErrorCode::kVerdict, "nothing was released, because {}. If its samples will do, pass --force", failure);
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
