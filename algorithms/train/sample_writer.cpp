#include "algorithms/train/sample_writer.h"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <utility>
#include <vector>

#include "algorithms/metrics/extractor.h"
#include "datasets/float_samples.h"
#include "datasets/image/image.h"
#include "datasets/image/pixels.h"
#include "datasets/image/scatter_plot.h"
#include "datasets/masks.h"
#include "engine/diverged.h"
#include "engine/host_view.h"
#include "engine/nn/graph/model_limits.h"

namespace agon {
namespace {

struct PreviewLayout {
  int64_t rows;
  int64_t columns;
};

/// Lays out a grid of about `side` x `side` images of shape `tile`, with fewer if they are large. With `classes` > 0,
/// each row shows one class.
PreviewLayout preview_layout(const Shape& tile, int64_t classes, int64_t side) {
  constexpr int64_t kPreviewSide = 2048;  // pixels; a hundred large images would take longer than many iterations
  const auto wanted = [&](int64_t pixels) { return std::min(side, std::max<int64_t>(2, kPreviewSide / pixels)); };
  const auto most_that_fit = [](int64_t pixels) -> int64_t {
    return kMaxGridSide / (pixels + 2 * GridOptions().border);
  };
  const int64_t wanted_rows = classes > 0 ? std::min(classes, 2 * side) : wanted(tile.height);
  return {.rows = std::min(wanted_rows, most_that_fit(tile.height)),
          .columns = std::min(wanted(tile.width), most_that_fit(tile.width))};
}

/// Returns the first `kept` channels of `pixels` [..., channels].
std::vector<uint8_t> keep_leading_channels(const std::vector<uint8_t>& pixels, int64_t channels, int64_t kept) {
  std::vector<uint8_t> result;
  for (int64_t i = 0; i < std::ssize(pixels); ++i)
    if (i % channels < kept) result.push_back(pixels[i]);
  return result;
}

}  // namespace

int64_t float_chunk_size(const Generator& generator) {
  const SamplingSpec& spec = generator.spec();
  return spec.sample.flat() ? affordable_batch(*spec.network, 4096) : generator.chunk_size();
}

Dataset generate_floats(Generator& generator, const std::vector<int32_t>& labels, uint64_t seed,
                        const std::string& name, int64_t first, std::vector<float>* latents) {
  const SamplingSpec& spec = generator.spec();
  const int64_t count = std::ssize(labels);
  const int64_t size = spec.sample.size();
  const int64_t channels = spec.sample.channels;
  const int64_t chunk = float_chunk_size(generator);
  const auto values = std::make_shared<std::vector<float>>(count * size);  // [count, C, H, W]
  SampleAnnotations annotations;
  for (int64_t begin = 0; begin < count; begin += chunk) {
    const Tensor x = generator.sample({labels.begin() + begin, labels.begin() + std::min(count, begin + chunk)}, seed,
                                      RandomStream::kSampling, 0, first + begin);
    generator.append_annotations(annotations);
    const HostView batch(generator.device(), x.data, x.size_per_replica());  // NHWC
    for (int64_t i = 0; i < x.batch; ++i)
      to_planar(&batch.values()[i * size], size / channels, channels, &(*values)[(begin + i) * size]);
  }
  if (latents) *latents = std::move(annotations.latents);
  if (!std::ranges::all_of(*values, [](float value) { return std::isfinite(value); }))
    throw Diverged("the generator outputs NaN or infinite values: its training has diverged");
  DatasetContents contents{.name = name,
                           .count = count,
                           .channels = channels,
                           .height = spec.sample.height,
                           .width = spec.sample.width,
                           .floats = values->data(),
                           .labels = annotations.labels,
                           .class_names = spec.class_names,
                           .storage = values,
                           .annotations = std::move(annotations)};
  contents.units = spec.units;
  return Dataset(std::move(contents));
}

void SampleWriter::write() {
  constexpr int64_t kPoints = 2000;
  constexpr int64_t kGridSide = 10;
  std::vector<MixtureComponent> components = output_.gather([this](int64_t cell, Generator& generator) {
    if (!observers_.empty()) write_cell(cell, generator);
  });
  if (observers_.empty() || !context_.world().is_server()) return;
  Generator& generator = output_.load(std::move(components));
  const int64_t iteration = context_.world().iteration();
  if (data_.train.is_points()) {
    const std::vector<float> points = sample_points(generator, kPoints);
    for (const auto& observer : observers_) observer->on_sample_points(iteration, points);
  } else if (const Grid grid = sample_grid(generator, kGridSide); !grid.images.empty()) {
    for (const auto& observer : observers_)
      observer->on_sample_images(iteration, grid.images, grid.shape, grid.columns);
  }
}

void SampleWriter::write_cell(int64_t cell, Generator& generator) {
  constexpr int64_t kPoints = 500;
  constexpr int64_t kGridSide = 4;
  Image plot;
  try {
    if (data_.train.is_points())
      plot = scatter_plot(sample_points(generator, kPoints), data_.train);
    else if (const Grid grid = sample_grid(generator, kGridSide); !grid.images.empty())
      plot = make_grid(grid.images.data(), std::ssize(grid.images) / grid.shape.size(), grid.shape.height,
                       grid.shape.width, grid.shape.channels, {.columns = grid.columns, .scale = 1});
  } catch (const Error& error) {  // A diverged cell has no samples, but the rest of the grid can continue.
    if (error.code() != ErrorCode::kRun) throw;
  }
  if (plot.pixels.empty()) return;
  for (const auto& observer : observers_) observer->on_sample_cell(context_.world().iteration(), cell, plot);
}

std::vector<float> SampleWriter::sample_points(Generator& generator, int64_t count) const {
  const std::vector<int32_t> labels = context_.networks().generator()->cycled_labels(count);
  return plane_coordinates(generate_floats(generator, labels, context_.workload().seed), count);
}

SampleWriter::Grid SampleWriter::sample_grid(Generator& generator, int64_t side) const {
  const SamplingSpec& spec = generator.spec();
  const bool has_masks = !spec.annotations.mask_values.empty();
  Shape shape = spec.sample;                                           // of one image in the grid
  if (has_masks) shape.channels = 3;                                   // Masks are overlaid in color.
  const int64_t generated = shape.channels - spec.condition_channels;  // Images are shown without their conditions.
  // Float samples, and images whose channels are no colors, are drawn as plots.
  const bool draws_plots = data_.train.is_float() || (!has_masks && !spec.pixels.is_color_or_gray(generated));
  if (!draws_plots) shape.channels = generated;
  if (draws_plots && !has_masks) {
    const auto [channels, height, width] = plot_shape(shape.channels, shape.height, shape.width);
    shape = {height, width, channels};
  }
  const std::vector<int32_t> classes =
      context_.networks().generator()->learned_labels();  // the same in all grids of a run
  const auto [rows, columns] = preview_layout(shape, spec.classes > 0 ? std::ssize(classes) : 0, side);
  if (rows * columns == 0) return {};  // Not even one image fits.
  std::vector<int32_t> labels;
  for (int64_t i = 0; i < rows * columns; ++i) labels.push_back(spec.classes > 0 ? classes[i / columns] : 0);
  std::vector<int32_t> indices(labels.size());
  std::iota(indices.begin(), indices.end(), 0);
  const uint64_t seed = context_.workload().seed;
  if (has_masks) {
    SampleAnnotations annotations;
    const std::vector<uint8_t> images = generator.images(labels, seed, RandomStream::kSampling, 0, &annotations);
    return {overlay_masks(images, shape.height, shape.width, spec.sample.channels, annotations), shape, columns};
  }
  if (draws_plots)
    return {images_of(plot_samples(generate_floats(generator, labels, seed), indices), indices), shape, columns};
  const std::vector<uint8_t> with_conditions = generator.images(labels, seed, RandomStream::kSampling, 0);
  return {keep_leading_channels(with_conditions, spec.sample.channels, shape.channels), shape, columns};
}

}  // namespace agon
