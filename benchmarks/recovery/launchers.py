"""The launchers: how each is installed and started, and how its output names a failed rank."""

import os
import platform
import re
import subprocess
import sys
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Final

from tests.support.build_cache import cached

SCRIPTS: Final = Path(__file__).resolve().parent / "scripts"
Command = tuple[dict[str, str], list[str]]
"""Further environment variables, and a command line."""


@dataclass(frozen=True)
class Launcher:
    title: str
    package: str
    """A peer's is pinned. The others are those of this environment."""
    default_limit: str
    dependencies: tuple[str, ...] = ()
    """What a peer needs apart from torch, which all launchers share."""
    ranks: int = 2
    runs_trainer: bool = True

    def version(self) -> str:
        return self.package.partition("==")[2] or version(self.package)


LAUNCHERS: Final = {
    "zrun": Launcher("zrun", "zrun", "None if proved; else from 30 s with `Session`, and from 10 min without"),
    "torchrun": Launcher("torchrun", "torch", "The collective's timeout: 10 min with NCCL"),
    "nvrx": Launcher(
        "NVRx",
        "nvidia-resiliency-ext==0.6.0",
        "The collective's timeout, until its own are set or learned",
        ("defusedxml", "grpcio", "httpx", "nvidia-ml-py", "protobuf"),
    ),
    "dlrover": Launcher(
        "DLRover",
        "dlrover==0.6.1",
        "The collective's timeout; a cluster's master notices a hang in 2 to 10 min",
        ("deprecated", "grpcio", "kubernetes", "nvidia-ml-py", "protobuf", "requests", "tornado"),
    ),
    # A quorum needs more than half of the replicas that send heartbeats, which a sleeping one still does.
    "torchft": Launcher(
        "torchft",
        "torchft==0.2.0",
        "60 s",
        ("opentelemetry-sdk==1.39.*", "opentelemetry-exporter-otlp-proto-http==1.39.*"),
        ranks=3,
        runs_trainer=False,
    ),
}


def install(launcher: Launcher) -> Path | None:
    """Return a folder in ~/.cache for a peer's PYTHONPATH, which the first call fills."""
    name, is_pinned, _ = launcher.package.partition("==")
    if not is_pinned:
        return None

    def fill(folder: Path) -> None:
        print(f"installing {launcher.package} in {folder.parent}", flush=True)
        pip = ["nice", sys.executable, "-m", "pip", "install", "--quiet", "--no-warn-conflicts", f"--target={folder}"]
        # NVRx's wheel asks for glibc 2.39, but its only native module is a GPU profiler, which is not loaded here.
        platforms = [f"--platform=manylinux_{glibc}_{platform.machine()}" for glibc in ("2_17", "2_39")]
        subprocess.run([*pip, "--no-deps", *platforms, launcher.package], check=True)
        subprocess.run([*pip, *launcher.dependencies], check=True)

    return cached(name, [], fill, [sys.version, launcher.package, launcher.dependencies])


def environment(name: str, folder: Path) -> dict[str, str]:
    """Nothing else is inherited, so that no launcher finds a proxy, a cluster or a collector of telemetry."""
    variables = {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "HOME": str(Path.home()),
        "XDG_STATE_HOME": str(folder / "state"),
        "OMP_NUM_THREADS": "1",
        "HF_HUB_OFFLINE": "1",
        "PYTHONUNBUFFERED": "1",  # a report is timed when it arrives
    }
    if packages := install(LAUNCHERS[name]):
        variables["PYTHONPATH"] = str(packages)
    return variables


def script_of(name: str, job: str) -> Path:
    return SCRIPTS / ("trainer.py" if job == "trainer" else f"with_{name}.py")


def commands(name: str, job: str, limit_s: float) -> list[Command]:
    """Return the processes that make up a job. It has a network of its own, in which every port is free."""
    launcher = LAUNCHERS[name]
    script = str(script_of(name, job))
    ranks = f"--nproc-per-node={launcher.ranks}"
    restarts = ["--standalone", "--max-restarts=1000", "--monitor-interval=0.1"]
    # In a store that outlives the attempt, gloo can read the dead ranks' addresses, and the restart then hangs.
    new_store = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}

    if name == "zrun":
        patience = ["--set", f"watchdog.patience={limit_s:g}s"] if job == "loop" else []
        return [({}, ["zrun", *patience, "torchrun", "--standalone", ranks, script])]
    if name == "torchrun":
        return [(new_store, ["torchrun", *restarts, ranks, script])]
    if name == "dlrover":
        return [(new_store, ["python", str(SCRIPTS / "dlrover_run.py"), *restarts, ranks, script])]

    programs = f"{install(launcher)}/bin"
    if name == "torchft":
        address = "127.0.0.1:29510"
        quorum = ["--min_replicas=1", "--quorum_tick_ms=10", "--join_timeout_ms=500", "--heartbeat_timeout_ms=500"]
        lighthouse = ["python", f"{programs}/torchft_lighthouse", f"--bind={address}", *quorum]
        variables = {"TORCHFT_LIGHTHOUSE": f"http://{address}"}
        replica = ["torchrun", *restarts, "--nproc-per-node=1", script]
        replicas = [(variables | {"REPLICA_GROUP_ID": str(rank)}, replica) for rank in range(launcher.ranks)]
        return [({}, lighthouse), *replicas]

    options = [
        f"--ft-rank-heartbeat-timeout={limit_s:g}",
        "--ft-workload-check-interval=0.1",
        "--workers-stop-timeout=0.1",
        "--ft-gpu-memory-reclaim-timeout=0",
        "--ft-max-no-progress-cycles=0",
        "--ft-install-exception-hook=true",
    ]
    return [({"GROUP_RANK": "0"}, ["python", f"{programs}/ft_launcher", *restarts, ranks, *options, script])]


def named_ranks(line: str, ranks_by_pid: dict[int, int]) -> list[int] | None:
    """Return the ranks that a launcher blames in this line of its output, or None if the line reports no fault."""
    if found := re.search(r"^zrun: \S+ (?:RECOVERING|suspected hang): (.*)", line):
        return sorted({int(rank) for rank in re.findall(r"\brank (\d+)", found[1])})
    # torch's elastic agent, on which all peers build
    if found := re.search(r"failed \(exitcode: -?\d+\) local_rank: \d+ \(pid: (\d+)\)", line):
        return [ranks_by_pid[int(found[1])]] if int(found[1]) in ranks_by_pid else []
    return None
