#include "tools/audit/release/clearance.h"

#include <algorithm>
#include <array>

#include "engine/text.h"
#include "tools/app/format.h"

namespace agon::app {
namespace {

using Occasion = SharingRequest::Occasion;

/// Describes a successful attack that holds for the requested model.
struct Leak {
  Attack attack;
  const AuditRecord* audit;
  bool is_inherited;  ///< It was found in other weights of the run.

  std::string text() const {
    constexpr std::array kTexts = {
        "the samples copy training images", "an attack on the samples reveals who was in the training data",
        "an attack on the samples' masks reveals who was in the training data",
        "an attack on the teacher's soft labels or masks reveals who was in the training data",
        "an attack on the teacher reveals who was in the training data"};
    return fmt::format("{}{}", kTexts.at(static_cast<size_t>(attack)),
                       is_inherited ? ", as found for other weights of this run" : "");
  }
};

const std::string& hash_of_target(const ModelHashes& model, Attack attack) {
  return is_on_teacher(attack) ? model.teacher : model.generator;
}

/// Returns the number of samples with which an audit of other weights sets aside a leak that `audit` has found.
int64_t samples_to_clear(const AuditRecord& audit) { return std::min(audit.samples, kMinAuditSamples); }

/// Returns the leak that `attack` has found in the requested model or, if it was not tried on that, in other weights.
std::optional<Leak> find_leak(const std::vector<AuditRecord>& audits, const SharingRequest& request, Attack attack) {
  const std::string& hash = hash_of_target(request.model, attack);
  if (hash.empty()) return std::nullopt;
  std::optional<Leak> inherited;
  for (const AuditRecord& audit : audits) {
    if (!audit.has(attack, AuditRecord::Outcome::kLeak)) continue;
    if (hash_of_target(audit.model, attack) == hash) return Leak{attack, &audit, /*is_inherited=*/false};
    const bool was_tried = std::ranges::any_of(audits, [&](const AuditRecord& own) {
      return hash_of_target(own.model, attack) == hash && own.attacks.contains(attack) &&
             own.samples >= samples_to_clear(audit);
    });
    if (!was_tried && request.occasion != Occasion::kBeforeAudit) inherited = {attack, &audit, /*is_inherited=*/true};
  }
  return inherited;
}

[[noreturn]] void refuse_leak(const Leak& leak) {
  const AuditRecord& audit = *leak.audit;
  constexpr const char* kOverride = "pass --allow-leaks, which the model will record";
  if (leak.is_inherited)
    fail(ErrorCode::kVerdict,
         "nothing was written, because {}. Run agon audit on these weights, with the training data and at least {} "
         "samples, or {}",
         leak.text(), format_count(samples_to_clear(audit)), kOverride);
  fail(ErrorCode::kVerdict,
       "nothing was written, because the audit's verdict is {}: {}, and that verdict stands for these weights. Train "
       "on more images or for fewer steps, or {}. If that audit was given the wrong data, remove {} and audit again",
       name(audit.verdict), leak.text(), kOverride, audit.file);
}

/// Returns a clause that says why a teacher without a known leak must stay, or "".
std::string doubt_about_teacher(const std::vector<AuditRecord>& audits, const SharingRequest& request) {
  // Naming a teacher's file asks for it as explicitly as the flag does.
  if (request.flags.with_teacher || request.model.generator.empty()) return "";
  if (request.is_federated) return "it has seen the images of several sites; if all of them agree, pass --with-teacher";
  const bool is_cleared = std::ranges::any_of(audits, [&](const AuditRecord& audit) {
    return audit.model.teacher == request.model.teacher && audit.has(Attack::kTeacher, AuditRecord::Outcome::kNoLeak);
  });
  const bool is_accused = std::ranges::any_of(audits, [&](const AuditRecord& audit) {
    return audit.model.teacher == request.model.teacher && audit.has(Attack::kTeacher, AuditRecord::Outcome::kLeak);
  });
  // A leak has been weighed against --allow-leaks already.
  if (request.occasion != Occasion::kRelease || is_cleared || is_accused) return "";
  return "the audit could not rule out that it leaks; --with-teacher includes it";
}

}  // namespace

Clearance decide_clearance(const SharingRequest& request) {
  Clearance clearance{.audits = stored_audits(request.source)};
  if (!request.model.teacher.empty()) clearance.why_no_teacher = doubt_about_teacher(clearance.audits, request);
  const bool teacher_is_doubted = !clearance.why_no_teacher.empty();
  for (const Attack attack :
       {Attack::kCopies, Attack::kSamples, Attack::kMasks, Attack::kSoftLabels, Attack::kTeacher}) {
    const std::optional<Leak> leak = find_leak(clearance.audits, request, attack);
    if (!leak) continue;
    if (request.flags.allow_leaks) {
      const bool samples_carry_it = attack == Attack::kSoftLabels && request.occasion != Occasion::kExport;
      if (!is_on_teacher(attack) || !teacher_is_doubted || samples_carry_it)
        clearance.allowed_leaks.push_back(leak->text());
      continue;
    }
    if (!is_on_teacher(attack) || request.model.generator.empty()) refuse_leak(*leak);
    clearance.why_no_teacher = leak->text();
    if (attack == Attack::kSoftLabels) clearance.soft_labels = false;
  }
  const bool teacher_leaves = clearance.why_no_teacher.empty();
  clearance.verdict =
      standing_audit(clearance.audits, {request.model.generator, teacher_leaves ? request.model.teacher : ""});
  return clearance;
}

void warn_of_verdict(const Clearance& clearance, const Frontend& frontend) {
  for (const std::string& leak : clearance.allowed_leaks)
    frontend.print("agon: warning: {}; --allow-leaks lets that out\n", leak);
  if (clearance.allowed_leaks.empty() && clearance.verdict && clearance.verdict->verdict == Verdict::kReview)
    frontend.print("agon: warning: the audit's verdict is review, and the model records its reasons\n");
}

}  // namespace agon::app
