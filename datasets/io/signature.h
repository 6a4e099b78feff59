#pragma once

// Recognizes the files that agon wrote by their contents, so that they are still known after a copy or a move.

#include <cstddef>
#include <span>
#include <string>
#include <string_view>
#include <vector>

namespace agon {

/// Holds the number of bytes at each end of a file in which signatures are sought.
constexpr size_t kSignatureBytes = 4096;

/// Marks the NumPy arrays that agon writes. The format has no metadata, so the header ends in this unusual spacing.
constexpr std::string_view kNpySignature = ",),     }";

/// Names the array [count, classes] in a folder of samples that has too many soft labels for its dataset.json.
constexpr const char* kSoftLabelsFile = "soft_labels.npy";
/// Lists the files that a folder of samples may have beside its images.
constexpr const char* kSampleTables[] = {"dataset.json", "attributes.csv", kSoftLabelsFile};

/// Returns true if `signature` is near the start or the end of `file`. Searches the decompressed start of gzip data.
bool has_signature(std::span<const std::byte> file, std::string_view signature);

/// Returns true if `text`, the contents of a dataset.json, describes a folder of `agon sample`.
bool describes_samples(std::span<const std::byte> text);

/// Returns true if `path` is a file or folder of generated samples. Returns false if it cannot be read, but throws
/// RefusedFile for a file of a newer build.
bool is_generated(const std::string& path);

/// Removes generated samples from the `paths` that make up a dataset, with a warning, unless all are generated.
void erase_generated(std::vector<std::string>& paths);

/// Throws Error(kData) if the real dataset `path` would be mixed with generated samples in `part`, a file that is read
/// along with it because of its name, such as x_test.npy with x_train.npy.
void check_not_generated(const std::string& part, const std::string& path);

}  // namespace agon
