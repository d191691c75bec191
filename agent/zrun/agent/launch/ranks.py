"""Starts a job's ranks on this node, from standbys or with torchrun, and prepares the next standbys.

A *standby* is a process that has done the script's imports in advance. *Activating* it turns it into a rank, which is
much faster than starting torchrun. A *spare* node has no ranks yet, and keeps standbys to replace another node.

The `LaunchConfig` says whether a start may use standbys, and whether it must, which rules torchrun out.
"""

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from zrun.agent.decisions import events as e
from zrun.agent.host.vitals import resident_bytes
from zrun.agent.launch import torchrun
from zrun.agent.launch.command import as_the_command_sees
from zrun.agent.launch.launch_config import LaunchConfig
from zrun.agent.launch.standby_environment import (
    error_file,
    local_environment,
    rank_arguments,
    rank_variables,
    spare_key,
    standby_key,
)
from zrun.agent.shim.client import ShimClient
from zrun.agent.shim.messages import StandbyGone, StandbyMessage
from zrun.agent.shim.standbys import pack_rank_config
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.host.private_files import make_folder
from zrun.core.host.procfs import read_or_empty
from zrun.core.run_dir import ANY_NODE_RANK, LEFT_OUT_MODULES, NO_PRELOAD, WANTED

_TRIES: Final = 8
"""A launch is refused after this many lost standbys or failed activations."""


