#include "datasets/io/named_array.h"

#include <fmt/ranges.h>
#include <utf8proc.h>

#include <algorithm>
#include <bit>
#include <charconv>
#include <cmath>
#include <cstring>
#include <nlohmann/json.hpp>

#include "datasets/image/samples.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr int64_t kMaxArrayElements = int64_t{1} << 42, kMaxElementBytes = 1 << 16, kMaxStringArrayBytes = 1 << 28;

template <class T, bool kBigEndian>
T load_element(const std::byte* from) {
  std::array<std::byte, sizeof(T)> bytes;
  std::memcpy(bytes.data(), from, sizeof(T));
  if (kBigEndian) std::ranges::reverse(bytes);
  return std::bit_cast<T>(bytes);
}

using ElementConverter = double (*)(const std::byte*);

/// Returns the converter for the type among T... whose size is `bytes`, or null if there is none.
template <bool kBigEndian, class... T>
ElementConverter converter_by_size(int64_t bytes) {
  const ElementConverter converters[] = {
      [](const std::byte* from) { return static_cast<double>(load_element<T, kBigEndian>(from)); }...};
  const int64_t sizes[] = {sizeof(T)...};
  const auto found = std::ranges::find(sizes, bytes);
  return found == std::end(sizes) ? nullptr : converters[found - sizes];
}

/// Returns a function that reads one element of `type` as a double, or null if `type` is not a supported number.
template <bool kBigEndian>
ElementConverter converter_of(const ElementType& type) {
  switch (type.kind) {
    case ElementType::kBool:
      if (type.bytes != 1) return nullptr;
      return [](const std::byte* from) { return *from == std::byte{0} ? 0. : 1.; };
    case ElementType::kSigned:
      return converter_by_size<kBigEndian, int8_t, int16_t, int32_t, int64_t>(type.bytes);
    case ElementType::kUnsigned:
      return converter_by_size<kBigEndian, uint8_t, uint16_t, uint32_t, uint64_t>(type.bytes);
    case ElementType::kFloat:
      if (type.bytes != 2) return converter_by_size<kBigEndian, float, double>(type.bytes);
      return [](const std::byte* from) { return from_float16(load_element<uint16_t, kBigEndian>(from)); };
    case ElementType::kBFloat:
      return [](const std::byte* from) -> double {
        return std::bit_cast<float>(uint32_t{load_element<uint16_t, kBigEndian>(from)} << 16);
      };
    default:
      return nullptr;
  }
}

}  // namespace

ElementType ElementType::from_numpy(std::string_view text) {
  const ElementType unknown{.other = fmt::format("type {}", json_text(text.substr(0, 20)))};
  ElementType type{.big_endian = text.starts_with('>')};
  if (text.find_first_of("<>|=") == 0) text.remove_prefix(1);
  if (text.starts_with('O')) return {.other = "Python objects"};
  if (text.starts_with('c')) return {.other = "complex numbers"};
  // What remains is a letter for the kind, followed by the size: in bytes, or in characters for 'U'.
  const size_t letter = text.empty() ? text.npos : std::string_view("biufSU").find(text[0]);
  if (letter == text.npos || std::from_chars(text.begin() + 1, text.end(), type.bytes).ptr != text.end() ||
      type.bytes < 1 || type.bytes > kMaxElementBytes)
    return unknown;
  type.kind = std::array{kBool, kSigned, kUnsigned, kFloat, kBytes, kUnicode}[letter];
  if (type.kind == kUnicode) type.bytes *= 4;
  return type.is_string() || converter_of<false>(type) ? type : unknown;
}

std::string ElementType::name() const {
  if (kind == kOther) return other;
  if (kind == kBool || is_string()) return kind == kBool ? "bool" : "strings";
  return fmt::format("{}{}", std::array{"int", "uint", "float", "bfloat"}[kind - kSigned], 8 * bytes);
}

int64_t NamedArray::size() const {
  int64_t product = 1;  // without the zeros, so that strides() cannot overflow either
  for (const int64_t extent : shape)
    if (extent < 0 || __builtin_mul_overflow(product, std::max<int64_t>(extent, 1), &product) ||
        product > kMaxArrayElements)
      return -1;
  return std::ranges::count(shape, 0) > 0 ? 0 : product;
}

std::vector<int64_t> NamedArray::strides() const {
  std::vector<int64_t> result(shape.size());
  int64_t stride = 1;
  for (size_t i = 0; i < shape.size(); ++i) {
    const size_t axis = fortran_order ? i : shape.size() - 1 - i;
    result[axis] = stride;
    stride *= shape[axis];
  }
  return result;
}

std::string NamedArray::text() const {
  return fmt::format("{} ({} [{}])", json_text(name), type.name(), fmt::join(shape, ", "));
}

NamedArray string_array(const std::string& name, const std::vector<std::string_view>& strings,
                        const std::string& path) {
  size_t width = 1;
  for (const std::string_view text : strings) width = std::max(width, text.size());
  if (width > kMaxElementBytes || width * strings.size() > kMaxStringArrayBytes)
    fail(ErrorCode::kData, "expected short names, found {} strings of up to {} bytes in {} of {}", strings.size(),
         width, json_text(name), path);
  const auto padded = std::make_shared<std::string>(width * strings.size(), '\0');
  for (size_t i = 0; i < strings.size(); ++i) strings[i].copy(padded->data() + i * width, width);
  return {.name = name,
          .type = {ElementType::kBytes, static_cast<int64_t>(width)},
          .shape = {std::ssize(strings)},
          .load = [padded] {
            return FileBytes{std::as_bytes(std::span(*padded)), padded};
          }};
}

ArrayElements::ArrayElements(const NamedArray& array, const std::string& path)
    : type_(array.type), convert_(type_.big_endian ? converter_of<true>(type_) : converter_of<false>(type_)) {
  if (!convert_ && !type_.is_string())
    fail(ErrorCode::kData,
         "expected real numbers or strings, found {} in {}; save one plain array, with numpy.stack() or astype(). "
         "Pickled objects are never loaded, because that could run code",
         array.text(), path);
  if (array.size() < 0) fail(ErrorCode::kData, "{} is corrupt: {} has an impossible shape", path, array.text());
  data_ = array.load();
  if (std::ssize(data_.bytes) != array.size() * type_.bytes)
    fail(ErrorCode::kData, "expected {} bytes for {}, found {} in {}: it is truncated or corrupt",
         array.size() * type_.bytes, array.text(), data_.bytes.size(), path);
}

std::string ArrayElements::string(int64_t index) const {
  std::string text;
  if (type_.kind == ElementType::kBytes) text.assign(reinterpret_cast<const char*>(at(index)), type_.bytes);
  // Opening an iconv converter for each label would take longer than reading the array.
  for (int64_t i = 0; type_.kind == ElementType::kUnicode && i < type_.bytes; i += 4) {
    const int32_t code =
        type_.big_endian ? load_element<int32_t, true>(at(index) + i) : load_element<int32_t, false>(at(index) + i);
    std::array<utf8proc_uint8_t, 4> bytes;
    const int32_t valid_code = utf8proc_codepoint_valid(code) ? code : 0xfffd;
    text.append(bytes.begin(), bytes.begin() + utf8proc_encode_char(valid_code, bytes.data()));
  }
  text.resize(std::strlen(text.c_str()));  // Removes the padding.
  return utf8_text(text);
}

}  // namespace agon
