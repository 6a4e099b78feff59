// Rounds the statistics of a dataset that leave with a model, so that none of them is the value of a single person.
#pragma once

#include "datasets/annotations.h"
#include "datasets/pixel_info.h"

namespace agon {

/// Returns `info` as a model stores it. For each numeric attribute, the step is a round number from a fifth to a half
/// of its standard deviation. Its range is cut at three deviations from the mean, and rounded inward to that step. The
/// mean of each component, which may be one patient, moves to a whole number of steps from the overall mean, within
/// three deviations. Applying this again changes nothing.
AnnotationInfo rounded_statistics(AnnotationInfo info);

/// Returns the rounded_statistics() that a site sends for `annotations`, whose samples have `labels` [count], or none.
/// The mean and deviation of one or two people would give their values, and are rounded to one significant digit.
AnnotationInfo site_statistics(const Annotations& annotations, const std::vector<int32_t>& labels);

/// Returns `range` rounded outward, to a round step from a twenty-fifth to a tenth of its width.
Window rounded_outward(const Window& range);

}  // namespace agon
