#include "algorithms/generator/teacher.h"

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>

#include "datasets/annotations.h"
#include "engine/diverged.h"
#include "engine/io/untrusted_json.h"
#include "engine/nn/graph/layer_list.h"
#include "engine/nn/graph/model_file.h"
#include "engine/nn/graph/model_limits.h"
#include "engine/nn/graph/onnx_export.h"
#include "engine/nn/graph/torch_layout.h"
#include "engine/text.h"

namespace agon {
namespace {

std::vector<Shape> output_shapes(const Network& network) {
  std::vector<Shape> shapes;
  for (size_t i = 0; i < network.outputs().size(); ++i) shapes.push_back(network.output(i));
  return shapes;
}

}  // namespace

Teacher::Teacher(std::shared_ptr<Device> device, const SupervisedTask& task, GeneratorWeights weights,
                 std::shared_ptr<const Network> network)
    : task_(task),
      weights_(std::move(weights)),
      model_(std::move(device), network ? std::move(network) : task.network("teacher"),
             {.intra_op = true, .initializes = false, .trains = false}) {
  if (!weights_.is_finite())
    throw Diverged("training diverged: a weight of the teacher is NaN or infinite; start again with teacher.steps=0");
  model_.set_replica(0, weights_.weights, weights_.state);
  model_.fix_weights();
}

Teacher Teacher::open(std::shared_ptr<Device> device, const std::string& path) try {
  const SafetensorsFile file = SafetensorsFile::open(path);
  if (file.kind() != FileKind::kTeacher) fail(ErrorCode::kData, "expected the {} of a run", kTeacherFile);
  file.verify();
  const UntrustedJson json = UntrustedJson::parse(file.metadata("task"), "its task");
  const auto size = [&](const char* key) { return json.at(key).integer(1, 1 << 16); };
  const SupervisedTask task{{size("height"), size("width"), size("channels")},
                            json.at("classes").integer(0, 1 << 24),
                            json.at("mask_channels").integer(0, kMaxMaskClasses)};
  const auto network = std::make_shared<const Network>(
      "teacher", task.image, parse_layers(parse_untrusted_json(file.metadata("layers")), "teacher", 1),
      NetworkOptions{.frozen_values = [file](const Network& teacher) { return frozen_from_torch(teacher, file); }});
  if (output_shapes(*network) != output_shapes(*task.network("teacher")) || network->takes_labels())
    fail(ErrorCode::kData, "its layers do not fit its task");
  check_untrusted(network, file);
  GeneratorWeights weights;
  from_torch(*network, file, weights.weights, weights.state);
  return {std::move(device), task, std::move(weights), network};
} catch (const Error& error) {
  fail(ErrorCode::kData, "cannot load the teacher {}: {}", path, error.what());
}

void Teacher::save(const std::string& path, const std::string& provenance) const {
  const std::string task = json_text({{"height", task_.image.height},
                                      {"width", task_.image.width},
                                      {"channels", task_.image.channels},
                                      {"classes", task_.classes},
                                      {"mask_channels", task_.mask_channels}});
  write_model_file(path, FileKind::kTeacher, model_.network(), {weights_},
                   {{"task", task}, {"layers", model_.network().layer_list()}, {"provenance", provenance}});
}

void Teacher::save_onnx(const std::string& path, const std::map<std::string, std::string>& metadata) const {
  const OnnxShapes shapes = onnx_shapes(model_.shared_network(), weights_);
  OnnxGraph graph;
  graph.input("image", shapes.inputs.front());
  const std::vector<std::string> outputs = add_to_onnx(graph, *shapes.network, weights_, {"image"});
  if (task_.classes > 0) {
    const std::string softened = graph.node(
        "Div", {outputs[task_.class_output()], graph.constant("temperature", {}, std::vector{kTemperature})});
    graph.output("soft_labels", graph.node("Softmax", {softened}), {task_.classes});
  }
  if (task_.mask_channels > 0) graph.output("mask", outputs.front(), shapes.outputs.front());
  for (const auto& [key, value] : metadata) graph.metadata(key, value);
  graph.write(path);
}

Teacher::Logits Teacher::logits(std::span<const float> images) {
  const int64_t size = task_.image.size();
  const int64_t count = std::ssize(images) / size;
  const int64_t batch = affordable_batch(model_.network(), 16);  // constant, so that one execution plan suffices
  TensorBuffer input(model_.shared_device(), 1, batch, task_.image);
  Logits result;
  for (int64_t first = 0; first < count; first += batch) {
    const int64_t rows = std::min(batch, count - first);
    input.set(images.subspan(first * size, rows * size));
    model_.forward(input, {.training = false});
    const auto append = [&](size_t output, std::vector<float>& to) {
      for (const float logit : to_host(model_.device(), model_.output(output).rows(0, rows)))
        to.push_back(std::isfinite(logit) ? logit : 0);  // A faulty site may have corrupted the weights.
    };
    if (task_.classes > 0) append(task_.class_output(), result.classes);
    if (task_.mask_channels > 0) append(0, result.masks);
  }
  return result;
}

std::vector<float> soft_labels_of(std::span<const float> logits) {
  const float max = std::ranges::max(logits);
  std::vector<float> probabilities;
  double sum = 0;
  for (const float logit : logits) {
    probabilities.push_back(std::exp((logit - max) / Teacher::kTemperature));
    sum += probabilities.back();
  }
  for (float& probability : probabilities) probability = static_cast<float>(probability / sum);
  return probabilities;
}

std::vector<uint8_t> mask_of(std::span<const float> logits, int64_t channels, const std::vector<uint8_t>& mask_values) {
  std::vector<uint8_t> mask(logits.size() / channels);
  for (size_t p = 0; p < mask.size() && mask_values.size() > 1; ++p) {
    const auto class_logits = logits.subspan(p * channels, channels).last(mask_values.size() - 1);
    if (const auto best = std::ranges::max_element(class_logits); *best > 0)
      mask[p] = mask_values[1 + (best - class_logits.begin())];
  }
  return mask;
}

}  // namespace agon
