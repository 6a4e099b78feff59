// MapReduce. Two axes of its loop nest are cut into tiles that fit the L1 cache. An operand's tile is copied unless it
// is contiguous already, so all arithmetic runs in contiguous, vectorized loops. Sums are accumulated in double.
#include "kernels/common/map_reduce.h"

#include <array>
#include <numeric>
#include <utility>

#include "kernels/common/elementwise_chain.h"
#include "kernels/common/functions.h"
#include "kernels/cpu/epilogue.h"
#include "kernels/cpu/operations.h"
#include "kernels/cpu/rows.h"

namespace agon::cpu {
namespace {

constexpr int64_t kTileSize = 2048;  // elements

/// Computes y [count] = f(x [count]), possibly in place.
using Map = void (*)(const float* x, float* y, int64_t count);

/// Returns the loop that evaluates a function or one of its derivatives. A table holds one compiled loop for each pair
/// of a function and an order, so that each loop vectorizes.
Map map_of(Function function, int derivative) {
  constexpr size_t kOrders = 3, kFunctions = static_cast<size_t>(Function::kTanh) + 1;
  static constexpr auto kMaps = []<size_t... kIndex>(std::index_sequence<kIndex...>) {
    return std::array<Map, sizeof...(kIndex)>{[](const float* x, float* y, int64_t count) {
      for (int64_t i = 0; i < count; ++i)
        y[i] = formulas::evaluate(static_cast<Function>(kIndex / kOrders), kIndex % kOrders, x[i]);
    }...};
  }
  (std::make_index_sequence<kFunctions * kOrders>());
  return kMaps.at(static_cast<size_t>(function) * kOrders + derivative);
}

/// Describes one operand's part of a tile.
struct View {
  int64_t offset, rows, cols, row_stride, col_stride;
  bool operator==(const View&) const = default;
  int64_t size() const { return rows * cols; }
  bool contiguous() const { return (cols == 1 || col_stride == 1) && (rows == 1 || row_stride == cols); }
};

/// Reads tiles of an input as contiguous arrays. A tile that is broadcast is copied only once.
class TileReader {
 public:
  explicit TileReader(const float* data) : data_(data) {}

  /// Returns the tile as a contiguous array: the input itself if possible, or else a copy, which is valid until the
  /// next call.
  const float* read(const View& view) {
    const float* __restrict from = data_ + view.offset;
    if (view.contiguous()) return from;
    if (copied_ == view) return copy_;
    copied_ = view;
    const int64_t cols = view.cols, stride = view.col_stride;
    float* __restrict to = copy_;
    for (int64_t i = 0; i < view.rows; ++i, from += view.row_stride, to += cols) {
      if (stride == 0)
        std::fill_n(to, cols, *from);
      else if (stride == 1)
        std::copy_n(from, cols, to);
      else
        for (int64_t j = 0; j < cols; ++j) to[j] = from[j * stride];
    }
    return copy_;
  }

 private:
  const float* data_;
  View copied_{};
  alignas(64) float copy_[kTileSize];
};

/// Holds the position of a tile: its offsets in the operands, and its size.
struct Tile {
  int64_t a = 0, b = 0, y = 0, rows = 1, cols = 1;
};

/// Runs a MapReduce tile by tile. With a sum, one axis of a tile is summed over and the other is kept.
class TiledLoops {
 public:
  explicit TiledLoops(const ops::MapReduce& op) : op_(op), nest_(op), sums_(!nest_.summed.empty()) {
    if (op.function != Function::kIdentity || op.derivative != 0) map_ = map_of(op.function, op.derivative);
    const auto pop = [](std::vector<LoopAxis>& axes) {
      if (axes.empty()) return LoopAxis{};
      const LoopAxis last = axes.back();
      axes.pop_back();
      return last;
    };
    // The innermost axis gives the columns of a tile. The rows come from a summed axis if the columns are kept and
    // there is a sum, and otherwise from a kept axis.
    cols_ = pop(nest_.sums_last ? nest_.summed : nest_.kept);
    rows_ = pop(sums_rows() ? nest_.summed : nest_.kept);
    tile_cols_ = std::min(cols_.size, kTileSize);
    tile_rows_ = std::min(rows_.size, kTileSize / tile_cols_);
    row_tiles_ = (rows_.size + tile_rows_ - 1) / tile_rows_;
    col_tiles_ = (cols_.size + tile_cols_ - 1) / tile_cols_;
  }

