// Writes samples into one file: as NumPy arrays, as a packed dataset, or as a stack of images.
#include <algorithm>

#include "datasets/float_samples.h"
#include "datasets/image/pixels.h"
#include "datasets/packed.h"
#include "tools/sample/output/columns.h"
#include "tools/sample/output/rasters.h"
#include "tools/sample/output/writers.h"
#include "tools/sample/sample.h"

namespace agon::app {
namespace {

/// Passes `planes` [N, C, H, W] to `sink` as [N, H, W, C]. The dataset `like` gives the dimensions.
template <class T>
void write_channels_last(const T* planes, const Dataset& like, const ByteSink& sink) {
  constexpr int64_t kPieceValues = 1 << 18;  // Pieces stay in the cache.
  const int64_t size = like.values_per_item();
  const int64_t step = std::max<int64_t>(1, kPieceValues / size);
  std::vector<T> piece;
  for (int64_t first = 0; first < like.count(); first += step) {
    const int64_t count = std::min(step, like.count() - first);
    piece.resize(count * size);
    for (int64_t i = 0; i < count; ++i)
      to_interleaved(planes + (first + i) * size, size / like.channels(), like.channels(), &piece[i * size]);
    write_elements(piece, sink);
  }
}

/// Adds the samples of `stream` to `columns`, and returns their array; see write_sample_array().
NumpyArray sample_array(SampleColumns& columns, const SampleStream& stream, const SamplingSpec& spec) {
  const Dataset& like = stream.block.samples;
  const bool channels_last = !spec.is_float && !is_annotated(like) && !is_volume(spec);
  std::vector<int64_t> shape{like.channels(), like.height(), like.width()};
  if (spec.is_float) shape = spec.units.empty() ? std::vector{like.channels()} : spec.units.shape;
  if (channels_last) shape = {like.height(), like.width(), like.channels()};
  shape.insert(shape.begin(), stream.count);
  const auto rows = [channels_last](const SampleBlock& block, const ByteSink& sink) {
    const Dataset& samples = block.samples;
    const auto write = [&](const auto* values) {
      if (channels_last) return write_channels_last(values, samples, sink);
      write_elements(std::span(values, samples.count() * samples.values_per_item()), sink);
    };
    if (samples.is_float())
      write(denormalize(samples).data());
    else
      write(samples.images());
  };
  return {.name = is_annotated(like) ? "images" : "arr_0",
          .type = like.is_float() ? "<f4" : "|u1",
          .shape = shape,
          .produce = columns.add(rows)};
}

/// Returns an array of NumPy's strings.
NumpyArray text_array(const std::string& name, const std::vector<std::string>& strings) {
  const std::u32string text = numpy_strings(strings);
  return {.name = name,
          .type = fmt::format("<U{}", text.size() / strings.size()),
          .shape = {std::ssize(strings)},
          .produce = [text](const ByteSink& sink) { write_elements(text, sink); }};
}

}  // namespace

bool is_annotated(const Dataset& samples) {
  const Annotations& annotations = samples.annotations();
  return annotations.masks || !annotations.attributes.empty() || !annotations.soft_labels.empty();
}

void write_sample_array(const std::string& path, SampleStream& stream, const SamplingSpec& spec) {
  SampleColumns columns(stream, path);
  write_npy(path, sample_array(columns, stream, spec));
}

void write_sample_archive(const std::string& path, SampleStream& stream, const SamplingSpec& spec) {
  const Dataset& like = stream.block.samples;
  const Annotations& annotations = like.annotations();
  const int64_t count = stream.count;
  const bool has_latents = !stream.block.latents.empty();
  NpzWriter writer(path);
  SampleColumns columns(stream, path);
  std::vector<NumpyArray> arrays{sample_array(columns, stream, spec)};
  const auto add = [&](const char* name, const char* type, std::vector<int64_t> shape, SampleColumns::Rows rows) {
    arrays.push_back({.name = name, .type = type, .shape = std::move(shape), .produce = columns.add(std::move(rows))});
  };
  bool has_relabeled = false;  // by a teacher
  if (spec.classes > 0) {
    add(is_annotated(like) ? "labels" : "arr_1", "<i4", {count}, [&](const SampleBlock& block, const ByteSink& sink) {
      const std::vector<int32_t>& labels = block.samples.labels();
      if (has_latents && !std::ranges::equal(labels, stream.requested_labels.subspan(block.first, labels.size())))
        has_relabeled = true;
      write_elements(labels, sink);
    });
    arrays.push_back(text_array("class_names", names_of_classes(spec)));
  }
  if (!annotations.soft_labels.empty()) arrays.push_back(soft_label_array(columns, like, count));
  if (annotations.masks)
    add("masks", "|u1", {count, like.height(), like.width()}, [](const SampleBlock& block, const ByteSink& sink) {
      write_elements(*block.samples.annotations().masks, sink);
    });
  if (const std::vector<std::string>& names = annotations.attribute_names; !names.empty()) {
    add("attributes", "<f4", {count, std::ssize(names)}, [](const SampleBlock& block, const ByteSink& sink) {
      write_elements(block.samples.annotations().attributes, sink);
    });
    arrays.push_back(text_array("attribute_names", names));
  }
  if (has_latents)
    add("latents", "<f4", {count, spec.latent},
        [](const SampleBlock& block, const ByteSink& sink) { write_elements(block.latents, sink); });

  for (const NumpyArray& array : arrays) writer.add(array);
  if (has_relabeled) writer.add({"latent_labels", "<i4", {count}, std::as_bytes(stream.requested_labels)});
  if (!spec.provenance.empty()) writer.add(text_array("provenance", {spec.provenance}));
  writer.commit();
}

void write_packed_samples(const std::string& path, SampleStream& stream, const SamplingSpec& spec) {
  const OutputCheck check(path, [&] { check_no_test_split(path, "a set of samples"); });
  SafetensorsWriter writer = packed_writer(stream.block.samples, "generated");
  if (!spec.provenance.empty()) writer.metadata("provenance", spec.provenance);
  SampleColumns columns(stream, path);
  std::vector<SafeTensor> tensors = packed_tensors(stream.block.samples);
  for (size_t index = 0; index < tensors.size(); ++index) {
    SafeTensor& tensor = tensors[index];
    tensor.shape[0] = stream.count;
    // The labels come first in the file. If they are known, the images need not wait for them in a temporary file.
    if (tensor.name == "labels" && stream.keeps_labels) {
      writer.add(tensor.name, tensor.dtype, tensor.shape, stream.requested_labels.data());
      continue;
    }
    writer.add_streamed(tensor.name, tensor.dtype, tensor.shape,
                        columns.add([index](const SampleBlock& block, const ByteSink& sink) {
                          const SafeTensor rows = packed_tensors(block.samples)[index];
                          sink(rows.data, rows.bytes);
                        }));
  }
  writer.write(path);
}

void write_sample_stack(const std::string& path, SampleStream& stream, const SamplingSpec& spec) {
  const int64_t channels = shown_channels(spec);
  Raster layout = raster_layout(stream.block.samples, spec, stream.count, channels);
  layout.compressed = path.ends_with(".gz");
  constexpr int64_t kTiffDirectoryBytes = 180;  // of each page
  const int64_t overhead = stack_format(path) == &kTiffFiles ? kTiffDirectoryBytes * layout.frames : 0;
  if (!layout.compressed) check_disk_room(path, disk_need(stream, static_cast<double>(layout.bytes() + overhead)));
  const RasterParts parts = [&](const auto& take) {
    stream.for_each_block([&](const SampleBlock& block) {
      take(raster_of(block.samples, spec, 0, block.samples.count(), 0, channels).samples);
    });
  };
  write_atomically(path, [&](AtomicFile& file) { write_stack(stack_format(path)->codec, layout, parts, file); });
}

}  // namespace agon::app
