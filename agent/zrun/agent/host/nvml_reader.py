"""Reads GPU usage and health through NVML: `python -m zrun.agent.host.nvml_reader`.

It prints a JSON line for each line on stdin and for each Xid that may be a hardware fault, and exits when stdin closes.
It is a separate process because NVML calls can block forever on a broken GPU, and it stays alive because Xids are
delivered only to current listeners.

An Xid is a numbered error report of NVIDIA's driver.
"""

import contextlib
import ctypes
import json
import os
import select
import time
from collections.abc import Callable
from typing import Any, Final

import pynvml as nvml

from zrun.agent.host.gpus import VISIBLE_DEVICES, is_selected
from zrun.core import env

HARDWARE_XIDS: Final = {
    46: "the GPU stopped processing",
    48: "double-bit ECC error",
    62: "a microcontroller halted",
    64: "row remapping or page retirement failed",
    74: "NVLink error",
    79: "fallen off the bus",
    94: "contained ECC error",
    95: "uncontained ECC error",
    109: "a context switch timed out",
    110: "security fault",
    119: "the GPU's system processor did not answer",
    120: "error in the GPU's system processor",
    136: "link training failed",
    140: "unrecovered ECC error",
    143: "the GPU failed to initialize",
    150: "error in NVLink's management engine",
    151: "key rotation failed",
    155: "an NVLink was taken down",
    156: "a faulty unit was retired",
    158: "fatal timeout",
}
"""The Xids for which NVIDIA's catalogue prescribes a reset or a reboot, and those of ECC and NVLink errors.

Others, such as 13, 31 and 43, usually mean a bug in a kernel.
"""
_NVLINK5_XIDS: Final = range(144, 150)
"""Fatal or harmless by a subcode that NVML does not deliver, so they count only if the driver requests a recovery."""
_RECOVERY_CHANGED_XID: Final = 154
_THROTTLE_REASONS: Final = {
    nvml.nvmlClocksEventReasonHwThermalSlowdown: "overheating",
    nvml.nvmlClocksEventReasonSwThermalSlowdown: "temperature limit",
    nvml.nvmlClocksEventReasonHwPowerBrakeSlowdown: "power brake",
    nvml.nvmlClocksEventReasonHwSlowdown: "hardware slowdown",
    nvml.nvmlClocksEventReasonSwPowerCap: "power limit",
    nvml.nvmlClocksEventReasonApplicationsClocksSetting: "clock setting",
}
"""The first that applies is reported."""
_USUAL_REASONS: Final = nvml.nvmlClocksEventReasonSwPowerCap | nvml.nvmlClocksEventReasonApplicationsClocksSetting
_LOW_CLOCK: Final = 0.75
"""Healthy GPUs have those two reasons too, so they count only below this share of the top clock."""
ERROR_MEMORY_S: Final = 600.0
"""How long an Xid or a new ECC error counts. Lasting damage also shows in the other checks."""
_EVENT_POLL_S: Final = 0.2
_MAX_EVENTS: Final = 100
_RECOVERY_ACTION: Final = 230
"""NVML_FI_DEV_GET_GPU_RECOVERY_ACTION, which older bindings do not name."""
_DEVICE_LOST: Final = (nvml.NVML_ERROR_GPU_IS_LOST, nvml.NVML_ERROR_RESET_REQUIRED)
_DRIVER_BROKEN: Final = (*_DEVICE_LOST, nvml.NVML_ERROR_LIB_RM_VERSION_MISMATCH)


def _query(function: Callable[..., Any], *arguments: Any) -> Any:
    """Return None if this GPU or driver cannot answer. Raises NVMLError only if the GPU is lost."""
    try:
        return function(*arguments)
    except nvml.NVMLError as error:
        if error.value in _DEVICE_LOST:
            raise
        return None


def _address(handle: Any) -> int | None:
    """Return a key for a GPU. Its handles are ctypes pointers, which do not compare by value."""
    return ctypes.cast(handle, ctypes.c_void_p).value


