#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <string>
#include <string_view>
#include <vector>

#include "datasets/io/archive.h"

namespace agon {

/// Describes the elements of an array, like numpy.dtype.
struct ElementType {
  enum Kind { kOther, kBool, kSigned, kUnsigned, kFloat, kBFloat, kBytes, kUnicode };
  Kind kind = kOther;
  int64_t bytes = 0;  ///< size of one element; strings are padded with zeros, and kUnicode is UTF-32
  bool big_endian = false;
  std::string other;  ///< what the elements are if `kind` is kOther, such as "Python objects"

  /// Parses a type string of NumPy, such as "<f4" or "|u1". Types that cannot be read give kOther.
  static ElementType from_numpy(std::string_view text);
  bool is_string() const { return kind == kBytes || kind == kUnicode; }
  bool is_number() const { return kind != kOther && !is_string(); }
  bool is_float() const { return kind == kFloat || kind == kBFloat; }
  /// Returns a name such as "float32".
  std::string name() const;
};

/// Describes one array of an .npy, .npz, HDF5, safetensors or pickle file. Its elements are loaded on demand.
struct NamedArray {
  std::string name;
  ElementType type;
  std::vector<int64_t> shape;
  bool fortran_order = false;
  std::function<FileBytes()> load;  ///< returns the elements; throws Error(kData)

  /// Returns the number of elements, or -1 if the shape is invalid or absurdly large.
  int64_t size() const;
  /// Returns the distance between neighbors along each axis, in elements.
  std::vector<int64_t> strides() const;
  /// Returns a description for messages, such as "\"x\" (float32 [100, 28, 28])".
  std::string text() const;
};

/// Returns an array [strings] that owns its elements. Throws Error(kData), naming `path`, if it is absurdly large.
NamedArray string_array(const std::string& name, const std::vector<std::string_view>& strings, const std::string& path);

/// Holds the loaded elements of an array, which are indexed in the order in which they are stored.
class ArrayElements {
 public:
  /// Loads `array`. Throws Error(kData), naming `path`, if its type is unsupported or its length is wrong.
  ArrayElements(const NamedArray& array, const std::string& path);

  /// Returns an element of a numeric array.
  double number(int64_t index) const { return convert_(at(index)); }
  /// Returns an element of a string array, as UTF-8.
  std::string string(int64_t index) const;
  /// Returns the address of an element.
  const std::byte* at(int64_t index) const { return data_.bytes.data() + index * type_.bytes; }

 private:
  ElementType type_;
  FileBytes data_;
  double (*convert_)(const std::byte*) = nullptr;
};

}  // namespace agon
