#pragma once

// Scratch memory slots of the element-wise operations.

namespace agon::cpu {

/// Identifies one of a thread's reusable temporary buffers, which scratch(slot, size) returns. Buffers that are in use
/// at the same time need different slots. The numbers start at 16, because GEMMs and convolutions use the lower ones
/// (see conv/conv_shape.h).
enum Slot : int { kStripSlot = 16, kParameterSlot, kMixSlot, kPairSlot, kGradientSlot };

}  // namespace agon::cpu
