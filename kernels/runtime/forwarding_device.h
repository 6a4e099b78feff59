#pragma once

// The base of devices that watch or change what another device runs.

#include <memory>
#include <utility>

#include "kernels/device.h"

namespace agon {

/// Forwards every call to another device, except operations. `Derived` receives those in its member template
/// `void intercept(const char* name, const Op& op)`, which may run them on inner().
template <class Derived>
class ForwardingDevice : public Device {
 public:
  /// Wraps `inner`.
  explicit ForwardingDevice(std::shared_ptr<Device> inner) : inner_(std::move(inner)) {}
  /// Returns the wrapped device.
  Device& inner() const { return *inner_; }

  std::string name() const override { return inner_->name(); }
  std::string description() const override { return inner_->description(); }
  DeviceProperties properties() const override { return inner_->properties(); }
  void set_exclusive(bool exclusive) override { inner_->set_exclusive(exclusive); }
  void annotate(std::string_view layer) override { inner_->annotate(layer); }
  void* allocate(size_t bytes) override { return inner_->allocate(bytes); }
  void release(void* memory) noexcept override { inner_->release(memory); }
  std::shared_ptr<const void> map_dataset(std::shared_ptr<const void> samples, int64_t count, size_t bytes) override {
    return inner_->map_dataset(std::move(samples), count, bytes);
  }
  void upload(void* to, const void* from, size_t bytes) override { inner_->upload(to, from, bytes); }
  void download(void* to, const void* from, size_t bytes) override { inner_->download(to, from, bytes); }
  void copy(void* to, const void* from, size_t bytes) override { inner_->copy(to, from, bytes); }
  bool reads_host_memory() const override { return inner_->reads_host_memory(); }
  bool holds_data() const override { return inner_->holds_data(); }
  void flush() override { inner_->flush(); }
  void synchronize() override { inner_->synchronize(); }
  size_t memory_bytes() const override { return inner_->memory_bytes(); }

#define AGON_INTERCEPT(Name) \
  void run(const ops::Name& op) override { static_cast<Derived*>(this)->intercept(#Name, op); }
  AGON_OPERATIONS(AGON_INTERCEPT)
#undef AGON_INTERCEPT

 private:
  std::shared_ptr<Device> inner_;
};

}  // namespace agon
