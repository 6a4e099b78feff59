// The safetensors format: u64 header length, JSON header, tensor bytes. https://github.com/huggingface/safetensors
#include "engine/io/safetensors.h"

#include <fmt/ranges.h>
#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <cstring>
#include <limits>
#include <nlohmann/json.hpp>
#include <set>

#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

using nlohmann::json;

constexpr uint64_t kMaxHeader = 100'000'000;  // the limit of the Python package
constexpr size_t kAlignment = 64;             // alignment of the tensor data; the format requires only 8
constexpr size_t kMaxDimensions = 32;
constexpr const char* kChecksumKey = "checksum";
constexpr const char* kHeaderChecksumKey = "header_checksum";

struct DtypeSize {
  const char* name;
  size_t bytes;
};
constexpr std::array<DtypeSize, 15> kDtypes = {{{"BOOL", 1},
                                                {"U8", 1},
                                                {"I8", 1},
                                                {"F8_E4M3", 1},
                                                {"F8_E5M2", 1},
                                                {"I16", 2},
                                                {"U16", 2},
                                                {"F16", 2},
                                                {"BF16", 2},
                                                {"I32", 4},
                                                {"U32", 4},
                                                {"F32", 4},
                                                {"I64", 8},
                                                {"U64", 8},
                                                {"F64", 8}}};

/// Computes a tensor's size in bytes. Returns false if a dimension is negative or the size overflows.
bool tensor_bytes(const std::vector<int64_t>& shape, size_t element, uint64_t* bytes) {
  *bytes = element;
  for (int64_t extent : shape)
    if (extent < 0 || __builtin_mul_overflow(*bytes, static_cast<uint64_t>(extent), bytes)) return false;
  return *bytes <= static_cast<uint64_t>(INT64_MAX);
}

std::string shape_text(const std::vector<int64_t>& shape) { return fmt::format("[{}]", fmt::join(shape, ", ")); }

bool is_index(const json& value) {
  return value.is_number_unsigned() && value.get<uint64_t>() <= static_cast<uint64_t>(INT64_MAX);
}

/// Parses the JSON header. If a tensor name occurs twice, the last entry wins; parse() then rejects the unused bytes.
json parse_header(std::span<const std::byte> text, const std::string& path) {
  const auto* first = reinterpret_cast<const char*>(text.data());
  json header;
  try {
    header = parse_json({first, text.size()});
  } catch (const json::parse_error& error) {
    fail(ErrorCode::kData,
         "the header of {} is not valid JSON at byte {}: the file is corrupt or not a safetensors file", path,
         error.byte);
  } catch (const json::exception&) {  // a number that no double can hold
    fail(ErrorCode::kData,
         "the header of {} contains a number out of range: the file is corrupt or not a safetensors file", path);
  }
  if (!header.is_object())
    fail(ErrorCode::kData, "expected a JSON object as the header of {}, found another value", path);
  return header;
}

/// Returns the checksum of a header's content, excluding the checksum fields and independent of formatting.
std::string checksum_of(json header) {
  for (const char* key : {kChecksumKey, kHeaderChecksumKey}) header["__metadata__"].erase(key);
  const std::string text = header.dump();
  return checksum_text(checksum64(text.data(), text.size()));
}

