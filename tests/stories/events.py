"""What can happen to a job in a story. Each event waits until the job trains, acts, and notes the truth in `run.faults`.

`position` is the number of steps since the script's last save, so that a fault falls on the same place in an epoch on
a fast machine and on a slow one.
"""

import contextlib
import hashlib
import json
import os
import re
import signal
import time
from dataclasses import dataclass
from pathlib import Path

from tests.stories.run import LAST_STEP, PACE_S, RANKS, Failure, Fault, own_checkpoints
from tests.support.outages import running_server
from tests.support.scheduler_signals import signal_all

from zrun.core.ipc.snapshots import list_snapshot_files, read_sealed
from zrun.formats.checkpoint.verify import verify


class Event:
    settings = ()
    """The waiting times that this event shortens. A story changes no other setting."""

    loses_snapshots = False
    null_gpu_settings = ()

    def happen(self, run):
        raise NotImplementedError


def _suffer(run, kind, rank, position):
    """Have the script inject a fault, and wait until it has."""

    def suffered():
        lines = ((attempt, line) for (attempt, _), record in run.records.items() for line in record.lines)
        ended = {fault.attempt for fault in run.faults}
        return [Fault(at, kind, rank, line["step"]) for at, line in lines if "fault" in line and at not in ended]

    run.tell(".fault", {"kind": kind, "rank": rank, "position": position})
    run.faults += run.until(f"the {kind} of rank {rank}", suffered)


def _send(pids, number):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


@dataclass
class Kill(Event):
    """A rank gets SIGKILL between reading its batch and the forward pass."""

    rank: int = 1
    position: int = 7
    kind = "kill"

    def happen(self, run):
        run.until_position(1)
        _suffer(run, self.kind, self.rank, self.position)


@dataclass
class Raise(Kill):
    kind = "raise"


@dataclass
class Hang(Kill):
    """A rank sleeps in the script's own code, while its peer waits in a collective."""

    rank: int = 0
    kind = "hang"
    settings = ("watchdog.patience=8s",)


@dataclass
class Bug(Event):
    """The script raises at the same place in every attempt, until the job fails. The user fixes that, and resumes."""

    after_training: bool = False
    rank: int = 0

    def happen(self, run):
        attempt = run.until_training()
        done = run.records[attempt, 0].values("completed")[-1]
        step = None if self.after_training else (done + 60) // 100 * 100 + 50  # the script does not save there
        assert step is None or step > done + 10
        run.tell(".bug", {"rank": self.rank, "step": step})
        run.tell(".pace", 0)
        last = _find_failed(run, least_step=LAST_STEP if step is None else step - 1)
        # A Session gets a third attempt, without the batch of that step.
        met = [number for (number, _), record in run.records.items() if "bug" in record.values("fault")]
        assert met == list(range(attempt, last + 1))
        assert len(met) in (2, 3)
        run.faults += [Fault(number, "bug", self.rank, step) for number in met]
        run.unwatched |= {*met[1:], last + 1} if self.after_training else set(met[1:])
        script = run.job.folder / "train.py"
        script.write_text(f"# The fix moves every line.\n{script.read_text()}")
        (run.job.folder / ".bug").unlink()
        run.launch(resume=True)


@dataclass
class Outage(Event):
    """A server that a rank reads from answers 503 for three attempts, which is one more than a bug would get."""

    rank: int = 1
    position: int = 7

    def happen(self, run):
        def suffered():
            lines = ((attempt, line) for (attempt, _), record in run.records.items() for line in record.lines)
            found = [(at, line["step"]) for at, line in lines if line.get("fault") == "outage" and at >= first]
            return [Fault(at, "outage", self.rank, step) for at, step in sorted(found)]

        first = run.until_position(self.position)
        with running_server() as server:
            server.fault = 503
            run.tell(".server", {"rank": self.rank, "url": server.url})
            for count in (1, 2, 3):
                run.until(f"failure {count} of the outage", lambda count=count: len(suffered()) >= count)
            server.fault = None
            run.until("a step after the outage", lambda: run.records[max(run.records)].values("completed"))
            run.faults += suffered()
            (run.job.folder / ".server").unlink()
            run.until_training()  # by then, no rank is still reading
        assert "waiting for the server" in run.console


