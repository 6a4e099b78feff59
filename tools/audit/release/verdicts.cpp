#include "tools/audit/release/verdicts.h"

#include <unistd.h>

#include <algorithm>
#include <array>
#include <filesystem>
#include <nlohmann/json.hpp>

#include "algorithms/generator/teacher.h"
#include "algorithms/train/run_files.h"
#include "engine/io/folder.h"
#include "engine/io/untrusted_json.h"
#include "engine/text.h"
#include "tools/app/format.h"
#include "tools/app/sample_files.h"

namespace agon::app {
namespace {

namespace fs = std::filesystem;
using nlohmann::json;
using Outcome = AuditRecord::Outcome;

constexpr const char* kVerdictFile = "verdict.json";
constexpr std::array kVerdictNames = {"pass", "review", "fail"};
constexpr std::array kAttackNames = {"copies", "nearest_neighbor", "masks", "soft_labels", "teacher"};
constexpr std::array kOutcomeNames = {"no leak", "inconclusive", "leak"};
constexpr int64_t kMaxRecordItems = 1 << 16;

/// Returns the enumerator that `value` names. Throws InvalidState if it is none of `names`.
template <class Enum, size_t N>
Enum parse_enumerator(const UntrustedJson& value, const std::array<const char*, N>& names) {
  const auto found = std::ranges::find(names, value.text(kMaxRecordItems));
  if (found == names.end()) value.reject(format_list({names.begin(), names.end()}, "or"));
  return static_cast<Enum>(found - names.begin());
}

Attack attack_on_annotations(const ModelHashes& model) {
  return model.teacher.empty() ? Attack::kMasks : Attack::kSoftLabels;
}

/// Records copies as the cause of the verdict "fail", unless the attack on the samples explains it.
void attribute_failure(AuditRecord& record) {
  if (record.verdict == Verdict::kFail && !record.has(Attack::kSamples, Outcome::kLeak))
    record.attacks[Attack::kCopies] = Outcome::kLeak;
}

/// Adds the successful attacks to a record without the key "attacks", which states them only in its reasons.
void add_leaks_of_reasons(AuditRecord& record) {
  const std::array<std::pair<Attack, const char*>, 3> beginnings = {
      {{Attack::kSamples, "Somebody who has a real image and the samples can tell"},
       {attack_on_annotations(record.model), "An attack on the samples' soft labels or masks reveals"},
       {Attack::kTeacher, "An attack on the teacher reveals"}}};
  for (const std::string& reason : record.reasons)
    for (const auto& [attack, beginning] : beginnings)
      if (reason.starts_with(beginning)) record.attacks[attack] = Outcome::kLeak;
}

AuditRecord parse_record(const UntrustedJson& stored, const std::string& file) {
  AuditRecord record{.model = {stored.at("weights_hash").text(kMaxRecordItems)},
                     .verdict = parse_enumerator<Verdict>(stored.at("verdict"), kVerdictNames),
                     .samples = stored.contains("samples") ? stored.at("samples").count() : 0,
                     .file = file};
  if (stored.contains("teacher_hash") && !stored.at("teacher_hash").unchecked().is_null())
    record.model.teacher = stored.at("teacher_hash").text(kMaxRecordItems);
  for (const UntrustedJson& reason : stored.at("reasons").list(0, kMaxRecordItems))
    record.reasons.push_back(one_line(reason.text(kMaxRecordItems)));
  if (stored.contains("attacks")) {
    for (const auto& [attack, outcome] : stored.at("attacks").members())
      record.attacks[parse_enumerator<Attack>(UntrustedJson(attack, file), kAttackNames)] =
          parse_enumerator<Outcome>(outcome, kOutcomeNames);
  } else {
    add_leaks_of_reasons(record);
  }
  attribute_failure(record);
  return record;
}

/// Returns the list "audits" of the `contents` of `file`, and its `standing` record if the list lacks that.
std::vector<AuditRecord> parse_records(const json& contents, const json& standing, const std::string& file) try {
  std::vector<AuditRecord> records;
  if (const UntrustedJson stored(contents, file); stored.contains("audits"))
    for (const UntrustedJson& entry : stored.at("audits").list(0, kMaxRecordItems))
      records.push_back(parse_record(entry, file));
  if (standing.is_null()) return records;
  const AuditRecord record = parse_record(UntrustedJson(standing, file), file);
  if (std::ranges::count(records, record.to_json(), &AuditRecord::to_json) == 0) records.push_back(record);
  return records;
} catch (const InvalidState& error) {
  fail(ErrorCode::kData, "the audits in {} cannot be read ({}); restore that file, or remove it and run agon audit",
       file, error.what());
}

/// Returns the JSON object in `file`, or null if the file is missing. Throws Error(kData) if it holds anything else.
json read_record_file(const std::string& file) {
  if (!fs::exists(file)) return nullptr;
  const json contents = read_json_file(file);
  if (!contents.is_object())
    fail(ErrorCode::kData, "the audits in {} cannot be read; restore that file, or remove it and run agon audit", file);
  return contents;
}

std::vector<AuditRecord> read_verdict_file(const std::string& file) {
  const json contents = read_record_file(file);
  return contents.is_null() ? std::vector<AuditRecord>() : parse_records(contents, contents, file);
}

bool is_run_site_or_model(const Folder& folder) {
  return folder.has("config.toml") || folder.has("model.safetensors") || !read_site_note(folder.path()).empty();
}

/// Returns the file to which the audits of the `model` file are added.
fs::path verdict_file_of(const fs::path& model) {
  const Folder folder(folder_of_model(model));
  return folder / (is_run_site_or_model(folder) ? kVerdictFile : model.filename().string() + "." + kVerdictFile);
}

/// Returns the model file of `source`. A link to it is resolved, unless the link is a part of a run or a model.
fs::path located_model(const std::string& source) {
  const std::string file = generator_file(source);
  return is_run_site_or_model(Folder(folder_of_model(file))) ? fs::absolute(file) : fs::canonical(file);
}

bool has_generator_leak(const AuditRecord& record) {
  return std::ranges::any_of(
      record.attacks, [](const auto& entry) { return entry.second == Outcome::kLeak && !is_on_teacher(entry.first); });
}

/// Returns true if `record` has found a leak in the generator or the teacher of `model`.
bool has_leak_of(const AuditRecord& record, const ModelHashes& model) {
  const bool teacher_leaks =
      record.has(Attack::kSoftLabels, Outcome::kLeak) || record.has(Attack::kTeacher, Outcome::kLeak);
  return has_generator_leak(record) || (teacher_leaks && !model.teacher.empty());
}

bool is_about(const AuditRecord& record, const ModelHashes& model) {
  if (model.generator.empty()) return record.model.teacher == model.teacher;
  const bool covers_teacher = model.teacher.empty() || record.model.teacher == model.teacher;
  return record.model.generator == model.generator && (covers_teacher || has_generator_leak(record));
}

[[noreturn]] void fail_to_record(const fs::path& file, const std::string& cause) {
  fail(ErrorCode::kUsage,
       "the audit's verdict cannot be recorded in {} ({}), so agon export would not obey it; make that folder "
       "writable, or audit and share a copy of it",
       file.string(), cause);
}

}  // namespace

ModelHashes ModelHashes::of(const Generator& generator) {
  return {weights_hash(generator.weights()), generator.teacher() ? weights_hash(generator.teacher()->weights()) : ""};
}

AuditRecord AuditRecord::of(const Generator& generator, const Audit& audit) {
  AuditRecord record{ModelHashes::of(generator), audit.verdict, audit.samples.count()};
  for (const Audit::Reason& reason : audit.reasons) record.reasons.push_back(reason.text);
  constexpr std::array kOutcomeOfVerdict = {Outcome::kNoLeak, Outcome::kInconclusive, Outcome::kLeak};
  record.attacks[Attack::kCopies] = kOutcomeOfVerdict.at(static_cast<size_t>(audit.memorization_verdict));
  const auto add = [&](Attack attack, const std::optional<MembershipAttack>& result) {
    if (!result) return;
    const Outcome if_not_flagged = result->inconclusive() ? Outcome::kInconclusive : Outcome::kNoLeak;
    record.attacks[attack] = result->flagged() ? Outcome::kLeak : if_not_flagged;
  };
  add(Attack::kSamples, audit.sample_attack);
  add(attack_on_annotations(record.model), audit.soft_label_attack);
  add(Attack::kTeacher, audit.teacher_attack);
  if (!generator.spec().provenance.empty() && !audit.data.is_given_to_training)
    std::erase_if(record.attacks, [](const auto& entry) { return entry.second != Outcome::kLeak; });
  attribute_failure(record);
  return record;
}

json AuditRecord::to_json() const {
  json outcomes = json::object();
  for (const auto& [attack, outcome] : attacks)
    outcomes[kAttackNames.at(static_cast<size_t>(attack))] = kOutcomeNames.at(static_cast<size_t>(outcome));
  return {{"weights_hash", model.generator},
          {"teacher_hash", model.teacher.empty() ? json() : json(model.teacher)},
          {"verdict", name(verdict)},
          {"samples", samples},
          {"reasons", reasons},
          {"attacks", outcomes}};
}

std::string folder_of_model(const std::string& source) {
  const fs::path folder =
      fs::is_directory(source) ? fs::path(source) : fs::weakly_canonical(fs::absolute(source).parent_path());
  return folder.filename() == "checkpoints" ? folder.parent_path() : folder;
}

std::vector<AuditRecord> stored_audits(const std::string& source) {
  const fs::path model = located_model(source);
  const Folder folder(folder_of_model(model));
  std::vector<AuditRecord> audits;
  const auto add = [&](const std::vector<AuditRecord>& more) { audits.insert(audits.end(), more.begin(), more.end()); };
  // Beside a single file, these names may be those of another program's files.
  const auto is_of_kind = [&](const char* file, FileKind kind) {
    return read_format(read_json_file(folder / file), file).kind == kind;
  };
  if (folder.has("model.safetensors") || is_of_kind("config.json", FileKind::kModelConfig))
    if (const json config = read_record_file(folder / "config.json"); !config.is_null())
      add(parse_records(config, config.value("audit", json()), folder / "config.json"));
  if (!is_run_site_or_model(folder) && is_of_kind(kVerdictFile, FileKind::kVerdict))
    add(read_verdict_file(folder / kVerdictFile));
  add(read_verdict_file(verdict_file_of(model)));
  return audits;
}

std::optional<AuditRecord> standing_audit(const std::vector<AuditRecord>& audits, const ModelHashes& model) {
  const auto severity = [&](const AuditRecord& record) {
    return std::pair(record.verdict, has_leak_of(record, model));
  };
  std::optional<AuditRecord> standing;
  for (const AuditRecord& record : audits) {
    if (!is_about(record, model)) continue;
    if (!standing) standing = record;
    const bool is_as_thorough = record.samples >= standing->samples &&
                                record.attacks.contains(Attack::kCopies) >= standing->attacks.contains(Attack::kCopies);
    if ((is_as_thorough && !has_leak_of(*standing, model)) || severity(record) > severity(*standing)) standing = record;
  }
  return standing;
}

std::string overruling_text(const AuditRecord& standing, const Audit& audit) {
  if (standing.verdict <= audit.verdict) return "";
  return trimmed(fmt::format("An earlier audit of {} samples gave the verdict {}, and that verdict stands. {}",
                             format_count(standing.samples), name(standing.verdict),
                             standing.reasons.empty() ? "" : standing.reasons.front()));
}

void check_can_record(const std::string& source) {
  const fs::path file = verdict_file_of(located_model(source));
  read_verdict_file(file);
  if (access(file.parent_path().c_str(), W_OK | X_OK) != 0) fail_to_record(file, "the folder is read-only");
}

void record_verdict(const std::string& source, const Generator& generator, const Audit& audit,
                    const Frontend& frontend) {
  const fs::path file = verdict_file_of(located_model(source));
  const AuditRecord record = AuditRecord::of(generator, audit);
  try {
    AtomicFileGroup draft(file.parent_path());  // Its lock keeps concurrent audits from erasing each other.
    std::vector<AuditRecord> audits = read_verdict_file(file);
    std::erase_if(audits, [&](const AuditRecord& earlier) { return earlier.to_json() == record.to_json(); });
    audits.push_back(record);
    json contents = standing_audit(audits, record.model)->to_json();
    for (const AuditRecord& one : audits) contents["audits"].push_back(one.to_json());
    draft.write(file.filename(), json_text(with_format(FileKind::kVerdict, contents)) + "\n");
    draft.commit();
  } catch (const Error& error) {
    if (error.code() == ErrorCode::kData) throw;
    fail_to_record(file, fmt::format("it is {}; {}", name(audit.verdict), error.what()));
  }
  const std::string overruled = overruling_text(*standing_audit(stored_audits(source), record.model), audit);
  if (!overruled.empty()) frontend.print("agon: {}\n", overruled);
}

}  // namespace agon::app
