"""Tells a listener of each change that some processes are about to make to a file, and holds them until it returns.

It uses seccomp's notifications (Linux 5.5), so it needs no privileges, and covers any language and static programs.
If this process dies, the watched ones can no longer change any file: their calls fail with ENOSYS.

Python's hooks would miss a shell's `rm` and a write from native code. The cost of seccomp is that the watched command
cannot use `sudo`.

`zrun drill` uses this to keep a file's original before a trial run changes it. One system call takes this course:

    1. The kernel runs the program of `_filter`, and suspends the caller if the call may change a file.
    2. `FileCalls._receive` gets the call's number and raw arguments.
    3. `_changes` reads the paths from the caller's memory, and `_answer` gives each to the listener.
    4. `_respond` lets the kernel carry out the call, or makes it fail.
"""

import ctypes
import errno
import fcntl
import os
import select
import struct
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

_T = TypeVar("_T")


class Change(Enum):
    WRITE = auto()
    """The file is opened for writing, and may be created."""
    EMPTY = auto()
    """Like WRITE, but the call discards the file's content."""
    CREATE = auto()
    """A link or a file is created, unless the name exists."""
    MAKE_FOLDER = auto()
    REMOVE = auto()
    """A file or an empty folder is removed."""
    MOVE = auto()
    """A file or a whole folder is moved away from this name."""
    REPLACE = auto()
    """Something is moved to this name."""
    LINK = auto()
    """The file gets one more name."""


class _Argument(NamedTuple):
    """A path among a call's arguments: its position, and that of the descriptor of the folder that it starts in.

    For `openat(folder, path, flags)`, `path` is 1 and `folder` is 0. Without a `folder`, a relative path starts in the
    working directory.
    """

    change: Change
    path: int
    folder: int | None = None


_ARGUMENTS: Final = {
    "open": (_Argument(Change.WRITE, 0),),
    "creat": (_Argument(Change.EMPTY, 0),),
    "truncate": (_Argument(Change.WRITE, 0),),
    "openat": (_Argument(Change.WRITE, 1, 0),),
    "openat2": (_Argument(Change.WRITE, 1, 0),),
    "mkdir": (_Argument(Change.MAKE_FOLDER, 0),),
    "mkdirat": (_Argument(Change.MAKE_FOLDER, 1, 0),),
    "mknod": (_Argument(Change.CREATE, 0),),
    "mknodat": (_Argument(Change.CREATE, 1, 0),),
    "symlink": (_Argument(Change.CREATE, 1),),
    "symlinkat": (_Argument(Change.CREATE, 2, 1),),
    "link": (_Argument(Change.LINK, 0), _Argument(Change.CREATE, 1)),
    "linkat": (_Argument(Change.LINK, 1, 0), _Argument(Change.CREATE, 3, 2)),
    "rmdir": (_Argument(Change.REMOVE, 0),),
    "unlink": (_Argument(Change.REMOVE, 0),),
    "unlinkat": (_Argument(Change.REMOVE, 1, 0),),
    "rename": (_Argument(Change.MOVE, 0), _Argument(Change.REPLACE, 1)),
    "renameat": (_Argument(Change.MOVE, 1, 0), _Argument(Change.REPLACE, 3, 2)),
    "renameat2": (_Argument(Change.MOVE, 1, 0), _Argument(Change.REPLACE, 3, 2)),
}
_OPEN_FLAGS_AT: Final = {"open": 1, "openat": 2}
"""The position of the flags among a call's arguments. The filter reads them, and reports only opens that write."""


class _Machine(NamedTuple):
    """An architecture's id in a filter, the number of its `seccomp` call, and the numbers of the watched calls."""

    audit_arch: int
    seccomp: int
    calls: dict[int, str]


_MACHINES: Final = {
    "x86_64": _Machine(
        0xC000003E,
        317,
        {
            2: "open",
            76: "truncate",
            82: "rename",
            83: "mkdir",
            84: "rmdir",
            85: "creat",
            86: "link",
            87: "unlink",
            88: "symlink",
            133: "mknod",
            257: "openat",
            258: "mkdirat",
            259: "mknodat",
            263: "unlinkat",
            264: "renameat",
            265: "linkat",
            266: "symlinkat",
            316: "renameat2",
            437: "openat2",
        },
    ),
    "aarch64": _Machine(
        0xC00000B7,
        277,
        {
            33: "mknodat",
            34: "mkdirat",
            35: "unlinkat",
            36: "symlinkat",
            37: "linkat",
            38: "renameat",
            45: "truncate",
            56: "openat",
            276: "renameat2",
            437: "openat2",
        },
    ),
}

