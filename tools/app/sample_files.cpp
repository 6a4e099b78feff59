#include "tools/app/sample_files.h"

#include <filesystem>
#include <fstream>

#include "algorithms/audit/membership_inference.h"
#include "algorithms/train/run_folder.h"
#include "datasets/arrays/npz.h"
#include "engine/io/files.h"
#include "engine/io/safetensors.h"
#include "engine/text.h"
#include "tools/app/sample/samples.h"

namespace agon::app {
namespace {

constexpr const char* kSiteNote = "/trained-on";  // one line for each worker: "IMAGES CHECKSUM"

}  // namespace

std::string stored_provenance(const std::string& source) try {
  const std::string path = holds_generator(source) ? generator_file(source) : source;
  if (std::filesystem::is_directory(path)) {
    if (!std::filesystem::exists(path + "/dataset.json")) return "";
    const nlohmann::json table = parse_json(read_text(path + "/dataset.json"));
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
  return file.metadata("kind").starts_with("agon checkpoint")
             ? file.metadata_json("description").at("trainer").value("provenance", "")
             : file.metadata("provenance");
} catch (const nlohmann::json::exception& error) {
  fail(ErrorCode::kData, "cannot read the provenance of {} ({}); restore the file", source, error.what());
}

bool claims_privacy(const std::string& provenance) {
  const std::optional<Provenance> parsed = Provenance::parse(provenance, "the generator");
  return parsed && !parsed->privacy.is_null();
}

std::string guarantee_text(const std::optional<Provenance>& provenance) {
  if (!provenance) return "Unknown: the samples do not record how they were made. Assume that there is none.";
  const nlohmann::json& claim = provenance->privacy;
  if (claim.is_null())
    return "None. The model was trained without differential privacy, so nothing limits what the samples can reveal "
           "about a person.";
  const PrivacyBound bound{claim.at("epsilon").get<double>(), claim.at("delta").get<double>()};
  const bool per_group = claim.at("unit") == "group";
  return fmt::format(
      "Whoever trained this model claims differential privacy, with epsilon {:.3g} and delta {:g} for each {}; agon "
      "cannot verify that. If it is true, a test for whether {} was used that wrongly says yes for 1% of the unused "
      "ones finds at most {:.1f}% of the used ones.{}",
      bound.epsilon, bound.delta, per_group ? "group (all images of a patient)" : "image",
      per_group ? "a group" : "an image", 100 * bound.tpr(),
      per_group ? "" : " A person with several images is protected less.");
}

void write_site_note(const std::string& folder, const Site& site) {
  std::string text;
  for (const Dataset& data : site.data)
    text += fmt::format("{} {}\n", data.count(), Provenance::Part::of(data).checksum);
  write_atomically(folder + kSiteNote, text);
}

std::vector<Provenance::Part> read_site_note(const std::string& folder) {
  std::vector<Provenance::Part> parts;
  std::ifstream file(folder + kSiteNote);
  for (Provenance::Part part; file >> part.images >> part.checksum;) parts.push_back(part);
  return parts;
}

}  // namespace agon::app
