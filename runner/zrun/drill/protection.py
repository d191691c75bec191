"""Makes `zrun drill`, which runs a job several times, leave the user's files as it found them, however it ends.

The runs are started by a *keeper*, a child of the `zrun drill` command in a session of its own. It is unrelated to the
shim. If the command is killed, the keeper stops the run and puts the files back. If the keeper is killed too, the next
drill in that folder puts them back, from the *journal* that lists the run's changes.

The functions nest like this:

    in_keeper          forks the keeper
        only_drill     holds the folder's lock for the whole drill
            protected  surrounds each run: backs up every file before it is changed, and restores it afterwards
"""

import errno
import fcntl
import os
import signal
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NoReturn

import psutil

from zrun.core.errors import Exit, UsageError, ZrunError
from zrun.core.host import locks, private_files
from zrun.core.storage import reads
from zrun.drill.file_calls import FileCalls
from zrun.drill.journal import JOURNAL, Journal
from zrun.drill.originals import Originals
from zrun.drill.undo import put_back

_ENDING_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_LEFTOVERS_S: Final = 5.0
"""How long the processes of a run may outlive its launch."""
_TRIAL: Final = ("/bin/sh", "-c", ": > /dev/null")
"""A harmless command that opens a file for writing, and so fails unless its calls can be watched."""

Say = Callable[[str], object]
Start = Callable[[Callable[[], Any]], Any]
"""Calls a function that starts a process, and returns its result."""


def find_obstacle() -> str | None:
    """Return why files cannot be protected on this system, or None if they can."""
    needs = "it needs seccomp's notifications (Linux 5.5) and access to the memory of its own children"
    try:
        # FileCalls suspends each system call that changes a file, and asks a listener. This listener allows them all.
        calls = FileCalls(lambda *_: None)
    except OSError as error:
        return f"{needs} ({error.strerror})"
    try:
        trial = calls.start(lambda: subprocess.run(_TRIAL, capture_output=True, check=False))
    finally:
        calls.close()
    return needs if trial.returncode else None


def in_keeper(work: Callable[[], int]) -> int:
    """Call `work` in the keeper, and return its exit code. Ctrl-C reaches `work` as a KeyboardInterrupt."""
    _flush_streams()  # or the keeper would print it again

    # Nothing is written to this pipe. The keeper's read returns once the command's end is closed, even by a kill.
    read_end, write_end = os.pipe()
    if not (pid := os.fork()):
        os.close(write_end)
        _run_as_keeper(work, read_end)
    os.close(read_end)

    try:
        with _handling(lambda *_: os.kill(pid, signal.SIGTERM)):
            # WNOWAIT leaves the keeper unreaped, so that no other process can get its pid while the handler is active.
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    finally:
        os.close(write_end)

    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    if code < 0:
        raise ZrunError("the drill was killed", "run it again here, which first puts your files back")
    return code


def _run_as_keeper(work: Callable[[], int], command_ended: int) -> NoReturn:
    """Run `work` as the keeper, in the forked child, and exit with its code."""
    code: int = Exit.OWN_FAILURE
    try:
        os.setsid()
        signal.signal(signal.SIGTERM, _interrupt)
        signal.signal(signal.SIGINT, _interrupt)  # if it were ignored, the runs would inherit that
        threading.Thread(target=_end_with_command, args=(command_ended,), name="zrun-parent", daemon=True).start()
        code = work()
    except KeyboardInterrupt:
        code = Exit.INTERRUPTED
    except Exception:
        traceback.print_exc()
    finally:
        try:
            _flush_streams()
        finally:
            os._exit(code)  # it must never return into the command's own frames


def _flush_streams() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError, AttributeError):  # closed, or None
            stream.flush()


def _end_with_command(command_ended: int) -> None:
    """Block until the `zrun drill` command has gone, which closes the pipe, and then interrupt the keeper."""
    os.read(command_ended, 1)
    os.kill(os.getpid(), signal.SIGTERM)


def _interrupt(*_: object) -> NoReturn:
    raise KeyboardInterrupt


