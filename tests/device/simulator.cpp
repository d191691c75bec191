// A simulated accelerator (a PrivateUse1 device) and its collective backend. See simulator.py for what it models.
//
// Device memory is host memory, a stream is a thread, kernels are torch's CPU kernels, and gloo carries the
// collectives.

#include <ATen/ATen.h>
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/Parallel.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <pybind11/chrono.h>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <torch/csrc/utils/pybind.h>
#include <torch/library.h>
#include <unistd.h>
#include <deque>
#include <thread>

namespace {
using at::Tensor;
using Tensors = std::vector<Tensor>;
using Task = std::function<void()>;
constexpr auto SIM = c10::DeviceType::PrivateUse1;
const c10::Device DEVICE(SIM, 0);

// ---- Faults
std::atomic<const std::string*> sticky{nullptr};
std::atomic<bool> capturing{false}, link_down{false};
std::atomic<int> queries_in_capture{0};

void check() {
  if (auto* text = sticky.load()) throw c10::AcceleratorError({__func__, "sim", 0}, 1, *text);
}

// ---- Streams and events
struct Queue {
  std::mutex lock;
  std::condition_variable wake;
  std::deque<Task> tasks;
  std::atomic<uint64_t> given{0}, done{0};

  void put(Task task) {
    check();
    std::lock_guard<std::mutex> held(lock);
    if (given++ == 0) std::thread([this] { run(); }).detach();
    tasks.push_back(std::move(task));
    wake.notify_one();
  }

  void run() {
    at::set_num_threads(1);
    at::AutoDispatchBelowADInplaceOrView plain;
    for (;; ++done) {
      std::unique_lock<std::mutex> held(lock);
      wake.wait(held, [this] { return !tasks.empty() && !sticky; });
      Task task = std::move(tasks.front());
      tasks.pop_front();
      held.unlock();
      try {
        task();
      } catch (const std::exception& error) {
        sticky = new std::string(std::string("CUDA error: device-side assert triggered\n") + error.what());
      }
    }
  }
};

constexpr int STREAMS = 64;
Queue* const queues = new Queue[STREAMS];
thread_local int64_t current = 0;

int64_t new_stream() {
  static std::atomic<int> made{0};
  return 1 + made++ % (STREAMS - 1);
}

c10::Stream stream_of(int64_t id) { return c10::Stream(c10::Stream::UNSAFE, DEVICE, id); }

struct Mark {
  int64_t stream = 0;
  uint64_t ticket = 0;
  std::shared_ptr<std::chrono::steady_clock::time_point> time;  // only for events that ask for it

  static Mark on(int64_t id) { return {id, queues[id].given}; }

  bool passed() const { return queues[stream].done >= ticket; }

  bool query() const {
    check();
    if (capturing) ++queries_in_capture;
    return passed();
  }

  void hold(int64_t id) const {
    if (!passed())
      queues[id].put([mark = *this] {
        while (!mark.passed()) usleep(200);
      });
  }

  void wait() const {  // CUDA spins here; this spins about a third of the time, to spare a small machine
    while (check(), !passed()) {
      usleep(400);
      const auto until = std::chrono::steady_clock::now() + std::chrono::microseconds(200);
      while (!passed() && std::chrono::steady_clock::now() < until) {
      }
    }
    check();
  }
};

struct Guard final : c10::impl::DeviceGuardImplInterface {
  using Device = c10::Device;
  using Stream = c10::Stream;
  using Index = c10::DeviceIndex;

  c10::DeviceType type() const override { return SIM; }

  Device exchangeDevice(Device) const override { return DEVICE; }

  Device getDevice() const override { return DEVICE; }

  void setDevice(Device) const override {}

  void uncheckedSetDevice(Device) const noexcept override {}

  Index deviceCount() const noexcept override { return 1; }

  Stream getStream(Device) const override { return stream_of(current); }

