#include "engine/autograd/inference.h"

#include <map>

#include "engine/autograd/tape.h"
#include "engine/nn/graph/model_file.h"

namespace agon {
namespace {

class StandaloneTape final : public Tape {
 public:
  explicit StandaloneTape(std::shared_ptr<Device> device) : Tape(std::move(device), /*replicas=*/1, /*intra_op=*/true) {
    is_standalone = true;
  }

  /// Returns this thread's tape for `device`, which lives as long as a model or a value needs it.
  static std::shared_ptr<Tape> of(const std::shared_ptr<Device>& device) {
    thread_local std::map<const Device*, std::weak_ptr<Tape>> tapes;
    std::erase_if(tapes, [](const auto& entry) { return entry.second.expired(); });
    std::shared_ptr<Tape> tape = tapes[device.get()].lock();
    if (!tape) tapes[device.get()] = tape = std::make_shared<StandaloneTape>(device);
    return tape;
  }

 private:
  RandomKey new_key(RandomStream stream) override {
    return {.seed = ++draws_, .stream = static_cast<uint32_t>(stream)};
  }

  uint64_t draws_ = 0;
};

}  // namespace

Model standalone_model(const std::shared_ptr<Device>& device, std::shared_ptr<const Network> network,
                       const GeneratorWeights& weights) {
  auto batched = std::make_unique<BatchedModel>(device, std::move(network),
                                                ModelOptions{.intra_op = true, .initializes = false, .trains = false});
  batched->set_replica(0, weights.weights, weights.state);
  batched->fix_weights();
  const Model model(StandaloneTape::of(device), *batched);
  model.impl().owned = std::move(batched);
  return model;
}

Model load_model(const std::shared_ptr<Device>& device, const std::string& path) {
  const std::shared_ptr<const Network> network = read_network(path);
  return standalone_model(device, network, read_model_file(path, *network, /*prefix=*/""));
}

Value from_host(const std::shared_ptr<Device>& device, int64_t batch, const Shape& shape,
                const std::vector<float>& values, std::optional<MemoryFormat> format) {
  const NoGradGuard no_grad;
  const Value x = StandaloneTape::of(device)->empty(batch, shape);
  from_host(*device, tensor_of(x), values);
  return convert_format(x, format, /*to_format=*/false);
}

}  // namespace agon