  /// Returns the number of tiles of y.
  int64_t outputs() const { return tiles(false); }
  /// Returns the number of terms that a tile of y takes, at most.
  int64_t work() const { return tiles(true) * tile_rows_ * tile_cols_; }

  /// Computes tiles begin .. end - 1 of y.
  void run(int64_t r, int64_t begin, int64_t end) const {
    Readers in(op_, r);
    float* const buffer = in.buffer;
    for (int64_t index = begin; index < end; ++index) {
      const Tile tile = move({}, index, false);
      if (!sums_) {
        map_tile(in, r, tile);
        continue;
      }
      const View view{tile.y, tile.rows, tile.cols, rows_.y, cols_.y};
      float* const y = op_.y.at(r) + tile.y;
      // With a sum, add up all tiles along the summed axes, and reduce each over its columns or its rows.
      double total[kTileSize];
      std::fill_n(total, view.size(), 0.);
      for (int64_t s = 0, count = tiles(true); s < count; ++s) {
        const Tile part = move(tile, s, true);
        const float* values = terms(in, part, buffer);
        for (int64_t i = 0; i < part.rows; ++i, values += part.cols) {
          if (nest_.sums_last)
            total[i] += sum_over(part.cols, [=](int64_t j) { return values[j]; });
          else
            for (int64_t j = 0; j < part.cols; ++j) total[j] += values[j];
        }
      }
      for (int64_t i = 0; i < view.size(); ++i) buffer[i] = static_cast<float>(total[i]);
      write(buffer, y, view);
    }
  }

  /// Computes elements begin .. end - 1 of y, in row-major order. Nothing may be summed.
  void run_elements(int64_t r, int64_t begin, int64_t end) const {
    Readers in(op_, r);
    while (begin < end) {
      Tile tile;
      int64_t index = begin;
      const auto advance = [&](const LoopAxis& axis) {  // returns the iterations that remain along it
        const int64_t at = index % axis.size;
        index /= axis.size;
        tile = {tile.a + at * axis.a, tile.b + at * axis.b, tile.y + at * axis.y};
        return axis.size - at;
      };
      const int64_t cols = advance(cols_), rows = advance(rows_);
      std::for_each(nest_.kept.rbegin(), nest_.kept.rend(), advance);
      tile.cols = std::min({tile_cols_, cols, end - begin});
      if (tile.cols == cols_.size) tile.rows = std::min({tile_rows_, rows, (end - begin) / tile.cols});
      map_tile(in, r, tile);
      begin += tile.rows * tile.cols;
    }
  }

 private:
  /// Holds the working memory for one replica's tiles.
  struct Readers {
    Readers(const ops::MapReduce& op, int64_t r) : a(op.a.at(r)), b(op.b.at(r)) {}

    TileReader a, b;
    alignas(64) float buffer[kTileSize];
  };

  /// Returns the values f(a) * b of a tile. They are written to `to`, unless they are simply those of a.
  const float* terms(Readers& in, const Tile& tile, float* to) const {
    const int64_t count = tile.rows * tile.cols;
    const float* values = in.a.read({tile.a, tile.rows, tile.cols, rows_.a, cols_.a});
    if (map_) {
      float* const mapped = op_.b ? in.buffer : to;  // `to` may be b
      map_(values, mapped, count);
      values = mapped;
    }
    if (!op_.b) return values;
    const float* factors = in.b.read({tile.b, tile.rows, tile.cols, rows_.b, cols_.b});
    for (int64_t i = 0; i < count; ++i) to[i] = values[i] * factors[i];
    return to;
  }

  /// Computes a tile without a sum. The values go straight into y if that needs no scaling, accumulation or stride.
  void map_tile(Readers& in, int64_t r, const Tile& tile) const {
    const View view{tile.y, tile.rows, tile.cols, rows_.y, cols_.y};
    float* const y = op_.y.at(r) + tile.y;
    const bool direct = view.contiguous() && !op_.accumulate && op_.alpha == 1.f;
    if (const float* values = terms(in, tile, direct ? y : in.buffer); !direct || values != y) write(values, y, view);
  }

  bool sums_rows() const { return sums_ && !nest_.sums_last; }

