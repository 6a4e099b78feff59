#pragma once

#include <string>
#include <vector>

#include "datasets/dataset.h"
#include "datasets/raw_split.h"
#include "engine/io/safetensors.h"

namespace agon {

/// Memory-maps one split in the packed format, a .safetensors file with `images` U8 or F32 [N, C, H, W], optional
/// `labels` [N] (I32, U8 or I64), `masks` U8 [N, H, W], `attributes` F32 [N, A], `groups` I32 [N] and `centers` F32
/// [modes, C]. Checksums are verified if the
/// images have at most 1 GiB. Throws Error(kData) if the file is malformed.
Dataset read_packed(const std::string& path);
/// Reads a packed split from an open file, without verifying checksums. `storage` must keep the file's memory alive.
Dataset read_packed(const SafetensorsFile& file, std::shared_ptr<const void> storage);

/// Writes a dataset atomically in the packed format; with `subset`, only those samples, in that order. `split` is a
/// description such as "train". Throws Error(kRun) on failure.
void write_packed(const std::string& path, const Dataset& data, const std::string& split,
                  const std::vector<int32_t>* subset = nullptr);
/// Writes a dataset into an open file, which the caller commits.
void write_packed(AtomicFile& file, const Dataset& data, const std::string& split,
                  const std::vector<int32_t>* subset = nullptr);
/// Decodes and writes a split block by block, so it need not fit into memory. Throws Error(kRun), before it writes,
/// if it does not fit on the disk.
void write_packed(AtomicFile& file, const RawSplit& data, const std::string& split);

/// Returns a writer with the metadata of a packed file for samples like `data`, but without tensors.
SafetensorsWriter packed_writer(const Dataset& data, const std::string& split);
/// Returns the samples, labels and annotations of `data` as a packed file's tensors, each with one row for each sample.
std::vector<SafeTensor> packed_tensors(const Dataset& data);

/// Returns the path of a packed file's test split: mnist.safetensors -> mnist-test.safetensors.
std::string test_sibling(const std::string& path);
/// Throws Error(kUsage) if test_sibling(path) exists, because it would be mistaken for the test split of `source`.
void check_no_test_split(const std::string& path, const std::string& source);

/// Returns the findings in a packed file; none for other files. Throws Error(kData) if they are malformed.
Findings read_findings(const SafetensorsFile& file);

}  // namespace agon
