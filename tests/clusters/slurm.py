"""A real Slurm of three nodes on this machine: munge, slurmctld, and one slurmd for each of n1 to n3, as root.

Everything lies in one folder and on free ports, so that it meets no other Slurm. Knows nothing about zrun.
Where the machine allows it, cgroups track a job's processes and limit its memory, as at most sites.
"""

import contextlib
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.clusters.cgroups import Cgroups

NODES = ("n1", "n2", "n3")
MEMORY_MB = 8000
"""The limit of a job without --mem. A node has twice as much."""
CONFINED = f"""
ProctrackType=proctrack/cgroup
TaskPlugin=task/cgroup
SelectTypeParameters=CR_CPU_Memory
DefMemPerNode={MEMORY_MB}
"""
UNCONFINED = """
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectTypeParameters=CR_CPU
"""
CGROUP_CONF = """
CgroupPlugin=cgroup/v1
CgroupMountpoint={mountpoint}
ConstrainRAMSpace=yes
ConstrainSwapSpace=yes
"""

CONF = """
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={port}
AuthType=auth/munge
AuthInfo=socket={home}/munge.socket,cred_expire=5
CredType=cred/munge
SlurmUser=root
SlurmdUser=root
StateSaveLocation={home}/state
SlurmdSpoolDir={home}/spool-%n
SlurmctldPidFile={home}/slurmctld.pid
SlurmdPidFile={home}/slurmd-%n.pid
SlurmctldLogFile={home}/slurmctld.log
SlurmdLogFile={home}/slurmd-%n.log
{tracking}
JobAcctGatherType=jobacct_gather/none
SelectType=select/cons_tres
SlurmdParameters=config_overrides
SlurmdTimeout={dead_after_s}
KillWait={kill_wait_s}
InactiveLimit=0
ReturnToService=2
JobRequeue=1
PriorityType=priority/basic
SchedulerParameters=batch_sched_delay=0,sched_min_interval=0,bf_interval=1
MpiDefault=none
GresTypes=gpu
TaskProlog={home}/task-prolog
PreemptType=preempt/partition_prio
PreemptMode=CANCEL
{nodes}
PartitionName=main Nodes=ALL Default=YES MaxTime=INFINITE State=UP OverTimeLimit=0
PartitionName=urgent Nodes=ALL MaxTime=INFINITE State=UP PriorityTier=2
"""


