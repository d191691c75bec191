"""Lets a standby create its CUDA context while the old rank exits, such that the script cannot tell.

The standby retains the device's primary context through the driver, and makes it current on no thread. torch's own
lazy start is left alone, with its allocator's settings and its seeds, and later finds the context ready.

Starting the driver fixes the variables that it reads, such as CUDA_VISIBLE_DEVICES, and makes CUDA unusable in later
forks. So `CudaStartRecorder` notes in a rank what came before that start, and an `EarlyContext` repeats only a start
that neither a fork nor a variable of the script's has preceded.
"""

import contextlib
import ctypes
import functools
import os
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches, acquire, is_on
from zrun.core.hooks.table import FEATURES
from zrun.watch.rank.context import RankContext

_FEATURE: Final = "standby-context"
_DRIVER: Final = "libcuda.so.1"
_ROOM_BYTES: Final = 2 << 30
"""The free memory that each standby on a GPU needs. A context takes under half, and the old rank may still save."""
_LAZY_LOADING_VERSION: Final = 12020
"""Older drivers load kernels lazily only because torch sets a variable before it starts them."""
# These are from cuda.h.
_COMPUTE_MODE: Final = 20
_MPS_ENABLED: Final = 133


@dataclass(frozen=True)
class CudaStart:
    """How a rank has opened CUDA, without a fork before that."""

    device: int
    variables: dict[str, str | None]
    """The changes to the environment before the driver's start. None means removed."""

    def misses_driver_setting(self, later_variables: Mapping[str, str | None]) -> bool:
        """Whether the rank has set a variable of the driver's after its start, and so maybe before the context."""
        changed = {name for name, _ in later_variables.items() - self.variables.items()}
        return any(name.startswith("CUDA_") for name in changed - {"CUDA_MODULE_LOADING"})  # torch sets that itself


class CudaStartRecorder:
    """Follows a rank's forks and variables until the driver has started. Create it right before the script."""

    def __init__(self) -> None:
        self._environment = env.snapshot()
        self._variables: dict[str, str | None] = {}
        self._has_forked = False
        self._is_open = False
        self._patches = _acquire()
        if self._patches:
            self._patches.on_audit_events(self._record)

    def _record(self, event: str, arguments: tuple[Any, ...]) -> None:
        self._is_open = self._is_open or _has_driver_started()
        if self._is_open:
            return
        if event == "os.fork":
            self._has_forked = True
        else:
            name, value = _read_change(arguments)
            self._variables[name] = value

    def finish(self) -> CudaStart | None:
        """Call after the first step. Return None if the rank does not use CUDA, or has forked too early."""
        self._is_open = True
        if not self._patches or self._patches.guard.disabled or self._has_forked or not _has_driver_started():
            return None
        reserved = _reserved_bytes()
        if not any(reserved):
            return None
        changes = {
            name: value
            for name, value in self._variables.items()
            if value != self._environment.get(name) and not name.startswith("ZRUN_")
        }
        return CudaStart(reserved.index(max(reserved)), changes)


def _acquire() -> Patches | None:
    """Return the feature's patches, unless the job has disabled it or any of its hooks."""
    patches = acquire(_FEATURE) if is_on(_FEATURE) else None
    return patches if patches and all(patches.uses(hook.target) for hook in FEATURES[_FEATURE].hooks) else None


def _has_driver_started() -> bool:
    """Whether `cuInit` has run, as for `torch.cuda.is_available()`. This neither loads nor starts the driver."""
    if "torch" not in sys.modules:  # the import record would take the look-up for one of the script's libraries
        return False
    try:
        driver = ctypes.CDLL(_DRIVER, os.RTLD_NOLOAD)
        return bool(driver.cuDeviceGetCount(ctypes.byref(ctypes.c_int())) == 0)
    except (OSError, AttributeError):
        return False


def _read_change(arguments: tuple[Any, ...]) -> tuple[str, str | None]:
    """Return the variable and its new value, from the audit event of `os.putenv` or `os.unsetenv`."""
    return os.fsdecode(arguments[0]), os.fsdecode(arguments[1]) if len(arguments) > 1 else None


def _reserved_bytes() -> list[int]:
    """Return the memory of torch's allocator on each GPU, or nothing if that is unknown. This creates no context."""
    cuda = getattr(sys.modules.get("torch"), "cuda", None)
    if cuda is None or not cuda.is_initialized():
        return []
    try:
        return [cuda.memory_reserved(index) for index in range(cuda.device_count())]
    except RuntimeError:  # a custom allocator
        return []


