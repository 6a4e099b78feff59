#pragma once

namespace agon::app {

/// Takes away the means to get a network socket from all threads and children of this process, for good, with a
/// seccomp filter. Returns whether the kernel can do that.
bool forbid_sockets();

}  // namespace agon::app