# From linux/seccomp.h, linux/filter.h and linux/prctl.h
_PR_SET_NO_NEW_PRIVS: Final = 38
_SET_MODE_FILTER: Final = 1
_NEW_LISTENER: Final = 1 << 3
_WAIT_KILLABLE_RECV: Final = 1 << 5
_ALLOW: Final = 0x7FFF0000
_NOTIFY: Final = 0x7FC00000
_RECEIVE: Final = 0xC0502100
_SEND: Final = 0xC0182101
_CONTINUE: Final = 1
_LOAD: Final = 0x20
_JUMP_IF_EQUAL: Final = 0x15
_JUMP_IF_ANY_BIT: Final = 0x45
_RETURN: Final = 0x06

# Offsets in struct seccomp_data, from which a filter loads
_NUMBER_AT: Final = 0
_ARCH_AT: Final = 4
_ARGUMENTS_AT: Final = 16

_REQUEST: Final = struct.Struct("=QII iIQ6Q")
"""Id, thread and flags, and then the call's number, architecture, address and arguments."""
_RESPONSE: Final = struct.Struct("=QqiI")
"""The request's id, a return value, a negative errno or 0, and flags."""

_WRITING: Final = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_AT_FDCWD: Final = -100
"""In the place of a folder's descriptor, this stands for the working directory."""
_RENAME_EXCHANGE: Final = 2
_PATH_MAX: Final = 4096
_MAX_LINKS: Final = 40
_THREADS: Final = 64
"""A listener may take long for one file, and the calls for other files must not wait for that."""

Listener = Callable[[Change, Path], object]
"""Gets a path whose folders are resolved. It is called on several threads, and raises OSError to fail the call."""


class FileCalls:
    """Watches the processes that are started through `start`, and all their descendants.

    A seccomp filter belongs to a thread and is inherited from it. So one thread of this process has the filter and
    starts the processes, another receives their calls, and a pool asks the listener and answers.

    The constructor raises OSError if this system has no such filters.
    """

    def __init__(self, listener: Listener) -> None:
        machine = _MACHINES.get(os.uname().machine)
        if machine is None:
            raise OSError(errno.ENOSYS, f"the system calls of {os.uname().machine} are unknown")

        self._calls = machine.calls
        self._listener = listener
        self._filtered_thread = ThreadPoolExecutor(1, "zrun-filtered")
        """The one thread that has the filter."""
        self._answer_pool = ThreadPoolExecutor(_THREADS, "zrun-file-call")
        self._handle = self._filtered_thread.submit(_install_filter, machine).result()
        """The descriptor on which the kernel delivers the suspended calls, and takes the answers."""
        self._receiver = threading.Thread(target=self._receive, name="zrun-file-calls", daemon=True)
        self._closed = False
        self._receiver.start()

    def start(self, starter: Callable[[], _T]) -> _T:
        """Call `starter` such that the processes that it starts are watched."""
        return self._filtered_thread.submit(starter).result()

    def close(self) -> None:
        """Stop answering. Call it once the processes have ended."""
        self._filtered_thread.shutdown()
        self._closed = True
        self._receiver.join()
        self._answer_pool.shutdown()
        os.close(self._handle)

    def _receive(self) -> None:
        poller = select.poll()
        poller.register(self._handle, select.POLLIN)
        while not self._closed:
            # Wake up every 100 ms, to notice `close`.
            if any(events & select.POLLIN for _, events in poller.poll(100)):
                request = bytearray(_REQUEST.size)
                with suppress(FileNotFoundError, InterruptedError):  # the caller was killed or interrupted
                    fcntl.ioctl(self._handle, _RECEIVE, request)
                    self._answer_pool.submit(self._answer, request)

    def _answer(self, request: bytearray) -> None:
        request_id, thread, _, call, _, _, *arguments = _REQUEST.unpack(request)
        refusal_errno = errno.EIO  # whatever goes wrong, the call must neither wait forever nor happen unseen
        try:
            for change, path in _changes(self._calls[call], thread, arguments):
                self._listener(change, path)
            refusal_errno = 0
        except OSError as error:
            refusal_errno = error.errno or errno.EIO
        finally:
            self._respond(request_id, refusal_errno)

    def _respond(self, request_id: int, refusal: int) -> None:
        """Let the call proceed, or fail it with the errno `refusal`."""
        try:
            fcntl.ioctl(self._handle, _SEND, _RESPONSE.pack(request_id, 0, -refusal, 0 if refusal else _CONTINUE))
        except FileNotFoundError:
            pass  # the caller was killed or interrupted
        except OSError:
            if not refusal:  # before Linux 5.5, a call can only be refused
                self._respond(request_id, errno.ENOSYS)


