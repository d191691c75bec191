"""One story in progress: the commands that a user typed, what was done to the job, and what its script recorded."""

import json
import os
import shutil
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

from tests.e2e.conftest import Job
from tests.support.servers import free_ports

SCRIPTS = Path(__file__).with_name("scripts")
BIN = Path(sys.executable).parent
RANKS = (0, 1)
LAST_STEP = 320
"""witness.STEPS. An event takes about 20 steps."""
PACE_S = 0.1
WITHIN_S = 120.0
OWN_FOLDERS = ("runs", "output", "lightning_logs", "state")
"""What a node without a shared file system has for itself. The files that steer and record the script stay shared."""


def prepare(folder, script, nodes=1):
    """Put a script into `folder` as train.py, and return a user's environment."""
    shutil.copy(SCRIPTS / f"{script}.py", folder / "train.py")
    shutil.copy(SCRIPTS / "witness.py", folder)
    env = {name: value for name, value in os.environ.items() if not name.startswith(("ZRUN_", "OMP_NUM"))}
    if nodes > 1:  # a rank that is alone on its node gets all cores, as under torchrun, and would sum in another order
        env["OMP_NUM_THREADS"] = "1"
    return env | {"XDG_STATE_HOME": str(folder / "state")}


@dataclass
class Record:
    """What one rank of one attempt says of itself."""

    lines: list[dict]

    def values(self, name):
        return [line[name] for line in self.lines if name in line]


def read_records(folder):
    """(attempt, rank) -> its record. A line that a kill has cut off is left out."""
    return {
        tuple(map(int, path.stem.split("-"))): Record(list(map(json.loads, path.read_text().split("\n")[:-1])))
        for path in sorted(folder.glob("records/*.jsonl"))
    }


def own_checkpoints(folder):
    """Step -> the complete checkpoint that Trainer, Lightning or the script has written."""
    import torch

    found = {int(one.parent.name[11:]): one.parent for one in folder.glob("output/checkpoint-*/trainer_state.json")}
    for file in (*folder.glob("lightning_logs/*/checkpoints/*.ckpt"), *folder.glob("checkpoint*.pt")):
        saved = torch.load(file, map_location="cpu")
        found[saved.get("global_step") or saved["step"]] = file
    return found


@dataclass(frozen=True)
class Fault:
    """Something that ended an attempt. `rank` is None if no rank is to blame, and `step` if it is unknown."""

    attempt: int
    kind: str
    rank: int | None = None
    step: int | None = None
    node: int | None = None
    """The node that was lost."""


@dataclass(frozen=True)
class Failure:
    """What the user found when the job had failed in `attempt`."""

    attempt: int
    least_step: int
    """The oldest step that may be the newest on disk."""
    zrun_steps: set[int]
    """Those of zrun's checkpoints that verify."""
    own_steps: set[int]
    output: str
    exported: dict[str, str] | None
    """The digests of the weights and buffers that the verdict's command has exported, if it names one."""


