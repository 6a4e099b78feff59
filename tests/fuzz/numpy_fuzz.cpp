// libFuzzer target: any bytes as an .npy or .npz file, read as a dataset.
#include <cstddef>
#include <cstdint>

#include "datasets/convert/decode/arrays/arrays.h"
#include "datasets/io/npz.h"
#include "kernels/error.h"

extern "C" int LLVMFuzzerTestOneInput(const uint8_t* data, size_t size) {
  const agon::FileBytes file{{reinterpret_cast<const std::byte*>(data), size}};
  try {
    const auto arrays = size > 0 && data[0] == 'P' ? agon::parse_npz(file, "fuzzed.npz")
                                                   : std::vector{agon::parse_npy(file, "x", "fuzzed.npy")};
    const agon::RawSplit split = agon::read_arrays(arrays, "fuzzed", {}).train;
    std::vector<uint8_t> sample(split.image_bytes());
    split.image(split.count - 1, sample.data());
  } catch (const agon::Error&) {
  }
  return 0;
}
