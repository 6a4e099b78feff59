// Names files of a run folder, and finds the generator in it.
#pragma once

#include <string>

namespace agon {

/// Names the file in a run folder that holds the generator with the best score.
constexpr const char* kBestGeneratorFile = "generator-best.safetensors";
/// Names the empty file that marks a run folder whose training has ended with Diverged.
constexpr const char* kDivergedFile = ".diverged";
/// Names the file in which a process keeps its status, for `agon status`.
constexpr const char* kStatusFile = "status.json";
/// Names the file that a process locks for as long as it keeps updating kStatusFile.
constexpr const char* kStatusLockFile = "status.lock";

/// Returns the file of a run's best generator if the run has since collapsed or diverged, and "" otherwise.
std::string fallback_generator(const std::string& path);

/// Returns the generator file of the run folder `path`, or `path` itself if it is a file. Prefers fallback_generator().
/// In the run folder of a Program, returns its only model file. Throws Error(kData) if there is no such file, and
/// Error(kUsage) if there are several.
std::string generator_file(const std::string& path);

/// Throws RefusedFile if the `folder` of a run, a site or a model has a file whose format this build must not
/// overwrite, such as one from a newer version.
void check_formats(const std::string& folder);

/// Returns the path at which a run keeps the generator, or else the first model, that it had at its `checkpoint`.
std::string snapshot_of(const std::string& checkpoint);

/// Works like generator_file(), but returns the snapshot_of() a checkpoint if that exists and needs no teacher.
std::string model_file(const std::string& path);

}  // namespace agon
