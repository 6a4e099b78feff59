#include "tools/audit/release/export_onnx.h"

#include <filesystem>
#include <nlohmann/json.hpp>

#include "algorithms/generator/teacher.h"
#include "algorithms/train/run_files.h"
#include "engine/autograd/inference.h"
#include "engine/io/safetensors.h"
#include "engine/nn/graph/model_file.h"
#include "engine/nn/graph/onnx_export.h"
#include "engine/text.h"
#include "kernels/open_device.h"
#include "tools/app/outputs.h"
#include "tools/app/sources.h"
#include "tools/audit/release/model_folder.h"
#include "tools/sample/sample.h"

namespace agon::app {
namespace {

/// Asks decide_clearance() about `request`, and returns the entries for the ONNX model's metadata.
ModelMetadata cleared_metadata(const SharingRequest& request, const Frontend& frontend) {
  const Clearance clearance = decide_clearance(request);
  warn_of_verdict(clearance, frontend);
  ModelMetadata metadata;
  if (clearance.verdict) metadata["audit"] = json_text(clearance.verdict->to_json());
  if (!clearance.allowed_leaks.empty()) metadata["allowed_leaks"] = json_text(clearance.allowed_leaks);
  return metadata;
}

/// Returns true if the first output of a program's `network` is an image, and not a map of scores or features. It must
/// be no smaller than an input image, and follow from a latent vector, or have that image's channels or three.
bool outputs_pixels(const Network& network) {
  const Shape& out = network.output();
  const Shape& last = network.input(network.inputs() - 1);
  if (out.flat() || out.height < last.height || out.width < last.width) return false;
  return network.input().flat() || out.channels == last.channels || out.channels == 3;
}

void export_teacher(const std::string& file, const std::string& out, const SharingFlags& flags,
                    const Frontend& frontend) {
  const Teacher teacher = Teacher::open(open_device("cpu"), file);
  teacher.save_onnx(out, cleared_metadata({file, {.teacher = weights_hash(teacher.weights())}, flags}, frontend));
  if (is_federated(SafetensorsFile::open(file).metadata("provenance")))
    frontend.print("agon: warning: {}\n", kFederatedTeacherWarning);
}

void export_program_network(const std::string& file, const std::string& out, const SharingFlags& flags,
                            const Frontend& frontend) {
  const std::shared_ptr<const Network> network = read_network(file);
  const GeneratorWeights weights = read_model_file(file, *network, /*prefix=*/"");
  const ModelMetadata metadata = cleared_metadata({file, {weights_hash(weights)}, flags}, frontend);
  const bool has_pixels = outputs_pixels(*network);
  OnnxGraph graph = onnx_model(network, weights, has_pixels);
  for (const auto& [key, value] : metadata) graph.metadata(key, value);
  graph.write(out);
  frontend.print("{}{}", graph.signature(),
                 has_pixels ? "agon: the first output is clipped to [-1, 1], like the images of agon sample\n" : "");
}

SampleUnits export_built_in_generator(const std::string& source, const std::string& out, const SharingFlags& flags,
                                      const Frontend& frontend) {
  const Generator generator = open_for_sharing(open_device("cpu"), source, frontend);
  const ModelMetadata metadata = cleared_metadata({source, {weights_hash(generator.weights())}, flags}, frontend);
  const SamplingSpec& spec = generator.spec();
  show_model_text(spec, frontend);
  generator.save_onnx(out, metadata);
  if (generator.teacher())
    frontend.print("agon: {} come from the teacher; export the run's {} too{}\n",
                   spec.annotations.mask_values.empty() ? "soft labels" : "masks", kTeacherFile,
                   is_federated(spec.provenance) ? ", but only if all sites agree" : "");
  return spec.units;
}

}  // namespace

SampleUnits export_onnx(const std::string& source, const std::string& out, const SharingFlags& flags,
                        const Frontend& frontend) {
  check_writable(out);
  if (std::filesystem::path(out).extension() != ".onnx")
    fail(ErrorCode::kUsage, "--out is {}, expected a name that ends in .onnx", out);
  check_not_overwriting(out, source);
  const OutputCheck check = check_may_replace(out, frontend);
  const std::string file = model_file(source);
  const SafetensorsFile stored = SafetensorsFile::open(file);
  if (stored.kind() == FileKind::kTeacher) {
    export_teacher(file, out, flags, frontend);
    return {};
  }
  if (!is_plain_model(stored)) return export_built_in_generator(source, out, flags, frontend);
  const std::string ema_file = std::filesystem::path(file).replace_extension().string() + "-ema.safetensors";
  if (file != source && std::filesystem::exists(ema_file))
    frontend.print("agon: exporting {}; for its EMA, pass {}\n", file, ema_file);
  export_program_network(file, out, flags, frontend);
  return {};
}

}  // namespace agon::app
