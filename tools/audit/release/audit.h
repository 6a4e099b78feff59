// Measures whether samples are useful, and what they reveal about the training images.
#pragma once

#include "algorithms/train/provenance.h"
#include "tools/app/frontend.h"
#include "tools/audit/audit.h"

namespace agon::app {

/// Holds the arguments of audit().
struct AuditArguments {
  std::string source;                ///< Run folder, checkpoint, generator file, or samples.
  std::string data;                  ///< Training data; by default those of the run.
  std::string unseen;                ///< Real images that were never trained on; by default the test split.
  std::vector<std::string> reading;  ///< key=value, for read_keys(); overrides how the run read its data.
  std::string out;                   ///< Path of the page; by default audit.html, in the run folder if there is one.
  bool no_images = false;            ///< Leave images, paths and names out of the page.
  std::string without_copies;        ///< Output path for the samples that are not copies; set by release().
  std::string layout;                ///< Folder layout of `without_copies`; see SampleOutput.
  std::string fail_on;               ///< "review", "fail" or empty; see check_verdict().
  std::string extractor;             ///< A pretrained model, or "none"; by default default_extractor().
  std::optional<int64_t> samples;    ///< See AuditOptions.
  int64_t steps = UtilityOptions().steps;
  int64_t max_workers = UtilityOptions().max_workers;
  uint64_t seed = 1;
  std::string device = "auto";
  int64_t threads = 0;  ///< 0: all cores.
};

/// Holds the result of audit().
struct AuditResult {
  /// Describes the samples that remain after copies of training images are removed: `kept` of `total`, written to
  /// `path`. Nothing is written if none is kept.
  struct Filtered {
    std::string path;
    int64_t kept, total;
  };
  Audit audit;
  std::optional<Provenance> provenance;
  std::string data;  ///< Path or name of the training images.
  std::string page;  ///< Writable path for the page, which the front end renders.
  std::optional<Filtered> filtered;

  /// Returns the result as `agon audit --json` prints it.
  nlohmann::json to_json() const;
};

/// Throws Error(kUsage) if a number or `fail_on` is invalid. Opens no file.
void check_arguments(const AuditArguments& arguments);

/// Audits `source`, or its `generator` if the caller has opened that. Throws Error(kUsage) for bad arguments, and
/// Error(kData) for bad or missing data.
AuditResult audit(const AuditArguments& arguments, const Frontend& frontend, Generator* generator = nullptr);

/// Throws Error(kVerdict) if the verdict is AuditArguments::fail_on or worse.
void check_verdict(const AuditArguments& arguments, const AuditResult& result);

}  // namespace agon::app
