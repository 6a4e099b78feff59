#include "datasets/convert/codecs/imported.h"

#include <map>
#include <mutex>

#include "engine/text.h"
#include "kernels/runtime/plugin.h"

namespace agon {

const ImageCodec* open_imported_codec(const std::string& format, std::string& reason) {
  static std::mutex mutex;
  static std::map<std::string, std::pair<const void*, std::string>> opened = {
      {"BMP", {&kBmpCodec, ""}}, {"GIF", {&kGifCodec, ""}}, {"PNM", {&kPnmCodec, ""}}};
  const std::lock_guard lock(mutex);
  const auto [entry, is_new] = opened.try_emplace(format);
  auto& [codec, why] = entry->second;
  if (is_new) codec = open_plugin(ascii_lower(format).c_str(), kImageCodecEntry, why);
  reason = why;
  return static_cast<const ImageCodec*>(codec);
}

}  // namespace agon
