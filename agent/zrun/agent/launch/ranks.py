"""Starts a job's ranks on this node, from compatible standbys or with torchrun, and prepares standbys.

If the plan is a warm start, no node uses torchrun, so a node without compatible standbys creates them first. A rank
gets the same environment however it is started. Standbys that are still importing are told to hurry, and awaited.

On several nodes, all use standbys or none does, because torchrun's agents would wait for the others forever.
"""

import json
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from string import Template
from typing import Final

from zrun.agent.decisions import events as e
from zrun.agent.host.networks import GLOO, NCCL
from zrun.agent.host.vitals import resident_bytes
from zrun.agent.launch import torchrun
from zrun.agent.launch.command import as_the_command_sees
from zrun.agent.launch.torchrun import AttemptPaths
from zrun.agent.shim.client import ShimClient
from zrun.agent.shim.messages import StandbyGone, StandbyMessage
from zrun.agent.shim.standbys import pack_rank_config
from zrun.core import env
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.host.private_files import make_folder
from zrun.core.host.procfs import read_or_empty
from zrun.core.run_dir import ANY_NODE_RANK, LEFT_OUT_MODULES, WANTED
from zrun.spec.job import JobSpec
from zrun.wire.order import LaunchPlan

_ATTEMPT_VARIABLES: Final = frozenset(
    {
        env.ATTEMPT,
        env.RESTART_CAUSE,
        env.SHM_DIR,
        env.ATTEMPT_DIR,
        env.SPOOL_DIR,
        env.MARK,
        env.SETTINGS,
        env.VARIABLES,
        env.PEERS,
        env.COMMAND,
        *env.FLIGHT_DUMP_FILES,
    }
)
"""Variables that a standby receives on activation. A change to any other could have affected its imports."""

_PLACEMENT_VARIABLES: Final = frozenset({GLOO, NCCL})
"""Additional variables that a spare node's standbys receive on activation; they are read only when ranks connect."""

_TRIES: Final = 8
"""Standby failures allowed while an attempt waits. Each may exclude one more package from preloading."""


@dataclass(frozen=True, slots=True)
class LaunchConfig:
    """Everything needed to start one attempt's ranks on this node. `port` is the rendezvous store's."""

    spec: JobSpec
    plan: LaunchPlan
    paths: AttemptPaths
    environment: dict[str, str]
    ranks: list[int]
    port: int
    shadowed: bool = False
    """Whether the working directory has a file named like a standard module."""

    @property
    def warm(self) -> bool:
        """Whether all nodes start from standbys. After an OOM none does, so the job runs as it would under torchrun.

        torchrun takes seconds to start. A command that runs once per node needs nothing of it, and a launch on one node
        makes up for the time of its take-over by doing without it.
        """
        spec = self.spec
        is_taken_over = spec.torchrun is not None and spec.torchrun.taken_over
        skips_torchrun = self.plan.warm or (is_taken_over and spec.nodes_max == 1 and spec.wants_standbys)
        return spec.once_per_node or (skips_torchrun and not self.plan.after_oom)

    @property
    def advertised_port(self) -> int:
        """The store's port if this node hosts it for other nodes, otherwise 0."""
        return self.port if self.plan.nnodes > 1 and self.plan.node_rank == 0 else 0

    def launched(self) -> e.Launched:
        return e.Launched(self.ranks, self.advertised_port)


