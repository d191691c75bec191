// Devices, contexts, errors and kernels. Also the controls that tests call through ctypes.
#include <dlfcn.h>

#include <algorithm>
#include <utility>

#include "gpu.h"

using namespace null_gpu;

namespace {
constexpr double kCyclesPerSecond = 1.5e9;

const void* sleep_kernel = nullptr;  // behind torch.cuda._sleep, and the only kernel that does anything
thread_local cudaStream_t launch_stream = nullptr;

cudaError_t launch_kernel(const void* kernel, void** arguments, cudaStream_t stream) {
  count("kernel");
  if (kernel != sleep_kernel) return use_device();
  return enqueue_delay(stream, *static_cast<int64_t*>(arguments[0]) / kCyclesPerSecond);
}
}  // namespace

extern "C" {

void null_gpu_fail(int error) { state().sticky_error = cudaError_t(error); }
void null_gpu_cut_link() { state().link_cut = true; }
// A kernel's first launch loads its module, and for that waits for the device while it holds the driver's lock.
void null_gpu_first_launch() {
  Lock lock;
  for (poll(); !is_drained(); poll()) usleep(2000);
}
long null_gpu_calls(const char* name) {
  Lock lock;
  return state().calls[name];
}

cudaError_t cudaGetDeviceCount(int* devices) {
  initialize();
  *devices = setting("NULL_GPU_COUNT", 2);
  if (const char* visible = getenv("CUDA_VISIBLE_DEVICES")) {
    const int listed = *visible ? 1 + std::count(visible, visible + strlen(visible), ',') : 0;
    *devices = std::min(*devices, listed);
  }
  return *devices ? cudaSuccess : fail(cudaErrorNoDevice);
}

cudaError_t cudaGetDevice(int* device) { return *device = current_device, cudaSuccess; }

cudaError_t cudaSetDevice(int device) {  // creates the context, since CUDA 12
  int devices;
  cudaGetDeviceCount(&devices);
  if (device < 0 || device >= devices) return fail(cudaErrorInvalidDevice);
  current_device = device;
  use_device();
  return cudaSuccess;
}

cudaError_t cudaPeekAtLastError() { return state().sticky_error ?: last_error; }
cudaError_t cudaGetLastError() {
  const cudaError_t error = cudaPeekAtLastError();
  last_error = cudaSuccess;
  return error;
}

cudaError_t cudaDriverGetVersion(int* version) { return *version = CUDART_VERSION, cudaSuccess; }
cudaError_t cudaRuntimeGetVersion(int* version) { return *version = CUDART_VERSION, cudaSuccess; }

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* device, int index) {
  memset(device, 0, sizeof *device);
  strcpy(device->name, "Null H100");
  device->uuid.bytes[15] = device->pciBusID = index + 1;
  device->major = 9;
  device->totalGlobalMem = device_bytes();
  device->multiProcessorCount = 132;
  device->warpSize = 32;
  device->maxThreadsPerBlock = 1024;
  device->maxThreadsPerMultiProcessor = 2048;
  device->regsPerMultiprocessor = device->regsPerBlock = 65536;
  device->sharedMemPerBlock = 49152;
  device->sharedMemPerBlockOptin = device->sharedMemPerMultiprocessor = 232448;
  for (int axis = 0; axis < 3; ++axis) {
    device->maxThreadsDim[axis] = axis < 2 ? 1024 : 64;
    device->maxGridSize[axis] = axis ? 65535 : INT32_MAX;
  }
  return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int) {
  *value = attribute == cudaDevAttrComputeCapabilityMajor ? 9 : attribute == cudaDevAttrComputeCapabilityMinor ? 0 : 1024;
  return cudaSuccess;
}

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* most) { return *least = 0, *most = -5, cudaSuccess; }
cudaError_t cudaDeviceCanAccessPeer(int* can, int, int) { return *can = 0, cudaSuccess; }

// Kernels. The functions with underscores are what nvcc turns a launch into.

void __cudaRegisterFunction(void**, const char* kernel, char*, const char* name) {
  if (strstr(name, "spin_kernel")) sleep_kernel = kernel;
}
cudaError_t __cudaGetKernel(const void** handle, const void* kernel) { return *handle = kernel, cudaSuccess; }
unsigned __cudaPushCallConfiguration(dim3, dim3, size_t, cudaStream_t stream) { return launch_stream = stream, 0; }
cudaError_t __cudaPopCallConfiguration(dim3*, dim3*, size_t*, cudaStream_t* stream) {
  return *stream = launch_stream, cudaSuccess;
}
cudaError_t __cudaLaunchKernel(const void* kernel, dim3, dim3, void** arguments, size_t, cudaStream_t stream) {
  return launch_kernel(kernel, arguments, stream);
}
cudaError_t cudaLaunchKernel(const void* kernel, dim3, dim3, void** arguments, size_t, cudaStream_t stream) {
  return launch_kernel(kernel, arguments, stream);
}

cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* attributes, const void*) {
  memset(attributes, 0, sizeof *attributes);
  attributes->maxThreadsPerBlock = 1024;
  attributes->binaryVersion = attributes->ptxVersion = 90;
  return cudaSuccess;
}
cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* blocks, const void*, int, size_t, unsigned) {
  return *blocks = 1, cudaSuccess;
}

// The driver: this library is also libcuda.so.1.

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* result) {
  *function = dlsym(RTLD_DEFAULT, name) ?: (void*)+[] { return 0; };
  if (result) *result = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}
int cuInit(unsigned) { return initialize(), 0; }
int cuDeviceGet(int* device, int index) { return *device = index, 0; }
int cuDevicePrimaryCtxGetState(int device, unsigned* flags, int* active) {
  Lock lock;
  return *flags = 0, *active = state().has_context[device], 0;
}
// A context's handle is the address of its device's entry in `has_context`.
int cuDevicePrimaryCtxRetain(bool** context, int device) {
  const int previous = std::exchange(current_device, device);
  use_device();
  current_device = previous;
  return *context = &state().has_context[device], 0;
}
int cuCtxGetCurrent(bool** context) { return *context = &state().has_context[current_device], 0; }
int cuCtxSetCurrent(bool* context) {
  count(__func__);
  return current_device = context ? context - state().has_context : 0, 0;
}
int cuThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) { return std::swap(*mode, capture_mode), 0; }

// cuBLAS

int cublasCreate_v2(void** handle) { return *handle = new int, 0; }
int cublasLtCreate(void** handle) { return *handle = new int, 0; }
int cublasLtMatmulAlgoGetHeuristic(void*, void*, void*, void*, void*, void*, void*, int, void*, int* found) {
  return *found = 1, 0;
}
}
