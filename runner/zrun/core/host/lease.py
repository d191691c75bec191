"""A lease in a folder that several machines share, whose locks may linger or may not reach the other machines.

The lease NAME is the file `NAME.N` with the highest number N. Its holder rewrites that file every RENEW_S. A successor
creates `NAME.N+1`, which only one process can do, and by that file the holder learns that it has lost the lease. So an
error, a stall or a deleted file never counts as a loss.

Whether a holder is still there is for the successor to judge (launch/holders.py).
"""

import errno
import json
import os
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from zrun.core.host.procfs import Proc, read_start_time, this_machine

LEASE_S: Final = 15.0
"""A lease *lapses* once its file has not changed for this long."""
RENEW_S: Final = 3.0
_FAILURES_TO_LAPSE: Final = round(LEASE_S / RENEW_S)
_RELEASE_S: Final = 5.0
"""How long a release waits for stalled storage. The lease then lapses instead."""
_RECORD_BYTES: Final = 256
"""A record is padded to this size, so that it can be overwritten in place, even on a full disk."""
_NOT_IN_PLACE: Final = frozenset({errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.ESPIPE})
"""Errors of a mounted bucket that only replaces whole files. rclone and Mountpoint for S3 answer with EPERM."""


@dataclass(frozen=True, slots=True)
class Holder:
    """What a lease's file says. If the file is incomplete, as just after its creation, only `number` is known."""

    number: int
    host: str = ""
    machine: str = ""
    process: Proc | None = None
    renewals: int = 0
    has_released: bool = False

    @property
    def is_on_this_machine(self) -> bool:
        return self.machine == this_machine() and self.host == socket.gethostname()


def read_holder(name: Path) -> Holder | None:
    """Return the newest holder, or None if there is no file. Raises OSError."""
    while numbers := _list_numbers(name):
        number = max(numbers)
        with suppress(FileNotFoundError):  # it has just been released or superseded
            return _parse(number, _file(name, number).read_bytes())
        if numbers == _list_numbers(name):
            return Holder(number)
    return None


def _parse(number: int, text: bytes) -> Holder:
    try:
        record = json.loads(text)
        process = Proc(int(record["pid"]), int(record["started"]))
        return Holder(number, str(record["host"]), record["machine"], process, record["renewals"], record["released"])
    except (ValueError, KeyError, TypeError):
        return Holder(number)


def _file(name: Path, number: int) -> Path:
    return name.with_name(f"{name.name}.{number}")


def _list_numbers(name: Path) -> set[int]:
    """List the folder, which makes a network file system revalidate its cache. A lookup by name may not."""
    try:
        parts = [entry.name.rpartition(".") for entry in name.parent.iterdir()]
    except (FileNotFoundError, NotADirectoryError):
        return set()
    return {int(number) for stem, _, number in parts if stem == name.name and number.isdecimal()}


class Lease:
    """The lease `name`, held by this process under `number`. `mode` is that of its file."""

    def __init__(self, name: Path, number: int, mode: int) -> None:
        self._name = name
        self._number = number
        self._mode = mode
        self._file = _file(name, number)
        self._renewals = 0
        self._was_missing = False
        self._needs_truncation = False
        self._is_releasing = False
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None

    @classmethod
    def take(cls, name: Path, previous: Holder | None, mode: int) -> "Lease":
        """Succeed `previous`. Raises FileExistsError if another process has been faster, or another OSError."""
        lease = cls(name, previous.number + 1 if previous else 1, mode)
        lease._write(os.O_CREAT | os.O_EXCL)
        numbers = _list_numbers(name)
        if any(number > lease._number for number in numbers):  # our number was free only because it is outdated
            lease._file.unlink(missing_ok=True)
            raise FileExistsError(name)
        for number in numbers - {lease._number}:
            with suppress(OSError):
                _file(name, number).unlink()
        return lease

    def keep(self, on_lost: Callable[[], None], on_failing: Callable[[str], None] = lambda _: None) -> None:
        """Renew the lease in a thread, which calls `on_lost` if another process takes it.

        `on_failing` gets a message once the renewals have failed for so long that the lease lapses.
        """
        self._thread = threading.Thread(target=self._keep, args=(on_lost, on_failing), name="lease", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop renewing the lease, so that another process of this machine can go on with it."""
        self._stopped.set()
        if self._thread is not None:
            self._thread.join(_RELEASE_S)

    def release(self) -> None:
        """Let a successor take the lease at once. Call it after `keep`."""
        self._is_releasing = True
        self.stop()

    def _keep(self, on_lost: Callable[[], None], on_failing: Callable[[str], None]) -> None:
        failures = 0
        while True:
            try:
                if not self._renew():
                    on_lost()
                    return
                failures = 0
            except OSError as error:  # the next renewal tries again
                # A job that has saved nothing yet has no folder for the lease.
                failures = 0 if isinstance(error, FileNotFoundError) else failures + 1
                if failures == _FAILURES_TO_LAPSE:
                    on_failing(f"the lease {self._file} cannot be renewed ({error.strerror})")
            if self._stopped.wait(RENEW_S):
                break
        if self._is_releasing:
            with suppress(OSError):
                self._leave()

    def _renew(self) -> bool:
        """Return False if the lease is lost. Raises OSError."""
        numbers = _list_numbers(self._name)
        if any(number > self._number for number in numbers):
            return False

        self._renewals += 1
        is_missing = self._number not in numbers
        # A script may be deleting the folder, and would fail if the file came back at once.
        is_due = self._was_missing
        self._was_missing = is_missing
        if not is_missing:
            self._overwrite()
        elif is_due:
            self._write(os.O_CREAT | os.O_EXCL)
        return True

    def _leave(self) -> None:
        if self._number == 1:
            self._file.unlink()
        else:  # a predecessor may only be suspended, and must still find that it has lost the lease
            self._overwrite(has_released=True)

    def _overwrite(self, *, has_released: bool = False) -> None:
        """Write in place if that is allowed. After a truncation, a full disk or a kill would leave the file empty."""
        if not self._needs_truncation:
            try:
                self._write(has_released=has_released)
            except OSError as error:
                if error.errno not in _NOT_IN_PLACE:
                    raise
            else:
                return
        self._write(os.O_TRUNC, has_released=has_released)
        self._needs_truncation = True

    def _write(self, flags: int = 0, *, has_released: bool = False) -> None:
        record = {
            "host": socket.gethostname(),
            "machine": this_machine(),
            "pid": os.getpid(),
            "started": read_start_time(),
            "renewals": self._renewals,
            "released": has_released,
        }
        handle = os.open(self._file, os.O_WRONLY | os.O_NOFOLLOW | os.O_CLOEXEC | flags, self._mode)
        with os.fdopen(handle, "wb") as file:  # closing it sends the data to a file server
            file.write(f"{json.dumps(record):<{_RECORD_BYTES}}\n".encode())
