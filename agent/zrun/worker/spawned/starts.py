"""Prepares the processes that a script starts, of which any may join a process group and so become a rank.

A *worker* is one that is likely to train: that of mp.spawn, or a multiprocessing.Process with the script's own code.
Before any of that code runs in it, it gets the environment that it would have under `python`, and a tracker for its
saves (child.py). A forked worker is set up by a fork handler. Any other is set up as it unpickles the data with which
multiprocessing prepares it. All other processes are set up only if they join a group, from a file (member.py).

The workers that are alive at one time are a generation, and are numbered from 0 within it.

`_Spawner.start` wraps `Process.start`. It cannot pass arguments to the fork handler or to `get_preparation_data`, which
run inside that call, so it leaves them in the thread-local `_starting`.
"""

import os
import pickle
import runpy
import sys
import threading
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from zrun.core import env
from zrun.core.hooks.patches import Patches, is_on
from zrun.core.host import procfs
from zrun.watch.guard import Guard
from zrun.watch.process import own_modules, script_children
from zrun.watch.process.script_children import Worker
from zrun.watch.rank.context import RankContext
from zrun.worker.spawned import joining
from zrun.worker.spawned.child import WorkerStart, set_up
from zrun.worker.startup import launcher_variables, own_group

if TYPE_CHECKING:
    from zrun.restart.script_saves.tracker import Tracker

_HELPER_PACKAGES: Final = ("multiprocessing.", "concurrent.", "torch.")
"""Their processes serve a pool, a manager, a loader or a save."""
_ENTRY: Final = str(Path(__file__).with_name("entry.py"))
_starting = threading.local()
"""Describes the process that this thread is starting. If that is not forked, entry.py acts on the attributes in it.

    attribute   is set for                                   what entry.py does
    worker      a worker, as its WorkerStart                 calls `child.set_up`
    may_join    any process while the script is inviting     installs the hooks that notice a process group
    may_save    any process but a worker, such as a pool's   installs the hooks that follow a child's saves

torch's own helpers, such as a loader's processes, get none of the three.
"""


@dataclass(frozen=True, slots=True)
class _RunsOnUnpickling:
    """Runs entry.py when it is unpickled. That needs only the standard library, so a worker without zrun starts too."""

    arguments: tuple[Any, ...]

    def __reduce__(self) -> tuple[Any, ...]:
        return runpy.run_path, (_ENTRY, {"ARGUMENTS": self.arguments}, "__zrun_worker__")


