// libFuzzer target: any bytes as the COCO annotations of one image.
#include "datasets/convert/decode/masks/coco.h"
#include "datasets/convert/list/image_list.h"
#include "kernels/error.h"

extern "C" int LLVMFuzzerTestOneInput(const uint8_t* data, size_t size) {
  const agon::FileBytes json{std::as_bytes(std::span(data, size))};
  agon::Index index{.tree = {.read = [&](const std::string&, size_t) { return json; }}, .rows = {{.file = "1.png"}}};
  agon::pair_coco_masks(index, "a.json", "train");
  agon::ImageFiles files{.train = {{.name = "1.png", .mask = "a.json"}},
                         .read = [&](const std::string&) { return json; }};
  try {
    agon::draw_coco_masks(files, {});
    files.read(files.train[0].mask);
  } catch (const agon::Error&) {
  }
  return 0;
}
