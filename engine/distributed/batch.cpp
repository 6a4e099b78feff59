#include "engine/distributed/batch.h"

namespace agon {

Batch Batch::rows(int64_t begin, int64_t count) const {
  return {x.rows(begin, count), y ? y.rows(begin, count) : Labels{}};
}

Batch Batch::as_replicas(int64_t replicas) const {
  Batch batch = *this;
  batch.x.replicas = batch.y.replicas = replicas;
  batch.x.batch = batch.y.batch = x.batch / replicas;
  batch.x.stride = batch.x.batch * x.row_size();
  batch.y.stride = batch.y.batch;
  return batch;
}

Batch Batch::replicas(int64_t first, int64_t count) const {
  Batch batch = *this;
  batch.x.replicas = batch.y.replicas = count;
  if (x) batch.x.data = replica_rows(x).slice(first, count).data;
  if (y) batch.y.data += first * y.stride;
  return batch;
}

BatchBuffer::BatchBuffer(std::shared_ptr<Device> device, int64_t replicas, int64_t batch, Shape shape, bool labeled)
    : x_(device, replicas, batch, shape) {
  if (labeled) y_ = LabelBuffer(std::move(device), replicas, batch);
}

}  // namespace agon
