// Declares the writer of each format, for write_samples(). All write atomically, and throw Error(kRun) on failure.
#pragma once

#include "tools/sample/sample_output.h"

namespace agon::app {

/// Throws Error(kUsage) if a grid or an animation of `count` samples of `spec` is too large for its file or for memory.
void check_grid(const SampleOutput& output, const SamplingSpec& spec, int64_t count);
/// Writes a grid, a scatter plot, or an animated grid that plays forward and back.
void write_grid(const SampleOutput& output, const Dataset& samples, const SamplingSpec& spec);

/// Writes one file per image, as clean-fid, pytorch-fid and torch-fidelity read them, and the labels as StyleGAN's
/// dataset.json. The files appear only when all are written.
/// Samples with masks go into images/ and masks/, or into the folders of nnU-Net. Each channel gets its own file for
/// nnU-Net, and for PNG images with masks that have neither 1 nor 3 channels.
void write_folder(const SampleOutput& output, SampleStream& stream, const SamplingSpec& spec, const Frontend& frontend);

/// Returns true if `samples` have masks, attributes or soft labels.
bool is_annotated(const Dataset& samples);

/// Writes the samples alone as an .npy file. Plain images are stored as [N, H, W, C], annotated images and volumes as
/// [N, C, H, W], and float data in the shape of the training array.
void write_sample_array(const std::string& path, SampleStream& stream, const SamplingSpec& spec);
/// Writes an .npz file with that array, and with the labels, annotations, latent vectors and provenance. The samples
/// and labels are called `arr_0` and `arr_1`, or `images` and `labels` if is_annotated().
void write_sample_archive(const std::string& path, SampleStream& stream, const SamplingSpec& spec);
/// Writes a packed dataset.
void write_packed_samples(const std::string& path, SampleStream& stream, const SamplingSpec& spec);
/// Writes all samples into one file of the stack_format() of `path`.
void write_sample_stack(const std::string& path, SampleStream& stream, const SamplingSpec& spec);

}  // namespace agon::app
