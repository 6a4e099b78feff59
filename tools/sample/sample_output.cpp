#include "tools/sample/sample_output.h"

#include <algorithm>
#include <array>
#include <filesystem>

#include "datasets/convert/formats/folder.h"
#include "datasets/float_samples.h"
#include "datasets/io/signature.h"
#include "datasets/packed.h"
#include "engine/io/files.h"
#include "kernels/error.h"
#include "tools/app/outputs.h"
#include "tools/sample/output/rasters.h"
#include "tools/sample/output/writers.h"

namespace agon::app {
namespace {

/// Tells the user if the format of `path` cannot store the masks, attributes or soft labels of `samples`.
void note_omitted_arrays(const std::string& path, const Dataset& samples, const Frontend& frontend) {
  if (!is_annotated(samples)) return;
  const char* omitted = "soft labels";
  if (samples.annotations().masks)
    omitted = "masks";
  else if (!samples.annotations().attributes.empty())
    omitted = "attributes";
  frontend.print("agon: {} has no room for {}; an .npz file does\n", path.ends_with(".npy") ? "an .npy file" : path,
                 omitted);
}

/// Throws Error(kUsage) if `output` is a folder that cannot hold samples of `spec`.
void check_folder(const SampleOutput& output, const SamplingSpec& spec, const Frontend& frontend) {
  const bool has_masks = !spec.annotations.mask_values.empty();
  if (spec.is_float && spec.sample.height == 1)
    fail(ErrorCode::kUsage,
         "{} is a folder, but samples of {} do not fit into PNG files; expected .npy, .npz or .safetensors",
         output.path, spec.sample.text());
  if (output.layout == "nnunet" && !has_masks)
    fail(ErrorCode::kUsage, "--layout nnunet needs masks, but this generator has none; remove it");
  if (output.layout == "classes" && (spec.classes == 0 || has_masks))
    fail(ErrorCode::kUsage, "--layout classes needs classes and no masks, but this generator has {}; remove it",
         has_masks ? "masks" : "no classes");
  (void)check_sample_folder(output.path, frontend);  // Fails early; the writer checks again.
}

}  // namespace

OutputCheck check_sample_folder(const std::string& path, const Frontend& frontend) {
  finish_replacing(path);  // A command that was killed may have moved only some of its images there.
  const auto check = [path, &frontend] {
    if (std::filesystem::is_directory(path) && has_images(path))
      fail(ErrorCode::kUsage,
           "{} already contains images, which would be mixed with the new ones; choose another folder", path);
    if (is_generated(path)) return;
    for (const char* table : kSampleTables) (void)check_may_replace(path + table, frontend);
  };
  return {path, check};
}

std::optional<Window> source_window(const SamplingSpec& spec) {
  const bool has_alpha =
      spec.sample.channels == 4 && spec.pixels.is_color_or_gray(4) && spec.annotations.mask_values.empty();
  return spec.is_float || has_alpha ? std::nullopt : spec.pixels.window;
}

bool is_grid_path(const std::string& path) { return path.ends_with(".png") || path.ends_with(".webp"); }

bool keeps_source_values(const std::string& path) { return !is_grid_path(path) && !path.ends_with(".safetensors"); }

void check_output_path(const std::string& path) {
  check_writable(path);
  const auto is_suffix = [&](const char* suffix) { return path.ends_with(suffix); };
  if (std::ranges::none_of(std::array{".png", ".webp", ".safetensors", ".npz", ".npy", "/"}, is_suffix) &&
      !stack_format(path))
    fail(ErrorCode::kUsage,
         "--out is {}, expected a name that ends in .png, .safetensors, .npz, .npy, .tif, .tiff, .nii, .nii.gz or "
         ".webp, "
         "in lower case, or in / for a folder of images",
         path);
}

void check_output(const SampleOutput& output, const SamplingSpec& spec, int64_t count, const Frontend& frontend) {
  const std::string& path = output.path;
  const auto ends_in = [&](auto... suffixes) { return (path.ends_with(suffixes) || ...); };
  if (!output.layout.empty() && output.layout != "nnunet" && output.layout != "classes")
    fail(ErrorCode::kUsage, "--layout is {}, expected classes or nnunet", output.layout);
  if (ends_in("/")) return check_folder(output, spec, frontend);
  if (!output.layout.empty()) fail(ErrorCode::kUsage, "--layout {} writes a folder; end --out in /", output.layout);
  if (ends_in(".safetensors")) check_no_test_split(path, "a set of samples");
  if (ends_in(".webp") && output.frames == 0)
    fail(ErrorCode::kUsage, "--out is {}, which is an animation; add --interpolate N, or write a grid as a .png file",
         path);
  const bool is_points = spec.is_float && spec.sample.flat();
  if (is_points && (ends_in(".webp") || stack_format(path)))
    fail(ErrorCode::kUsage, "--out is {}, but the samples are not images; expected .npy, .npz or .safetensors", path);
  if (is_grid_path(path) && !is_points) check_grid(output, spec, count);
}

void write_samples(const SampleOutput& output, SampleStream stream, const SamplingSpec& spec,
                   const Frontend& frontend) {
  const std::string& path = output.path;
  if (path.ends_with('/')) return write_folder(output, stream, spec, frontend);
  if (is_grid_path(path)) return write_grid(output, stream.block.samples, spec);
  if (path.ends_with(".safetensors")) return write_packed_samples(path, stream, spec);
  if (path.ends_with(".npz")) return write_sample_archive(path, stream, spec);
  note_omitted_arrays(path, stream.block.samples, frontend);
  if (path.ends_with(".npy")) return write_sample_array(path, stream, spec);
  write_sample_stack(path, stream, spec);
}

void write_samples(const SampleOutput& output, const Dataset& samples, const SamplingSpec& spec,
                   const Frontend& frontend) {
  const bool keeps_values = keeps_source_values(output.path) || spec.is_float;
  write_samples(output, SampleStream{samples.count(), {keeps_values ? samples : quantize(samples)}}, spec, frontend);
}

}  // namespace agon::app
