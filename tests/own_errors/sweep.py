"""Plants an exception in each part of a rank in turn, on one of two ranks, and checks how the job ends.

A *part* is the module that installs a feature of the hook table, or else the rest of a package.

A Session calls some parts without a guard, so an error there may end its job. But the first error in such a part hides all
the optional code behind it. So each check inside those parts is also a part of its own, and must end no job.

The ranks are real, and forked from a process that has imported torch and the framework. The sweep takes the part of
the agent: it provides the heartbeats and the snapshots' files, and reads the ranks' events.
"""

import contextlib
import os
import shutil
import socket
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from tests.forking import fork_server
from tests.own_errors.plant import MESSAGE
from torch.distributed import TCPStore

from zrun.core.hooks.table import FEATURES
from zrun.core.host.syscalls import anonymous_file
from zrun.core.ipc.events import RankEventReader
from zrun.core.ipc.heartbeat import create_heartbeat, heartbeat_path
from zrun.core.ipc.settings import RankSettings
from zrun.core.ipc.snapshots import SNAPSHOT_SLOTS, file_name

HERE = Path(__file__).parent
LOOPS = ("loop", "trainer", "lightning", "session")
RANKS = (0, 1)
_LONGEST_S = 60
_DIES_IN = 7
_NO_FEATURES = (
    # These guard, report and describe errors. Nothing can report an error of theirs.
    "zrun.core.",
    "zrun.restart.resume.guards",
    "zrun.watch.rank.optional_parts",
    "zrun.watch.errors.report",
    "zrun.watch.errors.own_errors",
    "zrun.watch.errors.hook_frames",
    "zrun.watch.rank.context",
    "zrun.watch.process.own_modules",
    "zrun.watch.script_hooks",
    "zrun.worker.bootstrap",
    "zrun.worker.command.description",
    "zrun.worker.command.host",
    "zrun.worker.script",
    # The stored formats have no feature of their own. Their readers and writers are swept.
    "zrun.formats.",
    # A rank that steps aside tells the others through these.
    "zrun.watch.rank.attendance",
    "zrun.watch.rank.consensus",
    "zrun.watch.rank.tree",
)

NEEDED_BY_SESSION = {
    "zrun.restart.drill",
    "zrun.restart.models",
    "zrun.restart.saves",
    "zrun.state.audit",
    "zrun.state.checkpointer",
    "zrun.state.components",
    "zrun.state.data",
    "zrun.state.disk",
    "zrun.state.first_node",
    "zrun.state.housekeeping",
    "zrun.state.loaders",
    "zrun.state.newest_state",
    "zrun.state.node",
    "zrun.state.parts",
    "zrun.state.resize",
    "zrun.state.saves",
    "zrun.state.session",
    "zrun.state.snapshot",
    "zrun.state.tensors",
    "zrun.watch.collectives",
    "zrun.watch.errors.phases",
    "zrun.watch.objects",
    "zrun.watch.process",
    "zrun.watch.rank.device_steps",
    "zrun.watch.rank.groups",
    "zrun.watch.rank.loss_watch",
    "zrun.watch.rank.marked_stream",
    "zrun.watch.rank.mesh",
    "zrun.watch.rank.metrics",
    "zrun.watch.rank.parallelism",
    "zrun.watch.rank.rank_values",
    "zrun.watch.rank.reports",
    "zrun.watch.rank.script_handlers",
    "zrun.watch.rank.script_kinds",
    "zrun.watch.rank.set_up_seeds",
    "zrun.watch.rank.step_data",
    "zrun.watch.steps.first_steps",
    "zrun.watch.steps.protection",
    "zrun.watch.steps.read_listener",
    "zrun.watch.steps.reads",
    "zrun.watch.steps.stops",
    "zrun.watch.steps.training",
    "zrun.watch.timing.host_waits",
    "zrun.worker.startup",
}
"""The only parts whose error may end a Session's job, from its set-up on, although no switch turns them off.

Its loop, its data or its saves call them without a guard. Guard a new part instead of adding it here.
"""
SESSION_CHECKS = {
    "zrun.state.session.split_check:check_split": "set-up",
    "zrun.state.session.finite_weights:find_nan_buffers": "set-up",
    "zrun.state.session.resumed_epoch:check_enumerate": "set-up",
    "zrun.state.session.run_state:RunState.report_early_reads": "set-up",
    "zrun.watch.objects.digests:sampled_digest": "set-up",
    "zrun.state.audit.changes:Changes.check": "set-up",
    "zrun.state.audit.inputs:Inputs._observe": "step",
    "zrun.state.audit.measurements:StepMeasurements.step_begun": "step",
    "zrun.state.audit.unregistered:Unregistered.check": "step",
    "zrun.state.audit.variables.audit:VariableAudit.step_computed": "step",
    "zrun.state.session.optimizer_settings:check": "resume",
    "zrun.state.session.resumed_epoch:ResumedCount.check": "resume",
    "zrun.state.session.resumed_epoch:RepeatedPrologue._live_versions": "resume",
    "zrun.state.session.resumed_epoch:RepeatedPrologue._check_weights": "resume",
}
"""Each of these functions, with the moment from which it raises."""