  /// Returns the number of tiles along the summed axes, or along the kept ones.
  int64_t tiles(bool summed) const {
    return iterations(summed ? nest_.summed : nest_.kept) * (sums_rows() == summed ? row_tiles_ : 1) *
           (nest_.sums_last == summed ? col_tiles_ : 1);
  }

  /// Returns `tile`, moved to tile number `index` along the summed axes, or along the kept ones.
  Tile move(Tile tile, int64_t index, bool summed) const {
    const auto advance = [&](const LoopAxis& axis, int64_t pieces, int64_t step) {
      const int64_t first = index % pieces * step;
      index /= pieces;
      tile.a += first * axis.a;
      tile.b += first * axis.b;
      tile.y += first * axis.y;
      return std::min(step, axis.size - first);
    };
    if (nest_.sums_last == summed) tile.cols = advance(cols_, col_tiles_, tile_cols_);
    if (sums_rows() == summed) tile.rows = advance(rows_, row_tiles_, tile_rows_);
    const std::vector<LoopAxis>& outer = summed ? nest_.summed : nest_.kept;
    for (auto axis = outer.rbegin(); axis != outer.rend(); ++axis) advance(*axis, axis->size, 1);
    return tile;
  }

  /// Computes y = alpha values, or adds that to y.
  void write(const float* values, float* y, View view) const {
    if (view.contiguous()) view = {0, 1, view.size(), 0, 1};
    const float alpha = op_.alpha;
    const auto each = [&](int64_t stride) {
      for (int64_t i = 0; i < view.rows; ++i, y += view.row_stride, values += view.cols) {
        if (op_.accumulate)
          for (int64_t j = 0; j < view.cols; ++j) y[j * stride] += alpha * values[j];
        else
          for (int64_t j = 0; j < view.cols; ++j) y[j * stride] = alpha * values[j];
      }
    };
    if (view.col_stride == 1)
      each(1);  // A constant stride lets the loops vectorize.
    else
      each(view.col_stride);
  }

  ops::MapReduce op_;
  LoopNest nest_;  // without the two axes of a tile
  bool sums_;
  Map map_ = nullptr;  // null for the identity
  LoopAxis rows_, cols_;
  int64_t tile_rows_, tile_cols_, row_tiles_, col_tiles_;
};

}  // namespace

void enqueue(Stream& stream, const ops::MapReduce& op) {
  const TiledLoops loops(op);
  each_row(stream, op.replicas, loops.outputs(), loops.work(), op.intra_op,
           [loops](int64_t r, int64_t begin, int64_t end) { loops.run(r, begin, end); });
}

void enqueue(Stream& stream, const ElementwiseChain& chain) {
  constexpr int64_t kBlockSize = 2 * kTileSize;  // elements; a few arrays of them fit the L1 cache
  std::vector<std::variant<TiledLoops, ops::BiasActivation>> links;
  int64_t row = 1;  // A block holds whole rows of every bias.
  for (const ElementwiseChain::Link& link : chain.links) {
    if (const auto* map = std::get_if<ops::MapReduce>(&link)) {
      links.emplace_back(TiledLoops(*map));
    } else {
      const auto& op = std::get<ops::BiasActivation>(link);
      if (op.epilogue.bias) row = std::lcm(row, op.cols);
      links.emplace_back(op);
    }
  }
  const int64_t block = std::max<int64_t>(1, kBlockSize / row) * row, count = chain.count;
  const auto run_blocks = [links = std::move(links), block, count](int64_t r, int64_t first, int64_t last) {
    for (int64_t begin = first * block; begin < last * block; begin += block) {
      const int64_t size = std::min(block, count - begin);
      for (const auto& link : links) {
        if (const auto* loops = std::get_if<TiledLoops>(&link)) {
          loops->run_elements(r, begin, begin + size);
          continue;
        }
        const auto& op = std::get<ops::BiasActivation>(link);
        const int64_t cols = op.epilogue.bias ? op.cols : size;
        ReplicaEpilogue(op.epilogue, op.y, r).matrix(op.y.at(r) + begin, size / cols, cols);
      }
    }
  };
  each_row(stream, chain.replicas, (count + block - 1) / block, block, chain.intra_op, run_blocks);
}

}  // namespace agon::cpu