/// Parses one entry of the header, such as `{"dtype": "F32", "shape": [2, 3], "data_offsets": [0, 24]}`.
SafeTensor parse_tensor(const std::string& name, const json& entry, std::span<const std::byte> payload,
                        const std::string& path) {
  const auto field = [&](const char* key) -> const json& {
    const auto found = entry.is_object() ? entry.find(key) : entry.end();
    if (!entry.is_object() || found == entry.end())
      fail(ErrorCode::kData, "tensor \"{}\" of {} has no \"{}\" in the header", name, path, key);
    return *found;
  };
  SafeTensor tensor;
  tensor.name = name;
  const json& dtype = field("dtype");
  if (!dtype.is_string() || dtype_bytes(dtype.get<std::string>()) == 0)
    fail(ErrorCode::kData, "tensor \"{}\" of {} has an unknown dtype", name, path);
  tensor.dtype = dtype.get<std::string>();

  const json& shape = field("shape");
  if (!shape.is_array() || shape.size() > kMaxDimensions || !std::all_of(shape.begin(), shape.end(), is_index))
    fail(ErrorCode::kData, "expected a list of at most {} sizes as the shape of tensor \"{}\" in {}", kMaxDimensions,
         name, path);
  tensor.shape = shape.get<std::vector<int64_t>>();

  const json& offsets = field("data_offsets");
  if (!offsets.is_array() || offsets.size() != 2 || !is_index(offsets[0]) || !is_index(offsets[1]))
    fail(ErrorCode::kData, "expected two offsets for tensor \"{}\" in {}", name, path);
  const auto begin = offsets[0].get<uint64_t>();
  const auto end = offsets[1].get<uint64_t>();
  if (begin > end || end > payload.size())
    fail(ErrorCode::kData,
         "tensor \"{}\" lies at bytes {} to {}, but {} holds {} tensor bytes: it is truncated or corrupt", name, begin,
         end, path, payload.size());
  uint64_t bytes = 0;
  if (!tensor_bytes(tensor.shape, dtype_bytes(tensor.dtype), &bytes) || bytes != end - begin)
    fail(ErrorCode::kData, "tensor \"{}\" of {} is {} {}, which does not fit its {} bytes", name, path, tensor.dtype,
         shape_text(tensor.shape), end - begin);
  tensor.data = payload.data() + begin;
  tensor.bytes = end - begin;
  return tensor;
}

/// Sorts `tensors` by their position. Throws Error(kData) unless every byte of `payload` belongs to exactly one of
/// them, as the format requires.
void sort_and_check_coverage(std::vector<SafeTensor>& tensors, std::span<const std::byte> payload,
                             const std::string& path) {
  std::sort(tensors.begin(), tensors.end(), [](const SafeTensor& a, const SafeTensor& b) {
    return a.data != b.data ? a.data < b.data : a.bytes < b.bytes;
  });
  const std::byte* next = payload.data();
  for (const SafeTensor& tensor : tensors) {
    if (tensor.data != next)
      fail(ErrorCode::kData, "tensor \"{}\" of {} {}: the file is corrupt", tensor.name, path,
           tensor.data < next ? "overlaps another one" : "follows bytes that belong to no tensor");
    next += tensor.bytes;
  }
  const auto used = static_cast<size_t>(next - payload.data());
  if (used != payload.size())
    fail(ErrorCode::kData, "expected {} tensor bytes in {}, found {}: the file is corrupt", used, path, payload.size());
}

/// Pads a `header` with spaces, so that the data after it and its 8-byte length is aligned.
std::string padded_header(std::string header) {
  const uint64_t data_offset = (sizeof(uint64_t) + header.size() + kAlignment - 1) / kAlignment * kAlignment;
  header.resize(data_offset - sizeof(uint64_t), ' ');
  return header;
}

/// Returns the offset in the file of the `placeholder` that `header` has as the value of its checksum.
uint64_t checksum_offset(const std::string& header, const std::string& placeholder) {
  const std::string field = fmt::format("\"{}\":\"{}\"", kChecksumKey, placeholder);
  const uint64_t closing_quote_at = sizeof(uint64_t) + header.find(field) + field.size() - 1;
  return closing_quote_at - placeholder.size();
}

}  // namespace

namespace {

/// Converts an IEEE half-precision number (1 sign, 5 exponent and 10 fraction bits) to float. NaN becomes infinity.
float from_half(uint16_t bits) {
  const bool is_negative = (bits >> 15) != 0;
  const int exponent = (bits >> 10) & 31;
  const int fraction = bits & 1023;
  float magnitude = std::numeric_limits<float>::infinity();
  if (exponent == 0)  // zero or subnormal
    magnitude = std::ldexp(static_cast<float>(fraction), -24);
  else if (exponent < 31)  // (1 + fraction / 2^10) * 2^(exponent - 15)
    magnitude = std::ldexp(static_cast<float>(1024 + fraction), exponent - 25);
  return is_negative ? -magnitude : magnitude;
}

}  // namespace

std::vector<float> SafeTensor::floats() const {
  if (dtype == "F32") return values<float>();
  std::vector<float> floats;
  if (dtype == "F64")
    for (const double value : values<double>()) floats.push_back(static_cast<float>(value));
  if (dtype == "F16")
    for (const uint16_t bits : values<uint16_t>()) floats.push_back(from_half(bits));
  if (dtype == "BF16")
    for (const uint16_t bits : values<uint16_t>()) floats.push_back(std::bit_cast<float>(uint32_t{bits} << 16));
  return floats;
}