@dataclass
class Run:
    """Events act on the job through this object, and add to `faults`. The checker reads it after the job's end.

    The script is held to a slow pace until `finish`, so that it is still training whenever an event needs it.
    """

    job: Job
    nodes: int
    settings: list[str]
    shared: bool = True
    faults: list[Fault] = field(default_factory=list)
    watched: dict[int, list[dict]] = field(default_factory=dict)
    """Attempt -> its ranks, as the status showed them once they had trained a few steps."""
    stops: dict[int, tuple[str, set[int]]] = field(default_factory=dict)
    """Preempted attempt -> the verdict's reason, and the steps that the script's own checkpoints then had."""
    promises: dict[int, tuple[dict | None, dict | None]] = field(default_factory=dict)
    """Attempt -> where the status last said that the job would resume, and where verdict.json did."""
    last_words: dict[int, dict | None] = field(default_factory=dict)
    """Attempt with which the job has ended -> where its verdict said that it would resume."""
    failures: list[Failure] = field(default_factory=list)
    unwatched: set[int] = field(default_factory=set)
    """The attempts that end too soon for a look at their status."""
    requested: list[int] = field(default_factory=list)
    """The steps that `zrun save` has saved."""
    from_standbys: list[int] = field(default_factory=list)
    """The attempts for which standbys were ready."""
    commands: dict[int, subprocess.Popen] = field(default_factory=dict)
    """By node."""
    port: int = field(default_factory=lambda: free_ports(1)[0])

    def on(self, node):
        """The job as a node sees it. Its `folder` is where the test finds that node's own folders."""
        token = {} if self.shared else {"ZRUN_TOKEN": "one-token-for-both-nodes"}
        env = self.job.env | token | {"STORY_NODE": str(node)}
        if self.shared or node == 0:
            return Job(self.job.folder, env)
        own = self.job.folder / f"node-{node}"
        for folder in (parent / name for parent in (own, self.job.folder) for name in OWN_FOLDERS):
            folder.mkdir(parents=True, exist_ok=True)
        mounts = "".join(f"mount --bind {own / name} {name} && " for name in OWN_FOLDERS)
        script = f'cd {self.job.folder} && {mounts}exec "$@"'
        return Job(own, env, inside=("unshare", "--map-root-user", "--mount", "sh", "-c", script, "-"))

    def log_lines(self, attempt, rank):
        return self.on(rank if self.nodes > 1 else 0).log_lines(attempt, rank)

    def launch(self, *nodes, resume=False):
        """Type the command on these nodes, or on each."""
        self.tell(".pace", PACE_S)
        several = f"--nnodes {self.nodes} --master-addr 127.0.0.1 --master-port {self.port} --node-rank {{}}"
        options = [f"--set={setting}" for setting in self.settings]
        options += [f"--resume={self.job.run_dir.name}"] if resume else []
        for node in nodes or range(self.nodes):
            size = several.format(node).split() if self.nodes > 1 else ["--nproc-per-node", "2"]
            with (self.job.folder / f"launch-{len(self.job.launches) + 1}.out").open("w") as out:
                process = subprocess.Popen(
                    [*self.on(node).inside, BIN / "zrun", *options, *size, "train.py"],
                    cwd=self.job.folder,
                    env=self.on(node).env,
                    stdin=subprocess.DEVNULL,
                    stdout=out,
                    stderr=out,
                    start_new_session=True,
                )
            self.job.launches.append(process)
            self.commands[node] = process

    def tell(self, name, value):
        """Steer the script; see scripts/witness.py."""
        partial = self.job.folder / f"{name}.new"
        partial.write_text(json.dumps(value))
        partial.replace(self.job.folder / name)

    @property
    def records(self):
        return read_records(self.job.folder)

    @property
    def console(self):
        return "\n".join(self.job.output(number + 1) for number in range(len(self.job.launches)))

    def until(self, what, check):
        def look():
            found = check()
            assert found or self._exit_codes() == {None}, f"the command ended before {what}"
            return found

        return self.job.until(what, look, WITHIN_S, every_s=0.1)

    def until_training(self):
        """Wait until an attempt after the last fault has trained a few steps, note its status, and return its number."""
        ended = max((fault.attempt for fault in self.faults), default=0)

        def trains():
            records = self.records
            attempt = max((attempt for attempt, _ in records), default=0)
            done = [records[attempt, rank].values("completed") for rank in RANKS if (attempt, rank) in records]
            if attempt <= ended or len(done) < len(RANKS) or min(map(len, done)) < 3:
                return None
            status = self.job.status()
            ranks = [rank for node in status.get("nodes", []) for rank in node["ranks"]]
            shown = [rank for rank in ranks if rank["step"] > done[0][1] and rank["phase"] not in ("eval", "save")]
            if status.get("attempt") != attempt or len(shown) < len(RANKS):
                return None
            if status["resume_point"] is None:
                return None
            self.watched[attempt] = ranks
            self.promises[attempt] = status["resume_point"], self.job.verdict["resume_point"]
            return attempt

        return self.until(f"training after attempt {ended}", trains)

    def until_position(self, position):
        """Wait for a step that is so far past one of the script's saves, and return the attempt."""
        attempt = self.until_training()
        first = self.records[attempt, 0].values("completed")[-1]
        wanted = max(first + (position - first) % 20, 20 + position)
        self.until(f"step {wanted}", lambda: self.records[attempt, 0].values("begun")[-1] >= wanted)
        self.promises[attempt] = self.job.status()["resume_point"], self.job.verdict["resume_point"]
        return attempt

    def _exit_codes(self):
        return {one.poll() for one in self.commands.values()}

    def wait_for_exit(self):
        self.job.until("the end of the command", lambda: None not in self._exit_codes(), WITHIN_S)
        if (verdict := self.job.verdict)["state"] in ("FAILED", "PREEMPTED"):
            self.last_words[verdict["attempt"]] = verdict["resume_point"]
        return self._exit_codes()

    def finish(self):
        if len(self.faults) + 1 not in self.unwatched:
            self.until_training()
        self.tell(".pace", 0)
        assert self.wait_for_exit() == {0}, "the job did not succeed"
