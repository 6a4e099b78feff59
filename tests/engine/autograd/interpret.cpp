// Runs the programs of fuzz_test.py on two workers: interpret FOLDER DEVICE. For each line of FOLDER/programs.jsonl, it
// prints a line with what was computed, and saves the second worker's models before and after their step.
#include <fstream>
#include <iostream>
#include <nlohmann/json.hpp>

#include "engine/engine.h"
#include "engine/text.h"

using namespace agon;
using nlohmann::json;

/// Returns a dimension of PyTorch's [B, C, H, W].
Dim dim_of(const json& number) {
  return std::array{Dim::kBatch, Dim::kChannels, Dim::kHeight, Dim::kWidth}.at(number.get<size_t>());
}

Shape shape_of(const json& sizes) { return {sizes[2], sizes[3], sizes[1]}; }

Value apply(World& world, const std::vector<Model>& models, const std::string& op, std::vector<Value> x,
            const json& a) {
  const std::map<std::string, Value (Value::*)() const> functions{
      {"abs", &Value::abs},         {"square", &Value::square},     {"relu", &Value::relu},
      {"sigmoid", &Value::sigmoid}, {"softplus", &Value::softplus}, {"tanh", &Value::tanh},
      {"detach", &Value::detach},   {"softmax", &Value::softmax},   {"log_softmax", &Value::log_softmax}};
  if (functions.contains(op)) return (x[0].*functions.at(op))();
  if (op == "affine") return x[0] * a[0].get<double>() + a[1].get<double>();
  if (op == "scale") return x[0] * a[0].get<double>();
  if (op == "clamp") return x[0].clamp(-0.6, 0.9);
  if (op == "log") return (x[0].square() + 1).sqrt().log();
  if (op == "add") return x[0] + x[1];
  if (op == "sub") return x[0] - x[1];
  if (op == "mul") return x[0] * x[1];
  if (op == "div") return x[0] / (x[1].square() + 1);
  if (op == "sum") return x[0].sum({dim_of(a[0])});
  if (op == "mean") return x[0].mean({dim_of(a[0])});
  if (op == "max") return x[0].max({dim_of(a[0])});
  if (op == "matmul") return matmul(x[0], x[1]);
  if (op == "var") return x[0].var({dim_of(a[0])}, 0);
  if (op == "narrow") return x[0].narrow(dim_of(a[0]), a[1], a[2]);
  if (op == "cat") return cat(x, dim_of(a[0]));
  if (op == "rechunk") {
    std::vector<Value> parts = x[0].chunk(x[0].batch());
    std::ranges::rotate(parts, parts.begin() + a[0].get<int>());
    return cat(parts, Dim::kBatch);
  }
  if (op == "transpose") return x[0].transpose(dim_of(a[0]), dim_of(a[1]));
  if (op == "reshape") return x[0].reshape(a[0], shape_of(a));
  if (op == "expand") return x[0].expand(a[0], shape_of(a));
  if (op == "center") {
    const Value all = world.gather(x[0]);
    return world.scatter(all - all.mean({Dim::kBatch}));
  }
  if (op == "bce") return bce_with_logits(x[0] * 1.5, a[0].get<double>());
  if (op == "hinge") return hinge_loss(x[0] * 1.5, a[0].get<double>());
  if (op == "l1") return l1_loss(x[0], 0.3);
  if (op == "mse") return mse_loss(x[0], x[1]);
  if (op == "grad") return grad(x[0], x[1]);
  const Model& model = models.at(a[0]);
  if (op == "decay") return model.weights().square().mean();
  if (op == "each") return cat(model.each(x), Dim::kBatch);
  return model(x[0]);
}

json run(const json& program, const std::shared_ptr<Device>& device, const std::string& prefix) {
  World world(device, /*workers=*/2, program["seed"]);
  std::vector<Model> models;
  const auto save = [&](const char* when) {
    for (size_t i = 0; i < models.size(); ++i) models[i].save(fmt::format("{}-{}-{}.safetensors", prefix, i, when), 1);
  };
  for (const json& model : program["models"])
    models.push_back(world.worker_model(
        sequential("model", shape_of(model["input"]), {model["layers"]}, {.twice_differentiable = program["twice"]}),
        {.optimizer = {OptimizerKind::kSgd, 1}, .init = Init::kTorch}));
  save("before");

  json result;
  const auto record = [&](const char* name, const Value& x) {
    result[name].push_back(x.to_host(MemoryFormat::kChannelsFirst));
  };
  world.next_iteration();
  std::vector<Value> values, losses;
  for (const json& sizes : program["inputs"])
    record("inputs", values.emplace_back(world.randn(sizes[0], shape_of(sizes), Place::kWorkers)));
  for (const json& step : program["steps"]) {
    std::vector<Value> inputs;
    for (const size_t index : step["inputs"]) inputs.push_back(values[index]);
    for (const size_t index : step["drops"]) values[index] = {};  // The tape may then reuse its memory.
    values.push_back(apply(world, models, step["op"], std::move(inputs), step["arguments"]));
  }
  for (const size_t index : program["losses"]) losses.push_back(values[index]);
  std::vector<Model> trained;
  for (const size_t index : program["trained"]) trained.push_back(models[index]);
  if (losses.size() == 1) {
    step(trained, losses[0]);
  } else {
    for (const Value& loss : losses) backward(trained, loss);
    for (const Model& model : trained) model.step();
  }
  for (const Value& value : values)  // The backward pass must not have overwritten them.
    if (value.defined()) record("values", value);
  save("after");
  return result;
}

int main(int, char** argv) {
  const std::string folder = argv[1];
  const std::shared_ptr<Device> device = open_device(argv[2], 1);
  std::ifstream programs(folder + "/programs.jsonl");
  for (std::string line; std::getline(programs, line);) {
    const json program = parse_json(line);
    try {
      std::cout << run(program, device, fmt::format("{}/{}", folder, program["seed"].get<int>())) << std::endl;
    } catch (const Error& error) {
      std::cout << json{{"error", error.what()}} << std::endl;
    }
  }
}