@dataclass
class Slurm:
    """`start()` first, `stop()` last; `command` runs sbatch, squeue and their like against it."""

    home: Path
    kill_wait_s: int = 60
    dead_after_s: int = 30
    nodes: tuple[str, ...] = NODES
    is_confined: bool = True
    """`start()` clears it if the machine has no cgroups to offer."""
    daemons: dict[str, "subprocess.Popen[bytes]"] = field(default_factory=dict)

    @property
    def env(self) -> dict[str, str]:
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("SLURM", "SBATCH"))}
        return kept | {"SLURM_CONF": str(self.home / "slurm.conf")}

    @property
    def cgroups(self) -> Cgroups:
        return Cgroups(self.home / "cgroups")

    def start(self) -> None:
        self.home.mkdir(parents=True, exist_ok=True)
        self.home.chmod(0o755)  # munged refuses a socket in a folder that others may not enter
        host = socket.gethostname().partition(".")[0]
        ports = free_ports(len(self.nodes) + 1)
        nodes = "\n".join(
            f"NodeName={name} NodeHostname={host} NodeAddr=127.0.0.1 Port={port} "
            f"CPUs=4 RealMemory={2 * MEMORY_MB} Gres=gpu:3"
            for name, port in zip(self.nodes, ports[1:], strict=True)
        )
        self.is_confined = self.is_confined and self.cgroups.create()
        if self.is_confined:
            (self.home / "cgroup.conf").write_text(CGROUP_CONF.format(mountpoint=self.cgroups.mountpoint))
        text = CONF.format(
            tracking=CONFINED if self.is_confined else UNCONFINED,
            host=host,
            home=self.home,
            port=ports[0],
            nodes=nodes,
            kill_wait_s=self.kill_wait_s,
            dead_after_s=self.dead_after_s,
        )
        (self.home / "slurm.conf").write_text(text)
        (self.home / "state").mkdir()
        for index, device in enumerate(("null", "zero", "full")):  # Slurm schedules any device as a GPU
            (self.home / f"gpu{index}").symlink_to(f"/dev/{device}")
        (self.home / "gres.conf").write_text(f"Name=gpu File={self.home}/gpu[0-2]\n")
        (self.home / "task-prolog").write_text('#!/bin/sh\necho "export SCRATCH=/scratch/$SLURMD_NODENAME"\n')
        (self.home / "task-prolog").chmod(0o755)
        key = self.home / "munge.key"
        key.write_bytes(os.urandom(1024))
        key.chmod(0o400)
        self._run(
            "munged",
            "munged",
            "--foreground",
            "--force",
            f"--key-file={key}",
            f"--socket={self.home}/munge.socket",
            f"--pid-file={self.home}/munge.pid",
            f"--log-file={self.home}/munge.log",
            f"--seed-file={self.home}/munge.seed",
        )
        self.until("munge", (self.home / "munge.socket").exists)
        self._run("slurmctld", "slurmctld", "-D", "-i")
        for node in self.nodes:
            self.start_node(node)
        self.until("all nodes idle", lambda: set(self.command("sinfo", "-h", "-o", "%T").split()) == {"idle"})

    def start_node(self, node: str) -> None:
        self._run(node, "slurmd", "-D", "-N", node)

    def lose_node(self, node: str) -> None:
        """As when its power fails: the daemon, and all that it started there, at once."""
        daemon = self.daemons.pop(node)
        parents = {pid: parent_of(pid) for pid in processes()}
        # Other clusters on this machine have nodes of the same name.
        marks = {f"SLURMD_NODENAME={node}".encode(), f"SLURM_CONF={self.env['SLURM_CONF']}".encode()}
        gone = {daemon.pid} | {pid for pid in parents if marks.issubset(environment(pid))}
        gone |= {parents[pid] for pid in gone if "slurmstepd" in name_of(parents.get(pid, 0))}
        while more := {pid for pid, parent in parents.items() if parent in gone} - gone:
            gone |= more  # ranks say nothing of Slurm, but they descend from those who do
        kill_at_once(gone)
        daemon.wait()

    def command(self, *argv: str, text: str | None = None) -> str:
        done = subprocess.run(argv, env=self.env, input=text, capture_output=True, text=True, timeout=300, check=False)
        if done.returncode:
            raise AssertionError(f"{' '.join(argv)}: {done.stderr or done.stdout}")
        return done.stdout.strip()

    def state(self, job: str) -> str:
        """PENDING, RUNNING, COMPLETED …; "" once Slurm has forgotten it."""
        shown = subprocess.run(
            ["scontrol", "-o", "show", "job", job], env=self.env, capture_output=True, text=True, check=False
        )
        return next((word.partition("=")[2] for word in shown.stdout.split() if word.startswith("JobState=")), "")

    def until(self, what: str, check: Callable[[], Any], within_s: float = 600.0) -> Any:
        deadline = time.monotonic() + within_s
        while time.monotonic() < deadline:
            for name, daemon in self.daemons.items():
                assert daemon.poll() is None, f"{name} ended with {daemon.returncode}: see {self.home}"
            with contextlib.suppress(AssertionError):  # slurmctld may not answer yet
                if found := check():
                    return found
            time.sleep(0.1)
        raise AssertionError(f"{what}: not within {within_s:.0f} s; see {self.home}")

    def stop(self) -> None:
        with contextlib.suppress(AssertionError, subprocess.TimeoutExpired):
            self.command("scancel", "--signal=KILL", "--full", "--user=root")
        kill([daemon.pid for daemon in self.daemons.values()])
        kill([pid for pid in processes() if f"SLURM_CONF={self.home}/slurm.conf".encode() in environment(pid)])
        for daemon in self.daemons.values():
            daemon.wait()
        self.cgroups.remove()

    def _run(self, name: str, *argv: str) -> None:
        path = {"PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin"}
        with (self.home / f"{name}.out").open("ab") as out:
            self.daemons[name] = subprocess.Popen(
                argv, env=self.env | path, stdout=out, stderr=out, start_new_session=True
            )


def processes() -> list[int]:
    return [
        int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdigit() and int(entry.name) != os.getpid()
    ]


def environment(pid: int) -> list[bytes]:
    try:
        return Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    except OSError:
        return []


def parent_of(pid: int) -> int:
    try:
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    except OSError:
        return 0


def depth_of(pid: int) -> int:
    return 1 + depth_of(parent_of(pid)) if pid else 0


def name_of(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/comm").read_text()
    except OSError:
        return ""


def kill(pids: Iterable[int], number: int = signal.SIGKILL) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def kill_at_once(pids: set[int]) -> None:
    """Kill the processes so that none reacts to another's end."""
    kill(pids, signal.SIGSTOP)
    # Children die first. A parent's death can orphan their process group, and the kernel then sends them SIGHUP and
    # SIGCONT (see _exit(2)). srun would wake, and kill its tasks on the other nodes.
    kill(sorted(pids, key=depth_of, reverse=True))


def free_ports(count: int) -> list[int]:
    sockets = [socket.socket() for _ in range(count)]
    for one in sockets:
        one.bind(("127.0.0.1", 0))
    ports = [one.getsockname()[1] for one in sockets]
    for one in sockets:
        one.close()
    return ports