class RankLauncher:
    """Launches the ranks and tracks the standbys of one job on this node. `post` runs calls on the run directory."""

    def __init__(
        self,
        job: str,
        node_dir: Path,
        warn: Callable[[str], None] = lambda _: None,
        post: Callable[[Callable[[], object]], object] = lambda work: work(),
    ) -> None:
        self._job, self._node_dir, self._warn, self._post = job, node_dir, warn, post
        self._made_for: tuple[object, ...] | None = None
        self._ready: dict[int, int] = {}
        self._importing: dict[int, int] = {}
        self._paced = False
        """Whether the standbys were started during training, and no launch has waited for them yet."""
        self._newest: LaunchConfig | None = None
        self._awaited = False
        """Whether the latest launch is waiting for its standbys."""
        self._tries = _TRIES

    @property
    def standbys(self) -> dict[int, int]:
        """The pids of the ready standbys, by rank."""
        return dict(self._ready)

    @property
    def pids(self) -> list[int]:
        """Those of all standbys, ready or not."""
        return [*(self._importing | self._ready).values()]

    def standby_bytes(self) -> list[int]:
        """Return the resident memory of each ready standby."""
        return [resident_bytes(pid) for _, pid in sorted(self._ready.items())]

    def start(self, shim: ShimClient, start: LaunchConfig) -> str:
        """Start the ranks and return a description of the method used. Raises OSError."""
        self._newest, self._awaited, self._tries = start, False, _TRIES
        alone = start.plan.nnodes == 1 and not start.plan.after_oom
        fit = self._made_for == _standby_key(start) and self._ready.keys() >= {*start.ranks}
        spare = self._made_for == _spare_key(start) and self._ready.keys() == {*range(len(start.ranks))}
        if (fit or spare) and (alone or start.warm):
            self._activate(shim, start, first=min(start.ranks) if spare else 0)
            return "standbys"
        if self._paced and self._made_for == _standby_key(start) and (alone or start.warm):
            self._paced, self._awaited = False, True
            shim.hurry_standbys()
            return "standbys, once they are ready"
        if start.warm:
            self._make_now(shim, start)
            return "standbys, once they are ready"
        self._torchrun(shim, start)
        return "torchrun"

    def _activate(self, shim: ShimClient, start: LaunchConfig, first: int = 0) -> None:
        """Turn ready standbys into ranks. `first` is the rank offset for those prepared on a spare node."""
        self.forget()
        given: dict[int, str] = {}
        for rank in start.ranks:
            self._post(partial(make_folder, _error_file(start, rank).parent))
            argv = start.spec.worker_arguments
            if not start.spec.once_per_node:
                argv = [Template(word).safe_substitute(local_rank=rank - min(start.ranks)) for word in argv]
            given[rank] = pack_rank_config(self.rank_environment(start, rank), argv)  # as torchrun would
        if start.spec.once_per_node:
            shim.activate(given, "", 0, first)  # no store, so the port is free for the command's launches
        elif start.plan.nnodes == 1 and start.spec.torchrun is None:
            shim.activate(given, start.plan.master_addr, start.port, first)
        else:
            shim.activate(given, "", start.port if start.plan.node_rank == 0 else 0, first)

    def _make_now(self, shim: ShimClient, start: LaunchConfig) -> None:
        """Start new standbys, to be activated as soon as all are ready."""
        self.forget()
        shim.drop_standbys()
        self._newest, self._awaited, self._made_for = start, True, _standby_key(start)
        self._make(shim, start, start.ranks, WANTED)

    def cancel_activation(self) -> None:
        """Cancel a pending activation because the attempt is stopping."""
        self._awaited = False

    def _torchrun(self, shim: ShimClient, start: LaunchConfig) -> None:
        self.forget()
        shim.drop_standbys()
        argv = torchrun.command(
            start.spec,
            start.plan,
            self._job,
            len(start.ranks),
            start.port,
            start.paths.torchrun_dir,
            shadowed=start.shadowed,
        )
        span = (min(start.ranks), len(start.ranks))
        shim.spawn("torchrun", argv, start.environment, start.spec.workdir, start.paths.torchrun_log, span)

    def prepare(self, shim: ShimClient) -> None:
        """Start one standby for each running rank. Each reports when it is ready."""
        if self._newest is not None:
            self._made_for, self._ready, self._paced = _standby_key(self._newest), {}, True
            self._make(shim, self._newest, self._newest.ranks, *(() if self._newest.spec.standby.paced else (WANTED,)))

    def prepare_spare(self, shim: ShimClient, start: LaunchConfig) -> None:
        """Start standbys that can take any node rank. `start.ranks` counts from 0."""
        shim.drop_standbys()
        self._made_for, self._ready = _spare_key(start), {}
        self._make(shim, start, start.ranks, ANY_NODE_RANK)

    def _make(self, shim: ShimClient, start: LaunchConfig, ranks: Iterable[int], *more: str) -> None:
        python = torchrun.python_of(start.spec)
        argv = [python, "-m", "zrun.worker.standby", str(self._node_dir), *more]
        for rank in ranks:
            given = _local_environment(start, rank) if ANY_NODE_RANK in more else self.rank_environment(start, rank)
            if start.spec.once_per_node:  # libraries read torchrun's variables when they are imported
                given = as_the_command_sees(given)
            shim.standby(rank, argv, given, start.spec.workdir, self._node_dir / "standby.log")

    def build_recorder(self, shim: ShimClient) -> None:
        """Compile the native library in the background, for the torch version of the running ranks."""
        if (newest := self._newest) is not None:
            argv = ["nice", "-n", "19", torchrun.python_of(newest.spec), "-m", "zrun.watch.native.extension"]
            log = self._node_dir / "recorder.log"
            shim.spawn_background("recorder", argv, newest.environment, newest.spec.workdir, log)

    def forget(self) -> None:
        """Forget all standbys, after they were dropped or their shim died."""
        self._ready, self._importing, self._made_for = {}, {}, None
        self._awaited = self._paced = False

    def handle_message(self, shim: ShimClient, line: StandbyMessage) -> e.NodeEvent | None:
        """Handle a shim message about standbys and return the resulting event, if any. Raises OSError, LaunchError."""
        newest = self._newest
        match line["said"]:
            case "activated":  # the store is now listening, so other nodes can connect
                return newest.launched() if newest is not None and newest.warm and newest.advertised_port else None
            case "not-activated":
                return self._not_activated(shim, newest, line["error"]) if newest is not None else None
            case "standby-started":
                self._importing[line["rank"]] = line["pid"]
                return None
            case "standby-ready":
                self._ready[line["rank"]] = line["pid"]
                if not self._awaited or newest is None:
                    return e.StandbyReady(line["rank"], resident_bytes(line["pid"]))
                if self._ready.keys() >= {*newest.ranks}:
                    self._activate(shim, newest)
                return None
            case "standby-gone":
                return self._on_standby_gone(shim, newest, line)

    def _not_activated(self, shim: ShimClient, start: LaunchConfig, why: str) -> e.NodeEvent | None:
        """Recover from a failed activation with torchrun or new standbys, on a new port unless it is fixed."""
        if start.plan.node_rank == 0:
            start = replace(start, port=torchrun.store_port(start.spec, self._warn))
        if not start.warm:
            self._torchrun(shim, start)
            return None
        self._tries -= 1
        if self._tries <= 0:
            return self._refused(start, why)
        self._make_now(shim, start)
        return None

    def _on_standby_gone(self, shim: ShimClient, newest: LaunchConfig | None, line: StandbyGone) -> e.NodeEvent | None:
        rank, left_out = line["rank"], line["left_out"]
        self._ready.pop(rank, None)
        self._importing.pop(rank, None)
        if left_out:
            self._post(partial(self._exclude_package, left_out))
        if not self._awaited or newest is None:
            return e.StandbyLost(rank, left_out)
        if not newest.warm:
            self._torchrun(shim, newest)
            return None
        self._tries -= 1
        if self._tries <= 0:
            return self._refused(newest, f"rank {rank}: {left_out or line['why']}")
        self._make(shim, newest, [rank], WANTED)
        return None

    def _refused(self, start: LaunchConfig, why: str) -> e.LaunchRefused:
        self._awaited = False
        message = f"cannot start a standby worker ({why}); see {self._node_dir / 'standby.log'}"
        return e.LaunchRefused(Failure(-1, start.paths.node, FailureKind.LAUNCH, time.time(), message=message))

    def _exclude_package(self, package: str) -> None:
        path = self._node_dir / LEFT_OUT_MODULES
        with suppress(OSError):  # full disk: the next standby detects the package again
            path.write_text("\n".join(sorted({*read_or_empty(path).split(), package})))

    def rank_environment(self, start: LaunchConfig, rank: int) -> dict[str, str]:
        """Return the environment that torchrun would give this rank."""
        plan, world = start.plan, str(start.plan.world_size(len(start.ranks)))
        variables = _local_environment(start, rank) | {
            "RANK": str(rank),
            "ROLE_RANK": str(rank),
            "GROUP_RANK": str(plan.node_rank),
            "ROLE_NAME": "default",
            "WORLD_SIZE": world,
            "ROLE_WORLD_SIZE": world,
            "GROUP_WORLD_SIZE": str(plan.nnodes),
            "MASTER_ADDR": plan.master_addr,
            "MASTER_PORT": str(start.port),
            "TORCHELASTIC_RESTART_COUNT": "0",
            "TORCHELASTIC_MAX_RESTARTS": "0",
            "TORCHELASTIC_RUN_ID": f"{self._job}-{plan.attempt}",
            "TORCHELASTIC_USE_AGENT_STORE": str(not start.spec.once_per_node),
            "TORCHELASTIC_ERROR_FILE": str(_error_file(start, rank)),
            "TORCHELASTIC_SIGNALS_TO_HANDLE": "SIGTERM,SIGINT,SIGHUP,SIGQUIT",
        }
        return {name: value for name, value in (variables | _late_variables(start)).items() if value is not None}


