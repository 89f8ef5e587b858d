// The native half of the simulated CUDA device; simulated_cuda.py builds and loads it.
//
// It registers an allocator, a device guard, a generator and one boxed kernel under PyTorch's CUDA dispatch key. The kernel
// checks its arguments as CUDA does, views their memory as CPU tensors, and calls the CPU kernel.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <c10/core/impl/alloc_cpu.h>
#include <atomic>
#include <cstring>
#include <ctime>
#include <map>
#include <mutex>
using at::Tensor;
using c10::Device; using c10::DispatchKey; using c10::IValue; using c10::Storage; using c10::Stream;
namespace {
const Device GPU(c10::kCUDA, 0);
enum { OPS, UP, UP_BYTES, DOWN, DOWN_BYTES, WAITS, PINNED, OP_NS, LIVE, PEAK, COUNTERS };
std::atomic<int64_t> count[COUNTERS], capacity{INT64_MAX};
std::mutex& lock = *new std::mutex;  // never destroyed: tensors may outlive this library's statics
auto& pinned = *new std::map<const char*, size_t>;
auto& seen = *new std::map<std::string, int64_t>;
std::string nondeterministic, waiting;
int64_t now() { timespec t; clock_gettime(CLOCK_THREAD_CPUTIME_ID, &t); return t.tv_sec * 1000000000LL + t.tv_nsec; }
std::atomic<bool> refuses_waits{false}, is_capturing{false};
void note_wait(bool waits) {
  TORCH_CHECK(!(waits && is_capturing), "CUDA error: operation not permitted when stream is capturing");
  TORCH_CHECK(!(waits && refuses_waits), "called a synchronizing CUDA operation");
  count[WAITS] += waits;
}
thread_local int depth = 0;
struct Timed { int64_t began = depth++ ? 0 : now(); ~Timed() { if (!--depth) count[OP_NS] += now() - began; } };

struct Memory : c10::Allocator {  // new memory is filled with NaN to expose uninitialized reads
  static void free(void* block) { count[LIVE] -= *(int64_t*)block; c10::free_cpu(block); }
  c10::DataPtr allocate(size_t n) override {
    if (!n) return {nullptr, GPU};
    TORCH_CHECK_WITH(OutOfMemoryError, count[LIVE] + (int64_t)n <= capacity, "CUDA out of memory. Tried to allocate ", n, " bytes");
    Timed timed;
    char* block = (char*)c10::alloc_cpu(n + 64);
    *(int64_t*)block = n;
    memset(block + 64, 0xFF, n);
    count[PEAK] = std::max<int64_t>(count[PEAK], count[LIVE] += n);
    return {block + 64, block, free, GPU};
  }
  void copy_data(void* to, const void* from, size_t n) const override { memcpy(to, from, n); }
} &memory = *new Memory;
struct Pinned : c10::Allocator {
  static void free(void* p) { { std::lock_guard g(lock); pinned.erase((char*)p); } c10::free_cpu(p); }
  c10::DataPtr allocate(size_t n) override {
    void* p = c10::alloc_cpu(n);
    count[PINNED] += n;
    if (p) { std::lock_guard g(lock); pinned[(char*)p] = n; }
    return {p, p, free, Device(c10::kCPU)};
  }
  void copy_data(void* to, const void* from, size_t n) const override { memcpy(to, from, n); }
} &pinning = *new Pinned;

struct Guard : c10::impl::DeviceGuardImplInterface {  // one device and one stream; every operation finishes immediately
  c10::DeviceType type() const override { return c10::kCUDA; }
  Device exchangeDevice(Device d) const override { setDevice(d); return GPU; }
  Device getDevice() const override { return GPU; }
  void setDevice(Device d) const override { TORCH_CHECK(d.index() <= 0, "CUDA error: invalid device ordinal"); }
  void uncheckedSetDevice(Device) const noexcept override {}
  Stream getStream(Device) const override { return Stream(Stream::DEFAULT, GPU); }
  Stream getDefaultStream(Device d) const override { return getStream(d); }
  Stream exchangeStream(Stream) const override { return getStream(GPU); }
  void record(void**, const Stream&, const c10::DeviceIndex, const c10::EventFlag) const override {}
  void block(void*, const Stream&) const override {}
  bool queryEvent(void*) const override { return true; }
  bool queryStream(const Stream&) const override { return true; }
  void synchronizeStream(const Stream&) const override { note_wait(true); }
  c10::DeviceIndex deviceCount() const noexcept override { return 1; }
};

struct DeviceGenerator : c10::GeneratorImpl {  // like a GPU, it draws other numbers than the CPU from the same seed
  static constexpr uint64_t OTHER = 0x5bd1e995;
  at::Generator inner = at::detail::createCPUGenerator(c10::default_rng_seed_val ^ OTHER);
  DeviceGenerator() : c10::GeneratorImpl(GPU, c10::DispatchKeySet(DispatchKey::CUDA)) {}
  void set_current_seed(uint64_t s) override { TORCH_CHECK(!is_capturing, "Cannot seed during CUDA graph capture"); inner.set_current_seed(s ^ OTHER); }
  uint64_t current_seed() const override { return inner.current_seed() ^ OTHER; }
  uint64_t seed() override { return inner.seed() ^ OTHER; }
  void set_offset(uint64_t) override {}
  uint64_t get_offset() const override { return 0; }
  void set_state(const c10::TensorImpl& s) override { inner.unsafeGetGeneratorImpl()->set_state(s); }
  c10::intrusive_ptr<c10::TensorImpl> get_state() const override { return inner.unsafeGetGeneratorImpl()->get_state(); }
  void graphsafe_set_state(const c10::intrusive_ptr<c10::GeneratorImpl>& g) override { inner = static_cast<DeviceGenerator*>(g.get())->inner; }
  c10::intrusive_ptr<c10::GeneratorImpl> graphsafe_get_state() const override { auto g = c10::make_intrusive<DeviceGenerator>(); g->inner = inner; return g; }
  DeviceGenerator* clone_impl() const override { auto* c = new DeviceGenerator; c->inner = inner.clone(); return c; }
};
at::Generator& default_generator = *new at::Generator(at::make_generator<DeviceGenerator>());

struct Hooks : at::CUDAHooksInterface {
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasCUDA() const override { return true; }
  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
  c10::DeviceIndex deviceCount() const override { return 1; }
  c10::DeviceIndex current_device() const override { return 0; }
  c10::DeviceIndex getCurrentDevice() const override { return 0; }
  const at::Generator& getDefaultGenerator(c10::DeviceIndex) const override { return default_generator; }
  at::Generator getNewGenerator(c10::DeviceIndex) const override {
    static std::atomic<bool> asked{false};  // the first one becomes torch.cuda.default_generators[0]: Python has no other way to it
    return asked.exchange(true) ? at::make_generator<DeviceGenerator>() : default_generator;
  }
  at::Allocator* getPinnedMemoryAllocator() const override { return &pinning; }
  at::Allocator* getCUDADeviceAllocator() const override { return &memory; }
  bool isPinnedPtr(const void* p) const override { std::lock_guard g(lock); return pinned.count((const char*)p); }
};

Tensor over(const Storage& storage, DispatchKey key, const Tensor& like, const Tensor* base = nullptr) {
  // a view has the keys of its base: in inference mode the view of a normal tensor is a normal tensor
  Tensor t = base ? at::detail::make_tensor<c10::TensorImpl>(c10::TensorImpl::VIEW, Storage(storage), base->key_set(), like.dtype())
                  : at::detail::make_tensor<c10::TensorImpl>(Storage(storage), c10::DispatchKeySet(key), like.dtype());
  t.unsafeGetTensorImpl()->set_sizes_and_strides(like.sizes(), like.strides(), like.storage_offset());
  t._set_conj(like.is_conj()); t._set_neg(like.is_neg());
  return t;
}

struct Call {  // pairs each tensor of one call with a CPU tensor that shares its memory
  std::vector<std::pair<Storage, Storage>> storages;
  std::vector<std::pair<Tensor, Tensor>> tensors;
  Storage host(const Storage& s) {
    for (auto& [on_device, on_host] : storages) if (on_device.is_alias_of(s)) return on_host;
    c10::DataPtr borrowed(s.mutable_data(), Device(c10::kCPU));
    return storages.emplace_back(s, Storage(Storage::use_byte_size_t(), s.nbytes(), std::move(borrowed), c10::GetCPUAllocator(), true)).second;
  }
  Tensor host(const Tensor& t) {
    if (!t.defined() || !t.is_cuda()) return t;
    for (auto& [on_device, on_host] : tensors) if (on_device.is_same(t)) return on_host;
    Tensor on_host = over(host(t.storage()), DispatchKey::CPU, t);
    return tensors.emplace_back(t, on_host).second;
  }
  static c10::DataPtr copied(const Storage& s) {
    auto p = memory.allocate(s.nbytes());
    if (s.nbytes()) memcpy(p.get(), s.data(), s.nbytes());
    return p;
  }
  Storage device(const Storage& s) {
    for (auto& [on_device, on_host] : storages) if (on_host.is_alias_of(s)) return on_device;
    return storages.emplace_back(Storage(Storage::use_byte_size_t(), s.nbytes(), copied(s), &memory, true), s).first;
  }
  Tensor device(const Tensor& t) {
    if (!t.defined() || t.is_cuda()) return t;
    for (auto& [on_device, on_host] : tensors) if (on_host.is_same(t)) return on_device;
    for (auto& [on_device, on_host] : tensors) if (on_host.is_alias_of(t)) return over(on_device.storage(), DispatchKey::CUDA, t, &on_device);
    return over(device(t.storage()), DispatchKey::CUDA, t);
  }
  void write_back() {  // out= and resize_ may have grown a storage, set_ may have taken another
    for (auto& [on_device, on_host] : storages)
      if (on_host.data() != on_device.data()) { on_device.set_data_ptr_noswap(copied(on_host)); on_device.set_nbytes(on_host.nbytes()); }
    for (auto& [on_device, on_host] : tensors) {
      Storage s = device(on_host.storage());
      if (!s.is_alias_of(on_device.storage())) on_device.unsafeGetTensorImpl()->set_storage_keep_dtype(s);
      if (on_host.sizes() != on_device.sizes() || on_host.strides() != on_device.strides() || on_host.storage_offset() != on_device.storage_offset())
        on_device.unsafeGetTensorImpl()->set_sizes_and_strides(on_host.sizes(), on_host.strides(), on_host.storage_offset());
    }
  }
};

template <class F> void each_tensor(IValue& v, F f) {
  if (v.isTensor()) v = f(v.toTensor());
  else if (v.isList()) {
    auto list = v.toList().copy();
    for (size_t k = 0; k < list.size(); k++) if (IValue one = list.get(k); one.isTensor()) list.set(k, f(one.toTensor()));
    v = list;
  }
}
bool listed(const std::string& names, const std::string& name) { return names.find(" " + name + " ") != std::string::npos; }

void kernel(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  Timed timed;
  const auto& schema = op.schema();
  const std::string name = schema.name().substr(schema.name().find("::") + 2);
  const size_t first = stack->size() - schema.arguments().size();
  if (name == "empty" || name == "empty_strided") {
    bool strided = name != "empty";
    IValue* a = &(*stack)[first];
    auto dtype = c10::dtype_or_default(a[1 + strided].toOptional<c10::ScalarType>());
    if (a[3 + strided].isDevice()) Guard().setDevice(a[3 + strided].toDevice());
    c10::DispatchKeySet keys(DispatchKey::CUDA);
    Tensor made = strided ? at::detail::empty_strided_generic(a[0].toDimVector(), a[1].toDimVector(), &memory, keys, dtype)
                          : at::detail::empty_generic(a[0].toDimVector(), &memory, keys, dtype, a[5].toOptional<c10::MemoryFormat>());
    stack->resize(first);
    stack->push_back(made);
    return;
  }
  bool unreduced = name == "nll_loss2d_forward" && (*stack)[first + 3].toInt() == 0;  // reduction='none' is deterministic
  if (listed(nondeterministic, name) && !unreduced) at::globalContext().alertNotDeterministic(name + "_cuda");
  bool view = !schema.returns().empty() && schema.returns()[0].alias_info() && !schema.returns()[0].alias_info()->isWrite();
  bool launches = !view && name != "resize_" && name != "set_" && name != "is_set_to", indexes = listed(" index _index_put_impl_ ", name);
  if (name == "copy_") {
    const Tensor &to = (*stack)[first].toTensor(), &from = (*stack)[first + 1].toTensor();
    if (to.is_cuda() != from.is_cuda()) {
      launches = false;
      if (to.numel()) {
        count[to.is_cuda() ? UP : DOWN]++;
        count[to.is_cuda() ? UP_BYTES : DOWN_BYTES] += to.nbytes();
        note_wait(!(*stack)[first + 2].toBool());  // a blocking copy waits for the stream, in both directions
      }
    }
  }
  note_wait(listed(waiting, name));
  Call call;
  Tensor same;  // copy_ to the host returns a CPU tensor
  for (size_t k = 0; k < schema.arguments().size(); k++) {
    const auto& argument = schema.arguments()[k];
    IValue& v = (*stack)[first + k];
    each_tensor(v, [&](const Tensor& t) {
      if (!t.defined()) return t;
      bool index = indexes && argument.name() == "indices", written = argument.alias_info() && argument.alias_info()->isWrite();
      note_wait(index && (t.scalar_type() == c10::kBool || !t.is_cuda()));
      TORCH_CHECK(t.is_cuda() || name == "copy_" || index || (t.dim() == 0 && !written),
                  "Expected all tensors to be on the same device, but found at least two devices, cuda:0 and cpu! (",
                  argument.name(), " of ", name, ")");
      if (written && !t.is_cuda()) same = t;
      return call.host(t);
    });
    if (v.isStorage()) v = call.host(v.toStorage());
    else if (v.isDevice()) v = Device(c10::kCPU);
    else if (argument.name() == "generator") {
      at::Generator g = v.isNone() ? default_generator : v.toGenerator();
      TORCH_CHECK(g.device().is_cuda(), "Expected a 'cuda' device type for generator but found '", g.device().type(), "'");
      v = static_cast<DeviceGenerator*>(g.unsafeGetGeneratorImpl())->inner;
    }
  }
  if (launches) { count[OPS]++; std::lock_guard g(lock); seen[name]++; }
  {
    c10::impl::ExcludeDispatchKeyGuard below(c10::autograd_dispatch_keyset_with_ADInplaceOrView | c10::autocast_dispatch_keyset);
    op.redispatchBoxed(c10::DispatchKeySet(DispatchKey::CPU), stack);
  }
  call.write_back();
  for (size_t k = first; k < stack->size(); k++)
    each_tensor((*stack)[k], [&](const Tensor& t) { return same.defined() && t.is_same(same) ? t : call.device(t); });
}
}  // namespace