  Stream getDefaultStream(Device) const override { return stream_of(0); }

  Stream getNewStream(Device, int) const override { return stream_of(new_stream()); }

  Stream getStreamFromGlobalPool(Device, bool) const override {
    static auto id = new_stream();
    return stream_of(id);
  }

  Stream exchangeStream(Stream s) const override { return stream_of(std::exchange(current, s.id())); }

  bool isStreamCapturing(const Stream&) const override { return capturing; }

  void destroyEvent(void* e, Index) const noexcept override { delete static_cast<Mark*>(e); }

  void record(void** e, const Stream& s, Index, c10::EventFlag flag) const override {
    if (!*e) *e = new Mark;
    auto time = std::make_shared<std::chrono::steady_clock::time_point>();
    if (flag == c10::EventFlag::BACKEND_DEFAULT) queues[s.id()].put([time] { *time = std::chrono::steady_clock::now(); });
    *static_cast<Mark*>(*e) = Mark::on(s.id());
    static_cast<Mark*>(*e)->time = time;
  }

  double elapsedTime(void* first, void* second, Index) const override {
    const auto elapsed = *static_cast<Mark*>(second)->time - *static_cast<Mark*>(first)->time;
    return std::chrono::duration<double, std::milli>(elapsed).count();
  }

  void block(void* e, const Stream& s) const override {
    if (e) static_cast<Mark*>(e)->hold(s.id());
  }

  bool queryEvent(void* e) const override { return !e || static_cast<Mark*>(e)->query(); }

  void synchronizeEvent(void* e) const override {
    if (e) static_cast<Mark*>(e)->wait();
  }

  bool queryStream(const Stream& s) const override { return Mark::on(s.id()).query(); }

  void synchronizeStream(const Stream& s) const override { Mark::on(s.id()).wait(); }

  void synchronizeDevice(Index) const override {
    for (int id = 0; id < STREAMS; ++id) Mark::on(id).wait();
  }
};

// ---- Memory. A queued kernel shares its blocks, so nothing is freed under it. Fresh memory reads as NaN.
using Block = std::shared_ptr<void>;

void release(void* block) { delete static_cast<Block*>(block); }

struct Memory final : c10::Allocator {
  c10::Device device;

  explicit Memory(c10::Device where) : device(where) {}

  c10::DataPtr allocate(size_t size) override {
    void* data = size ? memset(aligned_alloc(64, (size + 63) / 64 * 64), 0xFF, size) : nullptr;
    return {data, new Block(data, free), release, device};
  }

  void copy_data(void* to, const void* from, size_t size) const override { memcpy(to, from, size); }
};

Memory on_device(DEVICE), pinned{c10::Device(c10::kCPU)};

bool ours(const Tensor& t) { return t.storage().data_ptr().get_deleter() == release; }

Block block_of(const c10::Storage& s) { return *static_cast<Block*>(s.data_ptr().get_context()); }

Tensor host(const Tensor& t) {  // the same bytes as a CPU tensor
  const auto options = t.options().device(c10::kCPU);
  if (!t.numel()) return at::empty(t.sizes(), options);
  return at::from_blob(t.data_ptr(), t.sizes(), t.strides(), [kept = block_of(t.storage())](void*) {}, options);
}

Tensors host(Tensors all) {
  for (auto& t : all) t = host(t);
  return all;
}

void resize_bytes(const c10::Storage& s, size_t size) {
  const Block old = block_of(s);
  const size_t shared = std::min(size, s.nbytes());
  s.set_data_ptr_noswap(on_device.allocate(size));
  s.set_nbytes(size);
  if (shared) queues[current].put([old, fresh = block_of(s), shared] { memcpy(fresh.get(), old.get(), shared); });
}

at::Generator& generator() {
  static auto* one = new at::Generator(at::detail::createCPUGenerator(0));
  return *one;
}

struct Hooks final : at::PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }

  bool isAvailable() const override { return true; }

  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }

  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned; }

  void resizePrivateUse1Bytes(const c10::Storage& s, size_t size) const override { resize_bytes(s, size); }
};

