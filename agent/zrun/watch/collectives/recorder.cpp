// Records collectives in the heartbeat: one boxed kernel in front of every c10d operator.
//
// It is registered at the BackendSelect key, below autograd and above every backend, so it sees DDP's reducer, FSDP2,
// functional collectives (with real tensors) and point-to-point calls. It records the entry, redispatches and holds the
// Work. The rank leaves the collective when the Work completes. The heartbeat layout is passed in from
// zrun/core/ipc/heartbeat.py. The recorder does not use the Python API and never takes the GIL.
//
// Each group's collectives are left in order, but apart from those of other groups, which may stay pending for long.
//
// A device collective is left as soon as it is enqueued, and its Work is never touched: see Markers. An error in the
// recorder disables it and never reaches the script.

#include <fcntl.h>
#include <pthread.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <cstring>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <thread>
#include <unordered_map>
#include <vector>

#include <ATen/core/dispatch/Dispatcher.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/Event.h>
#include <torch/csrc/distributed/c10d/ProcessGroup.hpp>
#include <torch/library.h>

namespace {

using WorkRef = c10::intrusive_ptr<c10d::Work>;

// Offsets in bytes, in the order of _LAYOUT in native_recorder.py.
struct Layout {
  uint64_t size, step, sequence, done, entered_at, left_at, bytes, group, group_sequence, op, ring, slots, slot_size;
  uint64_t oldest, oldest_slots;
};

// RING in zrun/core/ipc/heartbeat.py.
struct Record {
  uint64_t sequence = 0, bytes = 0, of_group = 0, step = 0;
  double entered_at = 0.0;
  uint32_t group = 0;
  uint8_t op = 0;
  bool blocking = false;
};

struct Inside : Record {
  bool returned = false;
  bool blind = false;  // its Work never reports completion, so it counts as complete when the rank moves on
  WorkRef work;
};

// DevicePosition in zrun/core/ipc/device_status.py.
struct Position {
  uint64_t group = 0, sequence = 0, op = 0, size = 0, op_since = 0, pending = 0;
};

template <typename Stream>
bool is_capturing(const Stream& stream) {
  if constexpr (requires { stream.is_capturing(); }) return stream.is_capturing();
  return false;  // native_recorder.py does not load the library into such a torch if it has CUDA
}

// Which collectives the device has reached; device_watch/markers.py explains the method. No device call is made under
// the lock.
class Markers {
 public:
  void enqueue(uint32_t code, uint8_t op, uint64_t size, std::optional<c10::Device> device) {
    std::unique_lock<std::mutex> held(lock_);
    Group& group = groups_[code];
    group.newest.group = code;
    const Position before = group.newest;
    group.newest = {code, before.sequence + 1, op, size, op == before.op ? before.op_since : before.sequence + 1};
    held.unlock();
    if (!device) return;
    const c10::Stream stream = c10::impl::VirtualGuardImpl(device->type()).getStream(*device);
    if (is_capturing(stream)) return;
    // Without it, an event of torch 2.13 switches back to the current device, and creates a context there.
    const c10::DeviceGuard on_device(stream.device());
    auto event = take_oldest(group);
    if (!event || event->device() != stream.device()) event = std::make_shared<c10::Event>(device->type());
    event->record(stream);
    held.lock();
    group.markers.push_back({std::move(event), stream, before});
    device_ = stream.device();
  }

  std::string device() {
    std::lock_guard<std::mutex> held(lock_);
    return device_ ? device_->str() : "";
  }

  // Nothing during a graph capture.
  std::optional<std::vector<Position>> positions() {
    std::unique_lock<std::mutex> held(lock_);
    const auto groups = groups_;
    held.unlock();
    std::vector<Position> found;
    for (const auto& [code, group] : groups) {
      if (group.markers.empty()) continue;
      Position position = group.newest;
      for (const Marker& marker : group.markers) {
        if (is_capturing(marker.stream)) return std::nullopt;
        if (marker.event->query()) continue;
        // If even the oldest retained marker is pending, the true position is unknown.
        if (&marker != &group.markers.front() || group.markers.size() < kKept) position = marker.before;
        position.pending = 1;
        break;
      }
      found.push_back(position);
    }
    return found;
  }

 private:
  static constexpr size_t kKept = 1024;

  struct Marker {
    std::shared_ptr<c10::Event> event;
    c10::Stream stream;
    Position before;
  };

  struct Group {
    Position newest;
    std::deque<Marker> markers;
  };

  std::shared_ptr<c10::Event> take_oldest(Group& group) {
    std::lock_guard<std::mutex> held(lock_);
    if (group.markers.size() < kKept) return nullptr;
    auto event = std::move(group.markers.front().event);
    group.markers.pop_front();
    return event;
  }

