// agon-bench forecast: counts what an iteration would do on a GPU, without one, and prices it with assumed rates.
#include <algorithm>
#include <map>
#include <nlohmann/json.hpp>
#include <ranges>
#include <set>

#include "algorithms/core/context.h"
#include "algorithms/core/registry.h"
#include "algorithms/settings/complete_settings.h"
#include "algorithms/train/plan.h"
#include "engine/text.h"
#include "kernels/common/composite.h"
#include "kernels/common/elementwise_chain.h"
#include "kernels/common/weight_versions.h"
#include "kernels/common/workspace.h"
#include "kernels/runtime/counting_device.h"
#include "kernels/runtime/forwarding_device.h"
#include "tools/app/format.h"
#include "tools/app/sources.h"
#include "tools/bench/bench.h"

namespace agon::bench {
namespace {

/// Describes a GPU by the peaks of its data sheet.
struct GpuModel {
  DeviceProperties properties;
  double fp32_flops;    ///< per second
  double tf32_flops;    ///< per second; 0 without tensor cores for it
  double fp16_flops;    ///< per second
  double bytes;         ///< per second
  double node_seconds;  ///< assumed, for each node of a CUDA graph
};

const std::map<std::string, GpuModel> kGpus{
    {"T4", {{40, 75, int64_t{15} << 30}, 8.1e12, 0, 65e12, 320e9, 3e-6}},
    {"A100", {{108, 80, int64_t{40} << 30}, 19.5e12, 156e12, 312e12, 1555e9, 2.5e-6}},
    {"H100", {{132, 90, int64_t{80} << 30}, 67e12, 495e12, 989e12, 3350e9, 2e-6}}};

// The assumed fractions of the peaks that kernels reach.
constexpr double kFp32Efficiency = 0.6, kTensorEfficiency = 0.45, kMemoryEfficiency = 0.8;

/// Holds the sums over the operations of one kind.
struct Counts {
  double nodes = 0;
  double flops = 0;
  double tensor_flops = 0;  ///< the part of `flops` that tensor cores compute
  double bytes = 0;
  double seconds = 0;  ///< forecast

