// Writes a model folder, in the layout of the Hugging Face Hub.
#pragma once

#include <memory>
#include <nlohmann/json_fwd.hpp>
#include <string>

#include "tools/audit/release/model_card.h"

namespace agon::app {

/// Says what goes into the folder of a model.
struct ModelFolderOptions {
  std::string description;  ///< What the training data are, for the card.
  SharingFlags flags = {};
};

/// Opens the generator of `source` to share it: with rounded_statistics() of its attributes, and without its teacher if
/// that file is missing. Throws like open_generator().
Generator open_for_sharing(std::shared_ptr<Device> device, const std::string& source, const Frontend& frontend);

/// Returns the contents of a model folder's config.json: the generator's inputs, outputs and provenance.
nlohmann::json model_config(const SamplingSpec& spec);

/// Returns why the run of `source` has failed its final check, or "". A model folder only records that it has.
std::string final_check_failure(const std::string& source);

/// Atomically writes model.safetensors, config.json, the model card README.md and, if `clearance` allows it, the
/// teacher; otherwise removes that from `generator`. Without Frontend::force, throws Error(kUsage) if that would
/// replace an edited card, or a file that agon did not write.
void write_model_folder(const std::string& folder, Generator& generator, const Clearance& clearance,
                        const CardContents& contents, const Frontend& frontend);

/// Writes the generator of `source` with write_model_folder(). Throws Error(kUsage) if `folder` holds a run or a
/// release, Error(kData) for a bad source, and otherwise like decide_clearance() and write_model_folder().
void save_model(const std::string& source, const std::string& folder, const ModelFolderOptions& options,
                const Frontend& frontend);

}  // namespace agon::app
