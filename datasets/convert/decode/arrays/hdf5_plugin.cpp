// The HDF5 plugin. Each call runs in a process of its own (see hdf5.cpp), whose exit releases all handles.
#include <fcntl.h>
#include <hdf5.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cstdlib>
#include <cstring>
#include <nlohmann/json.hpp>
#include <stdexcept>

#include "datasets/convert/decode/arrays/hdf5.h"
#include "datasets/io/archive.h"
#include "engine/text.h"

namespace agon {
namespace {

constexpr size_t kMaxDatasets = 10'000, kMaxStrings = 1 << 24;
constexpr size_t kSlabBytes = 4 << 20;

/// Returns `status`, or throws the library's innermost error if it is negative.
template <class T>
T check(T status) {
  if (status >= 0) return status;
  std::string reason = "it is corrupt";
  const auto keep = [](unsigned, const H5E_error2_t* error, void* to) {
    if (error->desc) *static_cast<std::string*>(to) = error->desc;
    return 0;
  };
  H5Ewalk2(H5E_DEFAULT, H5E_WALK_DOWNWARD, keep, &reason);
  throw std::runtime_error(reason);
}

/// Resizes the file `out` to `bytes` and returns its memory mapping. Exits with kHdf5WriteError + errno on failure. The
/// blocks are reserved first, because writing to a mapping on a full disk would look like a crash.
char* output(int out, size_t bytes) {
  const auto size = static_cast<off_t>(bytes);
  int error = ftruncate(out, size) != 0 ? errno : 0;
  if (error == 0 && size > 0) error = posix_fallocate(out, 0, size);
  void* const memory = mmap(nullptr, std::max<size_t>(bytes, 1), PROT_READ | PROT_WRITE, MAP_SHARED, out, 0);
  if (error != 0 || memory == MAP_FAILED) std::_Exit(kHdf5WriteError + (error != 0 ? error : errno));
  return static_cast<char*>(memory);
}

void write_text(int out, const std::string& text) { text.copy(output(out, text.size()), text.size()); }

/// Opens the file and passes it to `use`. Never loads filter plugins, which are code that the file would choose.
template <class Use>
bool with_file(const char* path, int out, const Use& use) {
  try {
    setenv("HDF5_USE_FILE_LOCKING", "FALSE", 0);  // locks fail on many network file systems
    H5Eset_auto2(H5E_DEFAULT, nullptr, nullptr);
    check(H5PLset_loading_state(0));
    use(check(H5Fopen(path, H5F_ACC_RDONLY, H5P_DEFAULT)));
    return true;
  } catch (const std::exception& error) {
    write_text(out, error.what());
    return false;
  }
}

/// Returns why a dataset cannot be read safely (its data are in other files, or need a filter plugin); empty if it can.
std::string obstacle(hid_t dataset) {
  const hid_t properties = check(H5Dget_create_plist(dataset));
  if (H5Pget_layout(properties) == H5D_VIRTUAL || H5Pget_external_count(properties) != 0) return "data in other files";
  for (int i = 0; i < check(H5Pget_nfilters(properties)); ++i)
    if (const H5Z_filter_t filter = H5Pget_filter2(properties, i, nullptr, nullptr, nullptr, 0, nullptr, nullptr);
        filter >= H5Z_FILTER_RESERVED || H5Zfilter_avail(filter) <= 0)
      return "data compressed by filter " + std::to_string(filter) + " instead of gzip";
  return "";
}

/// Returns a dataset's entry for Hdf5Plugin::list: its "shape", and its "type" or, if it cannot be read, "other".
nlohmann::json describe(hid_t dataset) {
  if (const std::string reason = obstacle(dataset); !reason.empty())
    return {{"shape", nlohmann::json::array()}, {"other", reason}};
  const hid_t space = check(H5Dget_space(dataset));
  std::vector<hsize_t> shape(check(H5Sget_simple_extent_ndims(space)));
  check(H5Sget_simple_extent_dims(space, shape.data(), nullptr));
  hid_t type = check(H5Dget_type(dataset));
  // h5py stores booleans as a one-byte enum with two members.
  const bool boolean = H5Tget_class(type) == H5T_ENUM && H5Tget_size(type) == 1 && H5Tget_nmembers(type) == 2;
  if (H5Tget_class(type) == H5T_ENUM) type = check(H5Tget_super(type));
  const H5T_class_t kind = H5Tget_class(type);
  if (kind == H5T_STRING && static_cast<size_t>(H5Sget_simple_extent_npoints(space)) <= kMaxStrings)
    return {{"shape", shape}, {"type", "strings"}};
  if (kind != H5T_INTEGER && kind != H5T_FLOAT) return {{"shape", shape}, {"other", "records or sequences"}};
  const char* letter = "f";  // NumPy's code for the kind
  if (boolean)
    letter = "b";
  else if (kind == H5T_INTEGER)
    letter = H5Tget_sign(type) == H5T_SGN_NONE ? "u" : "i";
  return {{"shape", shape},
          {"type", (H5Tget_order(type) == H5T_ORDER_BE ? ">" : "<") + (letter + std::to_string(H5Tget_size(type)))}};
}

/// Implements Hdf5Plugin::list. Soft and external links are listed, but not followed.
bool list_datasets(const char* path, int out) {
  return with_file(path, out, [&](hid_t file) {
    std::vector<std::pair<std::string, bool>> links;  // name, is a hard link
    const auto collect = [](hid_t, const char* name, const H5L_info_t* link, void* to) {
      auto& found = *static_cast<decltype(links)*>(to);
      found.emplace_back(name, link->type == H5L_TYPE_HARD);
      return found.size() > kMaxDatasets ? 1 : 0;
    };
    if (check(H5Lvisit(file, H5_INDEX_NAME, H5_ITER_INC, collect, &links)) > 0)
      throw std::runtime_error("expected a few arrays, found over 10,000; join the samples with numpy.stack()");
    nlohmann::json entries = nlohmann::json::array();
    for (const auto& [name, is_hard_link] : links) {
      nlohmann::json entry = {{"shape", nlohmann::json::array()}, {"other", "a link, which is not followed"}};
      if (is_hard_link) {
        const hid_t object = check(H5Oopen(file, name.c_str(), H5P_DEFAULT));
        if (H5Iget_type(object) != H5I_DATASET) continue;
        entry = describe(object);
      }
      entry["name"] = name;
      entries.push_back(std::move(entry));
    }
    write_text(out, json_text(entries));
  });
}

/// Reads a whole dataset of `bytes` bytes into `to`. A chunked dataset is read in slabs of whole chunks along its first
/// axis, because libhdf5 allocates kilobytes of memory for every chunk that one read touches.
void read_in_slabs(hid_t dataset, hid_t type, char* to, size_t bytes) {
  const hid_t space = check(H5Dget_space(dataset)), properties = check(H5Dget_create_plist(dataset));
  const int rank = check(H5Sget_simple_extent_ndims(space));
  if (bytes == 0 || rank == 0 || H5Pget_layout(properties) != H5D_CHUNKED) {
    check(H5Dread(dataset, type, H5S_ALL, H5S_ALL, H5P_DEFAULT, to));
    return;
  }
  std::vector<hsize_t> shape(rank), chunk(rank), start(rank);
  check(H5Sget_simple_extent_dims(space, shape.data(), nullptr));
  check(H5Pget_chunk(properties, rank, chunk.data()));
  const hsize_t rows = shape[0];
  const hsize_t row_bytes = bytes / rows;
  const hsize_t chunk_rows = std::clamp<hsize_t>(chunk[0], 1, rows);
  for (; start[0] < rows; start[0] += shape[0]) {
    shape[0] =
        std::min(rows - start[0], chunk_rows * std::clamp<hsize_t>(kSlabBytes / (chunk_rows * row_bytes), 1, 256));
    const hid_t slab = check(H5Screate_simple(rank, shape.data(), nullptr));
    check(H5Sselect_hyperslab(space, H5S_SELECT_SET, start.data(), nullptr, shape.data(), nullptr));
    check(H5Dread(dataset, type, slab, space, H5P_DEFAULT, to + start[0] * row_bytes));
    H5Sclose(slab);
  }
}

/// Implements Hdf5Plugin::read. Refuses a dataset that declares implausibly more bytes than the file stores.
bool read_dataset(const char* path, const char* name, int out) {
  return with_file(path, out, [&](hid_t file) {
    const hid_t dataset = check(H5Dopen2(file, name, H5P_DEFAULT));
    const hid_t type = check(H5Dget_type(dataset));
    const auto count = static_cast<size_t>(check(H5Sget_simple_extent_npoints(check(H5Dget_space(dataset)))));
    const size_t size = H5Tget_size(type);
    hsize_t file_bytes = 0;
    check(H5Fget_filesize(file, &file_bytes));
    const double stored = static_cast<double>(std::min(H5Dget_storage_size(dataset), file_bytes));
    if (const double bytes = static_cast<double>(count) * static_cast<double>(size);
        bytes > kMaxHdf5Compression * stored || bytes > std::max<double>(kMaxUnpacked, 4 * stored))
      throw std::runtime_error(std::string(name) + " declares far more values than the file stores");
    const auto read = [&](void* to) { check(H5Dread(dataset, type, H5S_ALL, H5S_ALL, H5P_DEFAULT, to)); };
    if (H5Tget_class(type) != H5T_STRING) return read_in_slabs(dataset, type, output(out, count * size), count * size);
    std::string text;
    if (check(H5Tis_variable_str(type))) {
      std::vector<char*> strings(count);
      read(static_cast<void*>(strings.data()));
      for (const char* string : strings) {
        if (string) text += string;
        text += '\0';
      }
    } else {
      std::vector<char> padded(count * size);
      read(padded.data());
      for (size_t i = 0; i < padded.size(); i += size) {
        text.append(&padded[i], strnlen(&padded[i], size));
        text += '\0';
      }
    }
    write_text(out, text);
  });
}

}  // namespace
}  // namespace agon

extern "C" const void* agon_hdf5_plugin() {
  static const agon::Hdf5Plugin plugin{AGON_PLUGIN_ABI, agon::list_datasets, agon::read_dataset};
  return &plugin;
}
