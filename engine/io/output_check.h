// Repeats the check of an output under the lock of its writer.
#pragma once

#include <functional>
#include <memory>
#include <string>

namespace agon {

/// Checks that an output may be written: at once, so that a command fails before its work, and again under the lock of
/// the AtomicFile or AtomicFileGroup that writes it, because another process may have written there meanwhile. The
/// check is repeated for writers in the same thread, as long as this object or a copy of it lives.
class [[nodiscard]] OutputCheck {
 public:
  /// Checks nothing.
  OutputCheck() = default;
  /// Calls `check`, which throws if the file or folder `path` must not be written.
  OutputCheck(const std::string& path, std::function<void()> check);

  /// Calls the checks of `path` again, and throws what they throw. The caller holds the lock of `path`.
  static void repeat(const std::string& path);

  /// Holds a path and its check.
  struct Entry;

 private:
  std::shared_ptr<const Entry> entry_;
};

}  // namespace agon