  std::mutex lock_;
  std::map<uint32_t, Group> groups_;
  std::optional<c10::Device> device_;
};

class Recorder {
 public:
  Recorder(uint8_t* heartbeat, const Layout& layout) : heartbeat_(heartbeat), at_(layout) {}

  // `paired`: send or recv, which do not count on the group.
  // `blocking`: the caller waits until it completes.
  uint64_t enter(uint8_t op, bool paired, bool blocking, uint32_t group, uint64_t bytes) {
    std::lock_guard<std::mutex> held(lock_);
    leave_over(true);
    const uint64_t sequence = ++sequence_;
    uint64_t& of_group = group_sequences_[group];
    if (!paired) ++of_group;
    const double time = now();
    Inside entry;
    static_cast<Record&>(entry) = {sequence, bytes, of_group, get(at_.step), time, group, op, blocking};
    put_record(slot_of(sequence), entry);
    put<uint64_t>(heartbeat_ + at_.bytes, bytes);
    put<uint32_t>(heartbeat_ + at_.group, group);
    put<uint64_t>(heartbeat_ + at_.group_sequence, of_group);
    put<uint8_t>(heartbeat_ + at_.op, op);
    put<double>(heartbeat_ + at_.entered_at, time);
    put<uint64_t>(heartbeat_ + at_.sequence, sequence);
    inside_[{paired, group}].push_back(std::move(entry));
    return sequence;
  }

  // The backend has returned. `work` is empty if it returned none or threw.
  void handed_on(uint64_t sequence, WorkRef work) {
    std::lock_guard<std::mutex> held(lock_);
    for (auto& [key, queue] : inside_) {
      for (auto entry = queue.rbegin(); entry != queue.rend() && entry->sequence >= sequence; ++entry) {
        if (entry->sequence != sequence) continue;
        if (work) entry->blind = is_blind((static_cast<uint64_t>(entry->op) << 32) | entry->group, *work);
        entry->work = std::move(work);
        entry->returned = true;
        if (!entry->work) leave_over(false);  // the call was synchronous
        return;
      }
    }
  }

  // `drop`: also release completed Works. That may free Python-owned tensors, so only a Python thread
  // or one inside an operator may do it.
  void poll(bool at_boundary, bool drop) {
    std::vector<WorkRef> spent;  // declared first, so that it is freed after the lock is released
    std::unique_lock<std::mutex> held(lock_, std::try_to_lock);
    if (!held.owns_lock()) return;
    leave_over(at_boundary);
    show_oldest();
    if (drop) spent.swap(spent_);
    held.unlock();
  }

  void let_go() {
    std::vector<WorkRef> spent;
    std::lock_guard<std::mutex> held(lock_);
    spent.swap(spent_);
  }

 private:
  static double now() {
    timespec time{};
    clock_gettime(CLOCK_MONOTONIC, &time);
    return static_cast<double>(time.tv_sec) + 1e-9 * static_cast<double>(time.tv_nsec);
  }

  template <typename T>
  static void put(uint8_t* to, T value) {
    __atomic_store(reinterpret_cast<T*>(to), &value, __ATOMIC_RELEASE);
  }

  uint64_t get(uint64_t offset) const {
    return __atomic_load_n(reinterpret_cast<uint64_t*>(heartbeat_ + offset), __ATOMIC_ACQUIRE);
  }

  uint8_t* slot_of(uint64_t sequence) { return heartbeat_ + at_.ring + (sequence % at_.slots) * at_.slot_size; }

  static void put_record(uint8_t* slot, const Record& record) {
    put<uint64_t>(slot, record.sequence);
    put<uint64_t>(slot + 8, record.bytes);
    put<double>(slot + 16, record.entered_at);
    put<double>(slot + 24, 0.0);
    put<uint64_t>(slot + 32, record.of_group);
    put<uint32_t>(slot + 40, record.group);
    put<uint8_t>(slot + 44, record.op);
    put<uint8_t>(slot + 45, record.blocking ? 1 : 0);
    put<uint64_t>(slot + 48, record.step);
  }

  bool in_ring(uint64_t sequence) const { return sequence + at_.slots > sequence_; }

  // HeartbeatWriter.show_oldest.
  void show_oldest() {
    if (in_ring(get(at_.done) + 1)) return;
    uint64_t used = 0;
    const auto show = [&](const Record& record) { put_record(heartbeat_ + at_.oldest + used++ * at_.slot_size, record); };
    for (const auto& [key, queue] : inside_) {
      if (used < at_.oldest_slots && !in_ring(queue.front().sequence)) show(queue.front());
    }
    while (used < at_.oldest_slots) show(Record());
  }