class _Spawner:
    """Recognizes a worker as it is started, numbers it, and registers it with `script_children`."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._guard = Guard("following of the script's workers", rank.warn)
        self._trained_until: int | None = None
        """The last step of this attempt's earlier generations of workers, if they have trained."""
        self._is_inviting = False
        """Whether a new process may become a rank. `invite` sets it."""

    def start(self, original: Callable[..., Any], process: Any, /) -> Any:
        worker_start = self._guard.wrap(self._describe)(process)
        self.invite()
        _starting.worker = worker_start
        _starting.may_join = self._is_inviting and not joining.serves_torch(process)
        _starting.may_save = worker_start is None and not joining.serves_torch(process) and is_on("child-saves")
        try:
            result = original(process)
        finally:
            _starting.worker = None
            _starting.may_join = False
            _starting.may_save = False

        if worker_start is not None and (stat := procfs.read_stat(process.pid)) is not None:
            script_children.workers.append(Worker(stat.proc, joining.is_from_torch_spawn(process)))
        return result

    def _describe(self, process: Any) -> WorkerStart | None:
        """Return what a new worker needs, or None for a process that is not there to train."""
        rank = self._rank
        is_from_mp_spawn = joining.is_from_torch_spawn(process)
        if (
            rank.child
            or script_children.has_group_or_session(rank)
            or not (is_from_mp_spawn or self._may_train(process))
        ):
            return None

        tracker = _tracker()
        # This worker is the first of a new generation.
        if not script_children.living_workers():
            if script_children.workers:  # the previous generation has ended
                launcher_variables.store.generation += 1
            script_children.workers.clear()
            if tracker is not None:
                with tracker.paused():
                    self._trained_until = tracker.resumption.last_step_of_attempt()

        runs_user_code = is_from_mp_spawn or own_modules.is_user_module(joining.module_of(process))
        return replace(
            self._base_worker_start(),
            # Unique across the job: with two ranks, rank 0's workers are 0, 2, 4 and rank 1's are 1, 3, 5.
            rank=len(script_children.workers) * rank.world_size + rank.rank,
            variables=launcher_variables.as_under_python() if is_from_mp_spawn and rank.world_size == 1 else {},
            # If the script runs in several ranks of this node, all but the first may be duplicating a training.
            is_copy=own_group.is_further_rank() and runs_user_code,
        )

    def _base_worker_start(self) -> WorkerStart:
        """Return what any new process needs, worker or not. Also tell the tracker that the script has children."""
        rank = self._rank
        tracker = _tracker()
        if tracker is not None:
            tracker.resumption.has_workers = True
        trained_until = self._trained_until
        # The script has itself been rank 0 of a group. Its new peers must continue from its step count.
        if rank.has_own_peers and rank.heartbeat is not None:
            trained_until = rank.heartbeat.completed() or trained_until

        return WorkerStart(
            rank=rank.rank,
            variables={},
            store=replace(launcher_variables.store),
            notes=str(rank.notes.path) if rank.notes is not None else None,
            spools={number: stream.without_slot() for number, stream in rank.spools.items()},
            stderr_spool=str(rank.stderr_spool) if rank.stderr_spool is not None else None,
            handover=tracker.handover.for_worker() if tracker is not None else None,
            trained_until=trained_until,
            run_id=env.get("TORCHELASTIC_RUN_ID"),
        )

    def _may_train(self, process: Any) -> bool:
        is_helper = process.daemon or joining.module_of(process).startswith(_HELPER_PACKAGES)
        return "torch" in sys.modules and not is_helper and not self._trains_alone()

    def _trains_alone(self) -> bool:
        """Whether the script does the training itself, so that its children can only be helpers.

        That shows in its steps, unless it took them as rank 0 of a group with its children (`has_own_peers`). A fork of
        the script has no heartbeat, and its children count as helpers too.
        """
        rank = self._rank
        return rank.heartbeat is None or (rank.heartbeat.completed() > 0 and not rank.has_own_peers)

    def invite(self) -> None:
        """Write the *invitation*, the file with which a new process can become a rank (member.py).

        Call before any process starts. Once the script trains by itself, the file is removed instead.
        """
        rank = self._rank
        if rank.child or not env.get(env.INVITATION):
            return
        invitation = Path(env.get(env.INVITATION))
        self._is_inviting = not self._trains_alone() and not script_children.has_group_or_session(rank)
        with self._guard, suppress(OSError):  # on a full disk, the process is not watched
            if not self._is_inviting:
                invitation.unlink(missing_ok=True)
                return
            content = pickle.dumps(self._base_worker_start())
            draft = invitation.with_suffix(f".{threading.get_native_id()}")
            tracker = _tracker()
            with tracker.paused() if tracker is not None else nullcontext():
                draft.touch(0o600)
                draft.write_bytes(content)
                draft.replace(invitation)

    def after_fork(self) -> None:
        if (start := getattr(_starting, "worker", None)) is not None:
            _starting.worker = None  # the worker never returns from `start`, and may fork again
            with self._guard:
                set_up(start)


def _tracker() -> "Tracker | None":
    """Return the object that follows the script's saves and loads, if any. While `paused`, it ignores file access."""
    if not is_on("checkpoint-tracking"):
        return None
    from zrun.restart.script_saves import hooks

    return hooks.current()


def install_invitation(patches: Patches, rank: RankContext) -> None:
    """Let the script's children become ranks, if the script is a command that runs as its job's only rank."""
    if rank.world_size > 1 or not env.get(env.COMMAND):
        env.drop(env.INVITATION)
        return
    env.put(env.INVITATION, str(Path(env.get(env.SHM_DIR), "invitation")))
    # Bring the invitation up to date at each audit event that starts a process.
    patches.listen(lambda *_: rank.part(_Spawner).invite())
    joining.watch()


def install(patches: Patches, rank: RankContext) -> None:
    spawner = rank.part(_Spawner)
    patches.around("BaseProcess.start", spawner.start)
    os.register_at_fork(after_in_child=spawner.after_fork)


def install_preparation(patches: Patches, rank: RankContext) -> None:
    """For the start methods spawn and forkserver."""
    guard = Guard("preparation of the script's workers", rank.warn)

    def preparation_data(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        data = original(*args, **kwargs)
        start = getattr(_starting, "worker", None)
        may_save = getattr(_starting, "may_save", False)
        if start is not None or may_save or getattr(_starting, "may_join", False):
            with guard:
                arguments = own_modules.OWN_PATH, own_modules.shadowing_dirs, start and pickle.dumps(start), may_save
                # multiprocessing ignores this key, but the new process has to unpickle its value.
                data["zrun"] = _RunsOnUnpickling(arguments)
        return data

    patches.around("get_preparation_data", preparation_data)
