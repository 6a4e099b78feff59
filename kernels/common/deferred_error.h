#pragma once

// Keeps the error of a queued operation that surfaces where nothing may be thrown.

#include <cstdio>
#include <exception>
#include <utility>

namespace agon {

/// Holds an exception until a device's next call can throw it.
class DeferredError {
 public:
  /// Prints a pending error to stderr, unless the stack is already unwinding because of another exception.
  ~DeferredError() {
    if (std::uncaught_exceptions() == 0) try {
        rethrow();
      } catch (const std::exception& error) {
        std::fprintf(stderr, "agon: a queued operation failed before its device was closed: %s\n", error.what());
      } catch (...) {
        std::fputs("agon: a queued operation failed before its device was closed\n", stderr);
      }
  }

  /// Calls `work` unless an error is pending. An exception from `work` becomes the pending error.
  template <class Work>
  void run(const Work& work) noexcept {
    if (!error_) try {
        work();
      } catch (...) {
        error_ = std::current_exception();
      }
  }
  /// Throws the pending error, if any, and clears it.
  void rethrow() {
    if (error_) std::rethrow_exception(std::exchange(error_, nullptr));
  }

 private:
  std::exception_ptr error_;
};

}  // namespace agon
