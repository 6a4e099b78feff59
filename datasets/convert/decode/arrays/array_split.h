#pragma once

#include <memory>

#include "datasets/convert/decode/arrays/sample_reader.h"
#include "datasets/io/named_array.h"
#include "datasets/raw_split.h"

namespace agon {

/// Holds one split while it is being read.
struct ArraySplit {
  const NamedArray* samples = nullptr;
  const NamedArray* labels = nullptr;
  std::shared_ptr<const SampleReader> reader;
  RawSplit raw;
};

}  // namespace agon