class GpuReader:
    """Watches the GPUs that CUDA_VISIBLE_DEVICES selects. Raises NVMLError if the driver is unusable."""

    def __init__(self) -> None:
        nvml.nvmlInit()
        self.uuids = {index: _read_uuid(index) for index in range(nvml.nvmlDeviceGetCount())}
        """Read once, because a GPU that is lost later no longer tells."""
        selection = env.snapshot().get(VISIBLE_DEVICES)
        self._indices = [index for index, uuid in self.uuids.items() if is_selected(selection, index, uuid)]
        self._events = _query(nvml.nvmlEventSetCreate)
        self._by_address: dict[int | None, int] = {}
        """Each GPU's index, by the address of its handle. An event names its GPU only by a handle."""
        self._ecc_counts: dict[int, int] = {}
        self._errors: dict[int, tuple[float, str]] = {}
        """For each GPU's latest error: until when it counts, and its text."""
        if self._events:
            self._listen_for_xids()

    def _listen_for_xids(self) -> None:
        for index in self._indices:
            with contextlib.suppress(nvml.NVMLError):
                handle = nvml.nvmlDeviceGetHandleByIndex(index)
                self._by_address[_address(handle)] = index
                nvml.nvmlDeviceRegisterEvents(handle, nvml.nvmlEventTypeXidCriticalError, self._events)

    def poll_events(self) -> bool:
        """Record pending Xids, and return whether one may indicate a hardware fault."""
        may_have_fault = False
        with contextlib.suppress(nvml.NVMLError):  # a timeout means that there are no more
            for _ in range(_MAX_EVENTS if self._events else 0):
                event = nvml.nvmlEventSetWait_v2(self._events, 0)
                index = self._by_address.get(_address(event.device))
                if index is not None and event.eventData in HARDWARE_XIDS:
                    self._record_error(index, f"Xid {event.eventData} ({HARDWARE_XIDS[event.eventData]})")
                    may_have_fault = True
                elif event.eventData in _NVLINK5_XIDS or event.eventData == _RECOVERY_CHANGED_XID:
                    may_have_fault = True  # `_find_problem` will see whether the driver requests a recovery
        return may_have_fault

    def read(self) -> list[list[Any]]:
        """Return [index, utilization from 0 to 1 or None, used bytes, total bytes, problem or ""] for each GPU."""
        return [self._read_gpu(index) for index in self._indices]

    def read_throttling(self) -> dict[int, str]:
        """Return the reason for each GPU whose clock the driver has lowered."""
        reasons = {}
        for index in self._indices:
            with contextlib.suppress(nvml.NVMLError):  # `read` reports a lost GPU
                reasons[index] = _find_throttling(nvml.nvmlDeviceGetHandleByIndex(index))
        return {index: reason for index, reason in reasons.items() if reason}

    def read_working(self) -> list[int]:
        """Return the GPUs that read or write their memory. One whose kernel only spins is utilized, but not listed."""
        working = []
        for index in self._indices:
            with contextlib.suppress(nvml.NVMLError):  # `read` reports a lost GPU
                if nvml.nvmlDeviceGetUtilizationRates(nvml.nvmlDeviceGetHandleByIndex(index)).memory:
                    working.append(index)
        return working

    def _read_gpu(self, index: int) -> list[Any]:
        try:
            handle = nvml.nvmlDeviceGetHandleByIndex(index)
            rates = _query(nvml.nvmlDeviceGetUtilizationRates, handle)
            memory = _query(nvml.nvmlDeviceGetMemoryInfo, handle)
            problem = self._find_problem(index, handle)
        except nvml.NVMLError as error:
            is_lost = error.value in (*_DEVICE_LOST, nvml.NVML_ERROR_UNKNOWN)
            return [index, None, 0, 0, str(error) if is_lost else ""]
        used, total = (memory.used, memory.total) if memory else (0, 0)
        return [index, rates.gpu / 100 if rates else None, used, total, problem]

    def _find_problem(self, index: int, handle: Any) -> str:
        rows = _query(nvml.nvmlDeviceGetRemappedRows, handle)
        if rows and rows[3]:  # the last of the four values says whether a remapping has failed
            return "row remapping failed"

        fields = _query(nvml.nvmlDeviceGetFieldValues, handle, [_RECOVERY_ACTION])
        if fields and fields[0].nvmlReturn == nvml.NVML_SUCCESS and fields[0].value.uiVal:
            return f"the driver requests a reset or reboot (recovery action {fields[0].value.uiVal})"

        kind = nvml.NVML_MEMORY_ERROR_TYPE_UNCORRECTED
        if (count := _query(nvml.nvmlDeviceGetTotalEccErrors, handle, kind, nvml.NVML_VOLATILE_ECC)) is not None:
            # The first count is only a baseline, so errors from before this process do not count.
            if count > self._ecc_counts.get(index, count):
                self._record_error(index, "uncorrectable ECC error")
            self._ecc_counts[index] = count
        until, error = self._errors.get(index, (0.0, ""))
        return error if time.monotonic() < until else ""

    def _record_error(self, index: int, error: str) -> None:
        self._errors[index] = time.monotonic() + ERROR_MEMORY_S, error


def _find_throttling(handle: Any) -> str:
    """Return why the driver has lowered the GPU's clock, or "" if it has not."""
    reason_bits = _query(nvml.nvmlDeviceGetCurrentClocksEventReasons, handle)
    if reason_bits is None:  # drivers before 535 have the query only under its old name
        reason_bits = _query(nvml.nvmlDeviceGetCurrentClocksThrottleReasons, handle) or 0

    clock = _query(nvml.nvmlDeviceGetClockInfo, handle, nvml.NVML_CLOCK_SM)
    top_clock = _query(nvml.nvmlDeviceGetMaxClockInfo, handle, nvml.NVML_CLOCK_SM)
    is_clock_low = clock and top_clock and clock < _LOW_CLOCK * top_clock
    if not is_clock_low:
        reason_bits &= ~_USUAL_REASONS
    reason = next((name for bit, name in _THROTTLE_REASONS.items() if reason_bits & bit), "")
    return f"{reason}, {clock} of {top_clock} MHz" if reason and clock and top_clock else reason


def _read_uuid(index: int) -> str:
    try:
        return str(nvml.nvmlDeviceGetUUID(nvml.nvmlDeviceGetHandleByIndex(index)))
    except nvml.NVMLError:
        return ""


def main() -> None:
    try:
        reader = GpuReader()
    except nvml.NVMLError as error:  # a CPU node may have the tools but no driver
        problem = f"the GPU driver is unusable: {error}" if error.value in _DRIVER_BROKEN else ""
        print(json.dumps({"problem": problem}), flush=True)
        return

    while True:
        stdin_is_readable = select.select([0], [], [], _EVENT_POLL_S)[0]
        if stdin_is_readable and not os.read(0, 4096):
            return  # stdin has closed
        if reader.poll_events() or stdin_is_readable:
            sample = {
                "gpus": reader.read(),
                "throttled": reader.read_throttling(),
                "working": reader.read_working(),
                "uuids": reader.uuids,
            }
            print(json.dumps(sample), flush=True)


if __name__ == "__main__":
    main()