@dataclass
class WithoutRestarts(Event):
    """A fault of a rank fails the job at once, and the user resumes it."""

    fault: Kill
    settings = ("restart.max_restarts=0",)

    def happen(self, run):
        def newest_snapshot():
            return [one["step"] for one in run.job.status().get("checkpoints", []) if one["tier"] == "memory"]

        run.until_position(1)
        (seen,) = run.until("a snapshot", newest_snapshot)
        self.fault.happen(run)
        assert _find_failed(run, least_step=seen) == run.faults[-1].attempt
        run.launch(resume=True)


def _find_failed(run, least_step):
    """Wait for the job to fail, note what is on disk, and run the verdict's command for the weights.

    Returns the attempt.
    """
    import torch

    assert run.wait_for_exit() == {100}
    assert (run.job.verdict["state"], run.job.processes()) == ("FAILED", [])
    attempt = run.job.verdict["attempt"]
    output = run.job.output(len(run.job.launches) - run.nodes + 1)
    exported = None
    if command := re.search(r"^  weights   zrun (.*)", output, re.MULTILINE):
        done = run.job.zrun(*command[1].split())
        assert done.returncode == 0, done.stderr
        exported = _digests(torch.load(run.job.folder / done.stdout.split()[0]))
    committed = run.job.run_dir.glob("checkpoints/step-??????")
    intact = {int(one.name[5:]) for one in committed if not verify(one).problems}
    run.failures.append(Failure(attempt, least_step, intact, set(own_checkpoints(run.job.folder)), output, exported))
    return attempt


def _digests(state):
    """What `witness.finishes` would record for a model with this state dict."""
    parts = {"weights": [], "buffers": []}
    for name, tensor in sorted(state.items()):
        parts["weights" if name.endswith(("weight", "bias")) else "buffers"].append(tensor.tolist())
    return {part: hashlib.sha256(repr(values).encode()).hexdigest() for part, values in parts.items()}


@dataclass
class KillEarly(Event):
    """A rank gets SIGKILL before the script's first save."""

    def happen(self, run):
        run.tell(".pace", 8 * PACE_S)
        run.until_training()
        _suffer(run, "kill", 1, 17)
        run.tell(".pace", PACE_S)
        assert run.faults[-1].step == 17


@dataclass
class KillDuringRecovery(Event):
    """Follows a fault of a rank: a rank of the next attempt is killed before it has restored anything."""

    rank: int = 0

    def happen(self, run):
        _suffer(run, "kill", self.rank, None)


@dataclass
class StandbysReady(Event):
    """Precedes a fault of a rank."""

    settings = ("standby.paced=false",)  # beside other tests no CPU is idle, and paced standbys would take minutes

    def happen(self, run):
        def ready():
            return sum(len(node["standbys"]) for node in run.job.status().get("nodes", [])) == len(RANKS)

        run.from_standbys.append(run.until_training() + 1)
        run.tell(".pace", 8 * PACE_S)
        run.until("ready standbys", ready)
        run.tell(".pace", PACE_S)


@dataclass
class Preempt(Event):
    """Every process gets SIGTERM, as under Slurm. Then each node's command is typed again."""

    position: int = 3

    def happen(self, run):
        run.faults.append(Fault(run.until_position(self.position), "preempt"))
        signal_all(run.job)
        assert run.wait_for_exit() == {105}
        assert run.job.processes() == []
        run.stops[run.faults[-1].attempt] = run.job.verdict["reason"], set(own_checkpoints(run.job.folder))
        run.launch()


@dataclass
class Save(Event):
    """The user runs `zrun save`, and then finds that step among the script's own checkpoints."""

    def happen(self, run):
        def is_there():
            with contextlib.suppress(FileNotFoundError):  # an older one is being deleted
                return step in own_checkpoints(run.job.folder)

        run.until_position(1)
        run.tell(".pace", 8 * PACE_S)
        step = json.loads(run.job.zrun("save", "--json").stdout)["step"]
        run.requested.append(step)
        run.until(f"the script's checkpoint of step {step}", is_there)
        run.tell(".pace", PACE_S)


