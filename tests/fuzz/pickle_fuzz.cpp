// libFuzzer target: any bytes as a pickle, whose arrays are read as a dataset.
#include <cstddef>
#include <cstdint>

#include "datasets/convert/decode/arrays/arrays.h"
#include "datasets/convert/decode/pickle.h"
#include "kernels/error.h"

extern "C" int LLVMFuzzerTestOneInput(const uint8_t* data, size_t size) {
  try {
    const auto arrays = agon::parse_pickle({{reinterpret_cast<const std::byte*>(data), size}}, "fuzzed");
    const agon::RawSplit split = agon::read_arrays(arrays, "fuzzed", {}).train;
    std::vector<uint8_t> sample(split.image_bytes());
    split.image(split.count - 1, sample.data());
  } catch (const agon::Error&) {
  }
  return 0;
}
