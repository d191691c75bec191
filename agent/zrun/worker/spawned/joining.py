"""Waits, in the script and in each Python process below it, for the process to join a process group.

Until then, such a process has only the hooks of this module and of exits.py. A forked one inherits them. One that
multiprocessing spawns gets them from entry.py, and any other from zrun's `sitecustomize`, once it imports torch.
Most of these processes never join a group, so the rest of zrun is imported only when one does.

The hooks tell a `Membership` (member.py), which makes the process a rank, of three events: `init_process_group`,
`destroy_process_group`, and the end of the process's function. They do so only if ZRUN_INVITATION is set, with which a
job's only rank allows its descendants to become ranks.
"""

import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks import patches
from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import FEATURES
from zrun.watch.process.import_hooks import when_imported
from zrun.worker.spawned import exits

if TYPE_CHECKING:
    from zrun.watch.process.file_events import FileEvent
    from zrun.worker.spawned.member import Membership
    from zrun.worker.spawned.script_member import ScriptMembership

_MAX_READS: Final = 2000
"""How many files are remembered before the process joins. A checkpoint that it reads after so many goes unnoticed."""


class _Process:
    """Follows this process from before its first group to the end of its main function."""

    def __init__(self) -> None:
        self.is_hooked = False
        self._guard = Guard("watching of the script's own ranks", partial(patches.warn_once, "joining"))
        self._membership: Membership | ScriptMembership | None = None
        self._reads: dict[str, None] = {}
        """The files that the process has read, as an ordered set. It may load a checkpoint before the group exists."""

    def hook_groups(self, hooks: Patches) -> None:
        hooks.observe("init_process_group", self._join, self._guard)
        hooks.observe("destroy_process_group", self._leave, self._guard)

    def hook_run(self, hooks: Patches) -> None:
        hooks.on_lookup("BaseProcess._bootstrap", self._guard.wrap(self._wrap_run))

    def hook_reads(self, hooks: Patches) -> None:
        from zrun.watch.process import file_stream  # only a restart needs it

        file_stream.subscribe(hooks, self._guard.wrap(self._remember_read))

    def install(self, name: str, attach: Callable[[Patches], None]) -> None:
        """Call `attach` once the module of the hook table's feature `name` is imported.

        These hooks belong to no RankContext, so they stay when the process gets a new context.
        """

        def acquire(module: ModuleType) -> None:
            if patches.is_on(name) and (hooks := patches.acquire(name, module)):
                attach(hooks)

        for module_name in FEATURES[name].modules:
            when_imported(module_name, self._guard.wrap(acquire))

    def _current(self) -> "Membership | ScriptMembership | None":
        """Return this process's membership. A forked child is no member, whatever its parent is."""
        if self._membership is not None and self._membership.pid == os.getpid():
            return self._membership
        return None

    def _join(self, *_: Any, **__: Any) -> Observation:
        """Surround `init_process_group`, which runs at the `yield`."""
        membership = self._current()
        if membership is None:
            if not env.get(env.INVITATION):
                return
            from zrun.worker.spawned.member import new_membership

            membership = new_membership(Path(env.get(env.INVITATION)))

        # Copy the list first, because `prepare` reads files too.
        reads = list(self._reads)
        membership.prepare()
        _result, error = yield
        if error is None:
            self._membership = membership
            self._reads.clear()
            membership.join(reads)

    def _leave(self, *_: Any, **__: Any) -> Observation:
        """Surround `destroy_process_group`. The process has left only once the default group is gone."""
        yield
        if (membership := self._current()) is not None and not sys.modules["torch.distributed"].is_initialized():
            membership.leave()

    def _remember_read(self, event: "FileEvent") -> None:
        """Note a file that is opened read-only before the process has joined."""
        if self._current() is not None or event.written_name:
            return
        name = str(event.name)
        # Imports read many source files, which would fill the list.
        if len(self._reads) < _MAX_READS and not name.endswith((".py", ".pyc")):
            self._reads[name] = None

    def _wrap_run(self, bootstrap: Any) -> None:
        """Learn how a Process's function ends, since multiprocessing only prints its error.

        This is called in the new process, as multiprocessing looks up `_bootstrap`, the method that calls `run`. It
        puts a wrapper on the instance, which removes itself and calls the class's `run`.
        """
        process = getattr(bootstrap, "__self__", None)
        if process is None:  # looked up on the class
            return
        if "run" in vars(process):
            return  # it is wrapped already, or the script has assigned a `run` that the wrapper would delete
        if not env.get(env.INVITATION) or serves_torch(process):
            return  # the process is not going to become a rank

        def run() -> None:
            del process.run
            try:
                process.run()
            except BaseException as error:
                # Hide this wrapper's frame from the traceback.
                error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
                self._end(error)
                raise
            self._end(None)

        process.run = run

    def _end(self, error: BaseException | None) -> None:
        if (membership := self._current()) is not None:
            with self._guard:
                membership.end(error)


_process: Final = _Process()


def watch() -> None:
    """Install the hooks, unless this process has them."""
    if _process.is_hooked:
        return
    _process.is_hooked = True
    _process.install("worker-signals", exits.hook_signals)
    _process.install("worker-exits", exits.hook_multiprocessing)
    _process.install("subprocess-exits", exits.hook_subprocess)
    _process.install("worker-errors", _process.hook_run)
    _process.install("joining", _process.hook_groups)
    # Only after a restart can the process load a checkpoint of an earlier attempt.
    if env.get(env.ATTEMPT) != "1":
        _process.install("early-reads", _process.hook_reads)


def module_of(process: Any) -> str:
    """Return the name of the module whose function a multiprocessing.Process runs."""
    target = getattr(process, "_target", None) or type(process).run
    return str(getattr(target.func if isinstance(target, partial) else target, "__module__", ""))


def is_from_torch_spawn(process: Any) -> bool:
    return module_of(process) == "torch.multiprocessing.spawn"


def serves_torch(process: Any) -> bool:
    """Whether torch has started the process for its own purposes, as for a loader or `async_save`.

    `Process(target=torch.save)` and `mp.spawn` also run a function of torch, but on the script's behalf.
    """
    module = module_of(process)
    return module.startswith("torch.") and module != "torch.serialization" and not is_from_torch_spawn(process)
