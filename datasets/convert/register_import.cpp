// Registers the steps of reading that the core leaves to this part.
#include "datasets/convert/codecs/imported.h"
#include "datasets/convert/decode/masks/coco.h"
#include "datasets/convert/decode/masks/mask_decoder.h"
#include "datasets/convert/decode/masks/paired_files.h"
#include "datasets/convert/formats/array_files.h"
#include "datasets/convert/import_steps.h"
#include "datasets/convert/list/label_tables.h"

namespace agon {
namespace {

constexpr ImportSteps kImportSteps{.read_array_files = read_array_files,
                                   .read_label_tables = read_label_tables,
                                   .pair_coco_masks = pair_coco_masks,
                                   .read_paired_files = read_paired_files,
                                   .split_off_masks = split_off_masks,
                                   .open_imported_codec = open_imported_codec};
const ImportSteps* const kRegisteredSteps = import_steps() = &kImportSteps;

}  // namespace
}  // namespace agon
