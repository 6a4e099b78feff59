// libFuzzer target: any bytes as a table of labels beside a few images. The first byte selects the format and options.

#include <cstddef>
#include <cstdint>

#include "datasets/convert/convert.h"
#include "datasets/convert/formats/folder.h"
#include "datasets/convert/list/file_tree.h"
#include "datasets/convert/list/image_list.h"
#include "datasets/convert/list/index_reader.h"
#include "datasets/io/archive.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"

extern "C" int LLVMFuzzerTestOneInput(const uint8_t* data, size_t size) {
  if (size == 0) return 0;
  agon::raise_log_level(agon::LogLevel::kOff);
  const char* const names[] = {"labels.csv", "metadata.jsonl", "dataset.json", "a/metadata.csv"};
  const std::string name = data[0] & 128 ? "train.txt" : names[data[0] & 3];
  const agon::FileTree tree{.files = {{"a/1.png"}, {"a/2.png"}, {"b/2.png"}, {"b/3.png"}, {name}},
                            .read = [=](const std::string&, size_t) {
                              return agon::FileBytes{std::as_bytes(std::span(data + 1, size - 1))};
                            }};
  try {
    const agon::ListOptions options{.labels = data[0] & 8 ? name + ":label" : "",
                                    .group_column = data[0] & 16 ? "patient" : "",
                                    .site_column = data[0] & 32 ? "patient" : "",
                                    .skip_bad = (data[0] & 4) != 0};
    agon::image_files_of(
        data[0] & 64 ? agon::parse_index(agon::read_table(tree, name), tree, options) : agon::make_index(tree, options),
        options);
  } catch (const agon::Error&) {
  }
  return 0;
}
