#include "datasets/convert/decode/image_notes.h"

#include <algorithm>
#include <atomic>
#include <map>

#include "datasets/convert/doubt.h"
#include "engine/text.h"

namespace agon {
namespace {

/// Returns true if the last of the `channels` interleaved channels of `values`, alpha, is below 255 in any pixel.
template <class T>
bool has_transparent_pixel(const std::vector<T>& values, size_t channels) {
  for (size_t i = channels - 1; i < values.size(); i += channels)
    if (values[i] < 255) return true;
  return false;
}

/// Returns true if the alpha channel is dropped although some file has a transparent pixel.
bool drops_transparency(ImageSet& set) {
  std::atomic<bool> found = false;
  for_each_file(set, "looking for transparency in", [&](ImageFile& file) {
    if (found || set.channels == 4 || !has_alpha(file.header)) return;
    const auto channels = static_cast<size_t>(file.header.channels);
    decode_or_fail(set, file, [&](int64_t, Frame& frame) {
      if (found) return;
      const bool is_transparent = file.header.is_high_depth ? has_transparent_pixel(frame.values, channels)
                                                            : has_transparent_pixel(frame.pixels, channels);
      if (is_transparent) found = true;
    });
  });
  return found;
}

/// Throws a DoubtError if compositing on white would erase the images: a quarter of up to 16 sampled files are nearly
/// white shapes on a transparent background.
void check_shapes_survive(ImageSet& set) {
  const size_t count = std::min<size_t>(set.files.size(), 16);
  size_t lost = 0;
  for (size_t i = 0; i < count; ++i) {
    const ImageFile& file = set.files[i * set.files.size() / count];
    const int64_t step = file.header.channels;
    if (!has_alpha(file.header) || file.header.is_high_depth) continue;
    // Sums over the pixels of alpha, of 1 - alpha, and of the distance from white weighted by alpha.
    double opacity = 0;
    double clearness = 0;
    double darkness = 0;
    decode_or_fail(set, file, [&](int64_t, Frame& frame) {
      for (auto pixel = frame.pixels.begin(); pixel != frame.pixels.end(); pixel += step) {
        const double alpha = pixel[step - 1] / 255.;
        opacity += alpha;
        clearness += 1 - alpha;
        darkness += alpha * (1 - *std::min_element(pixel, pixel + step - 1) / 255.);
      }
    });
    const bool has_transparent_background = clearness > 0.05 * opacity;
    const bool is_nearly_white = darkness < 0.1 * opacity;
    lost += has_transparent_background && is_nearly_white;
  }
  if (4 * lost < count) return;
  throw DoubtError(fmt::format("many images in {} are white on a transparent background, so only their alpha channel "
                               "holds their shape, and compositing them on white would erase it",
                               set.listing.name),
                   "--channels 4 keeps the alpha channel.", "keep the alpha channel", {"--channels", "4"});
}

}  // namespace

void note_declared_properties(ImageSet& set) {
  for (const auto& [name, member] : {std::pair{"intent", &PixelInfo::intent},
                                     {"modality", &PixelInfo::modality},
                                     {"orientation", &PixelInfo::orientation},
                                     {"units", &PixelInfo::units}}) {
    std::map<std::string, int64_t> values;
    for (const ImageFile& file : set.files) ++values[file.header.declared.*member];
    values.erase("");
    if (!values.empty()) set.info.*member = values.size() > 1 ? "mixed" : values.begin()->first;
    if (values.size() < 2) continue;
    // Values in other units do not fit into one window. CR and DX are both radiographs.
    const bool are_radiographs = values.size() == 2 && values.contains("CR") && values.contains("DX");
    const bool misfits_window = set.info.window_is_from_data && member != &PixelInfo::orientation && !are_radiographs;
    if (misfits_window)
      set.findings.push_back({Finding::kDoubtfulPixels,
                              fmt::format("The files differ in {}, but would share a window: {}; select one kind with "
                                          "--images, or pass --window each",
                                          name, most_frequent(values))});
    else
      set.findings.push_back(
          {Finding::kPixels,
           fmt::format("The files differ in {}, but are read as one kind of image: {}.", name, most_frequent(values))});
  }
}

void note_field_of_view(ImageSet& set) {
  std::vector<double> widths_mm;
  for (const ImageFile& file : set.files) {
    const double width_mm = file.header.pixel_width * static_cast<double>(file.header.width);
    const bool is_known = width_mm > 0 && width_mm < 1e30;  // A damaged header may give any number.
    if (is_known) widths_mm.push_back(width_mm);
  }
  if (!widths_mm.empty()) {
    std::ranges::sort(widths_mm);
    set.info.field_of_view = parse_double(fmt::format("{:.3g}", widths_mm[widths_mm.size() / 2]));
    if (widths_mm.back() > 2 * widths_mm.front())
      set.findings.push_back({Finding::kPixels, fmt::format("By their pixel spacing, the images are from {:.3g} to "
                                                            "{:.3g} mm wide; they are not brought to one scale.",
                                                            widths_mm.front(), widths_mm.back())});
  }
}

void note_conversions(ImageSet& set) {
  set.info.slice_axis = set.options.slice_axis;
  const auto is_gray = [](const ImageFile& file) { return file.header.channels < 3 && !file.header.has_bands; };
  set.info.was_gray = set.channels > 1 && std::ranges::all_of(set.files, is_gray);
  const auto is_reshaped = [&](const ImageFile& file) {
    return file.header.height * set.width != file.header.width * set.height;
  };
  if (std::ranges::any_of(set.files, is_reshaped)) set.info.resize = set.shape.resize.value_or(Resize::kCrop);
}

void note_alpha_weighting(ImageSet& set) {
  const auto is_weighted = [&](const ImageFile& file) {
    return has_alpha(file.header) && (file.header.height != set.height || file.header.width != set.width);
  };
  if (set.channels == 4 && set.shape.resize != Resize::kRandomCrop && set.options.masks != "last-channel" &&
      std::ranges::any_of(set.files, is_weighted))
    set.findings.push_back(
        {Finding::kPixels, "Resizing weighted the colors by alpha; if the fourth channel is other data, save arrays."});
}

void check_dropped_transparency(ImageSet& set) {
  if (!drops_transparency(set)) return;
  const bool is_asked_for = set.shape.channels > 0 || set.options.reads_generated_samples;
  if (!is_asked_for) check_shapes_survive(set);
  set.findings.push_back(
      {Finding::kPixels, "Transparent pixels were composited on white; --channels 4 keeps the alpha channel instead."});
}

}  // namespace agon
