#include "engine/comm/p2p_batch.h"

namespace agon {

void P2PBatch::add(int from, const void* source, int to, void* target, size_t bytes) {
  if (bytes == 0) return;
  if (from != to)
    ops_.push_back({from, source, to, target, bytes});
  else if (from == transport_.processes().rank() && source != target)
    transport_.device()->copy(target, source, bytes);
}

void P2PBatch::run() {
  if (!ops_.empty()) transport_.batch_send_recv(ops_);
  ops_.clear();
}

}  // namespace agon