def _late_variables(start: LaunchConfig) -> dict[str, str | None]:
    """Return the changes that the bootstrap makes. A standby needs them earlier, because its modules may read them."""
    late: dict[str, str | None] = json.loads(start.environment.get(env.VARIABLES, "{}"))
    return late


def _local_environment(start: LaunchConfig, rank: int) -> dict[str, str]:
    """Return the part of a rank's environment that does not depend on the node rank."""
    has_one_thread = len(start.ranks) > 1 and "OMP_NUM_THREADS" not in _late_variables(start)
    given = {"OMP_NUM_THREADS": "1"} | start.environment if has_one_thread else start.environment
    return given | {"LOCAL_RANK": str(rank - min(start.ranks)), "LOCAL_WORLD_SIZE": str(len(start.ranks))}


def _standby_key(start: LaunchConfig) -> tuple[object, ...]:
    """Return what must match for standbys prepared during one attempt to be used in another."""
    world = start.plan.world_size(len(start.ranks))
    return tuple(start.ranks), start.plan.nnodes, world, *_environment_key(start, _ATTEMPT_VARIABLES)


def _spare_key(start: LaunchConfig) -> tuple[object, ...]:
    """Return what must match for a spare node's standbys to be used."""
    return len(start.ranks), *_environment_key(start, _ATTEMPT_VARIABLES | _PLACEMENT_VARIABLES)


def _environment_key(start: LaunchConfig, ignored: frozenset[str]) -> tuple[object, ...]:
    variables = {name: value for name, value in start.environment.items() if name not in ignored}
    return torchrun.python_of(start.spec), start.spec.workdir, tuple(sorted(variables.items()))


def _error_file(start: LaunchConfig, rank: int) -> Path:
    return start.paths.torchrun_dir / "torchrun" / "standby" / str(rank) / "error.json"
