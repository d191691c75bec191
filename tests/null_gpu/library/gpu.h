// The state that all parts of the null GPU share. See ../README.md.
//
// A stream is a queue of operations. An operation is polled until it reports completion, and only then does the next
// one start. Every CUDA call polls, and so does a background thread. One lock guards everything.
#pragma once
#include <cuda_runtime_api.h>
#include <pthread.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <thread>
#include <vector>

namespace null_gpu {

using Operation = std::function<bool()>;    // returns true once it is complete
using Launch = std::function<Operation()>;  // makes a fresh operation, once for each replay of a graph
using Graph = std::vector<Launch>;
using Ranges = std::map<const char*, size_t>;  // start and length

constexpr int kMaxDevices = 16;

struct Stream {
  double delay_end = 0, delay_overrun = 0;
  std::deque<Operation> queue;
  Graph* capture = nullptr;
  bool is_blocking = false;  // it synchronizes with the default stream, unlike torch's own streams
};

struct State {
  std::recursive_mutex mutex;
  std::map<cudaStream_t, Stream> streams;
  Ranges device_memory, pinned_memory;
  std::map<std::string, long> calls;
  bool initialized = false;
  bool has_context[kMaxDevices] = {};
  int captures = 0;
  bool capture_invalidated = false;
  cudaError_t sticky_error = cudaSuccess;
  bool link_cut = false;
};

inline State& state() {
  static State* state = new State;  // never destroyed, because torch calls CUDA while the process exits
  return *state;
}

struct Lock : std::lock_guard<std::recursive_mutex> {
  Lock() : lock_guard(state().mutex) {}
};

inline thread_local int current_device = 0;
inline thread_local cudaError_t last_error = cudaSuccess;
inline thread_local cudaStreamCaptureMode capture_mode = cudaStreamCaptureModeGlobal;

inline double now() {
  return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

inline long setting(const char* name, long otherwise = 0) {
  const char* value = getenv(name);
  return value ? atol(value) : otherwise;
}

inline size_t device_bytes() { return (size_t)setting("NULL_GPU_MEMORY_MB", 80 << 10) << 20; }

inline void log(const std::string& text) {
  const char* path = getenv("NULL_GPU_LOG");
  if (FILE* file = path ? fopen(path, "a") : nullptr) {
    fprintf(file, "pid %d rank %s: %s\n", getpid(), getenv("RANK") ?: "-", text.c_str());
    fclose(file);
  }
}

inline void count(const char* call) {
  Lock lock;
  ++state().calls[call];
}

// A failed call also fails the thread's next cudaGetLastError, which torch calls after each kernel launch.
inline cudaError_t fail(cudaError_t error) { return last_error = error; }

inline void poll() {
  Lock lock;
  for (bool progressed = true; progressed;) {
    progressed = false;
    for (auto& [_, stream] : state().streams) {
      while (!stream.queue.empty() && stream.queue.front()()) {
        stream.queue.pop_front();
        progressed = true;
      }
    }
  }
}

inline void initialize() {
  Lock lock;
  if (state().initialized) return;
  state().initialized = true;
  log("driver initialized");
  pthread_atfork([] { state().mutex.lock(); }, [] { state().mutex.unlock(); },
                 [] { new (&state().mutex) std::recursive_mutex; });
  std::thread([] {
    for (;; usleep(2000)) poll();
  }).detach();
}

// Creates the current device's context if need be, as most runtime calls do.
inline cudaError_t use_device() {
  initialize();
  Lock lock;
  if (!state().has_context[current_device]) log("context on device " + std::to_string(current_device));
  state().has_context[current_device] = true;
  return state().sticky_error;
}

// For the calls that CUDA forbids while any thread captures a graph, unless this thread has relaxed its capture mode.
inline cudaError_t forbid_during_capture(const char* call) {
  count(call);
  Lock lock;
  if (!state().captures || capture_mode != cudaStreamCaptureModeGlobal) return use_device();
  state().capture_invalidated = true;
  log(std::string(call) + " invalidated a capture");
  return fail(cudaErrorStreamCaptureUnsupported);
}

// The default stream cannot be used while a blocking stream is being captured.
inline bool joins_capture(cudaStream_t id) {
  Lock lock;
  const auto is_captured = [](auto& entry) { return entry.second.is_blocking && entry.second.capture; };
  return !id && state().captures && std::ranges::any_of(state().streams, is_captured);
}

inline bool is_drained() {
  return std::ranges::all_of(state().streams, [](auto& entry) { return entry.second.queue.empty(); });
}

inline cudaError_t enqueue(cudaStream_t id, Launch launch) {
  Lock lock;
  if (joins_capture(id)) return state().capture_invalidated = true, fail(cudaErrorStreamCaptureImplicit);
  Stream& stream = state().streams[id];
  if (stream.capture) {
    stream.capture->push_back(launch);
  } else {
    stream.queue.push_back(launch());
    poll();
  }
  return use_device();
}

// Enqueues work that takes no time.
inline cudaError_t enqueue_call(cudaStream_t id, std::function<void()> call) {
  return enqueue(id, [=]() -> Operation { return [=] { return call(), true; }; });
}

// A delay that was queued behind another makes up for how late the poll noticed that one's end.
inline cudaError_t enqueue_delay(cudaStream_t id, double seconds) {
  return enqueue(id, [=]() -> Operation {
    return [=, queued = now(), end = 0.0]() mutable {
      Stream& stream = state().streams[id];
      if (end == 0) end = now() + seconds - (queued < stream.delay_end ? stream.delay_overrun : 0);
      if (now() < end) return false;
      stream.delay_end = now(), stream.delay_overrun = now() - end;
      return true;
    };
  });
}

// Waits ever longer between polls, so that a hung rank leaves the processor to the other tests.
inline cudaError_t wait_until(std::function<bool()> ready) {
  for (int pause_us = 50;; usleep(pause_us), pause_us = std::min(pause_us + 50, 2000)) {
    Lock lock;
    poll();
    if (state().sticky_error || ready()) return state().sticky_error;
  }
}

inline cudaError_t wait_for(cudaStream_t id) {
  return wait_until([=] { return state().streams[id].queue.empty(); });
}

}  // namespace null_gpu