  void leave_over(bool at_boundary) {
    if (inside_.empty()) return;
    uint64_t done = sequence_;
    for (auto next = inside_.begin(); next != inside_.end();) {
      std::deque<Inside>& queue = next->second;
      leave_in_order(queue, at_boundary);
      if (!queue.empty()) done = std::min(done, queue.front().sequence - 1);
      next = queue.empty() ? inside_.erase(next) : std::next(next);
    }
    put<uint64_t>(heartbeat_ + at_.done, done);
  }

  // Marks completed collectives as left, up to the first pending one.
  void leave_in_order(std::deque<Inside>& queue, bool at_boundary) {
    while (!queue.empty()) {
      Inside& first = queue.front();
      if (!first.returned) return;
      if (first.work && !(first.blind && at_boundary) && !first.work->isCompleted()) return;
      const double time = now();
      put<double>(heartbeat_ + at_.left_at, time);
      if (in_ring(first.sequence)) put<double>(slot_of(first.sequence) + 24, time);
      if (first.work) spent_.push_back(std::move(first.work));
      queue.pop_front();
    }
  }

  // gloo's reduce-scatter Works never report completion (torch 2.13); they have no future either.
  bool is_blind(uint64_t kind, c10d::Work& work) {
    const auto known = blind_.find(kind);
    if (known != blind_.end()) return known->second;
    bool blind = false;
    try {
      work.getFuture();
    } catch (const std::exception&) {
      blind = true;
    }
    blind_.emplace(kind, blind);
    return blind;
  }

  uint8_t* const heartbeat_;
  const Layout at_;
  std::mutex lock_;
  uint64_t sequence_ = 0;
  std::map<std::pair<bool, uint32_t>, std::deque<Inside>> inside_;  // by `paired` and group; no queue is empty
  std::vector<WorkRef> spent_;
  std::unordered_map<uint64_t, bool> blind_;
  std::unordered_map<uint32_t, uint64_t> group_sequences_;
};

// Never deleted: kernels may still run while the process ends. Null before the start and in a forked child.
std::atomic<Recorder*> recorder{nullptr};
Markers& markers = *new Markers;

// Why the recorder was disabled; null while it works.
std::atomic<const char*> failure{nullptr};

// Returns null, or the first line of the exception that `body` threw. The text is never freed: errors are final.
template <typename Body>
const char* error_of(Body body) {
  try {
    body();
    return nullptr;
  } catch (const std::exception& error) {
    return strndup(error.what(), strcspn(error.what(), "\n"));
  }
}

// Calls `body` with the recorder, unless that is disabled. An exception disables it.
template <typename Body>
void guarded(Body body) {
  Recorder* const mine = recorder.load(std::memory_order_acquire);
  if (mine == nullptr) return;
  if (const char* error = error_of([&] { body(*mine); })) {
    recorder.store(nullptr, std::memory_order_release);
    failure.store(error);
  }
}

// zlib's crc32, by which the agent and the Python recorder name a group.
uint32_t crc32_of(const std::string& text) {
  uint32_t value = 0xFFFFFFFFu;
  for (const unsigned char byte : text) {
    value ^= byte;
    for (int bit = 0; bit < 8; ++bit) value = (value >> 1) ^ (0xEDB88320u & (0u - (value & 1u)));
  }
  return ~value;
}

uint64_t bytes_in(const c10::IValue& value) {
  if (value.isTensor()) {
    const at::Tensor& tensor = value.toTensor();
    return tensor.defined() && tensor.layout() == c10::kStrided ? tensor.nbytes() : 0;
  }
  uint64_t sum = 0;
  if (value.isList()) {
    for (const c10::IValue& inner : value.toListRef()) sum += bytes_in(inner);
  }
  return sum;
}

std::optional<c10::Device> accelerator_of(const c10::IValue& value) {
  if (value.isList() && !value.toListRef().empty()) return accelerator_of(value.toListRef().front());
  if (!value.isTensor()) return std::nullopt;
  const at::Tensor& tensor = value.toTensor();
  if (!tensor.defined() || tensor.is_cpu() || tensor.is_meta()) return std::nullopt;
  return tensor.device();
}

WorkRef work_in(const c10::IValue& value) {
  return value.isCustomClass() ? value.toCustomClass<c10d::Work>() : WorkRef();
}

class Kernel : public c10::OperatorKernel {
 public:
  // `async_at`: the index of the async_op argument, or past the end if there is none.
  Kernel(uint8_t code, size_t group_at, size_t async_at)
      : op_(code & 0x7F), paired_(code & 0x80), group_at_(group_at), async_at_(async_at) {}

