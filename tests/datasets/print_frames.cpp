// Decodes image files for image_formats_test.py: `print_frames SLICE_AXIS FILE...`. Prints a line of JSON with the
// header of each file, and one for each frame, followed by its samples; an error is a line too.
#include <nlohmann/json.hpp>

#include "datasets/convert/codecs/decode.h"
#include "engine/io/files.h"
#include "kernels/error.h"

namespace {

void print(const nlohmann::json& line) {
  fmt::print("{}\n", line.dump(-1, ' ', true, nlohmann::json::error_handler_t::replace));
}

void print_frame(const agon::Frame& frame) {
  const auto bytes =
      frame.values.empty() ? std::as_bytes(std::span(frame.pixels)) : std::as_bytes(std::span(frame.values));
  nlohmann::json line = {{"bytes", bytes.size()},
                         {"range", {frame.range.low, frame.range.high}},
                         {"inverted", frame.inverted},
                         {"window", nullptr}};
  if (frame.window) line["window"] = {frame.window->low, frame.window->high};
  print(line);
  std::fwrite(bytes.data(), 1, bytes.size(), stdout);
}

}  // namespace

int main(int count, char** arguments) {
  const agon::FrameOptions options{.slice_axis = std::stoi(arguments[1])};
  for (int i = 2; i < count; ++i) {
    const std::string path = arguments[i];
    try {
      const agon::MappedFile file(path);
      const agon::ImageHeader header = agon::read_image_header(file.bytes(), path, options);
      print({{"path", path},
             {"shape", {header.frames, header.height, header.width, header.channels}},
             {"deep", header.is_high_depth},
             {"note", header.note}});
      agon::decode_frames(file.bytes(), path, options, print_frame);
    } catch (const agon::Error& error) {
      print({{"path", path}, {"error", error.what()}, {"exit_code", error.exit_code()}});
    }
  }
}
