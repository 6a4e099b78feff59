// Reads Parquet files with Apache Arrow. It is a plugin, because Arrow is large and optional.
#include "datasets/convert/formats/parquet_plugin.h"

#include <arrow/api.h>
#include <arrow/extension_type.h>
#include <parquet/arrow/reader.h>
#include <parquet/exception.h>
#include <parquet/metadata.h>

#include <nlohmann/json.hpp>

#include "kernels/error.h"

namespace agon {
namespace {

/// Returns the value of `result`, or throws its error as Parquet's own functions do.
template <class T>
T value_of(arrow::Result<T> result) {
  PARQUET_THROW_NOT_OK(result.status());
  return std::move(result).ValueUnsafe();
}

/// Returns true for bytes, and for a struct with the member "bytes", which is how Hugging Face stores an image.
bool is_file(const arrow::DataType& type) {
  if (type.id() != arrow::Type::STRUCT) return arrow::is_binary(type.id()) || type.id() == arrow::Type::BINARY_VIEW;
  const auto bytes = static_cast<const arrow::StructType&>(type).GetFieldByName("bytes");
  return bytes && is_file(*bytes->type());
}

/// Converts a cell that is no file to text, or to a list of texts.
nlohmann::json plain_value(const arrow::Scalar& cell) {
  constexpr int64_t kMaxItems = 4096;
  if (!cell.is_valid) return nullptr;
  if (const auto* code = dynamic_cast<const arrow::DictionaryScalar*>(&cell))
    return plain_value(*value_of(code->GetEncodedValue()));
  if (!arrow::is_nested(cell.type->id())) return cell.ToString();
  const auto* list = dynamic_cast<const arrow::BaseListScalar*>(&cell);
  if (!list || arrow::is_nested(list->value->type_id()) || list->value->length() > kMaxItems)
    return nlohmann::json::object();
  nlohmann::json items = nlohmann::json::array();
  for (int64_t i = 0; i < list->value->length(); ++i)
    items.push_back(plain_value(*value_of(list->value->GetScalar(i))));
  return items;
}

/// Passes a cell for whose type is_file() holds to the visitor, and returns its result.
nlohmann::json file_value(const arrow::Scalar& cell, const std::string& column, const ParquetVisitor& visitor,
                          const std::string& path = {}) {
  if (!cell.is_valid) return nullptr;
  const auto* members = dynamic_cast<const arrow::StructScalar*>(&cell);
  if (!members)
    return visitor.file(column, std::as_bytes(std::span(static_cast<const arrow::BaseBinaryScalar&>(cell).view())),
                        path);
  const std::shared_ptr<arrow::Scalar> own_path = members->field("path").ValueOr(nullptr);
  return file_value(*value_of(members->field("bytes")), column, visitor,
                    own_path && own_path->is_valid ? own_path->ToString() : "");
}

/// Opens a file so that only a page of each column and a few rows are in memory at a time.
std::unique_ptr<parquet::arrow::FileReader> open_parquet(const std::string& path) {
  constexpr int64_t kBatchRows = 64, kBufferBytes = 1 << 20;
  parquet::ReaderProperties pages;
  pages.enable_buffered_stream();
  pages.set_buffer_size(kBufferBytes);
  pages.set_page_checksum_verification(true);
  parquet::ArrowReaderProperties batches;
  batches.set_batch_size(kBatchRows);
  batches.set_pre_buffer(false);
  parquet::arrow::FileReaderBuilder builder;
  PARQUET_THROW_NOT_OK(builder.OpenFile(path, /*memory_map=*/false, pages));
  return value_of(builder.memory_pool(arrow::system_memory_pool())->properties(batches)->Build());
}

void read_parquet_file(const std::string& path, const ParquetVisitor& visitor) try {
  const std::unique_ptr<parquet::arrow::FileReader> file = open_parquet(path);
  const std::unique_ptr<arrow::RecordBatchReader> batches = value_of(file->GetRecordBatchReader());
  ParquetSchema schema{.columns = batches->schema()->field_names()};
  for (const auto& field : batches->schema()->fields()) schema.has_files |= is_file(*field->type());
  if (const auto metadata = file->parquet_reader()->metadata()->key_value_metadata())
    schema.hugging_face = metadata->Get("huggingface").ValueOr("");
  if (const auto metadata = batches->schema()->metadata(); metadata && schema.hugging_face.empty())
    schema.hugging_face = metadata->Get("huggingface").ValueOr("");
  visitor.schema(schema);
  while (const std::shared_ptr<arrow::RecordBatch> batch = value_of(batches->Next())) {
    for (int64_t i = 0; i < batch->num_rows(); ++i) {
      nlohmann::json row = nlohmann::json::object();
      for (int c = 0; c < batch->num_columns(); ++c) {
        const std::shared_ptr<arrow::Scalar> cell = value_of(batch->column(c)->GetScalar(i));
        const std::string& column = schema.columns[c];
        row[column] = is_file(*cell->type) ? file_value(*cell, column, visitor) : plain_value(*cell);
      }
      visitor.row(row);
    }
  }
} catch (const parquet::ParquetException& error) {
  fail(ErrorCode::kData, "cannot read {} as Parquet: {:.300}; if it is truncated, download it again", path,
       error.what());
}

}  // namespace
}  // namespace agon

extern "C" const void* agon_parquet_plugin() {
  static const agon::ParquetPlugin plugin{AGON_PLUGIN_ABI, agon::read_parquet_file};
  return &plugin;
}
