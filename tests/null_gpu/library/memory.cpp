// Device memory, pinned host memory and copies. Device memory is ordinary memory of this process.
#include <linux/io_uring.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/uio.h>

#include <optional>

#include "gpu.h"

using namespace null_gpu;

namespace {
bool contains(const Ranges& ranges, const void* pointer, size_t size = 1) {
  auto range = ranges.upper_bound((const char*)pointer);
  if (range == ranges.begin()) return false;
  --range;
  return (const char*)pointer + size <= range->first + range->second;
}

bool overlaps(const Ranges& ranges, const void* pointer, size_t size) {
  auto next = ranges.upper_bound((const char*)pointer);
  return contains(ranges, pointer) || (next != ranges.end() && next->first < (const char*)pointer + size);
}

cudaMemoryType type_of(const void* pointer) {
  Lock lock;
  if (contains(state().device_memory, pointer)) return cudaMemoryTypeDevice;
  return contains(state().pinned_memory, pointer) ? cudaMemoryTypeHost : cudaMemoryTypeUnregistered;
}

// The host side of a copy must lie within one pinned range, or outside all of them.
bool crosses_pinned_range(const void* pointer, size_t size) {
  Lock lock;
  return overlaps(state().pinned_memory, pointer, size) && !contains(state().pinned_memory, pointer, size);
}

cudaError_t allocate(Ranges& ranges, void** pointer, size_t size, const char* call) {
  if (cudaError_t error = forbid_during_capture(call)) return error;
  size = std::max<size_t>(size, 1);
  *pointer = mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (*pointer == MAP_FAILED) return fail(cudaErrorMemoryAllocation);
  Lock lock;
  ranges[(char*)*pointer] = size;
  return cudaSuccess;
}

// All that the process has allocated counts against the current device.
size_t free_bytes() {
  Lock lock;
  size_t used = (size_t)setting("NULL_GPU_OTHERS_MB") << 20;
  for (const auto& range : state().device_memory) used += range.second;
  return device_bytes() - std::min(used, device_bytes());
}

// io_uring pins its buffers with pin_user_pages(FOLL_LONGTERM), as NVIDIA's driver does. Returns the ring, or -1.
int pin_in_kernel(void* pointer, size_t size) {
  io_uring_params parameters = {};
  iovec range = {pointer, size};
  const int ring = syscall(SYS_io_uring_setup, 1, &parameters);
  if (ring >= 0 && syscall(SYS_io_uring_register, ring, IORING_REGISTER_BUFFERS, &range, 1) == 0) return ring;
  close(ring);
  return -1;
}

std::map<void*, int>& rings() {
  static auto* rings = new std::map<void*, int>;
  return *rings;
}

// One engine serves all copies to the host, and stays with a stream for as long as that has copies queued.
void enqueue_on_engine(cudaStream_t stream, double seconds) {
  static auto& queued = *new std::map<cudaStream_t, int>;
  static std::optional<cudaStream_t> owner;
  static double last_end;
  enqueue(stream, [=]() -> Operation {
    ++queued[stream];
    return [=, end = 0.0]() mutable {
      if (end == 0) {
        if (owner.value_or(stream) != stream) return false;
        end = (owner ? last_end : now()) + seconds, owner = stream;
      }
      if (now() < end) return false;
      last_end = end;
      if (!--queued[stream]) owner.reset();
      return true;
    };
  });
}
}  // namespace

extern "C" {

cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
  *free = free_bytes(), *total = device_bytes();
  return use_device();
}

cudaError_t cudaMalloc(void** pointer, size_t size) {
  if (size > free_bytes()) return fail(cudaErrorMemoryAllocation);
  return allocate(state().device_memory, pointer, size, __func__);
}

// The pages stay mapped, because a queued copy may still refer to them.
cudaError_t cudaFree(void* pointer) {
  Lock lock;
  state().device_memory.erase((char*)pointer);
  return cudaSuccess;
}

cudaError_t cudaHostAlloc(void** pointer, size_t size, unsigned) {
  return allocate(state().pinned_memory, pointer, size, __func__);
}

cudaError_t cudaHostRegister(void* pointer, size_t size, unsigned) {
  if (cudaError_t error = forbid_during_capture(__func__)) return error;
  Lock lock;
  log("cudaHostRegister " + std::to_string(size));
  if (overlaps(state().pinned_memory, pointer, size)) return fail(cudaErrorHostMemoryAlreadyRegistered);
  if (size > (size_t)setting("NULL_GPU_MAX_PIN_BYTES", INT64_MAX)) return fail(cudaErrorInvalidValue);
  state().pinned_memory[(char*)pointer] = size;
  if (setting("NULL_GPU_REALLY_PIN")) {
    rings()[pointer] = pin_in_kernel(pointer, size);
    log(rings()[pointer] < 0 ? "the kernel refused to pin" : "pinned in the kernel");
  }
  return cudaSuccess;
}

cudaError_t cudaHostUnregister(void* pointer) {
  if (cudaError_t error = forbid_during_capture(__func__)) return error;
  if (setting("NULL_GPU_UNPIN_WAITS")) cudaDeviceSynchronize();
  Lock lock;
  log("cudaHostUnregister");
  if (auto ring = rings().extract(pointer)) {
    syscall(SYS_io_uring_register, ring.mapped(), IORING_UNREGISTER_BUFFERS, nullptr, 0);
    close(ring.mapped());
  }
  return state().pinned_memory.erase((char*)pointer) ? cudaSuccess : fail(cudaErrorHostMemoryNotRegistered);
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* pointer) {
  memset(attributes, 0, sizeof *attributes);
  attributes->device = current_device;
  attributes->type = type_of(pointer);
  return cudaSuccess;
}

// Only a copy from or to pinned memory is asynchronous. A pageable source is read at once, and a pageable target is
// complete when the call returns.
cudaError_t cudaMemcpyAsync(void* target, const void* source, size_t size, cudaMemcpyKind, cudaStream_t stream) {
  if (!size) return use_device();
  if (crosses_pinned_range(target, size) || crosses_pinned_range(source, size)) return fail(cudaErrorInvalidValue);
  const cudaMemoryType from = type_of(source), to = type_of(target);
  if (from == cudaMemoryTypeUnregistered) {
    auto staged = std::make_shared<std::string>((const char*)source, size);
    return enqueue_call(stream, [=] { memcpy(target, staged->data(), size); });
  }
  const long rate = setting("NULL_GPU_LINK_MB_S");
  if (rate && (from == cudaMemoryTypeDevice) != (to == cudaMemoryTypeDevice)) {
    if (from == cudaMemoryTypeDevice && setting("NULL_GPU_ONE_ENGINE")) enqueue_on_engine(stream, size / (rate * 1e6));
    else enqueue_delay(stream, size / (rate * 1e6));
  }
  const cudaError_t error = enqueue_call(stream, [=] { memmove(target, source, size); });
  count(to == cudaMemoryTypeUnregistered ? "pageable copy" : "asynchronous copy");
  return to == cudaMemoryTypeUnregistered ? wait_for(stream) : error;
}

cudaError_t cudaMemsetAsync(void* target, int value, size_t size, cudaStream_t stream) {
  return enqueue_call(stream, [=] { memset(target, value, size); });
}
}
