// Generates samples block by block, so that memory does not grow with their number.
#pragma once

#include <functional>
#include <span>
#include <string>
#include <vector>

#include "algorithms/generator/generator.h"
#include "datasets/dataset.h"

namespace agon::app {

/// Holds consecutive samples.
struct SampleBlock {
  Dataset samples;
  int64_t first = 0;                ///< The number of its first sample.
  std::vector<float> latents = {};  ///< [samples, latent]; empty for a mixture, and for samples from a file.

  /// Returns the number of the sample after its last.
  int64_t end() const { return first + samples.count(); }
};

/// Gives access to `count` samples in order, and holds only one block of them.
struct SampleStream {
  int64_t count = 0;
  SampleBlock block;                                    ///< The current block; at first the one with sample 0.
  std::function<SampleBlock(int64_t first)> next = {};  ///< Returns the block that begins at sample `first`.
  std::span<const int32_t> requested_labels = {};       ///< [count], the classes that the generator was given.
  bool keeps_labels = false;                            ///< The samples are known to have the `requested_labels`.

  /// Returns true if `block` is the last one.
  bool is_at_end() const { return block.end() == count; }
  /// Calls `take` with the current block, and with each further one.
  void for_each_block(const std::function<void(const SampleBlock&)>& take);
};

/// Says how generate_block() generates samples.
struct SampleRequest {
  uint64_t seed = 1;
  bool eight_bit = false;            ///< Return pixels, also if the training images had more than 8 bits.
  std::string name = "the samples";  ///< of the dataset
};

/// Generates one sample for each of `labels`, from sample number `first` on. Samples are 8-bit images, with two
/// exceptions that give floats: the generator was trained on float data, or it was trained on images of more than 8
/// bits and `eight_bit` is false. Throws Error(kUsage) if they do not fit into memory, and Error(kRun) if a value is
/// not finite.
SampleBlock generate_block(Generator& generator, const std::vector<int32_t>& labels, const SampleRequest& request,
                           int64_t first = 0);

/// Returns the smallest size of at least `wanted` for blocks whose passes through the network are those of one large
/// block, so that the samples are bitwise identical.
int64_t block_size(const Generator& generator, const SampleRequest& request, int64_t wanted);

}  // namespace agon::app