class RankLauncher:
    """Launches the ranks and tracks the standbys of one job on this node.

    The shim owns the processes. This class sends it requests, and gets the answers in `handle_message`:

    1. `shim.start_standby` starts a process. "standby-started" enters it in `_started`.
    2. "standby-ready" enters it in `_ready` too. At any time, "standby-gone" removes it from both.
    3. `shim.activate` opens the rendezvous store's port, and turns all standbys into ranks or none. This class forgets
       them. The answer is "activated", or "not-activated", for example if the port is taken.

    Steps 1 and 2 normally happen during the previous attempt, and their outcome goes to the state machine. If a launch
    has to wait for them (`_launch_waits`), this class goes on to step 3 itself, and deals with lost standbys.

    `post` takes work on the run directory, and runs it without letting stalled storage block the agent.
    """

    def __init__(
        self,
        job: str,
        node_dir: Path,
        warn: Callable[[str], None] = lambda _: None,
        post: Callable[[Callable[[], object]], object] = lambda work: work(),
    ) -> None:
        self._job = job
        self._node_dir = node_dir
        self._warn = warn
        self._post = post

        self._made_for: tuple[object, ...] | None = None
        """The `standby_key` or `spare_key` of the present standbys. Only a launch with the same key can use them."""
        self._ready: dict[int, int] = {}
        """The pids of the standbys that have finished their imports, by rank."""
        self._started: dict[int, int] = {}
        """The pids of all standbys, ready or not, by rank."""
        self._has_head_start = False
        """Whether the standbys were started during training, and no launch has waited for them yet."""

        self._launch: LaunchConfig | None = None
        self._launch_waits = False
        """Whether the latest launch is waiting for its standbys."""
        self._tries_left = _TRIES

    @property
    def ready_standby_pids(self) -> dict[int, int]:
        """The pids of the ready standbys, by rank."""
        return dict(self._ready)

    @property
    def all_standby_pids(self) -> list[int]:
        """The pids of all standbys, ready or not."""
        return [*(self._started | self._ready).values()]

    def standby_bytes(self) -> list[int]:
        """Return the resident memory of each ready standby."""
        return [resident_bytes(pid) for _, pid in sorted(self._ready.items())]

    # --- starting the ranks

    def start(self, shim: ShimClient, launch: LaunchConfig) -> str:
        """Start the ranks and return a description of the method used. Raises OSError."""
        self._launch = launch
        self._launch_waits = False
        self._tries_left = _TRIES

        if launch.may_use_standbys:
            if self._has_ready_spares(launch):
                self._activate(shim, launch, rank_offset=min(launch.ranks))
                return "standbys"
            if self._has_ready_standbys(launch):
                self._activate(shim, launch)
                return "standbys"
            # Standbys that began their imports during the training are ahead of any new process, so wait for them.
            if self._has_head_start and self._made_for == standby_key(launch):
                self._hurry_standbys(shim)
                return "standbys, once they are ready"

        if launch.must_use_standbys:
            self._replace_standbys(shim, launch)
            return "standbys, once they are ready"
        self._start_torchrun(shim, launch)
        return "torchrun"

    def _has_ready_standbys(self, launch: LaunchConfig) -> bool:
        return self._made_for == standby_key(launch) and self._ready.keys() >= set(launch.ranks)

    def _has_ready_spares(self, launch: LaunchConfig) -> bool:
        """A spare node did not know its node rank, so its standbys count from 0."""
        return self._made_for == spare_key(launch) and self._ready.keys() == set(range(len(launch.ranks)))

    def _activate(self, shim: ShimClient, launch: LaunchConfig, rank_offset: int = 0) -> None:
        """Turn ready standbys into ranks. Standby n becomes rank n + `rank_offset`."""
        self.forget()
        configs: dict[int, str] = {}
        for rank in launch.ranks:
            self._post(partial(make_folder, error_file(launch, rank).parent))
            configs[rank] = pack_rank_config(rank_variables(self._job, launch, rank), rank_arguments(launch, rank))

        host, port = launch.store_address
        shim.activate(configs, host, port, rank_offset)

    def _hurry_standbys(self, shim: ShimClient) -> None:
        self._has_head_start = False
        self._launch_waits = True
        shim.hurry_standbys()

    def _replace_standbys(self, shim: ShimClient, launch: LaunchConfig) -> None:
        """Start new standbys, to be activated as soon as all are ready."""
        self.forget()
        shim.drop_standbys()

        self._launch = launch
        self._launch_waits = True
        self._made_for = standby_key(launch)
        # Preloading would gain no time now, so these standbys start at full speed and leave the imports to the script.
        self._spawn_standbys(shim, launch, launch.ranks, WANTED, NO_PRELOAD)

    def cancel_activation(self) -> None:
        """Cancel a pending activation because the attempt is stopping."""
        self._launch_waits = False

    def _start_torchrun(self, shim: ShimClient, launch: LaunchConfig) -> None:
        self.forget()
        shim.drop_standbys()
        argv = torchrun.command(
            launch.spec,
            launch.plan,
            self._job,
            len(launch.ranks),
            launch.port,
            launch.paths.torchrun_dir,
            shadowed=launch.workdir_shadows_stdlib,
        )
        first_rank_and_count = (min(launch.ranks), len(launch.ranks))
        shim.spawn(
            "torchrun", argv, launch.environment, launch.spec.workdir, launch.paths.torchrun_log, first_rank_and_count
        )

    # --- preparing standbys

    def prepare(self, shim: ShimClient) -> None:
        """Start one standby for each running rank. Each reports when it is ready."""
        launch = self._launch
        if launch is None:
            return

        self._made_for = standby_key(launch)
        self._ready = {}
        self._has_head_start = True
        # A paced standby yields the CPU to the training. WANTED makes it import at full speed.
        flags = () if launch.spec.standby.paced else (WANTED,)
        self._spawn_standbys(shim, launch, launch.ranks, *flags)

    def prepare_spare(self, shim: ShimClient, launch: LaunchConfig) -> None:
        """Start standbys that can take any node rank. `launch.ranks` counts from 0."""
        shim.drop_standbys()
        self._made_for = spare_key(launch)
        self._ready = {}
        self._spawn_standbys(shim, launch, launch.ranks, ANY_NODE_RANK)

    def _spawn_standbys(self, shim: ShimClient, launch: LaunchConfig, ranks: Iterable[int], *flags: str) -> None:
        argv = [torchrun.python_of(launch.spec), "-m", "zrun.worker.standby", str(self._node_dir), *flags]
        is_spare = ANY_NODE_RANK in flags
        for rank in ranks:
            variables = local_environment(launch, rank) if is_spare else rank_variables(self._job, launch, rank)
            if launch.spec.once_per_node:  # libraries read torchrun's variables when they are imported
                variables = as_the_command_sees(variables)
            shim.start_standby(rank, argv, variables, launch.spec.workdir, self._node_dir / "standby.log")

    def forget(self) -> None:
        """Forget all standbys, after they were dropped or their shim died."""
        self._made_for = None
        self._ready = {}
        self._started = {}
        self._has_head_start = False
        self._launch_waits = False

    # --- the shim's answers

    def handle_message(self, shim: ShimClient, message: StandbyMessage) -> e.NodeEvent | None:
        """Handle a shim message about standbys and return the resulting event, if any. Raises OSError, LaunchError."""
        match message["said"]:
            case "standby-started":
                self._started[message["rank"]] = message["pid"]
                return None
            case "standby-ready":
                return self._on_standby_ready(shim, message["rank"], message["pid"])
            case "standby-gone":
                return self._on_standby_gone(shim, message)
            case "activated":
                return self._on_activated()
            case "not-activated":
                return self._on_failed_activation(shim, message["error"])

    def _on_standby_ready(self, shim: ShimClient, rank: int, pid: int) -> e.NodeEvent | None:
        self._ready[rank] = pid
        launch = self._launch
        if launch is None or not self._launch_waits:
            return e.StandbyReady(rank, resident_bytes(pid))

        # A launch is waiting, and goes ahead as soon as the last of its standbys is ready.
        if self._ready.keys() >= set(launch.ranks):
            self._activate(shim, launch)
        return None

    def _on_activated(self) -> e.NodeEvent | None:
        """The store is now listening. If this node hosts it for other nodes, they may now learn its port."""
        launch = self._launch
        if launch is not None and launch.must_use_standbys and launch.advertised_port:
            return launch.make_launched_event()
        return None

    def _on_failed_activation(self, shim: ShimClient, why: str) -> e.NodeEvent | None:
        """Recover from a failed activation with torchrun or new standbys, on a new port unless it is fixed."""
        launch = self._launch
        if launch is None:
            return None

        if launch.plan.node_rank == 0:  # the first node hosts the store, and so chooses its port
            launch = replace(launch, port=torchrun.store_port(launch.spec, self._warn))
        if not launch.must_use_standbys:
            self._start_torchrun(shim, launch)
            return None

        self._tries_left -= 1
        if self._tries_left <= 0:
            return self._refuse(launch, why)
        self._replace_standbys(shim, launch)
        return None

    def _on_standby_gone(self, shim: ShimClient, message: StandbyGone) -> e.NodeEvent | None:
        """Report a lost standby. If a launch is waiting for it, fall back to torchrun or start a replacement."""
        rank = message["rank"]
        faulty_package = message["left_out"]  # the package that the standby could not preload, or ""
        self._ready.pop(rank, None)
        self._started.pop(rank, None)
        if faulty_package:
            self._post(partial(self._exclude_package, faulty_package))

        launch = self._launch
        if launch is None or not self._launch_waits:
            return e.StandbyLost(rank, faulty_package)
        # If no package explains the loss, a replacement might be lost too. So prefer torchrun where it is allowed.
        may_use_torchrun = not launch.must_use_standbys
        if not faulty_package and may_use_torchrun:
            self._start_torchrun(shim, launch)
            return None

        self._tries_left -= 1
        if self._tries_left <= 0:
            return self._refuse(launch, f"rank {rank}: {faulty_package or message['why']}")
        # The replacement preloads nothing, so a faulty package cannot end it too.
        self._spawn_standbys(shim, launch, [rank], WANTED, NO_PRELOAD)
        return None

    def _refuse(self, launch: LaunchConfig, why: str) -> e.LaunchRefused:
        self._launch_waits = False
        message = f"cannot start a standby worker ({why}); see {self._node_dir / 'standby.log'}"
        return e.LaunchRefused(Failure(-1, launch.paths.node, FailureKind.LAUNCH, time.time(), message=message))

    def _exclude_package(self, package: str) -> None:
        """Add the package to this node's list of what standbys must not preload."""
        path = self._node_dir / LEFT_OUT_MODULES
        with suppress(OSError):  # full disk: the next standby detects the package again
            path.write_text("\n".join(sorted({*read_or_empty(path).split(), package})))
