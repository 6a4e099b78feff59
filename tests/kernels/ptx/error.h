#pragma once

#include <fmt/format.h>

#include <stdexcept>
#include <utility>

namespace ptx {

/// Reports a fault of a kernel, or PTX that the interpreter does not support.
struct Error : std::runtime_error {
  using std::runtime_error::runtime_error;
};

/// Throws Error with a formatted message.
template <class... Arguments>
[[noreturn, gnu::cold]] void fail(fmt::format_string<Arguments...> format, Arguments&&... arguments) {
  throw Error(fmt::format(format, std::forward<Arguments>(arguments)...));
}

}  // namespace ptx
