"""Prepares the processes that a script starts, of which any may join a process group and so become a rank.

A *worker* is a process that is likely to train. It is set up before any of the script's code runs in it, so that its
saves are tracked. For each process of `mp.spawn(train)`:

1. `Process.start` leads to `_Spawner.prepare`, which collects what the worker needs in a WorkerStart.
2. multiprocessing pickles the data that prepares the new process, and zrun adds the WorkerStart.
3. Unpickling that runs entry.py, which sets the worker up. In a forked worker, a fork handler does so instead.

Any other process is set up only if it joins a process group. It then reads its WorkerStart from the *invitation*, a
file that exists for as long as the script does not train by itself.
"""

import pickle
from collections.abc import Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches, is_on
from zrun.core.host import atomic_files, procfs
from zrun.watch.process import own_modules, script_children
from zrun.watch.process.script_children import Worker
from zrun.watch.rank import new_processes
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.new_processes import NewProcess, PickledCode, ProcessSetUp
from zrun.worker.spawned import joining
from zrun.worker.spawned.child import WorkerStart, set_up
from zrun.worker.spawned.new_workers import NewWorkers, find_tracker

_ENTRY: Final = str(Path(__file__).with_name("entry.py"))
_RUN_ENTRY: Final = f"import runpy; runpy.run_path({_ENTRY!r}, {{'ARGUMENTS': arguments}}, '__zrun_worker__')"
"""This needs only the standard library, so a worker without zrun starts too."""


@dataclass(frozen=True, kw_only=True)
class _ChildSetUp(ProcessSetUp):
    """Also says which hooks the process needs if it does not inherit them."""

    worker: WorkerStart | None = None
    may_join: bool = False
    """It needs the hooks that notice a process group."""
    may_save: bool = False
    """It is no worker, but may save for the script, as a pool's process does. It needs the hooks for that."""
    may_upload: bool = False
    """It needs the hooks that keep zrun's files out of uploads."""


def install(patches: Patches, rank: RankContext) -> None:
    new_processes.subscribe(patches, rank.part(_Spawner).prepare)


def install_invitation(patches: Patches, rank: RankContext) -> None:
    """Let the script's children become ranks, if the script is a command that runs as its job's only rank."""
    if rank.world_size > 1 or not env.get(env.COMMAND):
        env.drop(env.INVITATION)  # so that no child follows an inherited invitation
        return
    env.put(env.INVITATION, str(Path(env.get(env.SHM_DIR), "invitation")))
    # Bring the invitation up to date at each audit event that starts a process.
    patches.on_audit_events(lambda *_: rank.part(_Spawner).invite())
    joining.watch()  # installs the hooks that notice a process group, and the exits of children


class _Spawner:
    """Recognizes a worker as it is started, numbers it, and registers it with `script_children`."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._guard = Guard("following of the script's workers", rank.warn)
        self._new_workers = NewWorkers(rank)
        self._is_inviting = False

    def prepare(self, child: NewProcess) -> ProcessSetUp:
        worker = self._guard.call(self._new_workers.prepare, child.process)
        self.invite()

        serves_script = not joining.serves_torch(child.process)  # any other, such as a loader's, needs no hooks
        return _ChildSetUp(
            after_fork=None if worker is None else partial(self._set_up_forked, worker),
            after_start=None if worker is None else partial(_register, child.process),
            worker=worker,
            may_join=serves_script and self._is_inviting,
            may_save=serves_script and worker is None and is_on("child-saves"),
            may_upload=serves_script and is_on("child-uploads"),
        )

    def invite(self) -> None:
        """Write the invitation, or remove it once the script trains by itself. Call before any process starts."""
        rank = self._rank
        if rank.is_forked_child or not env.get(env.INVITATION):  # a fork of the script invites nobody
            return
        invitation = Path(env.get(env.INVITATION))
        self._is_inviting = not self._new_workers.trains_alone() and not script_children.has_group_or_session(rank)
        with self._guard, suppress(OSError):  # on a full disk, the process is not watched
            if not self._is_inviting:
                invitation.unlink(missing_ok=True)
                return
            content = pickle.dumps(self._new_workers.prepare_any_child())
            tracker = find_tracker()
            # The tracker of the script's saves must not take this file for one.
            with tracker.paused() if tracker is not None else nullcontext():
                atomic_files.write_bytes(invitation, content, durable=False)

    def _set_up_forked(self, worker: WorkerStart) -> None:
        with self._guard:
            set_up(worker)


def _register(process: Any, error: BaseException | None) -> None:
    if error is None and (stat := procfs.read_stat(process.pid)) is not None:
        script_children.workers.append(Worker(stat.proc, joining.is_from_torch_spawn(process)))


def install_preparation(patches: Patches, rank: RankContext) -> None:
    """Have a process that spawn or forkserver starts run entry.py."""
    prepare = patches.guard.wrap(partial(_prepare_entry, rank))
    new_processes.subscribe_to_preparation(patches, "get_preparation_data", lambda set_ups: prepare(set_ups) or [])


def _prepare_entry(rank: RankContext, set_ups: Mapping[str, ProcessSetUp]) -> list[PickledCode]:
    child = next((each for each in set_ups.values() if isinstance(each, _ChildSetUp)), _ChildSetUp())
    inheritance = None
    if is_on("edited-files") and not rank.settings.observe:  # otherwise its layer must not be loaded
        from zrun.restart.inputs import hooks as edit_hooks

        inheritance = edit_hooks.describe_for_child()
    is_followed = child.worker is not None or child.may_save or child.may_join or child.may_upload
    if not is_followed and inheritance is None:
        return []

    arguments = (  # those of `_enter` in entry.py
        own_modules.OWN_PATH,
        own_modules.shadowing_dirs,
        None if child.worker is None else pickle.dumps(child.worker),
        child.may_save,
        is_followed,
        None if inheritance is None else pickle.dumps(inheritance),
    )
    return [PickledCode(_RUN_ENTRY, {"arguments": arguments})]