  void operator()(const c10::OperatorHandle& handle, c10::DispatchKeySet keys, torch::jit::Stack* stack) {
    const auto below = keys & c10::DispatchKeySet(c10::DispatchKeySet::FULL_AFTER, c10::DispatchKey::BackendSelect);
    uint64_t sequence = 0;
    std::optional<c10::Device> device;
    guarded([&](Recorder& mine) {
      const auto arguments = torch::jit::last(*stack, handle.schema().arguments().size());
      const auto group = arguments[group_at_].toCustomClass<c10d::ProcessGroup>();
      device = accelerator_of(arguments[0]);
      if (!device) device = accelerator_of(arguments[1]);               // gather has outputs only on its root
      if (device && group->getBackendName() == "gloo") device.reset();  // gloo always runs on the host
      const uint32_t code = crc32_of(group->getGroupName());
      const uint64_t bytes = bytes_in(arguments[0]);
      const bool blocking = async_at_ < arguments.size() && !arguments[async_at_].toBool() && !device;
      if (!paired_) markers.enqueue(code, op_, bytes, device);
      sequence = mine.enter(op_, paired_, blocking, code, bytes);
      mine.let_go();
    });
    const auto returned = [&](bool has_work) {
      if (sequence == 0) return;
      guarded([&](Recorder& mine) { mine.handed_on(sequence, has_work ? work_in(stack->back()) : WorkRef()); });
    };
    try {
      handle.redispatchBoxed(below, stack);
    } catch (...) {
      returned(false);
      throw;
    }
    returned(!device && !stack->empty());
  }

 private:
  const uint8_t op_;
  const bool paired_;
  const size_t group_at_;
  const size_t async_at_;
};

void in_child() { recorder.store(nullptr, std::memory_order_release); }

void watch() {  // a stuck GIL must not make a rank look as if it were still inside
  for (;;) {
    usleep(20'000);
    guarded([](Recorder& mine) { mine.poll(false, false); });
  }
}

}  // namespace

extern "C" {

// Maps the heartbeat and registers a kernel for each named operator that this torch has. Returns how many, or -1 on
// failure.
int zrun_attach(const char* path, const uint64_t* layout, const char* const* names, const uint8_t* codes,
                int count) try {
  const Layout at = *reinterpret_cast<const Layout*>(layout);
  const int file = open(path, O_RDWR | O_CLOEXEC);
  if (file < 0) return -1;
  void* heartbeat = mmap(nullptr, at.size, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  close(file);
  if (heartbeat == MAP_FAILED) return -1;
  auto* library = new torch::Library(torch::Library::IMPL, "c10d", c10::DispatchKey::BackendSelect, __FILE__, __LINE__);
  int taken = 0;
  for (int index = 0; index < count; ++index) {
    const auto handle = c10::Dispatcher::singleton().findSchema({std::string("c10d::") + names[index], ""});
    if (!handle) continue;
    const auto& arguments = handle->schema().arguments();
    size_t group_at = 0;
    while (group_at < arguments.size() && arguments[group_at].type()->repr_str().find("ProcessGroup") == std::string::npos)
      ++group_at;
    if (group_at == arguments.size()) continue;
    size_t async_at = 0;
    while (async_at < arguments.size() && arguments[async_at].name() != "async_op" && arguments[async_at].name() != "asyncOp")
      ++async_at;
    library->impl(names[index], torch::CppFunction::makeFromBoxedFunctor(
                                    std::make_unique<Kernel>(codes[index], group_at, async_at)));
    ++taken;
  }
  pthread_atfork(nullptr, nullptr, in_child);
  recorder.store(new Recorder(static_cast<uint8_t*>(heartbeat), at), std::memory_order_release);
  std::thread(watch).detach();
  return taken;
} catch (const std::exception&) {
  recorder.store(nullptr, std::memory_order_release);
  return -1;
}

// Returns null, or why the recorder was disabled.
const char* zrun_poll(int at_boundary) {
  guarded([&](Recorder& mine) { mine.poll(at_boundary != 0, true); });
  return failure.load();
}

// The device of the newest marker, or "". Valid until this thread's next call.
const char* zrun_device() {
  thread_local std::string name;
  error_of([] { name = markers.device(); });
  return name.c_str();
}

// `count` is the capacity of `out` and receives the number written, or -1 during a capture. Returns null or an error.
const char* zrun_positions(void* out, int* count) {
  return error_of([&] {
    const auto found = markers.positions();
    *count = found ? std::min<int>(*count, found->size()) : -1;
    if (*count > 0) memcpy(out, found->data(), *count * sizeof(Position));
  });
}
}