class Point(NamedTuple):
    """The `moment` is `start`, `set-up` or `step`, or else `resume`: the set-up of a second attempt."""

    part: str
    moment: str
    rank: int


@dataclass
class Attempt:
    has_ended: bool
    is_reached: bool
    """The planted module has been called."""
    weights: list[str | None]
    events: list[list[dict]]
    output: str

    def error_of(self, rank):
        return next((event for event in self.events[rank] if event["kind"] == "last-words" and event["final"]), None)

    def has_reported_risk(self):
        return any(event["kind"] == "resume-risk" for events in self.events for event in events)

    def has_warned(self):
        return MESSAGE in self.output or any(MESSAGE in str(event) for events in self.events for event in events)


_MIXED_PACKAGES = ("zrun.integrations.", "zrun.watch.errors.", "zrun.watch.rank.", "zrun.watch.steps.")
"""Each of their modules is a part of its own."""
_INSTALLERS = {f"zrun.{feature.installer.partition(':')[0]}" for feature in FEATURES.values() if feature.installer}


def _part_of(module):
    if module in _INSTALLERS or module.startswith(_MIXED_PACKAGES) or module.count(".") < 3:
        return module
    return ".".join(module.split(".")[:3])


@contextlib.contextmanager
def prepared_process(loop):
    """Yield a fork server for ranks with this loop, and their environment."""
    variables = {name: os.environ[name] for name in ("HOME", "PATH", "PYTHONPATH") if name in os.environ}
    variables |= {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        command = [sys.executable, "-c", "import tests.own_errors.server as s; s.main()", str(theirs.fileno()), loop]
        process = subprocess.Popen(command, env=variables, cwd=HERE.parents[1], pass_fds=[theirs.fileno()])
    try:
        yield fork_server.Server(ours, variables), variables
    finally:
        ours.close()
        process.kill()
        process.wait()


class Job:
    """One job in an empty folder, whose snapshots last from one attempt to the next."""

    def __init__(self, prepared, folder, loop):
        self.server, self.variables = prepared
        self.folder = folder
        self.loop = loop
        self.number = 0
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        self._slots = [anonymous_file(file_name(rank, slot)) for rank in RANKS for slot in SNAPSHOT_SLOTS]

    def close(self):
        for slot in self._slots:
            os.close(slot)

    def attempt(self, plants=("", ""), *, dies_in=0, under_zrun=True, **settings):
        self.number += 1
        node = self.folder / f"node-{self.number}"
        node.mkdir()
        store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        processes = []
        try:
            for rank in RANKS:
                variables = self._torchrun_variables(rank, store.port) | {"PLANT": plants[rank], "DIES_IN": dies_in}
                if under_zrun:
                    variables |= self._prepare_rank(rank, node, settings)
                processes.append(self._start(variables, node))
            has_ended = self._await_end(processes, planted_rank=1 if plants[1] else 0)
        finally:
            for process in processes:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, 9)
                process.wait()

        weights = [self.folder / f"weights-{rank}" for rank in RANKS]
        return Attempt(
            has_ended,
            is_reached=any(self.folder.glob("reached*")),
            weights=[path.read_text() if path.exists() else None for path in weights],
            events=[RankEventReader(node / f"rank-{rank}.notes").read() for rank in RANKS],
            output="".join(path.read_text(errors="replace") for path in sorted(node.glob("*.err"))),
        )

    def _await_end(self, processes, planted_rank):
        """The agent ends the other rank as soon as one has failed."""
        deadline = time.monotonic() + _LONGEST_S
        while time.monotonic() < deadline:
            ended = [rank for rank in RANKS if processes[rank].poll() is not None]
            has_failed = planted_rank in ended and not (self.folder / f"weights-{planted_rank}").exists()
            if has_failed or len(ended) == len(RANKS):
                return True
            time.sleep(0.02)
        return False

    def _torchrun_variables(self, rank, port):
        return {
            "RANK": rank,
            "LOCAL_RANK": rank,
            "GROUP_RANK": 0,
            "WORLD_SIZE": len(RANKS),
            "LOCAL_WORLD_SIZE": len(RANKS),
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": port,
            "TORCHELASTIC_USE_AGENT_STORE": True,
            "TORCHELASTIC_RUN_ID": "toy",
        }

    def _prepare_rank(self, rank, node, settings):
        create_heartbeat(heartbeat_path(node, rank), rank, self.number, time.time())
        attempt_folder = self.folder / "run" / "node-0" / f"attempt-{self.number}"
        attempt_folder.mkdir(parents=True, exist_ok=True)
        schedule = {"save_every_steps": 3, "save_every_explicit": True, "memory_every": "2"}
        return {
            "ZRUN_SHM_DIR": node,
            "ZRUN_SPOOL_DIR": node,
            "ZRUN_MEMORY": f"/proc/{os.getpid()}/fd",
            "ZRUN_RUN_DIR": self.folder / "run",
            "ZRUN_ATTEMPT_DIR": attempt_folder,
            "ZRUN_CHECKPOINT_DIR": self.folder / "run" / "checkpoints",
            "ZRUN_ATTEMPT": self.number,
            "ZRUN_RESTART_CAUSE": "incident 1: crash" if self.number > 1 else "",
            "ZRUN_JOB": "toy-1234",
            "ZRUN_NAME": "toy",
            "ZRUN_SETTINGS": RankSettings(**schedule | settings).to_json(),
        }

    def _start(self, variables, node):
        entry = "import tests.own_errors.plant as p; p.main()"
        command = [sys.executable, "-c", entry, HERE / "train.py", self.loop]
        environment = self.variables | {name: str(value) for name, value in variables.items()}
        with (node / "start.err").open("a") as log:
            options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, "start_new_session": True}
            return fork_server.Popen(command, server=self.server, env=environment, cwd=self.folder, **options)


