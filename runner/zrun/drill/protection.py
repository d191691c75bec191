"""Makes a drill leave the user's files as it found them, however it ends.

The runs are started by a *keeper*, a child of the command in a session of its own. It outlives a command that is
killed, stops the run and puts the files back. If the keeper is killed too, the next drill in that folder does that.
"""

import fcntl
import multiprocessing
import os
import signal
import subprocess
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final, NoReturn, TypeVar

import psutil

from zrun.core.errors import Exit, UsageError, ZrunError
from zrun.core.host import locks, private_files
from zrun.drill.file_calls import FileCalls
from zrun.drill.originals import JOURNAL, Originals

_T = TypeVar("_T")
_ENDING: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_LEFTOVERS_S: Final = 5.0
"""How long the processes of a run may outlive its launch."""
_TRIAL: Final = ("/bin/sh", "-c", ": > /dev/null")
_LIFE_EVERY_S: Final = 1.0

Say = Callable[[str], object]
Start = Callable[[Callable[[], Any]], Any]
"""Calls a function that starts a process, and returns its result."""


def find_obstacle() -> str | None:
    """Return why files cannot be protected on this system, or None if they can."""
    needs = "it needs seccomp's notifications (Linux 5.5) and access to the memory of its own children"
    try:
        calls = FileCalls(lambda *_: None)
    except OSError as error:
        return f"{needs} ({error.strerror})"
    try:
        trial = calls.start(lambda: subprocess.run(_TRIAL, capture_output=True, check=False))
    finally:
        calls.close()
    return needs if trial.returncode else None


def in_keeper(work: Callable[[], _T]) -> _T:
    """Call `work` in the keeper, and return its result or raise its error. It gets this process's Ctrl-C."""
    context = multiprocessing.get_context("fork")
    answers, sender = context.Pipe(duplex=False)
    keeper = context.Process(target=_keep, args=(work, answers, sender), name="zrun-drill")
    keeper.start()
    sender.close()
    pid = keeper.pid or 0
    with answers, _handling(lambda *_: os.kill(pid, signal.SIGTERM)):
        try:
            result, error = answers.recv()
        except EOFError:
            raise ZrunError("the drill was killed", "run it again here, which first puts your files back") from None
    keeper.join()
    if error is not None:
        raise error
    return result  # type: ignore[no-any-return]


def _keep(work: Callable[[], object], answers: Connection, sender: Connection) -> None:
    answers.close()
    os.setsid()
    signal.signal(signal.SIGTERM, _interrupt)
    signal.signal(signal.SIGINT, _interrupt)  # if it were ignored, the runs would inherit that
    threading.Thread(target=_end_with_command, name="zrun-parent", daemon=True).start()
    answer: tuple[object, BaseException | None]
    try:
        answer = work(), None
    except BaseException as error:  # the command raises it
        if not isinstance(error, ZrunError | KeyboardInterrupt):
            error.add_note(traceback.format_exc())
        answer = None, error
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    with suppress(BrokenPipeError):
        sender.send(answer)


def _end_with_command() -> None:
    if (command := multiprocessing.parent_process()) is not None:
        command.join()
        os.kill(os.getpid(), signal.SIGTERM)


def _interrupt(*_: object) -> NoReturn:
    raise KeyboardInterrupt


@contextmanager
def _handling(handler: Callable[..., object]) -> Iterator[None]:
    """Handle the signals that end a drill. Respects nohup."""
    handled = [one for one in _ENDING if one != signal.SIGHUP or signal.getsignal(one) != signal.SIG_IGN]
    before = {one: signal.signal(one, handler) for one in handled}
    try:
        yield
    finally:
        for one, previous in before.items():
            signal.signal(one, previous)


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
        for journal in sorted(drills.glob(f"*/{JOURNAL}")):
            say(f"zrun: putting back the files that were changed by the unfinished drill in {journal.parent}")
            originals = Originals(journal.parent)
            with _uninterrupted():
                _require_restored(originals, originals.put_back(journal.parent / "killed-files", after_kill=True))
        yield
    finally:
        os.close(handle)


@contextmanager
def protected(folder: Path, name: str, exempt: Sequence[Path]) -> Iterator[Start]:
    """Undo what the processes of the run `name` do to files. Only the keeper may call it: it ends all descendants.

    Raises:
        ZrunError: If a change had to be refused, or a file could not be put back.

    """
    originals = Originals(folder, exempt)
    calls = FileCalls(originals.before)
    over = threading.Event()
    threading.Thread(target=_show_life, args=(originals, over), name="zrun-life", daemon=True).start()
    try:
        yield calls.start
    finally:
        with _uninterrupted():
            _end_descendants()
            calls.close()
            problems = originals.put_back(folder / f"{name}-files")
            over.set()
            _require_restored(originals, problems)
    if originals.refusal:
        raise UnprotectedError(
            f"the run was not allowed to change a file, because {originals.refusal}",
            "give the script a new output folder, or put --run-dir on that file system",
        )


class UnprotectedError(UsageError):
    exit_code = Exit.OWN_FAILURE


def _require_restored(originals: Originals, problems: Sequence[str]) -> None:
    if problems:
        more = f", and {len(problems) - 1} more" if problems[1:] else ""
        raise UnprotectedError(
            f"the drill could not put every file back: {problems[0]}{more}",
            f"the originals are below {originals.kept}",
        )


def _show_life(originals: Originals, over: threading.Event) -> None:
    while not over.wait(_LIFE_EVERY_S):
        originals.show_life()


def _end_descendants() -> None:
    """A process that is left could still write through an open file."""
    kill_at = time.monotonic() + _LEFTOVERS_S
    give_up_at = kill_at + _LEFTOVERS_S  # on storage that does not answer
    while (left := psutil.Process().children(recursive=True)) and time.monotonic() < give_up_at:
        for process in left if time.monotonic() > kill_at else ():
            with suppress(psutil.Error):
                process.kill()
        psutil.wait_procs(left, timeout=0.05)