size_t dtype_bytes(const std::string& dtype) {
  const auto found = std::find_if(kDtypes.begin(), kDtypes.end(), [&](const auto& d) { return dtype == d.name; });
  return found == kDtypes.end() ? 0 : found->bytes;
}

SafetensorsFile SafetensorsFile::open(const std::string& path) {
  auto mapping = std::make_shared<const MappedFile>(path);
  SafetensorsFile file = parse(mapping->bytes(), path);
  file.mapping_ = std::move(mapping);
  return file;
}

SafetensorsFile SafetensorsFile::parse(std::span<const std::byte> bytes, const std::string& path) {
  uint64_t header_bytes = 0;
  if (bytes.size() < sizeof header_bytes)
    fail(ErrorCode::kData, "expected a safetensors file, found only {} bytes in {}", bytes.size(), path);
  std::memcpy(&header_bytes, bytes.data(), sizeof header_bytes);
  bytes = bytes.subspan(sizeof header_bytes);
  if (header_bytes > std::min<uint64_t>(kMaxHeader, bytes.size()))
    fail(ErrorCode::kData,
         "the header of {} claims {} bytes, but the file has {}: it is truncated or not a safetensors file", path,
         header_bytes, bytes.size());

  SafetensorsFile file;
  file.path_ = path;
  file.payload_ = bytes.subspan(header_bytes);
  const json header = parse_header(bytes.first(header_bytes), path);
  if (header.contains("__metadata__")) file.kind_ = read_format(header["__metadata__"], path).kind;
  for (const auto& [name, entry] : header.items()) {
    if (name != "__metadata__") {
      file.tensors_.push_back(parse_tensor(name, entry, file.payload_, path));
      continue;
    }
    const bool has_only_strings =
        entry.is_object() && std::all_of(entry.begin(), entry.end(), [](auto& v) { return v.is_string(); });
    if (!has_only_strings)
      fail(ErrorCode::kData, "the metadata of {} has a non-string value, expected only strings", path);
    file.metadata_ = entry.get<std::map<std::string, std::string>>();
  }
  if (file.metadata_.contains(kHeaderChecksumKey)) file.header_checksum_ = checksum_of(header);

  sort_and_check_coverage(file.tensors_, file.payload_, path);
  return file;
}

std::string SafetensorsFile::metadata(const std::string& key, const std::string& otherwise) const {
  const auto found = metadata_.find(key);
  return found == metadata_.end() ? otherwise : found->second;
}

json SafetensorsFile::metadata_json(const std::string& key) const { return parse_json(metadata(key)); }

std::vector<std::string> SafetensorsFile::names(const std::string& key) const {
  const std::string text = metadata(key, "[]");
  try {
    return parse_json(text).get<std::vector<std::string>>();
  } catch (const json::exception&) {
    fail(ErrorCode::kData, "{} has the metadata {} = \"{}\", expected a JSON list of strings", path_, key, text);
  }
}

const SafeTensor* SafetensorsFile::find(const std::string& name) const {
  const auto found = std::find_if(tensors_.begin(), tensors_.end(), [&](const auto& t) { return t.name == name; });
  return found == tensors_.end() ? nullptr : &*found;
}

const SafeTensor& SafetensorsFile::at(const std::string& name) const {
  if (const SafeTensor* tensor = find(name)) return *tensor;
  std::vector<std::string> names;
  for (const SafeTensor& tensor : tensors_) names.push_back(tensor.name);
  if (names.empty()) fail(ErrorCode::kData, "expected a tensor \"{}\" in {}, but the file has no tensors", name, path_);
  fail(ErrorCode::kData, "expected a tensor \"{}\" in {}; did you mean \"{}\"?", name, path_, nearest(name, names));
}

const SafeTensor& SafetensorsFile::at(const std::string& name, const std::string& dtype,
                                      const std::vector<int64_t>& shape) const {
  const SafeTensor& tensor = at(name);
  if (tensor.dtype != dtype || tensor.shape != shape)
    fail(ErrorCode::kData, "expected tensor \"{}\" to be {} {}, found {} {} in {}", name, dtype, shape_text(shape),
         tensor.dtype, shape_text(tensor.shape), path_);
  return tensor;
}

