#include "datasets/convert/decode/image_keys.h"

#include <algorithm>
#include <mutex>
#include <set>

#include "datasets/convert/decode/image_pixels.h"
#include "datasets/image/image.h"

namespace agon {
namespace {

/// Returns the image_key() of a decoded `frame` of a file with this `header`. May take the frame's pixels.
uint64_t key_of_frame(const ImageHeader& header, Frame& frame) {
  if (header.is_high_depth) {
    const int64_t area = header.height * header.width;
    std::vector<float> planes(frame.values.size());  // [C, H, W], transposed from [H, W, C]
    for (int64_t i = 0; i < std::ssize(planes); ++i) planes[i] = frame.values[i % area * header.channels + i / area];
    return image_key(planes, header.channels);
  }
  Image image{header.height, header.width, header.channels, std::move(frame.pixels)};
  if (header.has_bands) return image_key(image.pixels, /*channels=*/1);  // Bands are hashed as they are stored.
  if (has_alpha(header)) flatten_alpha(image);
  std::vector<uint8_t> planes(image.pixels.size());
  write_planes(image, image.channels, planes.data());
  return image_key(planes, image.channels);
}

/// Returns a hash of the pixels of `file`.
uint64_t hash_pixels(ImageSet& set, const ImageFile& file) {
  const ImageHeader& header = file.header;
  if (is_reducible(header)) {  // Such a file may never be decoded in full, so hash its compressed pixels.
    const FileBytes contents = set.listing.read(file.entry->name);
    const auto pixels = contents.bytes.subspan(std::min(header.reducible_from, contents.bytes.size()));
    return checksum64(pixels.data(), pixels.size());
  }
  std::vector<uint64_t> keys;
  decode_or_fail(set, file, [&](int64_t, Frame& frame) { keys.push_back(key_of_frame(header, frame)); });
  // A single frame keeps its own key, so that an image is held out whether it comes from a file or from an array.
  return keys.size() == 1 ? keys.front() : checksum64(keys.data(), keys.size() * sizeof(uint64_t));
}

}  // namespace

void group_by_patient(ImageSet& set) {
  constexpr uint64_t kNoPatient = 0;
  const auto usable_patient_id = [&](const ImageFile& file) {
    const bool has_stated_group = set.listing.groups_are_given && file.entry->group_is_stated && file.entry->group != 0;
    return has_stated_group ? kNoPatient : file.header.patient;
  };
  std::set<uint64_t> patients;
  for (const ImageFile& file : set.files) patients.insert(usable_patient_id(file));
  patients.erase(kNoPatient);
  const bool ids_are_real = patients.size() > 1;

  size_t files_with_patient_id = 0;
  std::set<uint64_t> train_groups, test_groups;
  for (ImageFile& file : set.files) {
    const bool uses_patient_id = ids_are_real && usable_patient_id(file) != kNoPatient;
    file.key = uses_patient_id ? file.header.patient : file.entry->group;
    file.group_is_stated = uses_patient_id || file.entry->group_is_stated;
    (file.is_test ? test_groups : train_groups).insert(file.key);
    files_with_patient_id += uses_patient_id;
  }
  add_findings(set.findings, shared_group_warnings(train_groups, test_groups));
  const bool some_patient_has_several_files = patients.size() < files_with_patient_id;
  if (!has_test_files(set) && some_patient_has_several_files)
    set.findings.push_back({Finding::kLayout, "The images of a patient stay on one side of the held-out split."});
}

void hash_files(ImageSet& set) {
  std::call_once(set.hashed, [&] {
    for_each_file(set, "choosing the held-out images of", [&](ImageFile& file) {
      if (file.key == 0) file.key = hash_pixels(set, file);
    });
  });
}

}  // namespace agon
