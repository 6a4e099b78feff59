#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>

namespace agon {

/// Describes a record of CIFAR's binary files: label bytes (the last one is used), then an RGB image [3, 32, 32].
struct CifarLayout {
  int64_t labels;   ///< label bytes in a record: 1 in CIFAR-10, 2 in CIFAR-100 (coarse, fine)
  int64_t classes;  ///< number of classes of the label that is used

  /// Returns the size of one record.
  int64_t record_bytes() const { return labels + 3 * 32 * 32; }
};

constexpr CifarLayout kCifar10Layout = {.labels = 1, .classes = 10};
constexpr CifarLayout kCifar100Layout = {.labels = 2, .classes = 100};

/// Validates the length and labels of one batch file and returns its number of records. Throws Error(kData), naming
/// `path`.
int64_t check_cifar_records(std::span<const std::byte> bytes, const CifarLayout& layout, const std::string& path);

}  // namespace agon