class EarlyContext:
    """The context of a standby whose rank has opened CUDA as in `start`.

    `initial_env` is the standby's environment before its imports, and `later_variables` are the rank's changes to it
    up to the first step.
    """

    def __init__(
        self, start: CudaStart, initial_env: dict[str, str], later_variables: Mapping[str, str | None]
    ) -> None:
        self._start = start
        self._initial_env = initial_env
        self._later_variables = later_variables
        self._has_tried_driver = False
        self._is_retained = False
        self.has_failed = False
        """The driver may remember its error, so the rank needs a new process."""

    @functools.cached_property
    def _driver(self) -> ctypes.CDLL:
        return ctypes.CDLL(_DRIVER)

    def open(self) -> None:
        """Create the context, if the GPU admits it."""
        # The driver must find the variables of the rank's moment, without those that later imports have set.
        env.replace_all(self._initial_env)
        env.set_or_unset(self._start.variables)
        with contextlib.suppress(OSError, AttributeError):  # a library or one of its functions is missing
            if self._ask("cuDriverGetVersion") < _LAZY_LOADING_VERSION:
                return
            self._has_tried_driver = True
            self.has_failed = self._driver.cuInit(0) != 0
            if not self.has_failed and self._is_admitted():
                context = ctypes.c_void_p()
                self.has_failed = self._driver.cuDevicePrimaryCtxRetain(ctypes.byref(context), self._start.device) != 0
                self._is_retained = not self.has_failed

    def _is_admitted(self) -> bool:
        device = self._start.device
        count = self._ask("cuDeviceGetCount")
        ranks = int(env.of_rank("LOCAL_WORLD_SIZE", "1"))
        # The agent's wait for free memory allows for contexts that are spread evenly over the GPUs.
        if device >= count or (ranks > 1 and device != int(env.of_rank("LOCAL_RANK", "0")) % count):
            return False
        # A GPU in an exclusive mode admits one process, and an MPS server may have to restart after a client's fault.
        if any(self._ask("cuDeviceGetAttribute", attribute, device) for attribute in (_COMPUTE_MODE, _MPS_ENABLED)):
            return False
        bus_id = ctypes.create_string_buffer(32)
        if self._driver.cuDeviceGetPCIBusId(bus_id, len(bus_id), device):
            return False
        return _free_bytes(bus_id.value) >= _ROOM_BYTES * -(-ranks // count)

    def _ask(self, function: str, *arguments: int) -> int:
        """Return the integer that a function of the driver writes to its first argument, or -1 after an error."""
        result = ctypes.c_int()
        return -1 if getattr(self._driver, function)(ctypes.byref(result), *arguments) else result.value

    def hand_over(self, rank: RankContext, start_over: Callable[[], None]) -> None:
        """Look out for a script that takes another path than before. Call just before it starts.

        `start_over` runs the rank in a new interpreter.
        """
        if self.has_failed:
            start_over()
        if self._has_tried_driver and (patches := _acquire()):
            patches.on_audit_events(functools.partial(self._check_variable, rank, start_over))
        if self._is_retained:
            rank.pollers.append(Guard("the standby's context", rank.warn).wrap(self._release_if_unused))

    def _check_variable(
        self, rank: RankContext, start_over: Callable[[], None], event: str, arguments: tuple[Any, ...]
    ) -> None:
        """Act on a new value for a variable of the driver's, which it may have read in time without the standby."""
        if event == "os.fork" or rank.is_forked_child:
            return
        name, value = _read_change(arguments)
        # A removal does not count, because libraries such as Accelerate clear the whole environment for a moment.
        known_values = {None, self._initial_env.get(name), self._later_variables.get(name)}
        cuda = sys.modules.get("torch.cuda")
        if not name.startswith("CUDA_") or value in known_values or (cuda is not None and cuda.is_initialized()):
            return

        change = f"the script sets {name} differently than in the previous attempt"
        distributed = sys.modules.get("torch.distributed")
        if distributed is not None and distributed.is_available() and distributed.is_initialized():
            # The other ranks would not make their process group again.
            rank.warn(f"{change}, but a standby had already started CUDA. Set standby.enabled: false")
        else:
            rank.warn(f"{change}, so it starts over without the standby's CUDA context")
            start_over()

    def _release_if_unused(self, at_boundary: bool) -> None:
        """Give the memory back if the script has chosen another GPU this time."""
        if at_boundary and self._is_retained and any(reserved := _reserved_bytes()):
            self._is_retained = False
            if not reserved[self._start.device]:
                self._driver.cuDevicePrimaryCtxRelease_v2(self._start.device)


def _free_bytes(bus_id: bytes) -> int:
    """Return a GPU's free memory, or 0 if it is unknown. CUDA itself tells that only to a process with a context."""
    nvml = ctypes.CDLL("libnvidia-ml.so.1")
    if nvml.nvmlInit_v2():
        return 0
    try:
        handle = ctypes.c_void_p()
        memory = (ctypes.c_ulonglong * 3)()  # total, free and used
        if nvml.nvmlDeviceGetHandleByPciBusId_v2(bus_id, ctypes.byref(handle)):
            return 0
        return 0 if nvml.nvmlDeviceGetMemoryInfo(handle, memory) else int(memory[1])
    finally:
        nvml.nvmlShutdown()
