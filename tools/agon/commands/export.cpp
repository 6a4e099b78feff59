// agon export: writes a trained generator as an ONNX model.
#include <CLI/CLI.hpp>
#include <memory>

#include "tools/agon/commands/commands.h"
#include "tools/agon/commands/options.h"
#include "tools/app/sample.h"

namespace agon::cli {
namespace {

void export_generator(const std::string& source, const std::string& out) {
  if (const SampleUnits units = export_onnx(source, out, terminal()).units; !units.empty())
    fmt::print(
        "The output `image` has its channels first and is scaled: in the data's units, a value is low + (image + 1) / "
        "2 "
        "* (high - low).\nThe shape of one sample in the data, and [low, high] of each channel: {}\n",
        units.to_json());
}

}  // namespace

void add_export(CLI::App& program) {
  const auto source = std::make_shared<std::string>(), out = std::make_shared<std::string>();
  CLI::App* command = program.add_subcommand("export", "Export a trained generator as an ONNX model");
  command->add_option("RUN|CHECKPOINT", *source, "A run folder, a checkpoint in one, or a generator file")->required();
  command->add_option("--out", *out, "Output file")->type_name("FILE.onnx")->required();
  add_plugin_option(*command);
  command->footer(
      "Inputs: `noise` [n, latent_dim], standard normal, and `label` [n] if the generator is conditional.\n"
      "Output: `image` [n, channels, height, width] in [-1, 1], or [n, values] for points.\n"
      "In a mixture of generators, the low-order digits of `noise[:, 0]` select one, so do not round the noise.\n"
      "Example:\n"
      "  agon export runs/md-gan-mnist-mlp-1 --out digits.onnx");
  command->callback([source, out] { export_generator(*source, *out); });
}

}  // namespace agon::cli
