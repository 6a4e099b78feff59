#include "tools/audit/release/model_folder.h"

#include <filesystem>
#include <nlohmann/json.hpp>

#include "algorithms/generator/teacher.h"
#include "algorithms/train/provenance.h"
#include "algorithms/train/run_files.h"
#include "engine/io/folder.h"
#include "engine/io/safetensors.h"
#include "engine/io/sha256.h"
#include "engine/text.h"
#include "kernels/open_device.h"
#include "tools/app/outputs.h"
#include "tools/app/sources.h"
#include "tools/sample/sample.h"

namespace agon::app {
namespace {

using nlohmann::json;

/// Returns the member `key` of the JSON object in a `file` of `folder`, or null.
json stored_member(const Folder& folder, const char* file, const char* key) {
  const json contents = read_json_file(folder / file);
  return contents.is_object() ? contents.value(key, json()) : json();
}

std::string card_checksum(const std::string& card) { return sha256_of(std::as_bytes(std::span(card))); }

/// Throws Error(kUsage) if `folder` has a file that agon did not write, or a card that differs both from the one that
/// its config.json records and from the new `card`.
void check_nothing_is_lost(const Folder& folder, const std::string& card) {
  if (stored_member(folder, "config.json", "kind") != name(FileKind::kModelConfig)) {
    for (const char* file : {"README.md", "config.json", "model.safetensors", kTeacherFile})
      if (folder.has(file))
        fail(ErrorCode::kUsage, "{} has a {} that agon did not write; choose another folder, or pass --force",
             folder.path(), file);
  }
  if (!folder.has("README.md")) return;
  const std::string existing = folder.read("README.md");
  const json recorded = stored_member(folder, "config.json", "card_sha256");
  if (existing != card && recorded != card_checksum(existing))
    fail(ErrorCode::kUsage,
         "{} {} edited; move it away and copy your changes into the new card, choose another folder, or pass --force "
         "to discard them",
         folder / "README.md", recorded.is_null() ? "may have been" : "has been");
}

/// Returns the description of the data if `source` belongs to a model folder that has one, and "" otherwise.
std::string stored_description(const std::string& source) {
  const Folder folder(folder_of_model(source));
  const json description =
      folder.has("model.safetensors") ? stored_member(folder, "config.json", "description") : json();
  return description.is_string() ? description.get<std::string>() : "";
}

}  // namespace

Generator open_for_sharing(std::shared_ptr<Device> device, const std::string& source, const Frontend& frontend) {
  const std::string file = generator_file(source);
  const bool lacks_teacher =
      !SafetensorsFile::open(file).metadata("teacher").empty() && !Folder::holding(file).has(kTeacherFile);
  if (lacks_teacher)
    frontend.print("agon: there is no {} beside {}, so the model has no teacher\n", kTeacherFile, file);
  Generator generator = open_generator(std::move(device), source, frontend, /*mean=*/false, !lacks_teacher);
  generator.round_attribute_statistics();
  return generator;
}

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

std::string final_check_failure(const std::string& source) {
  const Folder folder(folder_of_model(source));
  if (stored_member(folder, "config.json", "failed_final_check") == true)
    return "the check at the end of its training found the generator or its teacher unusable";
  const json collapse = stored_member(folder, "summary.json", "collapse");
  return collapse.is_string() ? collapse.get<std::string>() : "";
}

void write_model_folder(const std::string& folder, Generator& generator, const Clearance& clearance,
                        const CardContents& contents, const Frontend& frontend) {
  if (!clearance.why_no_teacher.empty()) generator.set_teacher(nullptr);
  const SamplingSpec& spec = generator.spec();
  const std::string card = model_card(spec, clearance, contents);
  json config = model_config(spec);
  config.update({{"description", utf8_text(contents.description)},
                 {"audit", clearance.verdict ? clearance.verdict->to_json() : json()},
                 {"audits", json::array()},
                 {"allowed_leaks", clearance.allowed_leaks},
                 {"failed_final_check", contents.failed_final_check},
                 {"card_sha256", card_checksum(card)}});
  for (const AuditRecord& audit : clearance.audits) config["audits"].push_back(audit.to_json());

  AtomicFileGroup draft(folder);
  if (!frontend.force) check_nothing_is_lost(Folder(folder), card);
  generator.save(draft.path("model.safetensors"));
  if (generator.teacher()) generator.teacher()->save(draft.path(kTeacherFile), spec.provenance);
  draft.write("config.json", json_text(with_format(FileKind::kModelConfig, config), 2) + "\n");
  draft.write("README.md", card);
  draft.commit();
  if (!generator.teacher()) Folder(folder).remove(kTeacherFile);

  if (!clearance.why_no_teacher.empty())
    frontend.print("agon: {} is left out, because {}\n", kTeacherFile, clearance.why_no_teacher);
  if (generator.teacher() && is_federated(spec.provenance))
    frontend.print("agon: warning: {}\n", kFederatedTeacherWarning);
  warn_of_verdict(clearance, frontend);
}

void save_model(const std::string& source, const std::string& folder, const ModelFolderOptions& options,
                const Frontend& frontend) {
  check_writable(folder + "/");
  const OutputCheck check(folder, [&] {
    if (!frontend.force) check_formats(folder);
    for (const char* file : {"config.toml", "generator.safetensors", "SHA256SUMS"})
      if (Folder(folder).has(file))
        fail(ErrorCode::kUsage, "{} holds a run or a release; choose another folder for the model", folder);
  });
  Generator generator = open_for_sharing(open_device("cpu"), source, frontend);
  const Clearance clearance =
      decide_clearance({source, ModelHashes::of(generator), options.flags, SharingRequest::Occasion::kExport,
                        is_federated(generator.spec().provenance)});
  show_model_text(generator.spec(), frontend);
  write_model_folder(folder, generator, clearance,
                     {.description = options.description.empty() ? stored_description(source) : options.description,
                      .failed_final_check = !final_check_failure(source).empty()},
                     frontend);
  if (!clearance.verdict)
    frontend.print("agon: warning: these weights have not been audited (agon audit), and the model card says so\n");
}

}  // namespace agon::app
