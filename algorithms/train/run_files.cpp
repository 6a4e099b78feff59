#include "algorithms/train/run_files.h"

#include <filesystem>
#include <nlohmann/json.hpp>

#include "algorithms/generator/generator.h"
#include "engine/checkpoint/checkpoint_files.h"
#include "engine/config/toml.h"
#include "engine/io/folder.h"
#include "engine/io/formats.h"
#include "engine/io/safetensors.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {

namespace fs = std::filesystem;

std::string fallback_generator(const std::string& path) {
  const Folder run(path);
  if (!run.has(kBestGeneratorFile)) return "";
  const std::string best = run / kBestGeneratorFile;
  if (run.has("failure.txt")) return run.has(kDivergedFile) ? best : "";
  const nlohmann::json summary = read_json_file(run / "summary.json");
  if (!summary.contains("/best/iteration"_json_pointer)) return "";
  // Fall back only if the final generator has collapsed or diverged, and the best one is from an earlier iteration.
  if (summary.value("has_degraded", nlohmann::json()) != true) return "";
  return summary["best"]["iteration"] < summary.value("iterations", nlohmann::json()) ? best : "";
}

void check_formats(const std::string& folder) {
  std::vector<fs::path> files;
  for (const char* name : {"config.toml", "reading.toml", "config.json", kStatusFile, "summary.json",
                           "generator.safetensors", "model.safetensors", kBestGeneratorFile, kTeacherFile})
    files.push_back(Folder(folder) / name);
  std::error_code ignored;
  for (const std::string& file : Folder(checkpoint_folder(folder)).list("")) files.push_back(file);
  // Opening a file throws RefusedFile if this build must not replace it. The contents are not needed.
  for (const fs::path& file : files) try {
      if (!fs::is_regular_file(file, ignored)) continue;
      if (file.extension() == ".toml") parse_toml(read_text(file), file);
      if (file.extension() == ".json") read_json_file(file);
      if (file.extension() == ".safetensors") SafetensorsFile::open(file);
    } catch (const RefusedFile&) {
      throw;
    } catch (const Error&) {  // A damaged file may be replaced.
    }
}

std::string generator_file(const std::string& path) {
  finish_replacing(path);
  if (!fs::exists(path)) fail(ErrorCode::kData, "there is no run folder or generator file {}", path);
  if (!fs::is_directory(path)) return path;
  if (std::string best = fallback_generator(path); !best.empty()) return best;
  for (const char* name : {"generator.safetensors", "model.safetensors"})  // of a run, and of a model folder
    if (Folder(path).has(name)) return Folder(path) / name;
  // A Program names its model files itself, so look for the only one.
  std::vector<std::string> models;
  for (const std::string& file : Folder(path).list(".safetensors"))
    if (const FileKind kind = SafetensorsFile::open(file).kind();
        (kind == FileKind::kGenerator || kind == FileKind::kModel) && !file.ends_with(kBestGeneratorFile))
      models.push_back(file);
  if (models.size() == 1) return models.front();
  if (!models.empty())
    fail(ErrorCode::kUsage,
         "{} holds several models; pass one of them: {:.1000}. If they make up one generator, list them in the "
         "program's generator_models(), and train again",
         path, format_list(models, "or"));
  fail(ErrorCode::kData,
       "{} holds no generator.safetensors; a run writes it at its first checkpoint, and a loop of one's own with "
       "Model::save()",
       path);
}

std::string snapshot_of(const std::string& checkpoint) {
  const std::string name = fs::path(checkpoint).filename();
  return Folder::holding(checkpoint) / ("generator" + name.substr(std::min(name.find('-'), name.size())));
}

std::string model_file(const std::string& path) {
  std::string file = generator_file(path);
  if (!fs::path(file).filename().string().starts_with("iteration-") || !SafetensorsFile::open(file).is_checkpoint())
    return file;
  std::string snapshot = snapshot_of(file);
  return fs::exists(snapshot) && SafetensorsFile::open(snapshot).metadata("teacher").empty() ? snapshot : file;
}

}  // namespace agon
