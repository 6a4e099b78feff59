#include "datasets/convert/decode/image_keys.h"

#include <algorithm>
#include <set>

namespace agon {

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

}  // namespace agon
