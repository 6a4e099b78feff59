#pragma once

#include <string>

namespace agon {

/// Returns the result of encode_png() with a tEXt chunk, which Pillow shows as `Image.info[key]`. `key` and `text` must
/// be ASCII.
std::string with_png_text(std::string png, const std::string& key, const std::string& text);

}  // namespace agon
