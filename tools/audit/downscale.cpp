#include "tools/audit/downscale.h"

#include <algorithm>

#include "datasets/masks.h"
#include "datasets/raw_split.h"

namespace agon {

Downscaler::Downscaler(const Dataset& like, int64_t max_side)
    : channels_(like.channels()),
      from_height_(like.height()),
      from_width_(like.width()),
      block_height_((from_height_ + max_side - 1) / max_side),
      block_width_((from_width_ + max_side - 1) / max_side) {}

void Downscaler::apply(const uint8_t* image, uint8_t* to, int64_t dy, int64_t dx) const {
  const int64_t rows = height(), columns = width();
  const float scale = 1.f / static_cast<float>(block_height_ * block_width_);
  std::vector<int32_t> sums(from_width_);  // of each column, over one row of blocks
  for (int64_t c = 0; c < channels_; ++c, image += from_height_ * from_width_)
    for (int64_t row = 0; row < rows; ++row) {
      std::ranges::fill(sums, 0);
      for (int64_t y = row * block_height_; y < (row + 1) * block_height_; ++y) {
        const uint8_t* line = image + std::clamp<int64_t>(y + dy, 0, from_height_ - 1) * from_width_;
        for (int64_t x = 0; x < from_width_; ++x) sums[x] += line[x];
      }
      for (int64_t column = 0; column < columns; ++column) {
        int32_t sum = 0;
        for (int64_t x = column * block_width_; x < (column + 1) * block_width_; ++x)
          sum += sums[std::clamp<int64_t>(x + dx, 0, from_width_ - 1)];
        *to++ = static_cast<uint8_t>(static_cast<float>(sum) * scale + 0.5f);
      }
    }
}

Dataset Downscaler::apply(const Dataset& data) const {
  if (size() == data.values_per_item()) return data;
  return in_memory(RawSplit{
      .name = data.name(),
      .count = data.count(),
      .channels = channels_,
      .height = height(),
      .width = width(),
      .labels = data.labels(),
      .class_names = data.class_names(),
      .image = [&](int64_t index, uint8_t* pixels) { apply(data.images() + index * data.values_per_item(), pixels); },
      .annotations = apply(data.annotations())});
}

Annotations Downscaler::apply(Annotations annotations) const {
  return resize_masks(std::move(annotations), from_height_, from_width_, height(), width(), Resize::kStretch);
}

}  // namespace agon
