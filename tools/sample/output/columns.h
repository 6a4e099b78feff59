// Turns blocks of samples into the whole arrays that a file stores one after the other.
#pragma once

#include <deque>
#include <functional>
#include <optional>
#include <string>

#include "datasets/io/npz.h"
#include "datasets/io/room.h"
#include "engine/io/files.h"
#include "tools/sample/sample_stream.h"

namespace agon::app {

/// Divides a stream of samples into columns, such as the images and the labels. The column that is asked for first goes
/// straight to its sink. The others wait in temporary files beside the output, where the user has room for them.
class SampleColumns {
 public:
  /// Passes the bytes that the samples of `block` have in a column to `sink`.
  using Rows = std::function<void(const SampleBlock& block, const ByteSink& sink)>;

  /// Prepares to read `stream`, which must outlive this object, for the file `path`.
  SampleColumns(SampleStream& stream, std::string path) : stream_(stream), path_(std::move(path)) {}

  /// Adds a column, and returns its producer, which is valid as long as this object. All columns must be added before
  /// the stream is read. The first producer that is called does that, unless read() has. It then throws DiskFull,
  /// before the second block, if the disk cannot hold the columns.
  ByteProducer add(Rows rows);
  /// Reads the stream, and passes each block to `take`.
  void read(const std::function<void(const SampleBlock&)>& take);
  /// Estimates the size of all columns that have been added, from the first block. Call it before the stream is read.
  double bytes() const;

 private:
  /// Holds the rows of all blocks but the last: the first ones in `file`, and the rest in `buffer`.
  struct Column {
    Rows rows;
    std::string path;
    bool is_direct = false;
    std::optional<AtomicFile> file = {};  // never committed
    std::string buffer = {};

    void keep(const void* data, size_t bytes);
    void replay(const ByteSink& sink) const;
  };

  double bytes_per_sample(const Column& column) const;
  void check_room() const;

  SampleStream& stream_;
  std::string path_;
  std::deque<Column> columns_;
  bool has_read_ = false;
};

/// Passes the elements of `values`, a vector or a string, to `sink`.
void write_elements(const auto& values, const ByteSink& sink) { sink(values.data(), values.size() * sizeof values[0]); }

/// Adds the soft labels of a stream, whose first block is `like`, to `columns`, and returns their array [count, K].
NumpyArray soft_label_array(SampleColumns& columns, const Dataset& like, int64_t count);

/// Describes the samples of `stream` for check_disk_room(), which need `bytes` in `files`.
DiskNeed disk_need(const SampleStream& stream, double bytes, int64_t files = 1);

}  // namespace agon::app
