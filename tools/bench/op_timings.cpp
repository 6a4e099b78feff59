// Breaks an iteration down by operation, for `agon-bench iteration --parts`.
#include <fmt/format.h>

#include <algorithm>
#include <map>
#include <utility>

#include "kernels/common/input_checks.h"
#include "tools/bench/bench.h"

namespace agon::bench {
namespace {

std::string shape_text(const ops::Gemm& op) {
  return fmt::format(" {}x{}x{}{}{}", op.m, op.n, op.k, op.transpose_a ? " t" : " n", op.transpose_b ? "t" : "n");
}
std::string shape_text(const ops::DenseStep& op) { return fmt::format(" {}x{}x{}", op.in, op.out, op.rows); }
std::string shape_text(const ops::Convolution& op) {
  const char* const directions[] = {" forward", " input grad", " weight grad"};
  return fmt::format("{} B{} {}x{}x{} to {}x{}x{} k{}", directions[static_cast<int>(op.direction)], op.batch, op.height,
                     op.width, op.in_channels, op.out_height, op.out_width, op.out_channels, text(op.kernel));
}
template <class Op>
std::string shape_text(const Op& op) {
  if constexpr (requires { op.rows* op.cols; })
    return fmt::format(" {}x{}", op.rows, op.cols);
  else if constexpr (requires { op.count; })
    return fmt::format(" {}", op.count);
  else
    return "";
}

struct RecordedOp {
  std::string what;
  std::function<void()> replay;
};

/// Wraps a device and records its operations.
class Recorder final : public Device {
 public:
  explicit Recorder(std::shared_ptr<Device> device) : device_(std::move(device)) {}
  std::vector<RecordedOp> take() { return std::exchange(list_, {}); }

  std::string name() const override { return device_->name(); }
  std::string description() const override { return device_->description(); }
  DeviceProperties properties() const override { return device_->properties(); }
  void* allocate(size_t bytes) override { return device_->allocate(bytes); }
  void release(void* memory) noexcept override { device_->release(memory); }
  void upload(void* to, const void* from, size_t bytes) override { device_->upload(to, from, bytes); }
  void download(void* to, const void* from, size_t bytes) override { device_->download(to, from, bytes); }
  bool reads_host_memory() const override { return device_->reads_host_memory(); }
  void flush() override { device_->flush(); }
  void synchronize() override { device_->synchronize(); }
  void copy(void* to, const void* from, size_t bytes) override {
    record({.what = "Copy", .replay = [=, this] { device_->copy(to, from, bytes); }});
  }
#define AGON_RECORD(Name)                                               \
  void run(const ops::Name& op) override {                              \
    record({describe_op(#Name, op), [op, this] { device_->run(op); }}); \
  }
  AGON_OPERATIONS(AGON_RECORD)
#undef AGON_RECORD

 private:
  template <class Op>
  static std::string describe_op(std::string name, const Op& op) {
    if constexpr (requires { op.replicas; }) name += fmt::format(" R{}", op.replicas);
    return name + shape_text(op);
  }
  void record(RecordedOp recorded) {
    recorded.replay();
    device_->flush();
    list_.push_back(std::move(recorded));
  }

  std::shared_ptr<Device> device_;

  std::vector<RecordedOp> list_;
};

}  // namespace

std::vector<OpTiming> time_operations(const std::shared_ptr<Device>& device, const IterationRunner& iterate) {
  const auto recorder = std::make_shared<Recorder>(device);
  const int queued = device->name() == "cpu" ? 1 : 20;
  std::map<std::string, OpTiming> parts;
  bool first = true;
  iterate(recorder, [&] {
    const std::vector<RecordedOp> list = recorder->take();
    if (std::exchange(first, false)) return;  // The first iteration includes setup.
    std::map<std::string, double> seconds;
    for (const RecordedOp& op : list) {
      if (!seconds.contains(op.what)) seconds[op.what] = best_seconds(*device, op.replay, queued);
      OpTiming& part = parts[op.what];
      part = {op.what, part.times + 1, part.seconds + seconds[op.what]};
    }
  });
  std::vector<OpTiming> longest_first;
  for (const auto& [what, part] : parts) longest_first.push_back(part);
  std::ranges::sort(longest_first, std::greater(), &OpTiming::seconds);
  return longest_first;
}

}  // namespace agon::bench
