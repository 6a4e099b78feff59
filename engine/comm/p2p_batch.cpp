#include "engine/comm/p2p_batch.h"

namespace agon {

void P2PBatch::move(int from, const void* source, int to, void* target, size_t bytes) {
  if (bytes == 0) return;
  if (from != to)
    moves_.push_back({from, source, to, target, bytes});
  else if (from == here_ && source != target)
    device_.copy(target, source, bytes);
}

void P2PBatch::run() {
  if (!moves_.empty()) transport_.carry(moves_);
  moves_.clear();
}

}  // namespace agon