  void add(const Counts& other, double times = 1) {
    for (double Counts::*sum :
         {&Counts::nodes, &Counts::flops, &Counts::tensor_flops, &Counts::bytes, &Counts::seconds})
      this->*sum += times * other.*sum;
  }
  nlohmann::json to_json() const {
    return {{"nodes", nodes}, {"flops", flops}, {"tensor_flops", tensor_flops}, {"bytes", bytes}, {"seconds", seconds}};
  }
};

#define AGON_NAME(Name) \
  const char* name_of(const ops::Name&) { return #Name; }
AGON_OPERATIONS(AGON_NAME)
#undef AGON_NAME

/// Returns the cost of a chain, which reads each array at most once, unless it has written that, and writes it once.
Cost chain_cost(const ElementwiseChain& chain) {
  std::set<const float*> cached;
  std::set<const float*> written;
  int64_t floats = 0;
  for (const ElementwiseChain::Link& link : chain.links) {
    const auto* const map = std::get_if<ops::MapReduce>(&link);
    const Footprints arrays = std::visit([](const auto& op) { return footprints(op); }, link);
    for (const Footprint& array : arrays | std::views::reverse) {  // The output is the first.
      const bool is_read = !array.is_written || (&array == &arrays.front() && (!map || map->accumulate));
      const int64_t size = std::min(array.extent, chain.count);
      if (cached.insert(array.data).second && is_read) floats += size;
      if (array.is_written && written.insert(array.data).second) floats += size;
    }
  }
  return {.bytes = 4 * static_cast<double>(chain.replicas * floats), .launches = 1};
}

/// Counts operations as the CUDA backend launches them if cuBLAS and cuDNN compute all products.
class GpuCounter final : public ForwardingDevice<GpuCounter> {
 public:
  explicit GpuCounter(const GpuModel& gpu) : ForwardingDevice(std::make_shared<CountingDevice>()), gpu_(gpu) {
    static_cast<CountingDevice&>(inner()).imitate(gpu.properties);
  }

  template <class Op>
  void intercept(const char*, const Op& op) {
    chains_.add(op, [this](const auto& due) { launch(due); });
  }
  void flush() override {
    finish_chains();
    versions_ = {};
    transposed_.clear();
  }
  void download(void* to, const void* from, size_t bytes) override {
    flush();
    inner().download(to, from, bytes);
  }
  void upload(void*, const void*, size_t) override { flush(); }
  void copy(void* to, const void*, size_t bytes) override {
    finish_chains();
    versions_.write(to, bytes);
    add("Copy", {.bytes = 2 * static_cast<double>(bytes), .launches = 1});
  }

  std::map<std::string, Counts> by_operation;

 private:
  void finish_chains() {
    chains_.finish([this](const auto& due) { launch(due); });
  }
  template <class Op>
  void launch(const Op& op) {
    count(op);
    versions_.write(op);
  }
  void add(const std::string& name, const Cost& cost, Precision precision = Precision::kFp32) {
    double tensor_peak = precision == Precision::kFp32 ? 0 : gpu_.tf32_flops;
    if (precision == Precision::kFp16 || (precision == Precision::kBf16 && tensor_peak > 0))
      tensor_peak = gpu_.fp16_flops;
    const bool uses_tensor_cores = tensor_peak > 0;
    const double rate = uses_tensor_cores ? kTensorEfficiency * tensor_peak : kFp32Efficiency * gpu_.fp32_flops;
    const auto nodes = static_cast<double>(cost.launches);
    by_operation[name].add(
        {nodes, cost.flops, uses_tensor_cores ? cost.flops : 0, cost.bytes,
         std::max(cost.flops / rate, cost.bytes / (kMemoryEfficiency * gpu_.bytes)) + nodes * gpu_.node_seconds});
  }
  /// Counts the pass that follows a library's product.
  void add_epilogue(const ops::BiasActivation& op) {
    if (op.epilogue) add("Epilogue of a product", cost(op));
  }

  template <class Op>
  void count(const Op& op) {
    add(name_of(op), cost(op));
  }
  void count(const ElementwiseChain& chain) { add("Element-wise chain", chain_cost(chain)); }
  void count(const ops::BatchedGemm& op) { add(name_of(op), cost(op), op.precision); }
  void count(ops::Gemm op) {
    add_epilogue({op.replicas, op.m, op.n, op.c, std::exchange(op.epilogue, {})});
    add(name_of(op), cost(op), op.precision);
  }
  void count(ops::Convolution op) {
    if (op.groups > 1 && op.groups == op.in_channels) return add(name_of(op), cost(op));  // agon's own depthwise kernel
    add_epilogue(epilogue_of(op));
    op.epilogue = {};
    Cost product = cost(op);
    if (!workspace::is_pointwise(op)) {  // cuDNN takes one replica at a time, and another layout of the weights.
      product.launches = op.replicas;
      if (op.precision == Precision::kBf16) op.precision = Precision::kTf32;
      if (const std::optional<int64_t> version = versions_.read(op); !version || transposed_.insert(*version).second)
        add("Transpose of weights", {.bytes = 2 * static_cast<double>(workspace::transposed_bytes(op)), .launches = 1});
    }
    add(name_of(op), product, op.precision);
  }

  GpuModel gpu_;
  ChainBuilder chains_;
  WeightVersions versions_;
  std::set<int64_t> transposed_;  // versions
};

/// Returns the counts of a mean iteration by operation, after as many iterations that set things up.
std::map<std::string, Counts> count_iteration(Settings settings, const DataShape& data, const GpuModel& gpu) {
  settings = first_iterations(settings);
  const int64_t counted = iterations_of(settings);
  settings.set_integer("run.iterations", 2 * counted);
  if (uses_gan(settings)) settings.set_integer("teacher.steps", 0);
  const auto counter = std::make_shared<GpuCounter>(gpu);
  TrainContext context(settings, data, counter);
  const std::unique_ptr<Program> program = make_algorithm(context);
  for (int64_t i = 0; i < 2 * counted; ++i) {
    if (i == counted) counter->by_operation.clear();
    context.world().next_iteration();
    program->run_iteration();
    counter->flush();
  }
  std::map<std::string, Counts> means;
  for (const auto& [name, sums] : counter->by_operation) means[name].add(sums, 1 / static_cast<double>(counted));
  return means;
}

void print_counts(const std::map<std::string, Counts>& by_operation, const Counts& total) {
  std::vector<std::pair<std::string, Counts>> sorted(std::from_range, by_operation);
  std::ranges::stable_sort(sorted, std::greater(), [](const auto& row) { return row.second.seconds; });
  sorted.emplace_back("total", total);
  std::vector<std::vector<std::string>> rows{{"operation", "nodes", "GFLOP", "on tensor cores", "GB", "forecast, ms"}};
  for (const auto& [name, counts] : sorted)
    rows.push_back({name, fmt::format("{:.1f}", counts.nodes), fmt::format("{:.2f}", counts.flops * 1e-9),
                    counts.flops > 0 ? fmt::format("{:.0f}%", 100 * counts.tensor_flops / counts.flops) : "",
                    fmt::format("{:.3f}", counts.bytes * 1e-9), fmt::format("{:.3f}", counts.seconds * 1e3)});
  fmt::print("{}", format_table(rows));
}

}  // namespace

std::vector<std::string> gpu_names() { return {std::from_range, kGpus | std::views::keys}; }

void run_forecast(const IterationOptions& run) {
  const GpuModel& gpu = kGpus.at(run.gpu);
  const app::SettingsSource source = app::settings_source(run.source);
  Settings settings = app::settings_of_source(source, run.assignments);
  const DataShape data = app::data_shape(settings);
  if (config_of(settings).run.minutes > 0 && needs_auto_config(settings) && config_of(settings).run.tflop == 0)
    fail(ErrorCode::kUsage, "run.minutes needs a real GPU to time; set the budget as run.tflop instead");
  settings = auto_config_for_gpu(settings, data, gpu.properties);
  start_feature_discriminators(settings);

  const std::map<std::string, Counts> by_operation = count_iteration(settings, data, gpu);
  Counts total;
  nlohmann::json result;
  for (const auto& [name, counts] : by_operation) {
    total.add(counts);
    result["operations"][name] = counts.to_json();
  }
  const nlohmann::json memory = plan_memory(settings, data, gpu.properties);
  const Workload workload = workload_of(settings);
  const std::string precision = settings.raw("run.precision").get<std::string>();
  fmt::print("{} on one {}: a mean iteration with world.workers={}, algorithm.batch_size={} and run.precision={}\n",
             source.name, run.gpu, workload.workers, workload.batch, precision);
  print_counts(by_operation, total);
  fmt::print("memory: {} planned, of which up to {} for cuDNN; the GPU has {}\n", format_bytes(memory["total"]),
             format_bytes(memory.value("cudnn", 0.0)), format_bytes(static_cast<double>(gpu.properties.memory)));
  const std::string warning = memory_warning(settings, data, gpu.properties);
  if (!warning.empty()) fmt::print("warning: {}\n", warning);
  fmt::print("The times are a forecast from assumed rates, not a measurement. Trust them within a factor of two.\n");
  result.update({{"name", source.name},
                 {"gpu", run.gpu},
                 {"workers", workload.workers},
                 {"batch", workload.batch},
                 {"precision", precision},
                 {"fits", warning.empty()},
                 {"total", total.to_json()},
                 {"memory", memory}});
  if (run.json) fmt::print("{}\n", json_text(result));
}

}  // namespace agon::bench