extern "C" void install(const char* raising, const char* waits, const char* whole, const char* skipped) {
  nondeterministic = raising; waiting = waits;
  static_assert(sizeof(Hooks) == sizeof(at::CUDAHooksInterface));
  new (const_cast<at::CUDAHooksInterface*>(&at::detail::getCUDAHooks())) Hooks;  // chosen once, while torch was imported
  c10::impl::DeviceGuardImplRegistrar(c10::kCUDA, new Guard);
  c10::SetAllocator(c10::kCUDA, &memory);
  auto& dispatcher = c10::Dispatcher::singleton();
  for (const auto& name : dispatcher.getAllOpNames()) {
    auto op = dispatcher.findSchema(name);
    if (!op || name.name.rfind("aten::", 0) || listed(skipped, name.name.substr(6))) continue;
    if (op->hasKernelForDispatchKey(DispatchKey::CPU) || listed(whole, name.name.substr(6)))
      new auto(dispatcher.registerImpl(name, DispatchKey::CUDA, c10::KernelFunction::makeFromBoxedFunction<&kernel>(), std::nullopt, nullptr, "simulated_cuda"));
  }
}
extern "C" int64_t counter(int k) { return count[k]; }
extern "C" void reset() { for (int k = 0; k < LIVE; k++) count[k] = 0; count[PEAK] = +count[LIVE]; std::lock_guard g(lock); seen.clear(); }
extern "C" void refuse_waits(bool refuses) { refuses_waits = refuses; }
extern "C" void set_capturing(bool is_on) { is_capturing = is_on; }
extern "C" void limit(int64_t bytes) { capacity = bytes; }
extern "C" int64_t free_bytes() { return capacity - count[LIVE]; }
extern "C" const char* operations() {
  static std::string text;
  std::lock_guard g(lock);
  text.clear();
  for (auto& [name, n] : seen) text += name + " " + std::to_string(n) + "\n";
  return text.c_str();
}
