"""Lets Lightning's and Fabric's launcher add its ranks to the job whose only rank is the script.

That process stays rank 0, so nothing runs twice. Lightning decides the command, directory and environment of the
others as it always does. zrun only puts `-m zrun.worker` in front of their script, and announces them.
Every attempt begins with one rank, and grows again when the script gets here.
"""

import atexit
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

from zrun.core import env
from zrun.core.command import injection
from zrun.core.hooks.patches import Patches
from zrun.core.host import procfs
from zrun.watch.process import script_children
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.sigterm import EndedByAgent
from zrun.watch.steps.framework import framework_steps_of
from zrun.worker import reexec
from zrun.worker.spawned import admission

_COMMAND_VARIABLES: Final = (env.COMMAND, env.COMMAND_DIR, env.INVITATION)
"""The variables that the added ranks must not inherit, because only rank 0 is the user's command."""
_EXIT_WAIT_S: Final = 5.0
_POLL_S: Final = 0.02


class OwnRanks:
    """Starts and remembers the ranks that Lightning adds. Create it before the script is loaded."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._zrun_path = reexec.home_on_path()
        self._pids: list[int] = []
        self.exits_with_status = False
        """The script is exiting on purpose with a status other than 0. Host (command/host.py) sets this."""
        atexit.register(self._await_others)  # after the script's own handlers

    @property
    def were_added(self) -> bool:
        return bool(self._pids)

    def find_obstacle(self) -> str:
        """Return why this process cannot go on as rank 0 of several, or ""."""
        rank = self._rank
        if rank.heartbeat is None:  # only the script's own process has one
            return "it is a child of the script"
        if framework_steps_of(rank).has_begun or (rank.settings.capture_loop and rank.heartbeat.completed_step()):
            return "it has already trained on one device"  # zrun's states of this job are those of a single rank
        return ""

    def start(self, hooks: Patches, start_processes: "partial[None]") -> None:
        """Have the launcher start its processes as ranks. `hooks` are those of its module.

        `start_processes` is the launcher's method, with the launcher as its argument.
        """
        (launcher,) = start_processes.args
        # During this one call, `subprocess.Popen` in Lightning's module is `_start_rank`.
        popen_patch = Patches(hooks.feature, hooks.module)
        popen_patch.replace("subprocess", lambda _: SimpleNamespace(Popen=self._start_rank))
        try:
            start_processes()
        finally:
            popen_patch.remove()

        launcher.procs.clear()  # zrun watches the ranks, and a captured loop could not save these objects
        script_children.added_ranks.update(self._pids)
        env.drop(env.INVITATION)  # no further child of the script may become a rank
        self._rank.world_size = len(self._pids) + 1
        for number, pid in enumerate(self._pids, 1):
            admission.register_with_agent(self._rank, pid, number, self._rank.world_size, rendezvous=None)

    def _await_others(self) -> None:
        """Give the other ranks a moment to finish their files, because an exit with a status ends them."""
        deadline = time.monotonic() + _EXIT_WAIT_S
        with suppress(EndedByAgent, KeyboardInterrupt):
            while self.exits_with_status and time.monotonic() < deadline and self._others_live():
                time.sleep(_POLL_S)

    def _others_live(self) -> bool:
        return any(stat is not None and stat.alive for stat in map(procfs.read_stat, self._pids))

    def _start_rank(self, command: Sequence[str], /, **options: Any) -> "subprocess.Popen[bytes]":
        """Stand in for the launcher's Popen."""
        # The new rank loads zrun through its command, so remove the variables that would inject zrun's hooks.
        launcher_env = injection.without_injected_paths(options.pop("env"))
        variables = {name: value for name, value in launcher_env.items() if name not in _COMMAND_VARIABLES}
        variables[env.ADDED_RANK] = str(len(self._pids) + 1)
        process = subprocess.Popen(
            [command[0], "-m", "zrun.worker", *command[1:]],
            env=reexec.add_zrun_to_path(variables, self._zrun_path),
            start_new_session=True,
            **options,
        )
        process.returncode = 0  # subprocess must not reap it, because the shim reads the status from its zombie
        self._pids.append(process.pid)
        return process
