// The interface to the optional component AGON_IMPORT. The core decides when a step is needed, so a
// build without that component either reads a dataset exactly as a full build does, or fails.
#pragma once

#include <filesystem>
#include <string>

namespace agon {

struct DecodeOptions;
struct ImageCodec;
struct ImageFiles;
struct Index;
struct ListOptions;
struct RawSource;
struct ReadOptions;

/// Lists the functions that the optional component AGON_IMPORT provides. They are documented in its headers.
struct ImportSteps {
  RawSource (*read_array_files)(const std::filesystem::path& path, const ReadOptions& options);
  void (*read_label_tables)(Index& index, const ListOptions& options);
  bool (*pair_coco_masks)(Index& index, const std::string& path, const std::string& split);
  RawSource (*read_paired_files)(ImageFiles files, const ReadOptions& options);
  void (*split_off_masks)(RawSource& source, const DecodeOptions& options);
  const ImageCodec* (*open_imported_codec)(const std::string& format, std::string& reason);
};

/// Returns the functions that AGON_IMPORT registers during static initialization; null in a build without it.
const ImportSteps*& import_steps();

/// Returns import_steps(). Throws Error(kUsage), saying that `task` needs AGON_IMPORT, if there are none.
const ImportSteps& require_import(const std::string& task);

}  // namespace agon
