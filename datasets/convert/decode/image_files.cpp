#include "datasets/convert/decode/image_files.h"

#include <algorithm>
#include <memory>
#include <span>

#include "datasets/convert/decode/image_keys.h"
#include "datasets/convert/decode/image_notes.h"
#include "datasets/convert/decode/image_pixels.h"
#include "datasets/convert/decode/image_selection.h"
#include "datasets/convert/decode/image_set.h"
#include "datasets/convert/decode/image_shape.h"
#include "datasets/convert/decode/image_window.h"

namespace agon {
namespace {

/// Builds the training or the test split: its labels and annotations, and callbacks that hash and decode its images.
RawSplit make_split(const std::shared_ptr<ImageSet>& self, const std::shared_ptr<SampleDecoder>& decoder,
                    bool is_test) {
  ImageSet& set = *self;
  RawSplit split{.name = set.listing.name,
                 .channels = set.channels,
                 .height = set.height,
                 .width = set.width,
                 .median_side = set.median_side};
  const auto boundary = std::ranges::find_if(set.files, &ImageFile::is_test);
  const std::span<ImageFile> files =
      is_test ? std::span(boundary, set.files.end()) : std::span(set.files.begin(), boundary);
  std::vector<ImageFiles::Entry> entries;
  std::vector<int64_t> frames;
  for (ImageFile& file : files) {
    const ImageFiles::Entry& entry = *file.entry;
    file.first = split.count;
    split.count += samples_of(set, file);
    if (split.count > INT32_MAX)
      fail(ErrorCode::kData, "expected at most {} images, found more with those in {}", INT32_MAX, entry.name);
    if (entry.label >= 0) split.labels.insert(split.labels.end(), samples_of(set, file), entry.label);
    entries.push_back({.group = file.key,
                       .group_is_stated = file.group_is_stated,
                       .site = entry.site,
                       .attributes = entry.attributes});
    frames.push_back(samples_of(set, file));
  }
  split.annotations = annotations_of(set.listing, entries, frames);
  if (!split.labels.empty()) split.class_names = set.listing.class_names;
  if (std::ranges::any_of(files, [](const ImageFile& file) { return file.header.frames > 1; }))
    set.findings.push_back(
        {Finding::kPixels,
         fmt::format("Each frame or slice is one image: the {} {} {} {} images. --depth reads volumes.", files.size(),
                     is_test ? "test" : "image", files.size() == 1 ? "file holds" : "files hold", split.count)});
  split.keys = [self, decoder, files] {
    decoder->hash_files();
    std::vector<uint64_t> keys;
    for (const ImageFile& file : files) keys.insert(keys.end(), samples_of(*self, file), file.key);
    return keys;
  };
  split.image = [decoder, files](int64_t index, uint8_t* pixels) {
    const ImageFile& file = *std::prev(std::ranges::upper_bound(files, index, {}, &ImageFile::first));
    decoder->read_image(file, index - file.first, pixels);
  };
  return split;
}

/// Reads the headers, and leaves out the files that cannot or must not be trained on.
void select_files(ImageSet& set) {
  read_headers(set);
  drop_files_without_pixels(set);
  if (!set.options.keep_burned_in_text) {
    drop_burned_in_text(set);
    drop_accessory_images(set);
  }
  if (set.options.skip_bad)
    drop_bad_files(set);
  else if (std::ranges::any_of(set.files, &ImageFile::is_bad))
    fail_for_bad_files(set);
  if (!has_training_files(set))
    fail(ErrorCode::kData, "expected training images that can be decoded in {}, found none", set.listing.name);
  note_unread_parts(set);
}

}  // namespace

RawSource read_image_files(ImageFiles files, const TransformOptions& shape, const DecodeOptions& options) {
  const std::shared_ptr<ImageSet> shared(new ImageSet{std::move(files), shape, options});
  ImageSet& set = *shared;
  set.files.reserve(set.listing.train.size() + set.listing.test.size());
  for (const ImageFiles::Entry& entry : set.listing.train) set.files.push_back({.entry = &entry});
  for (const ImageFiles::Entry& entry : set.listing.test) set.files.push_back({.entry = &entry, .is_test = true});
  select_files(set);
  group_by_patient(set);
  choose_channels(set);
  choose_size(set);
  const auto decoder = std::make_shared<SampleDecoder>(shared);
  RawSource source{.train = make_split(shared, decoder, /*is_test=*/false), .skipped = std::move(set.listing.skipped)};
  if (has_test_files(set)) source.test = make_split(shared, decoder, /*is_test=*/true);
  if (!options.skips_values) {
    choose_window(set, source);
    note_windows(set);
    survey_values(set);
  }
  note_declared_properties(set);
  note_field_of_view(set);
  note_conversions(set);
  note_alpha_weighting(set);
  if (!options.skips_values) check_dropped_transparency(set);
  source.train.findings = set.findings;
  source.train.pixel_info = set.info;
  return source;
}

}  // namespace agon