class Sweep:
    def __init__(self, prepared, folder, loop):
        self._prepared = prepared
        self._folder = folder
        self._loop = loop
        self._modules = {}
        """For each point, the modules of its part that the job calls."""
        self.failures = {}
        """For each point that has ended the job, the switch that its report has named."""
        with self._job() as job:
            reference = job.attempt(under_zrun=loop == "session")
        assert all(reference.weights), reference.output
        self._weights = reference.weights

    def _job(self):
        return contextlib.closing(Job(self._prepared, self._folder / "job", self._loop))

    def points(self, *, resumes=False):
        """Return each part that a rank calls after a moment. Rank 0 gets only those that rank 1 does not call."""
        with self._job() as job:
            if resumes:
                job.attempt(dies_in=_DIES_IN)
            attempt = job.attempt(("record", "record"))
            assert attempt.weights == self._weights, attempt.output
            moments = ["set-up"] if resumes else ["start", "set-up", "step"]
            called = {
                (moment, rank): set((job.folder / f"called-{rank}-{moment}").read_text().split())
                for moment in moments
                for rank in RANKS
            }

        points = []
        for moment in moments:
            modules = [
                module for module in called[moment, 0] | called[moment, 1] if not module.startswith(_NO_FEATURES)
            ]
            # Python takes an AttributeError in the package's `__getattr__` for a name that does not exist.
            for part in sorted(set(map(_part_of, modules)) - {"zrun.worker"}):
                planted = sorted(module for module in modules if _part_of(module) == part)
                point = Point(part, "resume" if resumes else moment, 0 if called[moment, 1].isdisjoint(planted) else 1)
                self._modules[point] = planted
                points.append(point)
        if self._loop == "session":
            points += self.session_checks(resumes=resumes)
        return points

    def session_checks(self, *, resumes):
        points = [
            Point(check, moment, 1) for check, moment in SESSION_CHECKS.items() if (moment == "resume") == resumes
        ]
        self._modules |= {point: [point.part] for point in points}
        return points

    def _run(self, point, **settings):
        plants = ["", ""]
        plants[point.rank] = " ".join(["set-up" if point.moment == "resume" else point.moment, *self._modules[point]])
        with self._job() as job:
            if point.moment == "resume":
                job.attempt(dies_in=_DIES_IN)
            return job.attempt(plants, **settings)

    def check(self, point):
        """Return a description of what went wrong, or ""."""
        attempt = self._run(point)
        problem = self._judge(point, attempt)
        return f"{point}: {problem}\n{attempt.output[-3000:]}" if problem else ""

    def _judge(self, point, attempt):
        if not attempt.has_ended:
            return "the ranks hang"
        if point.part in SESSION_CHECKS and not (attempt.is_reached and all(attempt.weights)):
            return "the check has ended the job" if attempt.is_reached else "the job has not called the check"
        if all(attempt.weights):
            # If zrun cannot look for its own state, Lightning resumes from its checkpoint, which lacks the generators.
            may_differ = self._loop == "lightning" and point.moment == "resume" and attempt.has_reported_risk()
            if attempt.weights != self._weights and not may_differ:
                return "the job has ended with other weights"
            return "zrun has hidden its error" if attempt.is_reached and not attempt.has_warned() else ""

        error = attempt.error_of(point.rank)
        if error is None:
            return "the job has failed, and the rank has reported no error"
        if "own_error" not in error:
            return "the rank could not describe its error"
        has_switch = error["own_error"] is not None and error["own_error"]["switch"] is not None
        is_in_session = self._loop == "session" and point.moment in {"set-up", "step"}
        if is_in_session and not has_switch and point.part not in NEEDED_BY_SESSION:
            return "a Session's job has failed for a part that it does not need"
        # A restore, and a Session's save, fail with an error that explains itself.
        if error["exception"].startswith("zrun.") and (point.moment == "resume" or self._loop == "session"):
            return ""
        if error["own_error"] is None:
            return "the report does not say that the error is zrun's"
        if point.part.replace(".", "/") not in error["traceback"]:
            return "the report lacks zrun's frames"

        switch = self.failures[point] = error["own_error"]["switch"]
        if switch is None or point.moment == "resume":
            return ""
        name, _, value = switch.partition("=")
        settings = {"disable_hooks": [value]} if name == "disable_hooks" else {"memory_every": value}
        return "" if self._run(point, **settings).weights == self._weights else f"the job fails with {switch} too"
