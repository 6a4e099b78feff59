#include "datasets/io/encoding.h"

#include <iconv.h>

#include <algorithm>
#include <array>
#include <cerrno>

#include "engine/text.h"
#include "kernels/error.h"

namespace agon {

ConvertedText convert_text(std::string_view text, const std::string& from, const std::string& to) {
  const iconv_t converter = iconv_open(to.c_str(), from.c_str());
  if (converter == iconv_t(-1))
    fail(ErrorCode::kUsage,
         "this system cannot convert text from the encoding {} to {}; `iconv -l` lists those that it knows", from, to);
  ConvertedText converted;
  char* input = const_cast<char*>(text.data());  // iconv() only reads it.
  size_t left = text.size();
  std::array<char, 4096> block;
  // The last call, without input, writes a letter that the converter holds back for a combining mark.
  for (bool is_flushed = false; converted.is_complete && !is_flushed;) {
    is_flushed = left == 0;
    char* output = block.data();
    size_t room = block.size();
    converted.is_complete =
        iconv(converter, is_flushed ? nullptr : &input, &left, &output, &room) != size_t(-1) || errno == E2BIG;
    converted.text.append(block.data(), output);
  }
  iconv_close(converter);
  return converted;
}

std::string decoded_name(const std::string& name, const std::string& encoding) {
  const auto is_ascii = [](unsigned char byte) { return byte < 0x80; };
  if (std::ranges::all_of(name, is_ascii) || is_utf8(name)) return name;
  if (!encoding.empty())
    if (const ConvertedText converted = convert_text(name, encoding, "UTF-8"); converted.is_complete)
      return converted.text;
  std::string escaped;
  for (const unsigned char byte : name) escaped += is_ascii(byte) ? std::string(1, byte) : fmt::format("%{:02X}", byte);
  return escaped;
}

}  // namespace agon
