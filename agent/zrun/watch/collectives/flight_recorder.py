"""Dumps torch's flight recorders when the agent asks: which collectives were enqueued, started and finished."""

import contextlib
import json
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zrun.core.guard import Guard
from zrun.core.host import atomic_files
from zrun.watch.rank.context import RankContext

_TOO_LARGE: Final = 32 << 20
_GENERIC_DUMP: Final = "_dump_fr_trace_json"
_DUMP_FUNCTIONS: Final = (_GENERIC_DUMP, "_dump_nccl_trace_json")
"""gloo and NCCL record into separate buffers. torch 2.6 has only NCCL's, and a CPU build never has that one."""
_NCCL2_BUFFERS: Final = ("nccl", "nccl2", "nccl-lazy")
"""The further buffers of torch's new NCCL backend, which _GENERIC_DUMP returns if it is given their names."""


class FlightDump:
    """Checks the heartbeat for the agent's request, and answers it with a file.

    The dump runs on its own thread, because NCCL's queries the device and can block. It keeps the GIL meanwhile, so it
    begins only once the driver answers.
    """

    def __init__(self, rank: RankContext, path: Path) -> None:
        self._rank = rank
        self._path = path
        self._last_handled_request = 0
        self._guard = Guard("flight recorder dump", rank.warn)
        self.thread: threading.Thread | None = None

    def move_to(self, path: Path) -> None:
        self._path = path
        self._last_handled_request = 0

    def poll(self, at_boundary: bool) -> None:
        """Start a dump if the agent has made a new request, and no dump is running.

        Only zrun's watcher thread does so. Calls from the training thread, `at_boundary` of a step, are ignored.
        """
        request = self._rank.heartbeat.flight_dump_request_count() if self._rank.heartbeat is not None else 0
        if at_boundary or request == self._last_handled_request:
            return
        if self.thread is not None and self.thread.is_alive():
            return  # the previous dump is still running, so a later poll takes up this request
        self._last_handled_request = request

        if "zrun.watch.collectives.recorder" not in sys.modules:  # the script has not imported torch
            self._write()
            return
        from zrun.watch.collectives import recorder
        from zrun.watch.device.threads import start_thread
        from zrun.watch.objects.devices import wait_for_driver

        device = recorder.collective_device()

        def write() -> None:
            if device is not None:
                wait_for_driver(device)
            self._write()

        with suppress(RuntimeError):  # Python 3.12 starts no thread while it exits. The dump is optional.
            self.thread = start_thread(self._guard, device, write)

    def _write(self) -> None:
        atomic_files.write_bytes(self._path, json.dumps(_dump()).encode(), durable=False)


def _dump() -> dict[str, Any]:
    """Return all buffers, merged into one dump in torch's format."""
    module = sys.modules.get("torch._C._distributed_c10d")
    texts = [getattr(module, name)() for name in _DUMP_FUNCTIONS if hasattr(module, name)]
    with contextlib.suppress(AttributeError, TypeError):  # an older torch lacks the function or its argument
        texts += [getattr(module, _GENERIC_DUMP)(backend=name) for name in _NCCL2_BUFFERS]

    if not texts:
        return {"entries": [], "unavailable": "this torch build has no flight recorder"}
    if sum(map(len, texts)) > _TOO_LARGE:
        return {"entries": [], "unavailable": "the dump is larger than 32 MiB"}

    merged: dict[str, Any] = {"entries": []}
    for text in texts:
        for key, value in json.loads(text).items():
            if key == "entries":
                merged[key] += value or []
            elif isinstance(value, dict):
                merged[key] = (merged.get(key) or {}) | value
            else:
                merged[key] = value or merged.get(key, value)  # an empty value does not replace an earlier buffer's
    return merged
