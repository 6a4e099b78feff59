// Gives each image file the key that decides whether it is held out.
#pragma once

#include "datasets/convert/decode/image_set.h"

namespace agon {

/// Sets ImageFile::key to the file's group, so that a patient's images stay in one split. A group that the user has
/// stated comes first, then the PatientID in the header, then a guess from the path. If all headers have the same
/// PatientID, it is a placeholder and is ignored.
void group_by_patient(ImageSet& set);

}  // namespace agon