@dataclass
class Snapshots(Event):
    """Snapshots are frequent. With `overlap`, each rank must have verified some that overlapped with a step."""

    overlap: bool
    null_gpu_settings = (("NULL_GPU_LINK_MB_S", "1"), ("NULL_GPU_ONE_ENGINE", "1"), ("NULL_GPU_UNPIN_WAITS", "1"))

    @property
    def settings(self):
        return ("checkpoint.memory_every=3 steps", f"checkpoint.memory_overlap={str(self.overlap).lower()}")

    def happen(self, run):
        attempt = run.until_position(1)
        run.tell(".count-overlaps", value=True)
        for rank in RANKS:
            counts = run.until("a count", lambda rank=rank: run.records[attempt, rank].values("overlapped"))
            assert (counts[-1] > 1) == self.overlap
        (run.job.folder / ".count-overlaps").unlink()


@dataclass
class LoseEverything(Event):
    """Every process dies at once, as at a reboot, and the command is typed again."""

    position: int = 5
    loses_snapshots = True

    def happen(self, run):
        def gone():
            _send(run.job.processes(), signal.SIGSTOP)
            _send(run.job.processes(), signal.SIGKILL)
            return not run.job.processes()

        run.faults.append(Fault(run.until_position(self.position), "loss"))
        run.job.until("the end of every process", gone)
        run.wait_for_exit()
        run.launch()


@dataclass
class LoseNode(Event):
    """Every process of one node dies at once, and its command is typed again. The first node has the coordinator.

    That happens once the other node mirrors a snapshot that is as new as the script's checkpoints.
    """

    node: int
    position: int = 3

    def happen(self, run):
        def is_there(pid):
            with contextlib.suppress(OSError):
                return f"STORY_NODE={self.node}".encode() in Path(f"/proc/{pid}/environ").read_bytes()

        def gone():
            pids = [*filter(is_there, run.job.processes())]
            _send(pids, signal.SIGSTOP)
            _send(pids, signal.SIGKILL)
            return not pids

        def mirrored():
            held = (list_snapshot_files(f"/proc/{pid}/fd") for pid in run.job.processes() if not is_there(pid))
            slots = filter(None, (read_sealed(path) for files in held for path in files.get(self.node, {}).values()))
            steps = [slot.header["step"] for slot in slots if slot.header["attempt"] == attempt]
            with contextlib.suppress(FileNotFoundError):  # an older one is being deleted
                return steps and max(steps) >= max(own_checkpoints(run.job.folder), default=0)

        attempt = run.until_position(self.position)
        run.tell(".pace", 8 * PACE_S)  # so that the next save is far off
        run.until("a mirror", mirrored)
        run.faults.append(Fault(attempt, "node", node=self.node))
        run.job.until("the end of the node's processes", gone)
        run.commands[self.node].wait()
        run.launch(self.node)


@dataclass
class LookFromSecondNode(Event):
    """The user runs `zrun status` and `zrun logs` there, in a shell that has no token."""

    def happen(self, run):
        attempt, there = run.until_training(), run.on(1)
        there.env.pop("ZRUN_TOKEN", None)
        status = json.loads(there.zrun("status", "--json").stdout)
        assert (status["state"], status["live"], status["attempt"]) == ("RUNNING", True, attempt)
        assert "[rank 1] trained step" in there.zrun("logs").stdout


@dataclass
class KillFromOutside(Event):
    """A rank gets SIGKILL wherever it is: in a collective, an update, a snapshot or a save."""

    rank: int
    after_s: float

    def happen(self, run):
        attempt = run.until_training()
        run.tell(".pace", PACE_S / 5)  # so that the moment often falls outside the sleep
        time.sleep(self.after_s)
        _send([one["pid"] for one in run.watched[attempt] if one["rank"] == self.rank], signal.SIGKILL)
        run.tell(".pace", PACE_S)
        run.faults.append(Fault(attempt, "kill", self.rank))


@dataclass
class KillOwn(Event):
    """One of zrun's processes gets SIGKILL, or two at once. Training outlives the supervisor and the coordinator."""

    process: str
    position: int = 9
    together_with: str = ""

    @property
    def loses_snapshots(self):
        return bool({self.process, self.together_with} & {"agent", "keeper"})

    def happen(self, run):
        attempt = run.until_position(self.position)
        names = [name for name in (self.process, self.together_with) if name]
        _send([run.job.pid_of(name) for name in names], signal.SIGKILL)
        if {"agent"} < {*names} - {"supervisor"}:  # nothing is left that knows the ranks' last step
            run.faults.append(Fault(attempt, "unwatched"))
        elif self.loses_snapshots:
            run.faults.append(Fault(attempt, "agent" if "agent" in names else "keeper"))
