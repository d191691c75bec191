"""The parts of the benchmark. Each runs its jobs one after the other, and leaves the analysis to report.py."""

import hashlib
import json
import shlex
import sys
from argparse import Namespace
from dataclasses import dataclass
from pathlib import Path

from benchmarks.gpu import sizes
from benchmarks.gpu.job import Job, JobError

_START_S = 90
"""The limit from a launch or a kill to the first step."""
_CATCH_UP_S = 45
"""The limit for repeating the lost steps."""
_SAVE_S = 75
"""The limit for the baseline's last save."""
_RANKS = ["--standalone", "--nproc-per-node=1"]
_TORCHRUN = ["torchrun", *_RANKS, "--local-addr=127.0.0.1", "--max-restarts=2"]
_TORCHRUN_VARIABLES = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1", "GLOO_SOCKET_IFNAME": "lo"}
"""In a store that outlives the attempt, gloo can read the dead rank's address, and the restart then hangs."""


@dataclass(frozen=True)
class Bench:
    """What the parts have in common."""

    options: Namespace
    work: Path
    deadline: float

    def size(self, part: str) -> dict:
        return (sizes.TINY if self.options.tiny else sizes.ON_GPU)[part]

    def scaled(self, seconds: float) -> float:
        return seconds * self.options.scale

    def zrun(self, *command: str) -> list[str]:
        return ["zrun", *shlex.split(self.options.zrun_args), *command]

    def start(self, name: str, command: list[str], settings: dict) -> Job:
        options = self.options
        common = {"device": options.device, "tiny": options.tiny, "samples_stacks": options.stacks}
        variables = {"TORCHINDUCTOR_CACHE_DIR": str(self.work / "inductor")}
        if options.tiny:
            variables["OMP_NUM_THREADS"] = "1"
        if command[0] == "torchrun":
            variables |= _TORCHRUN_VARIABLES
        return Job(command, settings | common, variables, options.results / name, self.work, self.deadline)

    def pretrained(self) -> dict:
        """Return the settings of the main job, after writing the model that it loads."""
        size = self.size("trainer")
        folder = self.work / f"llama-{hashlib.sha256(json.dumps(size).encode()).hexdigest()[:8]}"
        settings = size | {"pretrained": str(folder)}
        if not folder.exists():
            with self.start("model", [sys.executable, "make_model.py"], settings) as job:
                job.require("model", 2 * _START_S, lambda: job.timeline.of_kind("done"))
        return settings


def link(bench: Bench) -> None:
    with bench.start("link", [sys.executable, "hardware.py"], bench.size("link")) as job:
        job.require("result", _START_S, lambda: job.timeline.of_kind("done"))


def trainer(bench: Bench) -> None:
    with bench.start("trainer", bench.zrun("torchrun", *_RANKS, "train.py"), bench.pretrained()) as job:
        for attempt, seconds in enumerate((45, 25), 1):
            job.await_step(attempt, _START_S)
            job.wait(bench.scaled(seconds))
            job.kill_rank()
        _await_recovery(job, 3)


def baseline(bench: Bench) -> None:
    saves = {"undisturbed_s": bench.scaled(12), "saving_s": bench.scaled(20), "writer": bench.options.writer}
    with bench.start("baseline", [*_TORCHRUN, "train_baseline.py"], bench.pretrained() | saves) as job:
        timeline = job.timeline
        job.await_step(1, _START_S)
        job.wait(saves["undisturbed_s"] + saves["saving_s"] + _SAVE_S, lambda: timeline.of_kind("saves-ended"))
        if not timeline.of_kind("valid"):
            raise JobError("no save has become durable in time")
        job.kill_rank()
        job.await_step(2, _START_S)


def small(bench: Bench) -> None:
    _alternate(bench, "small", "train_loop.py", bench.options.pairs or 2)


def small_trainer(bench: Bench) -> None:
    _alternate(bench, "small-trainer", "train.py", bench.options.pairs or 1)


def compiled(bench: Bench) -> None:
    """torchrun's first attempt fills the compiler's cache, which all later ones share."""
    with bench.start("compiled-torchrun", [*_TORCHRUN, "train_loop.py"], bench.size("compiled")) as job:
        job.await_step(1, 2 * _START_S)
        job.require("checkpoint", 30, lambda: job.timeline.of_kind("valid"))
        job.kill_rank()
        job.await_step(2, _START_S)
    with bench.start("compiled-zrun", bench.zrun("torchrun", *_RANKS, "train_loop.py"), bench.size("compiled")) as job:
        job.await_step(1, _START_S)
        job.wait(bench.scaled(10))  # for the standby's imports
        job.kill_rank()
        job.await_step(2, _START_S)
        job.wait(0.5)  # for zrun's record of the resume


def large(bench: Bench) -> None:
    with bench.start("large", bench.zrun("torchrun", *_RANKS, "train.py"), bench.size("large")) as job:
        job.await_step(1, _START_S)
        job.wait(bench.scaled(20))
        job.wait(bench.scaled(30), lambda: len(job.timeline.snapshots(1)) >= 3)
        if job.timeline.snapshots(1):
            job.wait(bench.scaled(2))  # the steps after the newest snapshot are part of its cost
            job.kill_rank()
            job.await_step(2, _START_S)
            job.wait(bench.scaled(5))


def _await_recovery(job: Job, attempt: int) -> None:
    job.await_step(attempt, _START_S)
    job.wait(0.5)  # for zrun's record of the resume
    job.wait(_CATCH_UP_S, lambda: job.timeline.restarts()[-1].recovery_s)


def _alternate(bench: Bench, part: str, script: str, pairs: int) -> None:
    """Run the script with and without zrun, in the reverse order of the pair before."""
    sides = [("bare", [sys.executable, script]), ("zrun", bench.zrun(sys.executable, script))]
    for pair in range(1, pairs + 1):
        for side, command in sides:
            with bench.start(f"{part}-{pair}-{side}", command, bench.size(part)) as job:
                job.await_step(1, _START_S)
                job.wait(bench.scaled(7))
        sides.reverse()


PARTS = {
    "link": link,
    "trainer": trainer,
    "baseline": baseline,
    "large": large,
    "compiled": compiled,
    "small": small,
    "small-trainer": small_trainer,
}
DEFAULT_PARTS = [name for name in PARTS if name != "small-trainer"]
