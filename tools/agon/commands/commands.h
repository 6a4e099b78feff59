// Each function adds one subcommand to the program: its flags, its help text and its callback. A command reports
// failure by throwing agon::Error, whose ErrorCode becomes the exit code.
//
// Help texts are also the source of docs/reference/commands.md. In a footer, lines indented by two spaces become a code
// block.
#pragma once

namespace CLI {
class App;
}

namespace agon::cli {

/// Adds `agon train`, which trains a GAN into a run folder.
void add_train(CLI::App& program);
/// Adds `agon serve`, which runs the server of a multi-site run.
void add_serve(CLI::App& program);
/// Adds `agon join`, which runs one site of a multi-site run.
void add_join(CLI::App& program);
/// Adds `agon summarize`, which writes the summary of one site.
void add_summarize(CLI::App& program);
/// Adds `agon certificates`, which creates and revokes certificates for mutual TLS.
void add_certificates(CLI::App& program);
/// Adds `agon plan`, which estimates the cost of a run in a dry run.
void add_plan(CLI::App& program);
/// Adds `agon check`, which runs the conformance tests on an algorithm.
void add_check(CLI::App& program);
/// Adds `agon sample`, which generates samples.
void add_sample(CLI::App& program);
/// Adds `agon project`, which finds the latent vectors of images.
void add_project(CLI::App& program);
/// Adds `agon release`, which writes a folder that can be shared.
void add_release(CLI::App& program);
/// Adds `agon export`, which writes a generator as an ONNX model or a model folder.
void add_export(CLI::App& program);
/// Adds `agon eval`, which computes quality scores.
void add_eval(CLI::App& program);
/// Adds `agon audit`, which measures the utility of samples and what they reveal about the training images.
void add_audit(CLI::App& program);
/// Adds `agon extractor`, which trains a feature extractor.
void add_extractor(CLI::App& program);
/// Adds `agon data` and its subcommands for datasets.
void add_data(CLI::App& program);
/// Adds `agon presets`, which lists and prints presets.
void add_presets(CLI::App& program);
/// Adds `agon status`, which shows the state of a run, a server or a site.
void add_status(CLI::App& program);
/// Adds `agon report`, which writes an HTML report.
void add_report(CLI::App& program);
/// Adds `agon sweep`, which runs a grid of settings and seeds.
void add_sweep(CLI::App& program);
/// Adds `agon compare`, which compares finished runs.
void add_compare(CLI::App& program);
/// Adds `agon launch`, which starts the processes of a distributed run.
void add_launch(CLI::App& program);
/// Adds `agon layers`, which describes layers, losses and optimizers.
void add_layers(CLI::App& program);
/// Adds `agon info`, which describes the build and the machine.
void add_info(CLI::App& program);
/// Adds the hidden command `agon reference`, which generates docs/reference.
void add_reference(CLI::App& program);

}  // namespace agon::cli
