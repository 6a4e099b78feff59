// Captures repeated lists of operations as CUDA graphs and replays them.
#include "kernels/cuda/runtime/graph_cache.h"

#include <algorithm>
#include <bit>
#include <cstdlib>
#include <optional>
#include <utility>

#include "kernels/common/workspace.h"
#include "kernels/cuda/conv/transposed_weights.h"
#include "kernels/cuda/fusion.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"

namespace agon::cuda {
namespace {

constexpr size_t kMaxEntries = 512;    // asynchronous MD-GAN needs three lists per worker
constexpr size_t kMaxNodes = 1 << 15;  // in all graphs but the newest; NVIDIA estimates 10 KB per node
constexpr size_t kMinPrefix = 8;       // shortest common prefix worth its own graph launch

bool mixes(const Operation& operation) {
  return std::holds_alternative<ops::Mix>(operation) || std::holds_alternative<ops::Select>(operation) ||
         std::holds_alternative<ops::RobustMix>(operation);
}

/// Returns the plan for an operation's mixing matrix, or nothing if it has no such matrix.
std::optional<MixingPlan> plan_of(const Operation& operation) {
  if (const auto* mix = std::get_if<ops::Mix>(&operation))
    return make_mixing_plan(*mix->matrix, mix->in.data == mix->out.data);
  if (const auto* select = std::get_if<ops::Select>(&operation))
    return make_mixing_plan(*select->matrix, select->in.data == select->out.data);
  if (const auto* robust = std::get_if<ops::RobustMix>(&operation))
    return make_mixing_plan(*robust->matrix, /*in_place=*/false);
  return std::nullopt;
}

/// Launches two operations together and returns true if they are a First and a Second that can be fused.
template <class First, class Second>
bool launch_pair(Context& context, const Operation& a, const Operation& b) {
  const First* first = std::get_if<First>(&a);
  const Second* second = std::get_if<Second>(&b);
  if (!first || !second || !can_fuse(*first, *second)) return false;
  cuda::launch(context, *first, *second);
  return true;
}

bool launch_fused(Context& context, const Operation& a, const Operation& b) {
  return launch_pair<ops::Count, ops::BiasActivationGrad>(context, a, b) ||
         launch_pair<ops::EmbeddingGrad, ops::Step>(context, a, b) ||
         launch_pair<ops::GanLoss, ops::GanLoss>(context, a, b) ||
         launch_pair<ops::RandomFill, ops::RandomLabels>(context, a, b) ||
         launch_pair<ops::Mix, ops::Select>(context, a, b);
}

/// Launches operations in order, fusing pairs where possible. matrices[i] belongs to the i-th mixing operation.
void launch_all(Context& context, const std::vector<Operation>& operations, const std::vector<DeviceMixing>& matrices) {
  TransposedWeights transposed(operations, workspace::max_transposed_bytes(context.total_memory()));
  size_t next_matrix = 0;
  for (size_t i = 0; i < operations.size(); ++i) {
    const Operation& operation = operations[i];
    context.weight_copy = transposed.of(i);
    if (mixes(operation)) context.mixing = matrices[next_matrix++];
    if (i + 1 < operations.size() && launch_fused(context, operation, operations[i + 1])) {
      ++i;  // The second operation of the pair has been launched too, so skip it and its matrix.
      if (mixes(operations[i])) ++next_matrix;
      continue;
    }
    std::visit(
        [&](const auto& op) {
          if constexpr (std::is_same_v<std::decay_t<decltype(op)>, Copy>)
            launch_copy(context, op.to, op.from, op.bytes);
          else
            cuda::launch(context, op);
        },
        operation);
  }
}

}  // namespace

GraphCache::GraphCache(Context& context) : context_(context) {
  const char* setting = std::getenv("AGON_CUDA_GRAPHS");
  enabled_ = !setting || std::string(setting) != "0";
}

GraphCache::~GraphCache() { clear(); }

void GraphCache::evict(Iterator entry) {
  if (entry->graph) (void)cudaStreamSynchronize(context_.stream());  // it may be running
  for (void* memory : entry->matrices) context_.memory().release(memory);
  entries_.erase(entry);
}

void GraphCache::clear() {
  while (!entries_.empty()) evict(entries_.begin());
}

std::vector<DeviceMixing> GraphCache::upload_matrices(const std::vector<Operation>& operations,
                                                      std::vector<void*>& memory) {
  std::vector<DeviceMixing> list;
  for (const Operation& operation : operations) {
    const std::optional<MixingPlan> plan = plan_of(operation);
    if (!plan) continue;
    std::vector<int32_t> words;  // begin, column, target and weight, 4 bytes per element
    for (const auto* part : {&plan->begin, &plan->column, &plan->target})
      words.insert(words.end(), part->begin(), part->end());
    for (const float weight : plan->weight) words.push_back(std::bit_cast<int32_t>(weight));
    DeviceMixing& mixing = list.emplace_back();
    mixing.route = plan->route;
    if (plan->route == Route::kNone) continue;
    const size_t bytes = words.size() * sizeof(int32_t);
    auto* device = static_cast<int32_t*>(context_.memory().allocate(bytes));
    memory.push_back(device);
    upload_async(device, words.data(), bytes, context_.stream());
    mixing.rows = std::ssize(plan->begin) - 1;
    mixing.terms = std::ssize(plan->column);
    mixing.targets = std::ssize(plan->target);
    mixing.begin = device;
    mixing.column = mixing.begin + plan->begin.size();
    mixing.target = mixing.column + plan->column.size();
    mixing.weight = reinterpret_cast<const float*>(mixing.target + plan->target.size());
  }
  return list;
}

void GraphCache::launch(const std::vector<Operation>& operations) {
  std::vector<void*> memory;
  const std::vector<DeviceMixing> matrices = upload_matrices(operations, memory);
  launch_all(context_, operations, matrices);
  for (void* block : memory) context_.memory().release(block);  // reuse is stream-ordered
}

void GraphCache::capture(Entry& entry) {
  // Evict the least recently used graphs whose nodes exceed the limit.
  size_t nodes = 0;
  for (auto next = entries_.begin(); next != entries_.end();) {
    const Iterator old = next++;
    if (!old->graph) continue;
    nodes += old->graph->nodes();
    if (nodes > kMaxNodes) evict(old);
  }
  const std::vector<DeviceMixing> matrices = upload_matrices(entry.operations, entry.matrices);
  try {
    entry.graph.emplace(context_, [&] { launch_all(context_, entry.operations, matrices); });
  } catch (const Error& error) {
    check(cudaStreamSynchronize(context_.stream()), "capturing a graph");  // throws again if the GPU was lost
    for (void* memory : std::exchange(entry.matrices, {})) context_.memory().release(memory);
    entry.eager = true;
    log_warning("launching {} operations eagerly because CUDA graph capture failed: {}", entry.operations.size(),
                error.what());
  }
}

void GraphCache::run(std::vector<Operation> operations) {
  if (!enabled_) return launch(operations);
  // Graphs hold device addresses, so they are invalid once memory has moved.
  const auto drop_stale_graphs = [&] {
    if (generation_ == context_.generation()) return;
    clear();
    generation_ = context_.generation();
  };
  while (!operations.empty()) {
    drop_stale_graphs();
    // Find the longest cached list that the operations start with. A mere prefix counts only if it has a graph.
    Iterator known = entries_.end();
    size_t length = 0;
    for (auto entry = entries_.begin(); entry != entries_.end(); ++entry) {
      const std::vector<Operation>& list = entry->operations;
      const bool has_same_size = list.size() == operations.size(),
                 is_usable_prefix = entry->graph && list.size() >= kMinPrefix;
      if (list.size() > operations.size() || list.size() <= length || !(has_same_size || is_usable_prefix)) continue;
      if (std::equal(list.begin(), list.end(), operations.begin())) {
        known = entry;
        length = list.size();
      }
    }
    // A new list runs eagerly, and is remembered.
    if (known == entries_.end()) {
      launch(operations);
      drop_stale_graphs();  // the launch may have moved the workspace
      entries_.emplace_front().operations = std::move(operations);
      if (entries_.size() > kMaxEntries) evict(std::prev(entries_.end()));
      return;
    }
    // A known list becomes the most recently used one, is captured if it has no graph yet, and is replayed.
    entries_.splice(entries_.begin(), entries_, known);
    if (!known->graph && !known->eager) capture(*known);
    if (!known->graph) return launch(operations);
    known->graph->launch();
    operations.erase(operations.begin(), operations.begin() + static_cast<std::ptrdiff_t>(length));
  }
}

}  // namespace agon::cuda
