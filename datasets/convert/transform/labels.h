// Selects, derives and renumbers the labels and annotations of a source.
#pragma once

#include "datasets/convert/options.h"
#include "datasets/convert/source.h"

namespace agon {

/// Labels each image with the foreground_class() of its mask, if the source has masks and no labels. A generator that
/// is conditioned on this class cannot drop a rare structure, and can be asked to draw it.
void label_by_foreground(RawSource& source);

/// Applies the options that drop or split off annotations, such as --masks none.
void select_annotations(RawSource& source, const DecodeOptions& options);

/// Checks the labels of each split, and numbers them as options.classes lists them.
void check_and_order_classes(RawSource& source, const ListOptions& options);

}  // namespace agon
