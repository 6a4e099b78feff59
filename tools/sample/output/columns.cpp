#include "tools/sample/output/columns.h"

#include <algorithm>

#include "datasets/io/byte_source.h"
#include "tools/app/format.h"

namespace agon::app {
namespace {

constexpr size_t kColumnBufferBytes = 128 << 10;

}  // namespace

void SampleColumns::Column::keep(const void* data, size_t bytes) {
  if (buffer.size() + bytes <= kColumnBufferBytes) {
    buffer.append(static_cast<const char*>(data), bytes);
    return;
  }
  if (!file) file.emplace(path);
  file->write(buffer.data(), buffer.size());
  file->write(data, bytes);
  buffer.clear();
}

void SampleColumns::Column::replay(const ByteSink& sink) const {
  const ByteSource stored = file ? open_source(file->draft_path()) : ByteSource();
  std::vector<std::byte> piece;
  for (uint64_t offset = 0; offset < stored.size; offset += piece.size()) {
    piece.resize(std::min<uint64_t>(kColumnBufferBytes, stored.size - offset));
    stored.read(offset, piece);
    write_elements(piece, sink);
  }
  write_elements(buffer, sink);
}

ByteProducer SampleColumns::add(Rows rows) {
  Column& column = columns_.emplace_back(std::move(rows), fmt::format("{}.part{}", path_, columns_.size()));
  return [this, &column](const ByteSink& sink) {
    if (has_read_) {
      column.replay(sink);
      column.rows(stream_.block, sink);
      return;
    }
    column.is_direct = true;
    check_room();
    read([&](const SampleBlock& block) { column.rows(block, sink); });
  };
}

void SampleColumns::read(const std::function<void(const SampleBlock&)>& take) {
  has_read_ = true;
  stream_.for_each_block([&](const SampleBlock& block) {
    take(block);
    if (stream_.is_at_end()) return;  // The stream keeps its last block.
    for (Column& column : columns_)
      if (!column.is_direct) column.rows(block, [&](const void* data, size_t bytes) { column.keep(data, bytes); });
  });
}

double SampleColumns::bytes_per_sample(const Column& column) const {
  double total = 0;
  column.rows(stream_.block, [&](const void*, size_t bytes) { total += static_cast<double>(bytes); });
  return total / static_cast<double>(stream_.block.samples.count());
}

double SampleColumns::bytes() const {
  double per_sample = 0;
  for (const Column& column : columns_) per_sample += bytes_per_sample(column);
  return per_sample * static_cast<double>(stream_.count);
}

void SampleColumns::check_room() const {
  const double in_output = bytes();
  const auto waiting_samples = static_cast<double>(stream_.count - stream_.block.samples.count());
  double in_temporary_files = 0;
  for (const Column& column : columns_)
    if (!column.is_direct) in_temporary_files += bytes_per_sample(column) * waiting_samples;
  check_disk_room(path_, disk_need(stream_, in_output));
  DiskNeed peak = disk_need(stream_, in_output + in_temporary_files, /*files=*/2);
  peak.contents += " and their temporary files";
  check_disk_room(path_, peak);
}

NumpyArray soft_label_array(SampleColumns& columns, const Dataset& like, int64_t count) {
  return {.name = "soft_labels",
          .type = "<f4",
          .shape = {count, std::ssize(like.annotations().soft_labels) / like.count()},
          .produce = columns.add([](const SampleBlock& block, const ByteSink& sink) {
            write_elements(block.samples.annotations().soft_labels, sink);
          })};
}

DiskNeed disk_need(const SampleStream& stream, double bytes, int64_t files) {
  return {.contents = fmt::format("{} samples of {}", format_count(stream.count), stream.block.samples.shape().text()),
          .advice = "ask for fewer",
          .bytes = bytes,
          .files = files};
}

}  // namespace agon::app