// ---- Operators
template <typename T>
using Maybe = std::optional<T>;
const c10::DispatchKeySet KEYS(c10::DispatchKey::PrivateUse1);

Tensor make(at::IntArrayRef size, Maybe<at::ScalarType> type, Maybe<at::Layout>, Maybe<at::Device>, Maybe<bool>,
            Maybe<at::MemoryFormat> format) {
  return at::detail::empty_generic(size, &on_device, KEYS, c10::dtype_or_default(type), format);
}

Tensor make_strided(at::IntArrayRef size, at::IntArrayRef stride, Maybe<at::ScalarType> type, Maybe<at::Layout>,
                    Maybe<at::Device>, Maybe<bool>) {
  return at::detail::empty_strided_generic(size, stride, &on_device, KEYS, c10::dtype_or_default(type));
}

const Tensor& reshape_in_place(const Tensor& t, at::IntArrayRef size, Maybe<at::MemoryFormat>) {
  if (t.sizes() == size) return t;
  t.unsafeGetTensorImpl()->set_sizes_contiguous(size);
  const size_t needed = (t.storage_offset() + t.numel()) * t.itemsize();
  if (needed > t.storage().nbytes()) resize_bytes(t.storage(), needed);
  return t;
}

std::atomic<double> link_s{-1};  // if not negative, all host memory counts as pinned, and a copy to it starts this late

Tensor transfer(const Tensor& from, const Tensor& to, bool non_blocking) {
  if (!ours(to) && non_blocking && link_s >= 0) {
    const auto target = at::from_blob(to.data_ptr(), to.sizes(), to.strides(), to.options());
    queues[current].put([source = host(from), target, delay = link_s.load()] {
      std::this_thread::sleep_for(std::chrono::duration<double>(delay));
      target.copy_(source);
    });
    return to;
  }
  if (!ours(to)) {  // pageable host memory
    Mark::on(current).wait();
    return to.copy_(host(from));
  }
  queues[current].put([source = ours(from) ? host(from) : from.clone(), target = host(to)] { target.copy_(source); });
  if (!non_blocking && from.device() != to.device()) Mark::on(current).wait();
  return to;
}

void metadata_only(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
}

c10::IValue mapped(const c10::IValue& value, const std::function<Tensor(const Tensor&)>& change) {
  if (value.isTensor()) return value.toTensor().defined() ? c10::IValue(change(value.toTensor())) : value;
  if (value.isDevice()) return c10::Device(c10::kCPU);
  if (!value.isList()) return value;
  auto list = value.toList().copy();
  for (size_t i = 0; i < list.size(); ++i) list.set(i, mapped(list.get(i), change));
  return list;
}

bool written(const c10::Argument& a) { return a.alias_info() && a.alias_info()->isWrite(); }

