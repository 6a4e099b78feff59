#pragma once

#include <string.h>

#include <vector>

namespace agon {

/// Overwrites `values` with zeros, even if they are about to be freed. Use it for values of single private samples.
template <class T>
void erase_values(std::vector<T>& values) {
  if (!values.empty()) explicit_bzero(values.data(), values.size() * sizeof(T));
}

}  // namespace agon
