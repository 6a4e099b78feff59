#include "datasets/convert/decode/image_selection.h"

#include <algorithm>
#include <cmath>
#include <map>

namespace agon {
namespace {

bool has_burned_in_text(const ImageFile& file) { return file.header.has_burned_in_text; }

}  // namespace

void drop_files_without_pixels(ImageSet& set) {
  const auto is_empty = [](const ImageFile& file) { return !file.is_bad() && file.header.frames == 0; };
  for (const ImageFile& file : set.files)
    if (is_empty(file)) set.listing.skipped.push_back({file.entry->name, file.header.note});
  std::erase_if(set.files, is_empty);
}

void drop_burned_in_text(ImageSet& set) {
  for (const ImageFile& file : set.files)
    if (has_burned_in_text(file)) set.listing.skipped.push_back({file.entry->name, kBurnedInReason});
  if (std::erase_if(set.files, has_burned_in_text) > 0 && !has_training_files(set))
    fail(ErrorCode::kData, "no training image is left in {}: each {}", set.listing.name, kBurnedInReason);
}

void drop_accessory_images(ImageSet& set) {
  const auto is_accessory = [](const ImageFile& file) {
    return file.header.is_accessory && (file.entry->mask + file.entry->condition).empty() &&
           file.entry->contrasts.empty();
  };
  const auto slices = std::ranges::count_if(set.files, [](const ImageFile& file) {
    const std::string& modality = file.header.declared.modality;
    return !file.header.is_accessory && (modality == "CT" || modality == "MR" || modality == "PT");
  });
  if (4 * std::ranges::count_if(set.files, is_accessory) > slices) return;
  for (const ImageFile& file : set.files)
    if (is_accessory(file))
      set.listing.skipped.push_back({file.entry->name, "a localizer or screenshot; --keep-burned-in-text keeps it"});
  std::erase_if(set.files, is_accessory);
}

void note_unread_parts(ImageSet& set) {
  constexpr double kMaxLogAspect = 0.05;  // Pixels count as square if their sides differ by up to about 5%.
  std::map<std::string, int64_t> partly_read, interpreted;  // numbers of files, by message
  for (const ImageFile& file : set.files) {
    if (!file.header.note.empty()) ++partly_read[file.header.note];
    if (file.header.volumes > 1) ++interpreted["the time points or contrasts of a 4D volume become separate images"];
    for (const std::string& remark : file.header.remarks) ++interpreted[remark];
    if (std::abs(std::log(file.header.pixel_aspect)) > kMaxLogAspect)
      ++interpreted["the pixels are not square, and are not resampled, so shapes are distorted"];
  }
  const auto add = [&](Finding::Kind kind, const std::string& text, int64_t count) {
    set.findings.push_back({kind, fmt::format("In {} {}, {}.", count, count == 1 ? "file" : "files", text)});
  };
  for (const auto& [text, count] : partly_read) add(Finding::kPartlyRead, text, count);
  for (const auto& [text, count] : interpreted) add(Finding::kPixels, text, count);
  if (const auto count = std::ranges::count_if(set.files, has_burned_in_text))
    add(Finding::kBurnedInText, "identifying text is declared to be burned into the pixels, and is not removed", count);
}

}  // namespace agon
