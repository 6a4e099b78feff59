// agon export: writes a trained network as an ONNX model, or a generator as a model folder.
#include <CLI/CLI.hpp>
#include <memory>

#include "tools/audit/release/export_onnx.h"
#include "tools/audit/release/model_folder.h"
#include "tools/cli/commands.h"
#include "tools/cli/options.h"

namespace agon::cli {
namespace {

/// Writes an ONNX model. If it was trained on float arrays, also prints how to convert its output to their units.
void export_generator(const std::string& source, const std::string& out, const SharingFlags& flags) {
  if (const SampleUnits units = export_onnx(source, out, flags, terminal()); !units.empty())
    print_stdout(
        "The output `image` has its channels first and is scaled: in the data's units, a value is low + (image + 1) / "
        "2 "
        "* (high - low).\nThe shape of one sample in the data, and [low, high] of each channel: {}\n",
        units.to_json());
}

void add_export(CLI::App& program) {
  const auto source = std::make_shared<std::string>();
  const auto out = std::make_shared<std::string>();
  CLI::App* command = program.add_subcommand(
      "export", "Export a trained network as an ONNX model, or a generator as a folder for the Hugging Face Hub");
  command->add_option("RUN|CHECKPOINT", *source, "A run folder, a checkpoint in one, a model file, or a teacher's file")
      ->required();
  command
      ->add_option("--out", *out,
                   "Output: an ONNX model, or a folder (a path that ends in /) with config.json, model.safetensors, "
                   "the teacher if there is one, and a model card")
      ->type_name("FILE.onnx|DIR/")
      ->required();
  const auto options = std::make_shared<ModelFolderOptions>();
  command->add_option("--description", options->description, "What the training data are, for the model card")
      ->type_name("TEXT");
  command->add_flag("--with-teacher", options->flags.with_teacher,
                    "Include a teacher that has seen the images of several sites");
  command->add_flag("--allow-leaks", options->flags.allow_leaks,
                    "Export the parts on which an audit's attack has succeeded; the model records that");
  add_trust_options(*command);
  add_rights_options(*command);
  add_force_flag(*command);
  command->footer(
      "Inputs: `noise` [n, latent_dim], standard normal, and `label` [n] if the generator is conditional.\n"
      "Output: `image` [n, channels, height, width] in [-1, 1], or [n, values] for points.\n"
      "In a mixture of generators, the low-order digits of `noise[:, 0]` select one, so do not round the noise.\n"
      "A teacher maps `image` to `soft_labels` [n, classes], to the logits `mask`, or to both.\n"
      "The network of a program keeps the names of its inputs and outputs, which are printed.\n"
      "Images may have any height and width, if the layers allow it.\n"
      "If an audit has found that the network leaks, nothing is written, and the exit code is 5.\n"
      "Examples:\n"
      "  agon export runs/md-gan-mnist-mlp-1 --out digits.onnx\n"
      "  agon export runs/md-gan-mnist-mlp-1 --out digits/ --description 'Handwritten digits of MNIST'");
  command->callback([=] {
    if ((!options->description.empty() || options->flags.with_teacher) && !out->ends_with('/'))
      fail(ErrorCode::kUsage, "--description and --with-teacher are for a model folder; end --out in /");
    if (out->ends_with('/'))
      save_model(*source, *out, *options, terminal());
    else
      export_generator(*source, *out, options->flags);
  });
}

const CommandRegistration kExportCommand("export", add_export);

}  // namespace
}  // namespace agon::cli
