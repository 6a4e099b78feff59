// Parquet files with a column of image files, as Hugging Face's datasets writes them. Parquet has no access to single
// rows, so the images are copied to a temporary file once.
#include <algorithm>
#include <filesystem>
#include <memory>
#include <nlohmann/json.hpp>
#include <unordered_map>
#include <utility>

#include "datasets/convert/codecs/decode.h"
#include "datasets/convert/formats/parquet_plugin.h"
#include "datasets/convert/formats/shards.h"
#include "datasets/convert/list/file_kinds.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/convert/reader.h"
#include "datasets/io/spill_file.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "kernels/runtime/plugin.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

/// Makes a Shard of the rows of a Parquet file. The image cat.jpg of row 17 in the column "photo" becomes
/// 00000017-cat.photo.jpeg.
class ParquetShard {
 public:
  /// Reads the file at `path`, and appends its images to `store`. Throws Error(kData) if it is malformed.
  ParquetShard(std::string path, std::shared_ptr<SpillFile> store) : path_(std::move(path)), store_(std::move(store)) {
    std::string reason;
    const auto* plugin = static_cast<const ParquetPlugin*>(open_plugin("parquet", kParquetPluginEntry, reason));
    if (!plugin) fail(ErrorCode::kData, "cannot read {}: {}", path_, reason);
    plugin->read(path_, {.schema = std::bind_front(&ParquetShard::read_schema, this),
                         .file = std::bind_front(&ParquetShard::add_file, this),
                         .row = std::bind_front(&ParquetShard::add_row, this)});
  }

  Shard take() && {
    shard_.read = [store = store_, images = std::make_shared<const Images>(std::move(images_))](const std::string& name,
                                                                                                size_t limit) {
      const auto [offset, size] = images->at(name);
      const size_t count = std::min<uint64_t>(size, limit);
      const auto bytes = std::make_shared_for_overwrite<std::byte[]>(count);
      store->read(offset, {bytes.get(), count});
      return FileBytes{{bytes.get(), count}, bytes};
    };
    return std::move(shard_);
  }

 private:
  using Images = std::unordered_map<std::string, std::pair<uint64_t, uint64_t>>;  // offsets and sizes, by name

  /// Takes the images' columns and the class names from Hugging Face's features.
  void read_schema(const ParquetSchema& schema) {
    if (!schema.has_files)
      fail(
          ErrorCode::kData,
          "expected a column of image files in {}, found only {:.200}. If these hold pixels, reshape them to [N, H, W] "
          "and save them with numpy.savez(); if they name image files, save the table as CSV",
          path_, format_list(schema.columns));
    const nlohmann::json metadata = try_parse_json(schema.hugging_face);
    for (const std::string& column : schema.columns) {
      const auto member = [&](const char* path) {
        const auto at = nlohmann::json::json_pointer("/info/features") / column / nlohmann::json::json_pointer(path);
        return metadata.is_object() && metadata.contains(at) ? &metadata.at(at) : nullptr;
      };
      if (const nlohmann::json* type = member("/_type"); type && *type == "Image") is_image_[column] = true;
      for (const nlohmann::json* names : {member("/names"), member("/feature/names")})  // of one class, or of a list
        if (names && names->is_array() && !names->empty() && std::ranges::all_of(*names, &nlohmann::json::is_string))
          shard_.class_names[column] = names->get<Paths>();
    }
  }

  /// Stores an image, and returns its name. A column that no feature describes holds images if its first value is one.
  nlohmann::json add_file(const std::string& column, std::span<const std::byte> bytes, const std::string& path) {
    const std::string format = image_format(bytes.first(std::min(bytes.size(), kFormatPrefix)));
    if (!is_image_.try_emplace(column, !format.empty()).first->second) return nlohmann::json::object();
    // Decoders go by the contents, and report those that they do not know.
    const std::string suffix = "." + ascii_lower(format);
    const std::string stem = utf8_text(std::string(stem_of(path).substr(0, 200)));
    const std::string name = fmt::format("{:08}{}{}.{}{}", rows_, stem.empty() ? "" : "-", stem, column,
                                         has_image_suffix("x" + suffix) ? suffix : ".png");
    count_unpacked(bytes.size());
    images_[name] = {store_->append(bytes), bytes.size()};
    shard_.image_fields.insert(column);
    return name;
  }

  void add_row(const nlohmann::json& row) {
    const std::string line = json_text(row) + "\n";
    count_unpacked(line.size());
    shard_.samples += line;
    ++rows_;
  }

  /// Throws Error(kData) once the file has unpacked to far more than its size.
  void count_unpacked(size_t bytes) {
    constexpr uint64_t kMaxRatio = 1000, kAlwaysAllowed = 16 << 20;
    unpacked_ += bytes;
    if (unpacked_ > kAlwaysAllowed + kMaxRatio * file_size_)
      fail(ErrorCode::kData, "{} unpacks to more than {} times its size, which no real dataset does", path_, kMaxRatio);
  }

  const std::string path_;
  const uint64_t file_size_ = fs::file_size(path_);
  const std::shared_ptr<SpillFile> store_;
  Shard shard_;
  Images images_;
  std::map<std::string, bool> is_image_;  // by column
  int64_t rows_ = 0;
  uint64_t unpacked_ = 0;  // bytes
};

/// Returns the Parquet files of a folder, or the name of a single one.
Paths parquet_shards(const SourceFiles& source) {
  const auto is_parquet = [](const std::string& path) { return suffix_of(path) == ".parquet"; };
  if (fs::is_directory(source.path())) return find_shards(source, is_parquet);
  return is_parquet(source.path()) ? Paths{source.path().filename()} : Paths();
}

RawSource read_parquet(const SourceFiles& source, const ReadOptions& options) {
  const Paths shards = parquet_shards(source);
  if (shards.empty())
    fail(ErrorCode::kData, "expected a .parquet file, or a folder of such, at {}", source.path().string());
  const auto store = std::make_shared<SpillFile>("the images of " + source.path().string());
  return read_shards(
      source, shards, [&](const std::string& file) { return ParquetShard(file, store).take(); }, options);
}

const RegisterReader kParquet({.kind = "parquet",
                               .expects = "a Parquet file with a column of image files, or a folder of such",
                               .recognizes = [](const SourceFiles& source) { return !parquet_shards(source).empty(); },
                               .read = read_parquet,
                               .rank = 46,
                               .takes_patterns = true});

}  // namespace
}  // namespace agon