@contextmanager
def _handling(handler: Callable[..., object]) -> Iterator[None]:
    """Give the signals that end a drill to `handler` during the block. A SIGHUP that nohup ignores stays ignored."""
    handled = [
        number for number in _ENDING_SIGNALS if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN
    ]
    previous_handlers = {number: signal.signal(number, handler) for number in handled}
    try:
        yield
    finally:
        for number, previous in previous_handlers.items():
            signal.signal(number, previous)


@contextmanager
def _uninterrupted() -> Iterator[None]:
    """Put off Ctrl-C until the end of the block."""
    signals: list[int] = []
    with _handling(lambda number, _: signals.append(number)):
        yield
    if signals:
        raise KeyboardInterrupt


@contextmanager
def only_drill(drills: Path, say: Say) -> Iterator[None]:
    """Wait for any other drill in this folder, and put back the files of one that was killed."""
    path = drills / ".lock"
    handle = private_files.open_append(path)
    try:
        try:
            locks.lock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB, path)
        except BlockingIOError:
            say(f"zrun: waiting for another drill in {drills}, because both may write the same files")
            locks.lock(handle, fcntl.LOCK_EX, path)

        # A journal is deleted once its files are back, so any that remains is that of an unfinished drill.
        for folder in sorted(file.parent for file in reads.glob(drills, f"*/{JOURNAL}")):
            say(f"zrun: putting back the files that were changed by the unfinished drill in {folder}")
            journal = Journal(folder.resolve())
            with _uninterrupted():
                _require_restored(journal, put_back(journal, folder / "killed-files", after_kill=True))
        yield
    finally:
        os.close(handle)


@contextmanager
def protected(folder: Path, name: str, exempt: Sequence[Path]) -> Iterator[Start]:
    """Undo, at the end of the block, what the processes of the run `name` have done to files.

    Those processes must be started through the yielded function. Changes in the `exempt` folders are not undone.
    Only the keeper may call this, because it ends all descendants of the calling process.

    Raises:
        ZrunError: If a change had to be refused, or a file could not be put back.

    """
    originals = Originals(folder, exempt)
    calls = FileCalls(originals.prepare_for_change)
    # This keeps touching the journal. After a kill, its time tells the run's changes from the user's later ones.
    with originals.journal.showing_life():
        try:
            yield calls.start
        finally:
            with _uninterrupted():
                _end_descendants()
                calls.close()
                _require_restored(originals.journal, put_back(originals.journal, run_files_dir(folder, name)))

    # If a file could not be backed up, the run was not allowed to change it. EFBIG says that it was too large.
    if (refusal := originals.refusal) is not None:
        hint = "give the script a new output folder, or put --run-dir on a disk with more room"
        if refusal.errno == errno.EFBIG:
            hint = 'if the script only reads it, open it read-only, as with np.memmap(mode="r"); or use a smaller file'
        raise UnprotectedError(
            f"the run was not allowed to change {refusal.filename}, which could not be kept ({refusal.strerror})", hint
        )


def run_files_dir(folder: Path, name: str) -> Path:
    """Return the folder to which the files that the run `name` has written are moved."""
    return folder / f"{name}-files"


class UnprotectedError(UsageError):
    """A file of the user's could not be backed up, or could not be put back."""

    exit_code = Exit.OWN_FAILURE


def _require_restored(journal: Journal, problems: Sequence[str]) -> None:
    if problems:
        more = f", and {len(problems) - 1} more" if problems[1:] else ""
        stores = [str(store) for store in (journal.originals_dir, *journal.stores) if reads.exists(store)]
        raise UnprotectedError(
            f"the drill could not put every file back: {problems[0]}{more}",
            f"the originals are below {' and '.join(stores or [str(journal.originals_dir)])}",
        )


def _end_descendants() -> None:
    """Wait for the run's remaining processes, and then kill them. They could still write through an open file."""
    kill_at = time.monotonic() + _LEFTOVERS_S
    give_up_at = kill_at + _LEFTOVERS_S  # a process that is blocked on storage can survive a kill
    while (survivors := psutil.Process().children(recursive=True)) and time.monotonic() < give_up_at:
        if time.monotonic() > kill_at:
            for process in survivors:
                with suppress(psutil.Error):
                    process.kill()
        psutil.wait_procs(survivors, timeout=0.05)
