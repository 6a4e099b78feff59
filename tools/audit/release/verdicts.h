// Keeps the results of all audits of a model, in verdict.json and in a model folder's config.json.
#pragma once

#include <map>
#include <nlohmann/json_fwd.hpp>
#include <optional>
#include <string>
#include <vector>

#include "tools/app/frontend.h"
#include "tools/audit/audit.h"

namespace agon::app {

/// Identifies a generator and a teacher by their weights_hash(). Each hash is "" if there is no such network.
struct ModelHashes {
  std::string generator = {};
  std::string teacher = {};

  /// Returns the hashes of `generator` and of its teacher.
  static ModelHashes of(const Generator& generator);
};

/// Lists the attacks of an audit on what agon shares.
enum class Attack {
  kCopies,      ///< the search for copies of training images
  kSamples,     ///< membership inference on the samples
  kMasks,       ///< membership inference on the masks that a generator draws itself
  kSoftLabels,  ///< membership inference on the soft labels and masks that a teacher gives
  kTeacher,     ///< membership inference on the teacher
};

/// Returns true if a success of `attack` is due to the teacher, and false if it is due to the generator.
inline bool is_on_teacher(Attack attack) { return attack == Attack::kSoftLabels || attack == Attack::kTeacher; }

/// Holds what is kept of one audit. Its JSON has no names or paths, so that it can be published.
struct AuditRecord {
  /// Lists the outcomes of an attack.
  enum class Outcome { kNoLeak, kInconclusive, kLeak };

  ModelHashes model;
  Verdict verdict = Verdict::kPass;
  int64_t samples = 0;
  std::vector<std::string> reasons = {};   ///< worst first
  std::map<Attack, Outcome> attacks = {};  ///< those that ran on the training data, or found a leak in other data
  std::string file = {};                   ///< the file that it was read from; not in the JSON

  /// Returns the record of an `audit` of `generator`.
  static AuditRecord of(const Generator& generator, const Audit& audit);
  /// Returns true if `attack` ran, and had this `outcome`.
  bool has(Attack attack, Outcome outcome) const { return attacks.contains(attack) && attacks.at(attack) == outcome; }
  /// Returns the JSON object.
  nlohmann::json to_json() const;
};

/// Returns the folder that is `source`, or that holds that generator, teacher or checkpoint.
std::string folder_of_model(const std::string& source);

/// Returns all audits that are recorded for the run, site or model that `source` belongs to, oldest first. They may be
/// of other weights. Throws Error(kData) if a record is damaged, because it may hold a leak.
std::vector<AuditRecord> stored_audits(const std::string& source);

/// Returns the one of `audits` whose verdict stands for `model`, if any is about it. A later audit replaces an earlier
/// one if it is worse, or if it has as many samples and as suitable data, and the earlier one has found no leak.
std::optional<AuditRecord> standing_audit(const std::vector<AuditRecord>& audits, const ModelHashes& model);

/// Returns a sentence if the verdict of `standing` overrules that of the later `audit`, and "" otherwise.
std::string overruling_text(const AuditRecord& standing, const Audit& audit);

/// Throws what record_verdict() would throw for `source`, so that a caller can stop before a long audit.
void check_can_record(const std::string& source);

/// Adds an audit of `generator` to the verdict.json of the run, site or model folder that holds `source`. For a file
/// outside such a folder, adds it to FILE.verdict.json. Throws Error(kUsage) if that file cannot be written, and
/// otherwise like stored_audits().
void record_verdict(const std::string& source, const Generator& generator, const Audit& audit,
                    const Frontend& frontend);

}  // namespace agon::app
