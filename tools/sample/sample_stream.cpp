#include "tools/sample/sample_stream.h"

#include <algorithm>
#include <memory>

#include "algorithms/train/sample_writer.h"
#include "datasets/image/pixels.h"
#include "datasets/io/room.h"
#include "tools/app/format.h"
#include "tools/sample/sample_output.h"

namespace agon::app {
namespace {

bool gives_floats(const SamplingSpec& spec, const SampleRequest& request) {
  return spec.is_float || (source_window(spec) && !request.eight_bit);
}

/// Implements generate_block() for 8-bit images.
SampleBlock generate_pixels(Generator& generator, const std::vector<int32_t>& labels, const SampleRequest& request,
                            int64_t first) {
  const SamplingSpec& spec = generator.spec();
  const auto [height, width, channels] = spec.sample;
  SampleAnnotations annotations;
  const auto pixels = std::make_shared<std::vector<uint8_t>>(
      generator.images(labels, request.seed, RandomStream::kSampling, 0, &annotations, first));
  std::vector<uint8_t> interleaved(spec.sample.size());
  for (size_t begin = 0; channels > 1 && begin < pixels->size(); begin += interleaved.size()) {
    std::copy_n(&(*pixels)[begin], interleaved.size(), interleaved.data());
    to_planar(interleaved.data(), height * width, channels, &(*pixels)[begin]);
  }
  std::vector<float> latents = std::move(annotations.latents);
  return {Dataset({.name = request.name,
                   .count = std::ssize(labels),
                   .channels = channels,
                   .height = height,
                   .width = width,
                   .images = pixels->data(),
                   .labels = annotations.labels,
                   .class_names = spec.class_names,
                   .storage = pixels,
                   .annotations = std::move(annotations)}),
          first, std::move(latents)};
}

/// Returns float `samples` clipped to [-1, 1], which stands for `window` in the units of the training images.
Dataset within_window(const Dataset& samples, const Window& window) {
  DatasetContents contents = samples.contents();
  const auto clipped = std::make_shared<std::vector<float>>(
      contents.floats, contents.floats + samples.count() * samples.values_per_item());
  for (float& value : *clipped) value = std::clamp(value, -1.f, 1.f);
  contents.floats = clipped->data();
  contents.storage = clipped;
  contents.units.windows.assign(contents.channels, window);
  return Dataset(std::move(contents));
}

}  // namespace

void SampleStream::for_each_block(const std::function<void(const SampleBlock&)>& take) {
  take(block);
  while (!is_at_end()) {
    const int64_t first = block.end();
    block = {};  // Frees its memory for the next one.
    block = next(first);
    take(block);
  }
}

SampleBlock generate_block(Generator& generator, const std::vector<int32_t>& labels, const SampleRequest& request,
                           int64_t first) {
  const SamplingSpec& spec = generator.spec();
  const bool as_floats = gives_floats(spec, request);
  if (first == 0)  // No later block is larger.
    check_memory_room(static_cast<double>(labels.size() * spec.sample.size()) * (as_floats ? 4 : 1),
                      fmt::format("{} samples of {}", format_count(std::ssize(labels)), spec.sample.text()),
                      "ask for fewer");
  SampleBlock block{.samples = {}, .first = first};
  if (as_floats) {
    block.samples = generate_floats(generator, labels, request.seed, request.name, first, &block.latents);
    if (const std::optional<Window> window = source_window(spec)) block.samples = within_window(block.samples, *window);
  } else {
    block = generate_pixels(generator, labels, request, first);
  }
  if (generator.members() > 1) block.latents.clear();  // A mixture's samples do not follow from them alone.
  return block;
}

int64_t block_size(const Generator& generator, const SampleRequest& request, int64_t wanted) {
  const int64_t chunk = gives_floats(generator.spec(), request) ? float_chunk_size(generator) : generator.chunk_size();
  return (wanted + chunk - 1) / chunk * chunk;
}

}  // namespace agon::app
