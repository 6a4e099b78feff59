#include "tools/app/sample_files.h"

#include <filesystem>
#include <fstream>

#include "algorithms/train/run_files.h"
#include "algorithms/train/run_folder.h"
#include "datasets/io/npz.h"
#include "engine/io/files.h"
#include "engine/io/folder.h"
#include "engine/io/safetensors.h"
#include "engine/text.h"
#include "tools/app/format.h"
#include "tools/app/samples.h"

namespace agon::app {
namespace {

constexpr const char* kSiteNote = "trained-on";  // one line for each worker: "IMAGES CHECKSUM"

}  // namespace

std::string stored_provenance(const std::string& source) try {
  const std::string path = holds_generator(source) ? generator_file(source) : source;
  if (std::filesystem::is_directory(path)) {
    if (!Folder(path).has("dataset.json")) return "";
    const nlohmann::json table = parse_json(Folder(path).read("dataset.json"));
    return table.is_object() ? table.value("provenance", "") : "";
  }
  if (path.ends_with(".npz")) {
    const auto file = std::make_shared<const MappedFile>(path);
    for (const NamedArray& array : parse_npz({file->bytes(), file}, path))
      if (array.name == "provenance" && array.type.is_string() && array.size() == 1)
        return ArrayElements(array, path).string(0);
    return "";
  }
  if (!path.ends_with(".safetensors")) return "";
  const SafetensorsFile file = SafetensorsFile::open(path);
  return file.is_checkpoint() ? file.metadata_json("description").at("trainer").value("provenance", "")
                              : file.metadata("provenance");
} catch (const nlohmann::json::exception& error) {
  fail(ErrorCode::kData, "cannot read the provenance of {} ({}); restore the file", source, error.what());
}

void write_site_note(const std::string& folder, const Site& site) {
  std::string text;
  for (const Dataset& data : site.data)
    text += fmt::format("{} {}\n", data.count(), Provenance::Part::of(data).checksum);
  Folder(folder).write(kSiteNote, text);
}

std::vector<Provenance::Part> read_site_note(const std::string& folder) {
  std::vector<Provenance::Part> parts;
  std::ifstream file(Folder(folder) / kSiteNote);
  for (Provenance::Part part; file >> part.images >> part.checksum;) parts.push_back(part);
  return parts;
}

std::string run_folder_of(const std::string& source) {
  std::filesystem::path folder = source;
  if (!std::filesystem::is_directory(source)) {
    if (!std::filesystem::is_regular_file(source) || !holds_generator(source)) return "";
    folder = std::filesystem::absolute(source).parent_path();
    if (folder.filename() == "checkpoints") folder = folder.parent_path();
  }
  // A site's folder has the run's settings too, but they describe the server's data.
  return Folder(folder).has("config.toml") && read_site_note(folder).empty() ? folder.string() : "";
}

}  // namespace agon::app
