#include "datasets/convert/import_steps.h"

#include "engine/parts.h"

namespace agon {

const ImportSteps*& import_steps() {
  static const ImportSteps* steps = nullptr;
  return steps;
}

const ImportSteps& require_import(const std::string& task) {
  if (!import_steps()) fail_without_part(Part::kImport, task);
  return *import_steps();
}

}  // namespace agon