// Every other operator. A dry run on zeros gives the shapes of the results; the real call is queued.
void launch(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  at::AutoDispatchBelowADInplaceOrView plain;
  const auto& schema = op.schema();
  const auto& names = schema.arguments();
  const torch::jit::Stack given = torch::jit::pop(*stack, names.size());
  const bool needs_values = op.hasTag(at::Tag::data_dependent_output) || op.hasTag(at::Tag::dynamic_output_shape);
  if (needs_values) Mark::on(current).wait();
  torch::jit::Stack trial, real;
  for (size_t i = 0; i < names.size(); ++i) {
    trial.push_back(mapped(given[i], [&](const Tensor& t) {
      TORCH_CHECK(!t.is_cpu() || needs_values || (t.dim() == 0 && !written(names[i])),
                  "Expected all tensors to be on the same device, but found sim:0 and cpu in ", schema.name());
      return t.is_cpu() ? t : needs_values ? host(t).clone() : at::zeros_like(host(t));
    }));
    if (names[i].name() == "generator") trial.back() = at::detail::createCPUGenerator(0);
  }
  const auto rehearsed = trial;
  op.callBoxed(&trial);
  for (size_t i = 0; i < names.size(); ++i) {
    if (written(names[i]) && given[i].isTensor() && given[i].toTensor().defined())
      reshape_in_place(given[i].toTensor(), rehearsed[i].toTensor().sizes(), {});
    real.push_back(mapped(given[i], [](const Tensor& t) {
      return !t.is_cpu() ? host(t) : t.unsafeGetTensorImpl()->is_wrapped_number() ? t : t.clone();
    }));
    if (names[i].name() == "generator")  // the stream of numbers advances at the launch, as Philox offsets do
      real.back() = at::detail::createCPUGenerator(generator().get<at::CPUGeneratorImpl>()->random64());
  }
  Tensors results;
  for (size_t r = 0; r < trial.size(); ++r) {
    const auto& returned = schema.returns()[r];
    TORCH_CHECK(!returned.alias_info() || written(returned), "sim lacks the view operator ", schema.name());
    for (size_t i = 0; written(returned) && i < names.size(); ++i)
      if (written(names[i]) && *names[i].alias_info() == *returned.alias_info()) stack->push_back(given[i]);
    if (!written(returned))
      stack->push_back(mapped(trial[r], [&](const Tensor& t) {
        Tensor made = at::empty_like(t, t.options().device(DEVICE));
        results.push_back(host(made));
        return made;
      }));
  }
  queues[current].put([op, real, results]() mutable {
    op.callBoxed(&real);
    size_t next = 0;
    for (size_t r = 0; r < real.size(); ++r)
      if (!written(op.schema().returns()[r]))
        mapped(real[r], [&](const Tensor& t) { return results[next++].copy_(t); });
  });
}

// ---- Collectives: gloo moves the bytes, from inside a stream
using WorkRef = c10::intrusive_ptr<c10d::Work>;

struct Work final : c10d::Work {
  Mark end;
  c10::intrusive_ptr<c10::ivalue::Future> future;
  bool is_barrier = false;

  bool isCompleted() override { return end.query(); }

  bool wait(std::chrono::milliseconds) override {
    is_barrier ? end.wait() : end.hold(current);
    return true;
  }

  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override { return future; }
};

struct Ccl final : c10d::Backend {
  c10d::Backend* wire;  // never freed: a stream may be inside it at exit
  std::shared_ptr<std::atomic<bool>> aborted = std::make_shared<std::atomic<bool>>(false);
  const int64_t own = new_stream();
  Mark last;

  explicit Ccl(c10::intrusive_ptr<c10d::Backend> gloo)
      : Backend(gloo->getRank(), gloo->getSize()), wire(gloo.release()) {}

  const std::string getBackendName() const override { return "simccl"; }

  void abort() override { *aborted = true; }  // frees a collective whose peer is dead, not one whose peer is late

  WorkRef queue(bool async, const Tensors& results, std::function<WorkRef(c10d::Backend&)> call, bool barrier = false) {
    TORCH_CHECK_WITH(DistBackendError, !*aborted, "NCCL communicator was aborted on rank ", getRank(), ".");
    const int64_t id = async ? own : current;
    Mark::on(current).hold(id);
    last.hold(id);
    queues[id].put([call, gloo = wire, over = aborted] {
      try {
        if (!*over && !link_down) return void(call(*gloo)->wait());
      } catch (const std::exception& error) {
        if (getenv("SIM_DEBUG")) fprintf(stderr, "simccl waits forever: %s\n", error.what());
      }
      while (!*over) usleep(1000);
    });
    last = Mark::on(id);
    if (!async && barrier) last.wait();
    if (!async) return nullptr;
    auto work = c10::make_intrusive<Work>();
    work->end = last;
    work->is_barrier = barrier;
    c10::StreamGuard there(stream_of(id));
    work->future =
        c10::make_intrusive<c10::ivalue::Future>(c10::ListType::ofTensors(), std::vector<c10::Device>{DEVICE});
    work->future->markCompleted(results);
    return work;
  }

