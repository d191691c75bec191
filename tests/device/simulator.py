"""Registers the simulated accelerator "sim" and its collective backend "simccl" with torch.

Registration cannot be undone, so only scripts import this module (through accelerator.py), never pytest itself.

As with CUDA and NCCL:
- operators return before they have run, and `.item()` spins until they have;
- only copies to pinned memory are asynchronous, unless `slow_link` stands in for cudaHostRegister;
- a collective with `async_op=False` returns a null Work;
- a peer's death releases nobody, and `abort()` lets queued kernels run on unreduced data;
- after a device error, every launch and every event query raises.

Not modelled: NCCL's watchdog and flight recorder, graph replay, driver locks, a bounded launch queue, device memory
limits, send/recv and coalesced collectives. A model proves nothing about a real driver.
"""

import contextlib
import importlib.util
import types

import torch
import torch.distributed as dist
from tests.device.simulator_build import build

torch.utils.rename_privateuse1_backend("sim")
_spec = importlib.util.spec_from_file_location("_sim", build())
native = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(native)
generator = native.generator()


@contextlib.contextmanager
def _use_stream(stream):
    previous = torch.accelerator.current_stream()
    torch.accelerator.set_stream(stream or previous)
    try:
        yield
    finally:
        torch.accelerator.set_stream(previous)


def _dropout(values, probability, train):
    """The CPU kernel would draw from the host's generator."""
    mask = torch.empty_like(values).bernoulli_(1 - probability)
    return values * mask / (1 - probability), mask.bool()


def _create_backend(store, rank, size, timeout):
    return native.backend(dist.ProcessGroupGloo(store, rank, size, timeout))


_module = types.ModuleType("torch.sim")
vars(_module).update(
    is_available=lambda: True,
    is_initialized=lambda: True,
    _is_in_bad_fork=lambda: False,
    device_count=lambda: 1,
    current_device=lambda: 0,
    set_device=lambda _: None,
    device=lambda _: contextlib.nullcontext(),
    Stream=torch.Stream,
    Event=torch.Event,
    stream=_use_stream,
    synchronize=lambda *_: native.drain(-1),
    current_stream=lambda *_, **__: torch.accelerator.current_stream(),
    default_generators=(generator,),
    manual_seed=generator.manual_seed,
    manual_seed_all=generator.manual_seed,
    get_rng_state=lambda *_: generator.get_state(),
    set_rng_state=lambda state, *_: generator.set_state(state),
    get_amp_supported_dtype=lambda: [torch.float16, torch.bfloat16],
)
torch._register_device_module("sim", _module)

_aten = torch.library.Library("aten", "IMPL")
_aten.impl("native_dropout", _dropout, "PrivateUse1")
_aten.impl("record_stream", lambda tensor, stream: None, "PrivateUse1")
dist.Backend.register_backend("simccl", _create_backend, devices=["sim"])
