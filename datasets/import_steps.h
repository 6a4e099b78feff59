// The interface through which the core reaches the part datasets/import. The core alone decides when a step is needed,
// so a build without the part reads a dataset exactly as a full build does, or fails.
#pragma once

#include <filesystem>
#include <string>

namespace agon {

struct ImageCodec;
struct ImageFiles;
struct Index;
struct RawSource;
struct ReadOptions;

/// Lists the steps of reading that the part provides. Each is documented where the part declares it.
struct ImportSteps {
  RawSource (*read_array_files)(const std::filesystem::path& path, const ReadOptions& options);
  void (*read_label_tables)(Index& index, const ReadOptions& options);
  bool (*pair_coco_masks)(Index& index, const std::string& path, const std::string& split);
  RawSource (*read_paired_files)(ImageFiles files, const ReadOptions& options);
  void (*split_off_masks)(RawSource& source, const ReadOptions& options);
  const ImageCodec* (*open_imported_codec)(const std::string& format, std::string& reason);
};

/// Returns the steps that the part has registered during static initialization; null in a build without it.
const ImportSteps*& import_steps();

/// Returns import_steps(). Throws Error(kUsage), saying that `task` needs AGON_IMPORT, if there are none.
const ImportSteps& require_import(const std::string& task);

}  // namespace agon