def _install_filter(machine: _Machine) -> int:
    """Filter the calling thread, and return the descriptor that receives its calls. Raises OSError."""
    instructions = _filter(machine)
    # These are an array of `struct sock_filter`, and the `struct sock_fprog` that points to it.
    code = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *instruction) for instruction in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))

    libc = ctypes.CDLL(None, use_errno=True)
    # An unprivileged thread may install a filter only after it has given up gaining privileges.
    libc.prctl(*map(ctypes.c_ulong, (_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)))
    for flags in (_NEW_LISTENER | _WAIT_KILLABLE_RECV, _NEW_LISTENER):  # the first needs Linux 5.19
        handle = libc.syscall(*map(ctypes.c_long, (machine.seccomp, _SET_MODE_FILTER, flags)), program)
        if handle >= 0:
            return int(handle)
    raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _filter(machine: _Machine) -> list[tuple[int, int, int, int]]:
    """Return the BPF program. An instruction is a code, how many to skip if true and if false, and an operand."""
    allow = (_RETURN, 0, 0, _ALLOW)
    notify = (_RETURN, 0, 0, _NOTIFY)

    # Calls of another architecture have other numbers, and are not watched.
    program = [(_LOAD, 0, 0, _ARCH_AT), (_JUMP_IF_EQUAL, 1, 0, machine.audit_arch), allow, (_LOAD, 0, 0, _NUMBER_AT)]
    for number, name in machine.calls.items():
        action = [notify]
        if name in _OPEN_FLAGS_AT:
            # Each argument takes 8 bytes. Notify if any bit of _WRITING is set, and allow the call otherwise.
            load_flags = (_LOAD, 0, 0, _ARGUMENTS_AT + 8 * _OPEN_FLAGS_AT[name])
            action = [load_flags, (_JUMP_IF_ANY_BIT, 0, 1, _WRITING), notify, allow]
        # If the call has another number, skip this action and go on to the next comparison.
        program += [(_JUMP_IF_EQUAL, 0, len(action), number), *action]
    return [*program, allow]


def _changes(call: str, thread: int, arguments: list[int]) -> Iterator[tuple[Change, Path]]:
    """Yield what a call would change. Raises OSError if the caller's memory cannot be read."""
    flags = _open_flags(call, thread, arguments)
    if flags is not None and not flags & _WRITING:  # a reading `openat2`, whose flags the filter cannot see
        return

    # With this flag the two paths swap their files, so each is both moved and replaced.
    exchanges = call == "renameat2" and arguments[4] & _RENAME_EXCHANGE
    for change, path_at, folder_at in _ARGUMENTS[call]:
        name = os.fsdecode(_read_memory(thread, arguments[path_at], _PATH_MAX).partition(b"\0")[0])
        folder = _AT_FDCWD if folder_at is None else ctypes.c_int(arguments[folder_at]).value
        start = f"/proc/{thread}/cwd" if folder == _AT_FDCWD else f"/proc/{thread}/fd/{folder}"
        # A write goes through a symbolic link to its target. The other changes are taken to concern the link itself.
        path = _resolve(Path(start, name), thread, follow=change in (Change.WRITE, Change.EMPTY))
        if path is None:
            continue

        if exchanges:
            yield Change.MOVE, path
            yield Change.REPLACE, path
        elif flags is not None:
            yield _change_by_open(flags), path
        else:
            yield change, path


def _open_flags(call: str, thread: int, arguments: list[int]) -> int | None:
    """Return the flags of a call that opens a file, or None if the call has none."""
    if call == "openat2":
        # Its third argument points to a `struct open_how`, which begins with the flags.
        return int.from_bytes(_read_memory(thread, arguments[2], 8), "little")
    return arguments[_OPEN_FLAGS_AT[call]] if call in _OPEN_FLAGS_AT else None


def _change_by_open(flags: int) -> Change:
    if flags & os.O_CREAT and flags & os.O_EXCL:
        return Change.CREATE
    if flags & os.O_TRUNC:
        return Change.EMPTY
    # A read-only open gets here only with O_CREAT, which leaves an existing file as it is.
    return Change.WRITE if flags & (os.O_WRONLY | os.O_RDWR) else Change.CREATE


def _read_memory(thread: int, address: int, size: int) -> bytes:
    """Read up to `size` bytes of the caller's memory."""
    handle = os.open(f"/proc/{thread}/mem", os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.pread(handle, size, address)
    finally:
        os.close(handle)


def _resolve(path: Path, thread: int, *, follow: bool) -> Path | None:
    """Resolve a path as the caller would. Return None for one that names a descriptor, such as /dev/stdout."""
    for _ in range(_MAX_LINKS):
        # Opened by this process, these paths would lead to the drill and not to the caller.
        for self_path in ("/proc/self", "/proc/thread-self"):
            if path.is_relative_to(self_path):
                path = Path(f"/proc/{thread}", path.relative_to(self_path))
        path = Path(os.path.realpath(path.parent), path.name)
        if path.name == ".." or path.is_relative_to("/proc"):
            return None
        if not (follow and os.path.islink(path)):  # noqa: PTH114 - never raises
            return path
        path = path.parent / path.readlink()
    return None  # the call fails too
