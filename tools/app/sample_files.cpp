#include "tools/app/sample_files.h"

#include <filesystem>
#include <fstream>

#include "algorithms/audit/membership_inference.h"
#include "algorithms/train/run_folder.h"
#include "datasets/arrays/npz.h"
#include "engine/io/files.h"
#include "engine/io/safetensors.h"
#include "engine/text.h"
#include "tools/app/samples.h"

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

std::string guarantee_text(const std::optional<Provenance>& provenance) {
  if (!provenance) return "Unknown: the samples do not record how they were made. Assume that there is none.";
  const nlohmann::json& spent = provenance->overall.is_null() ? provenance->spent : provenance->overall;
  if (spent.is_null())
    return "None. The model was trained without differential privacy, so nothing limits what the samples can reveal "
           "about a person.";
  const PrivacyBound bound{spent.at("epsilon").get<double>(), spent.at("delta").get<double>()};
  const std::string unit = printable(spent.at("unit").get<std::string>());
  std::string numbers = fmt::format("epsilon {:.3g} and delta {:g} for each {}", bound.epsilon, bound.delta,
                                    unit == "group" ? "group (all images of a patient)" : unit);
  if (const nlohmann::json replace = spent.value("epsilon_replace", nlohmann::json()); replace.is_number())
    numbers += fmt::format(" (epsilon {:.3g} if it is replaced, not removed)", replace.get<double>());
  if (provenance->overall.is_null())
    return fmt::format(
        "None for the model as a whole. Its fine-tuning had differential privacy with {}. That does not cover the "
        "images on which its initial weights were trained.",
        numbers);
  return fmt::format(
      "The model records that it was trained with differential privacy, with {}. A test for whether {} was used, if "
      "it wrongly says yes for 1% of the unused ones, then finds at most {:.1f}% of the used ones.{}",
      numbers, unit == "image" ? "an image" : "a group", 100 * bound.tpr(),
      unit == "image" ? " A person with several images is protected less." : "");
}

void write_site_note(const std::string& folder, const Site& site) {
  std::string text;
  for (const Dataset& data : site.data)
    text +=
        fmt::format("{} {} {}\n", data.count(), Provenance::Part::of(data).checksum, data.annotations().group_count());
  write_atomically(folder + kSiteNote, text);
}

std::vector<Provenance::Part> read_site_note(const std::string& folder) {
  std::vector<Provenance::Part> parts;
  std::ifstream file(folder + kSiteNote);
  for (Provenance::Part part; file >> part.images >> part.checksum >> part.groups;) parts.push_back(part);
  return parts;
}

}  // namespace agon::app
