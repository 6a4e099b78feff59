#pragma once

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "datasets/io/named_array.h"

// Reads and writes the files of numpy.save and numpy.savez. https://numpy.org/neps/nep-0001-npy-format.html

namespace agon {

/// Parses the header of an .npy file and returns its array, called `name`. Throws Error(kData), naming `path`, if the
/// header is malformed.
NamedArray parse_npy(const FileBytes& file, const std::string& name, const std::string& path);

/// Lists the arrays of an .npz file, stored or compressed. Other members are listed with the type kOther. Throws
/// Error(kData), naming `path`, if the archive is malformed.
std::vector<NamedArray> parse_npz(const FileBytes& file, const std::string& path);

/// Receives the next bytes of an array.
using ByteSink = std::function<void(const void* data, size_t bytes)>;
/// Passes all bytes of an array to a sink, in order.
using ByteProducer = std::function<void(const ByteSink& sink)>;

/// Holds an array to write.
struct NumpyArray {
  std::string name;
  std::string type;  ///< such as "<f4"
  std::vector<int64_t> shape;
  std::span<const std::byte> elements = {};  ///< in C order
  ByteProducer produce = {};                 ///< streams the elements instead, if it is set
};

/// Writes an uncompressed .npz file atomically, one array after the other. All methods throw Error(kRun) on failure.
class NpzWriter {
 public:
  explicit NpzWriter(const std::string& path);
  ~NpzWriter();

  /// Writes `array` as the next member.
  void add(const NumpyArray& array);
  /// Ends the file and gives it its name.
  void commit();

 private:
  struct Zip;
  std::unique_ptr<Zip> zip_;
};

/// Writes an .npy file atomically. Throws Error(kRun) on failure.
void write_npy(const std::string& path, const NumpyArray& array);
/// Writes all `arrays` with an NpzWriter.
void write_npz(const std::string& path, const std::vector<NumpyArray>& arrays);

/// Converts UTF-8 `strings` to the elements [strings, longest] of an array of NumPy's type "<U{longest}".
std::u32string numpy_strings(const std::vector<std::string>& strings);

}  // namespace agon
