#include "tests/kernels/ptx/memory.h"

#include <utility>

#include "tests/kernels/cuda_emulation/cuda_runtime.h"
#include "tests/kernels/ptx/error.h"

namespace ptx {
namespace {

uint64_t generic_address(Space space, uint64_t address) {
  if (space == Space::kGeneric || space == Space::kGlobal) return address;
  return kVariableWindow + static_cast<uint32_t>(address);
}

}  // namespace

void Memory::begin_launch(const Kernel& kernel, const Arguments& arguments, int threads) {
  races_.begin_launch(threads);
  allocations_.clear();
  variables_.clear();
  variable_shadows_.clear();
  variable_data_ = arguments;
  variable_data_.resize(kernel.variables.size());
  for (const Variable& variable : kernel.variables) {
    std::vector<std::byte>& data = variable_data_[variables_.size()];
    data.resize(size_t{variable.bytes} * (variable.per_thread ? threads : 1), std::byte{0xff});  // NaN as a float
    Shadow* const shadow = variable.space == Space::kShared ? &variable_shadows_.emplace_back(variable.bytes) : nullptr;
    variables_.push_back({variable.name, variable.space, kVariableWindow + variable.address, variable.bytes,
                          data.data(), variable.per_thread ? variable.bytes : 0, shadow});
  }
}

void Memory::execute(const Instruction& instruction, Register* registers, Mask lanes, int first_thread) {
  const auto transfer_as = [&]<class T>(T) {
    if (instruction.access.is_signed)
      return transfer<std::make_signed_t<T>>(instruction, registers, lanes, first_thread);
    transfer<T>(instruction, registers, lanes, first_thread);
  };
  switch (instruction.access.element_bytes) {
    case 1:
      return transfer_as(uint8_t());
    case 2:
      return transfer_as(uint16_t());
    case 4:
      return transfer_as(uint32_t());
    default:
      return transfer_as(uint64_t());
  }
}

// Checks one thread's access and returns its data. `region` caches the last region, which the next lane likely uses.
[[gnu::always_inline]] inline std::byte* Memory::check(const Access& access, uint64_t address, size_t bytes, int thread,
                                                       const Region*& region) try {
  if (!region || !region->contains(address, bytes)) region = &find_region(access.space, address, bytes);
  if ((address & (bytes - 1)) != 0)
    fail("misaligned access: expected an address that is a multiple of {}, found {:#x}", bytes, address);
  const size_t offset = address - region->address;
  if (region->space == Space::kShared)
    region->shadow->for_each_cell(offset, bytes, [&](ShadowCell& cell) { races_.access_shared(cell, access, thread); });
  else if (region->shadow)
    region->shadow->for_each_cell(offset, bytes, [&](ShadowCell& cell) { races_.access_global(cell, access, thread); });
  return region->data + thread * region->thread_stride + offset;
} catch (const Error& error) {
  fail("{}\n  by thread {}", error.what(), thread);
}

template <class T>
void Memory::transfer(const Instruction& instruction, Register* registers, Mask lanes, int first_thread) {
  const Access access = instruction.access;  // a copy, which the stores below cannot alias
  const Region* region = nullptr;
  for_each_lane(lanes, [&](int lane) {
    const int thread = first_thread + lane;
    const auto operand = [&](uint32_t i) -> uint64_t& { return registers[instruction.operands[i]][lane]; };
    const uint64_t address = generic_address(access.space, registers[access.base][lane] + access.offset);
    T* const data = reinterpret_cast<T*>(check(access, address, sizeof(T) * access.elements, thread, region));
    if (access.kind == Access::kLoad) {
      for (uint32_t i = 0; i < access.elements; ++i) operand(i) = to_bits(data[i]);
    } else if (access.kind == Access::kStore) {
      for (uint32_t i = 0; i < access.elements; ++i) data[i] = from_bits<T>(operand(i));
    } else {
      operand(0) = to_bits(std::exchange(*data, static_cast<T>(*data + operand(1))));
      races_.update_counter(address, thread);
    }
  });
}

const Memory::Region& Memory::find_region(Space space, uint64_t address, size_t bytes) {
  const uint64_t segment = (address - kVariableWindow) / kSegmentBytes;
  const Region& region = segment < variables_.size() ? variables_[segment] : find_allocation(address);
  if (!region.contains(address, bytes) || (space != Space::kGeneric && space != region.space))
    fail("out of bounds: {} bytes at offset {} of {}, which has {} bytes", bytes,
         static_cast<int64_t>(address - region.address), region.name.empty() ? "an allocation" : demangle(region.name),
         region.bytes);
  return region;
}

const Memory::Region& Memory::find_allocation(uint64_t address) {
  for (const Region& region : allocations_)
    if (region.contains(address, 1)) return region;
  const cuda_emulation::Allocation found = cuda_emulation::find_allocation(reinterpret_cast<const void*>(address));
  if (!found.data) fail("out of bounds: no allocation contains the address {:#x}", address);
  Region region{{}, Space::kGlobal, reinterpret_cast<uint64_t>(found.data), found.bytes, found.data};
  if (!found.host) {  // kernels report errors in mapped host memory, where they race by design (see DeviceError)
    region.shadow = &allocation_shadows_.try_emplace(region.address, region.bytes).first->second;
    if (region.shadow->bytes() != region.bytes) *region.shadow = Shadow(region.bytes);
  }
  return allocations_.emplace_back(region);
}

}  // namespace ptx
