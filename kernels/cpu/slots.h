#pragma once

// Scratch memory slots of the element-wise operations.

namespace agon::cpu {

/// Names slots for scratch(). Those below 16 belong to GEMMs and convolutions (conv/conv_shape.h).
enum Slot : int { kStripSlot = 16, kParameterSlot, kMixSlot, kPairSlot, kGradientSlot };

}  // namespace agon::cpu
