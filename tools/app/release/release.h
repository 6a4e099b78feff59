// Writes the folders in which a generator is shared: a model in the Hugging Face layout, and a release.
#pragma once

#include <functional>
#include <string>

#include "tools/app/release/audit.h"

namespace agon::app {

/// Returns the contents of a model folder's config.json: the generator's inputs, outputs and provenance.
nlohmann::json model_config(const SamplingSpec& spec);

/// Records the verdict of an audit of `generator` in the run's or site's folder that holds `source`, for save_model().
/// Keeps an earlier "fail" of the same weights, and a verdict from more samples unless the new one is worse. Does
/// nothing if there is no such folder, and only warns if it cannot be written.
void record_verdict(const std::string& source, const Generator& generator, const Audit& audit,
                    const Frontend& frontend);

/// Says what goes into the folder of a model.
struct ModelFolderOptions {
  std::string description;    ///< What the training data are, for the card.
  bool with_teacher = false;  ///< Include a teacher that has seen several sites' data, or whose audit is inconclusive.
};

/// Writes the generator of `source` into `folder` as config.json, model.safetensors, its teacher and the model card
/// README.md. The card holds the description, the data's size and classes, and the latest verdict on these very
/// weights. Throws Error(kUsage) if `folder` is a run or holds another README.md, and Error(kData) for a bad source.
void save_model(const std::string& source, const std::string& folder, const ModelFolderOptions& options,
                const Frontend& frontend);

/// Writes the page of an audit.
using AuditPageWriter = std::function<void(const AuditArguments&, const AuditResult&)>;

/// Holds the result of release().
struct ReleaseResult {
  std::string folder;
  AuditResult audit;  ///< Its `filtered` samples are those in the folder.

  /// Returns the result as `agon release --json` prints it: that of the audit, and `release`.
  nlohmann::json to_json() const;
};

/// Audits the generator `arguments.source`, and creates `folder` atomically. The folder holds the files of
/// save_model(), the audited samples that are not copies, audit.html without images, and SHA256SUMS. It holds the
/// teacher only if membership inference finds no leak in it; see ModelFolderOptions.
/// The verdict is at best "review" if an earlier audit of more samples gave "review", or if no audit has checked
/// kMinAuditSamples samples.
/// Throws Error(kVerdict) if this or an earlier verdict is "fail", or if the verdict reaches `arguments.fail_on`.
/// Otherwise throws like save_model() and audit().
ReleaseResult release(AuditArguments arguments, const std::string& folder, const ModelFolderOptions& options,
                      const AuditPageWriter& write_page, const Frontend& frontend);

}  // namespace agon::app