  WorkRef allreduce(Tensors& t, const c10d::AllreduceOptions& o) override {
    return queue(o.asyncOp, t, [h = host(t), o](auto& gloo) mutable { return gloo.allreduce(h, o); });
  }

  WorkRef broadcast(Tensors& t, const c10d::BroadcastOptions& o) override {
    return queue(o.asyncOp, t, [h = host(t), o](auto& gloo) mutable { return gloo.broadcast(h, o); });
  }

  WorkRef allgather(std::vector<Tensors>& out, Tensors& in, const c10d::AllgatherOptions& o) override {
    return queue(o.asyncOp, out[0], [a = std::vector<Tensors>{host(out[0])}, b = host(in), o](auto& gloo) mutable {
      return gloo.allgather(a, b, o);
    });
  }

  WorkRef _allgather_base(Tensor& out, Tensor& in, const c10d::AllgatherOptions& o) override {
    return queue(o.asyncOp, {out},
                 [a = host(out), b = host(in), o](auto& gloo) mutable { return gloo._allgather_base(a, b, o); });
  }

  WorkRef _reduce_scatter_base(Tensor& out, Tensor& in, const c10d::ReduceScatterOptions& o) override {
    return queue(o.asyncOp, {out},
                 [a = host(out), b = host(in), o](auto& gloo) mutable { return gloo._reduce_scatter_base(a, b, o); });
  }

  WorkRef barrier(const c10d::BarrierOptions& o) override {
    return queue(o.asyncOp, {}, [](auto& gloo) { return gloo.barrier(); }, true);
  }
};
}  // namespace

TORCH_LIBRARY_IMPL(_, PrivateUse1, m) { m.fallback(torch::CppFunction::makeFromBoxedFunction<&launch>()); }

TORCH_LIBRARY_IMPL(aten, PrivateUse1, m) {
  m.impl("empty.memory_format", make);
  m.impl("empty_strided", make_strided);
  m.impl("resize_", reshape_in_place);
  m.impl("_copy_from", transfer);
  for (const char* name :
       {"as_strided", "view", "_reshape_alias", "unfold", "view_as_real", "view_as_complex", "set_.source_Storage",
        "set_.source_Tensor", "set_.source_Storage_storage_offset", "is_set_to"})
    m.impl(name, torch::CppFunction::makeFromBoxedFunction<&metadata_only>());
}

PYBIND11_MODULE(_sim, m) {
  static c10::impl::DeviceGuardImplRegistrar guard(SIM, new Guard);
  at::RegisterPrivateUse1HooksInterface(new Hooks);
  c10::SetAllocator(SIM, &on_device);
  m.def("backend", [](c10::intrusive_ptr<c10d::Backend> gloo) -> c10::intrusive_ptr<c10d::Backend> {
    return c10::make_intrusive<Ccl>(std::move(gloo));
  });
  m.def("generator", [] { return generator(); });
  m.def("busy",
        [](double s) { queues[current].put([s] { std::this_thread::sleep_for(std::chrono::duration<double>(s)); }); });
  m.def("slow_link", [](double s) { link_s = s; });
  m.def("fail", [](std::string text) { queues[current].put([text] { sticky = new std::string(text); }); });
  m.def("cut_link", [] { queues[current].put([] { link_down = true; }); });
  m.def("capture", [](bool on) {
    capturing = on;
    return queries_in_capture.exchange(0);
  });
  m.def(
      "drain", [](int64_t id) { id < 0 ? Guard().synchronizeDevice(0) : Mark::on(id).wait(); },
      py::call_guard<py::gil_scoped_release>());
}
