"""The protocol by which zrun has a program run its own save. Format, place and resume stay the program's."""

import contextlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from zrun.core.ipc.heartbeat import Phase
from zrun.worker.errors.phases import in_phase
from zrun.worker.rank.context import current_rank
from zrun.worker.rank.step_count import counter_of
from zrun.worker.saved_work import room
from zrun.worker.saved_work.announcements import announce


class SaveAdapter:
    """A program's own way to save. Override `save`, and the other two methods if it writes in the background."""

    enabled: bool = True
    """False if the program's saving is switched off. It is then never forced."""

    def save(self, step: int, *, force: bool) -> str | Path | None:
        """Save after `step` if that is due or forced, and return where; or else return None. Called on all ranks."""
        raise NotImplementedError

    def is_writing(self) -> bool:
        """Whether the newest save is not yet on disk. Must neither block nor be collective."""
        return False

    def wait(self) -> None:
        """Return once the newest save is on disk. Called on all ranks."""


def save_now(adapter: SaveAdapter, step: int, saved: str | Path | None, *, force: bool = True) -> tuple[str, str]:
    """Return the path of `step` once it is on disk, and an error message. `saved` is its path if it has been saved."""
    try:
        with in_phase(current_rank(), Phase.SAVE):
            saved = adapter.save(step, force=True) if force else saved
            adapter.wait()
    except (SystemExit, KeyboardInterrupt):
        raise
    except BaseException as error:  # torch's CheckpointException is no Exception
        return "", f"{type(error).__name__}: {error}"
    return str(saved or ""), ""


_following: list[tuple[Callable[[], SaveAdapter], int]] = []


@contextlib.contextmanager
def following(make_adapter: Callable[[], SaveAdapter] | None, step: int) -> Iterator[None]:
    """Within this block, a save of zrun's own for a request is followed by the program's save of its `step`."""
    _following[:] = [(make_adapter, step)] if make_adapter else []
    try:
        yield
    finally:
        _following.clear()


def follow(on_any_rank: Callable[[bool], bool]) -> None:
    """Call after zrun's own save for a request. That one counts, so a failure here is only a warning. Collective."""
    for make_adapter, step in _following:
        adapter, rank = make_adapter(), current_rank()
        if on_any_rank(not adapter.enabled):
            return
        holders, room.holders[:] = [*room.holders], []  # on a full disk, zrun's exact state must not give way
        path, problem = save_now(adapter, step, None)
        room.holders[:] = holders
        if problem:
            rank.warn(f"zrun saves step {step} itself, but the framework could not write its checkpoint: {problem}")
        if not on_any_rank(bool(problem)) and rank.rank == 0:
            announce(rank, counter_of(rank).step, path)
            print(f"zrun: the framework's own checkpoint of step {step} is {path}", file=sys.stderr, flush=True)
