// Reads masks, attributes and groups from arrays. Errors are of the kind kData, and name `path`.
#pragma once

#include "datasets/convert/decode/arrays/sample_reader.h"
#include "datasets/convert/decode/masks/mask_decoder.h"

namespace agon {

/// Reads an array of strings as names.
std::vector<std::string> read_class_names(const NamedArray& array, const std::string& path);
/// Checks that `array` holds masks [count, height, width], which may have a further axis of size 1.
void check_mask_shape(const NamedArray& array, int64_t count, int64_t height, int64_t width, const std::string& path);
/// Reads a mask for each sample of `split`.
void read_masks(const NamedArray& array, MaskDecoder& decoder, RawSplit& split, const std::string& path);
/// Warns if the last channel of 8-bit images has as few values as a mask, while the first has many.
void warn_about_mask_channel(const SampleReader& reader, const SampleAxes& axes, Findings& findings);
/// Returns true if the array `labels` holds attributes rather than classes: it has fractional values, or several
/// columns that are not one-hot.
bool holds_attributes(const NamedArray& labels, const std::string& path);
/// Reads the attributes of `split` from arrays [count] or [count, columns]. `names`, which may be null, lists the names
/// of all columns; otherwise they are named after their arrays. Unless the user has named the arrays (`are_named`),
/// only a known word of an array's name, such as "labels", is used, because the rest may come from a private file name.
void read_attributes(const std::vector<const NamedArray*>& arrays, const NamedArray* names, bool are_named,
                     RawSplit& split, const std::string& path);
/// Reads probabilities [count, classes] as the soft labels of `split`. Returns false if `array` holds anything else.
bool read_soft_labels(const NamedArray& array, RawSplit& split, const std::string& path);
/// Reads the group of each sample, which then decides its side of the held-out split.
void read_groups(const NamedArray& array, RawSplit& split, const std::string& path);

}  // namespace agon
