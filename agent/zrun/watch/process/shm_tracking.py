"""Records the named resources that a rank and its workers create, so that the shim can clean up after a kill.

These are shared memory segments and multiprocessing's socket directories, which DataLoader workers use to pass tensors.
The module does not import torch.

A leaked segment holds memory until the node reboots. `shm_open` is wrapped, because only
`multiprocessing.shared_memory` calls it. `tempfile.mkdtemp` is not, because every library calls it; the audit event
`socket.bind` shows the only directory of interest.
"""

import contextlib
import os
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.shm_registry import SegmentRecord, register_segment

PLACE: Final = Path("/dev/shm")  # noqa: S108 - the kernel's own place for shared memory


def install(patches: Patches, _rank: object = None) -> None:
    patches.observe("shm_open", _shm_open)
    patches.on_audit_events(_before_bind)


def _register(record: SegmentRecord) -> None:
    if folder := env.get(env.SHM_DIR):
        register_segment(Path(folder), record)


def _before_bind(_event: str, args: tuple[Any, ...]) -> None:
    address = args[1]
    if not isinstance(address, str):  # not a path, but (host, port), for example
        return

    directory = Path(address).parent
    if directory.name.startswith("pymp-"):  # multiprocessing's prefix
        with contextlib.suppress(OSError):
            _register(SegmentRecord(str(directory), directory.stat().st_ino))


def _shm_open(path: str, flags: int, *_: Any, **__: Any) -> Observation:
    """Record a segment that this call creates. One that exists already may belong to another program."""
    name = path.lstrip("/")
    if flags & os.O_CREAT and (flags & os.O_EXCL or not (PLACE / name).exists()):
        # The real shm_open runs at this yield, which receives its result and its exception.
        handle, error = yield
        if error is None:
            with contextlib.suppress(OSError):  # the attempt may be over, its folder gone
                _register(SegmentRecord(name, os.fstat(handle).st_ino))
