// The interface of the plugin that reads Parquet files with Apache Arrow.
#pragma once

#include <cstddef>
#include <functional>
#include <nlohmann/json_fwd.hpp>
#include <span>
#include <string>
#include <vector>

namespace agon {

/// Describes a Parquet file.
struct ParquetSchema {
  std::vector<std::string> columns;
  bool has_files = false;    ///< a column holds bytes, alone or as the member "bytes" of a struct
  std::string hugging_face;  ///< the JSON that Hugging Face's datasets stores with the file; empty if there is none
};

/// Receives the contents of a Parquet file. Its functions may throw.
struct ParquetVisitor {
  std::function<void(const ParquetSchema&)> schema;  ///< is called first
  /// Returns the value that stands for a cell of bytes in its row. `path` is the file's original one, or empty.
  std::function<nlohmann::json(const std::string& column, std::span<const std::byte> bytes, const std::string& path)>
      file;
  /// Receives an object of strings, nulls and flat lists. Any other value is an empty object.
  std::function<void(const nlohmann::json&)> row;
};

/// Lists the entry points of the plugin.
struct ParquetPlugin {
  const char* abi;  ///< AGON_PLUGIN_ABI; must stay the first member
  /// Passes the file at `path` to `visitor`, a few rows at a time. Throws Error(kData) if it is malformed.
  void (*read)(const std::string& path, const ParquetVisitor& visitor);
};

/// Names the PluginEntry that the plugin exports.
inline constexpr const char* kParquetPluginEntry = "agon_parquet_plugin";

}  // namespace agon