void SafetensorsFile::verify() const {
  constexpr const char* kCorrupt =
      "the file is corrupt, or another program has saved it again and should leave \"checksum\" and "
      "\"header_checksum\" out of the metadata";
  const auto of_header = metadata_.find(kHeaderChecksumKey);
  if (of_header != metadata_.end() && of_header->second != header_checksum_)
    fail(ErrorCode::kData, "expected checksum {} of the header, found {} in {}: {}", of_header->second,
         header_checksum_, path_, kCorrupt);
  const auto expected = metadata_.find(kChecksumKey);
  if (expected == metadata_.end()) return;
  const std::string found = checksum_text(checksum64(payload_.data(), payload_.size()));
  if (found != expected->second)
    fail(ErrorCode::kData, "expected checksum {}, found {} in {}: {}", expected->second, found, path_, kCorrupt);
}

SafetensorsWriter::SafetensorsWriter(FileKind kind) {
  if (kind == FileKind::kForeign) return;
  const json format = with_format(kind, nullptr);
  for (const auto& [key, value] : format.items())
    metadata_[key] = value.is_string() ? value.get<std::string>() : json_text(value);
}

void SafetensorsWriter::add(const std::string& name, const std::string& dtype, const std::vector<int64_t>& shape,
                            const void* data) {
  add_streamed(name, dtype, shape, nullptr);
  Entry& entry = entries_.back();
  entry.produce = [data, bytes = entry.bytes](const Sink& sink) { sink(data, bytes); };
}

void SafetensorsWriter::add_streamed(const std::string& name, const std::string& dtype,
                                     const std::vector<int64_t>& shape, std::function<void(const Sink&)> produce) {
  const size_t element = dtype_bytes(dtype);
  uint64_t bytes = 0;
  if (element == 0) fail(ErrorCode::kRun, "safetensors has no dtype {} for tensor \"{}\"", dtype, name);
  if (!tensor_bytes(shape, element, &bytes))
    fail(ErrorCode::kRun, "tensor \"{}\" has an impossible shape {}", name, shape_text(shape));
  const bool taken = std::any_of(entries_.begin(), entries_.end(), [&](const Entry& e) { return e.name == name; });
  if (taken || name == "__metadata__") fail(ErrorCode::kRun, "a safetensors file cannot hold two tensors \"{}\"", name);
  entries_.push_back({name, dtype, shape, bytes, std::move(produce)});
}

void SafetensorsWriter::metadata(const std::string& key, const std::string& value) { metadata_[key] = value; }

uint64_t SafetensorsWriter::write(const std::string& path) const {
  AtomicFile file(path);
  const uint64_t checksum = write(file);
  file.commit();
  return checksum;
}

uint64_t SafetensorsWriter::write(AtomicFile& file) const {
  // Write the tensors with the largest elements first, so that every tensor is aligned without padding.
  std::vector<const Entry*> order;
  for (const Entry& entry : entries_) order.push_back(&entry);
  std::stable_sort(order.begin(), order.end(),
                   [](const Entry* a, const Entry* b) { return dtype_bytes(a->dtype) > dtype_bytes(b->dtype); });

  // The checksum is known only after the tensors are written, so reserve its place in the header with 16 zeros.
  const std::string placeholder = checksum_text(0);
  nlohmann::ordered_json header;
  header["__metadata__"] = metadata_;
  header["__metadata__"][kChecksumKey] = placeholder;
  uint64_t offset = 0;
  for (const Entry* entry : order) {
    header[entry->name] = {
        {"dtype", entry->dtype}, {"shape", entry->shape}, {"data_offsets", {offset, offset + entry->bytes}}};
    offset += entry->bytes;
  }
  const auto header_text = [&] { return header.dump(-1, ' ', false, json::error_handler_t::replace); };
  header["__metadata__"][kHeaderChecksumKey] = checksum_of(parse_json(header_text()));
  const std::string text = padded_header(header_text());
  const uint64_t length = text.size();
  file.write(&length, sizeof length);
  file.write(text.data(), text.size());
  Checksum sum;
  for (const Entry* entry : order) {
    uint64_t produced = 0;
    entry->produce([&](const void* data, size_t bytes) {
      produced += bytes;
      sum.add(data, bytes);
      file.write(data, bytes);
    });
    if (produced != entry->bytes)
      fail(ErrorCode::kRun, "tensor \"{}\" of {} has the wrong size: expected {} bytes, got {}", entry->name,
           file.path(), entry->bytes, produced);
  }
  file.rewrite(checksum_offset(text, placeholder), checksum_text(sum.value()).data(), placeholder.size());
  return sum.value();
}

}  // namespace agon
