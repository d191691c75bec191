// Streams, events and graphs.
#include "gpu.h"

using namespace null_gpu;

namespace {
// One recording of an event. Recording again makes a new one, so that earlier waits are not affected.
struct Recording {
  bool reached = false;
  double time = 0;
  Graph* capture = nullptr;
};

// The driver's form of a call leaves the runtime's last error alone.
int in_driver(std::function<cudaError_t()> call) {
  const cudaError_t before = last_error, result = call();
  return last_error = before, result;
}
}  // namespace

struct CUevent_st {
  std::shared_ptr<Recording> recording;
};

extern "C" {

cudaError_t cudaStreamCreateWithFlags(cudaStream_t* stream, unsigned flags) {
  Lock lock;
  *stream = (cudaStream_t) new int;
  state().streams[*stream].is_blocking = !(flags & cudaStreamNonBlocking);
  return use_device();
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned flags, int) {
  return cudaStreamCreateWithFlags(stream, flags);
}

cudaError_t cudaStreamQuery(cudaStream_t stream) {
  if (cudaError_t error = forbid_during_capture(__func__)) return error;
  Lock lock;
  poll();
  return state().streams[stream].queue.empty() ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  count(__func__);
  return wait_for(stream);
}

cudaError_t cudaDeviceSynchronize() {
  if (cudaError_t error = forbid_during_capture(__func__)) return error;
  return wait_until(is_drained);
}

// Events

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) {
  count("cudaEventCreate");
  *event = new CUevent_st;
  return use_device();
}

cudaError_t cudaEventCreate(cudaEvent_t* event) { return cudaEventCreateWithFlags(event, 0); }

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  Lock lock;
  delete event;
  return state().sticky_error;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  count("cudaEventRecord");
  Lock lock;
  auto recording = event->recording = std::make_shared<Recording>();
  recording->capture = state().streams[stream].capture;
  if (recording->capture) return use_device();
  return enqueue_call(stream, [=] { recording->time = now(), recording->reached = true; });
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) { return cudaEventRecordWithFlags(event, stream, 0); }

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  Lock lock;
  auto recording = event->recording;
  if (recording && recording->capture && state().captures) state().streams[stream].capture = recording->capture;
  if (!recording || recording->capture) return use_device();
  return enqueue(stream, [=]() -> Operation { return [=] { return recording->reached; }; });
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  if (cudaError_t error = forbid_during_capture(__func__)) return error;
  Lock lock;
  poll();
  if (event->recording && event->recording->capture) return fail(cudaErrorCapturedEvent);
  return !event->recording || event->recording->reached ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  count(__func__);
  if (event->recording && event->recording->capture) return fail(cudaErrorCapturedEvent);
  return wait_until([=] { return !event->recording || event->recording->reached; });
}

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t start, cudaEvent_t end) {
  Lock lock;
  if (!start->recording || !end->recording) return fail(cudaErrorInvalidResourceHandle);
  if (!start->recording->reached || !end->recording->reached) return cudaErrorNotReady;
  *milliseconds = 1e3 * (end->recording->time - start->recording->time);
  return use_device();
}

// Graphs. A graph is the list of what was enqueued, on any stream, during its capture. A replay enqueues it on one.

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  std::swap(*mode, capture_mode);
  return cudaSuccess;
}

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, cudaStreamCaptureMode) {
  Lock lock;
  state().streams[stream].capture = new Graph;
  state().capture_invalidated = false;
  ++state().captures;
  return use_device();
}

cudaError_t cudaStreamEndCapture(cudaStream_t origin, cudaGraph_t* graph) {
  Lock lock;
  *graph = (cudaGraph_t)state().streams[origin].capture;
  for (auto& [_, stream] : state().streams) stream.capture = nullptr;
  --state().captures;
  return state().capture_invalidated ? fail(cudaErrorStreamCaptureInvalidated) : cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  Lock lock;
  if (joins_capture(stream)) return fail(cudaErrorStreamCaptureImplicit);
  *status = state().streams[stream].capture ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone;
  return cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status, unsigned long long* id,
                                     cudaGraph_t* graph, const cudaGraphNode_t**, const cudaGraphEdgeData**, size_t*) {
  Lock lock;
  if (id) *id = (unsigned long long)state().streams[stream].capture;
  if (graph) *graph = (cudaGraph_t)state().streams[stream].capture;
  return cudaStreamIsCapturing(stream, status);
}

cudaError_t cudaGraphGetNodes(cudaGraph_t, cudaGraphNode_t*, size_t* nodes) { return *nodes = 1, cudaSuccess; }

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t* executable, cudaGraph_t graph, unsigned long long) {
  return *executable = (cudaGraphExec_t)graph, cudaSuccess;
}

cudaError_t cudaGraphLaunch(cudaGraphExec_t executable, cudaStream_t stream) {
  for (const Launch& launch : *(Graph*)executable) enqueue(stream, launch);
  return use_device();
}

// The driver

int cuEventQuery(cudaEvent_t event) {
  return in_driver([=] { return cudaEventQuery(event); });
}

int cuStreamQuery(cudaStream_t stream) {
  return in_driver([=] { return cudaStreamQuery(stream); });
}

int cuStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  return in_driver([=] { return cudaStreamIsCapturing(stream, status); });
}
}
