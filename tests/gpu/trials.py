"""The kinds of job that the tests run. A *trial* acts on its job and notes what it sees, and a test judges that later."""

import os
import signal
import sys
import time
from dataclasses import dataclass
from enum import IntEnum

import pytest
from tests.e2e.conftest import ROOT, ZRUN
from tests.gpu.jobs import SCRIPTS, keep_small_files

TRAINER = ("transformers", "accelerate")
NAMED = ("suspected hang: ", "RECOVERING", "FAILED")
ENDED = ("RECOVERING", "FAILED")
"""How the console says that zrun has named a fault, and that it has ended the attempt."""


def each(*trials):
    """Run a test for each of these trials."""
    return pytest.mark.parametrize("trial", trials, ids=lambda trial: trial.name)


class Turn(IntEnum):
    """When a trial starts. Jobs share the GPU in time slices, so each slows down the others."""

    FIRST = 0
    """Before the others, because it takes longest."""
    ANY = 1
    QUIET = 2
    """Once the other jobs have ended or hang, because it has many steps."""
    ALONE = 3


@dataclass(frozen=True, kw_only=True)
class Trial:
    name: str
    ranks: int = 1
    turn: Turn = Turn.ANY
    needs: tuple[str, ...] = ()
    """The modules that its script imports, besides torch."""

    project = SCRIPTS
    reference = None
    """The trial whose weights this one must end with."""

    def play(self, job, settings):
        """`settings` are further options for zrun."""
        raise NotImplementedError

    def is_waiting(self, logs):
        """Whether the job uses hardly any CPU at present, so that another can start."""
        return False


@dataclass(frozen=True, kw_only=True)
class Bare(Trial):
    """An undisturbed training without zrun. `script` is a file in scripts/ and the options of recipe.py."""

    script: str
    steps: int = 24

    @property
    def command(self):
        torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
        launcher = [*torchrun, f"--nproc-per-node={self.ranks}"] if self.ranks > 1 else []
        return [sys.executable, *launcher, *self.script.split(), f"--steps={self.steps}"]

    def play(self, job, settings):
        job.start(self.command)
        job.wait_for_exit()


@dataclass(frozen=True, kw_only=True)
class Faulty(Bare):
    """The same command behind zrun, with one of the faults of scripts/witness.py."""

    fault: str = "kill"
    fault_step: int = 16
    pause_s: float = 0.2
    """The first attempt's pause in each step. It stands for the time that a real model's step takes."""
    settings: tuple[str, ...] = ()
    fills_gpu: bool = False
    is_compared: bool = True

    @property
    def reference(self):
        if not self.is_compared:
            return None
        words = [word.removesuffix(".py").lstrip("-") for word in self.script.split()]
        name = "-".join(["bare", *words, f"{self.ranks}x{self.steps}"])
        return Bare(name=name, script=self.script, steps=self.steps, ranks=self.ranks, needs=self.needs)

    def launch(self, job, settings):
        options = [f"--set={setting}" for setting in (*settings, *self.settings)]
        return job.start(
            [*ZRUN, *options, *self.command],
            TEST_FAULT=self.fault,
            TEST_FAULT_STEP=str(self.fault_step),
            TEST_PAUSE_S=str(self.pause_s),
            TEST_FILL_GPU="1" if self.fills_gpu else "",
        )

    def play(self, job, settings):
        self.launch(job, settings)
        job.wait_for_exit()

    def is_waiting(self, logs):
        return bool(logs.records("fault")) and logs.printed_at(*ENDED) is None


@dataclass(frozen=True, kw_only=True)
class LongHang(Faulty):
    """A hang that lasts too long to wait for. It notes the status in which zrun announces its end."""

    is_compared: bool = False

    def play(self, job, settings):
        self.launch(job, settings)
        (fault,) = job.until("the fault", lambda: job.logs.records("fault"))
        job.until("a report of the hang", lambda: job.logs.printed_at(*NAMED, after=fault["time"]))
        job.logs.note(stall=job.until("a stall in the status", lambda: job.job.status().get("stall")))
        job.job.zrun("stop", "--now")
        job.wait_for_exit()


@dataclass(frozen=True, kw_only=True)
class Preempted(Faulty):
    """zrun gets SIGTERM, and the user then repeats the command."""

    fault: str = ""

    def play(self, job, settings):
        process = self.launch(job, settings)
        job.until(f"step {self.fault_step}", lambda: job.logs.records("step", step=self.fault_step))
        job.logs.note(fault_at=time.time())
        process.send_signal(signal.SIGTERM)
        job.wait_for_exit()
        job.logs.note(preempted=job.job.verdict)
        super().play(job, settings)


@dataclass(frozen=True, kw_only=True)
class ReadmeJob(Trial):
    """The README's job, whose last rank is frozen as shown there."""

    project = ROOT / "examples/hybrid"

    def play(self, job, settings):
        job.start([*ZRUN, "launch", "job.yaml", *(f"--set={setting}" for setting in settings)])
        job.until("the first evaluation", lambda: job.logs.printed_at("step 60 held-out"))
        ranks = job.until("the ranks' status", job.job.ranks)
        job.logs.note(fault_at=time.time(), frozen_rank=max(ranks))
        os.kill(ranks[max(ranks)]["pid"], signal.SIGSTOP)
        job.wait_for_exit()


@dataclass(frozen=True, kw_only=True)
class Doctor(Trial):
    def play(self, job, settings):
        scratch = job.job.folder.parent / "tmp"
        scratch.mkdir()
        options = [f"--set={setting}" for setting in settings]
        job.start([*ZRUN, "doctor", "--gpu", *options], TMPDIR=str(scratch))
        try:
            job.wait_for_exit()
        finally:
            keep_small_files(scratch, job.logs.folder / "doctor")

    def is_waiting(self, logs):
        """It runs one small job at a time, for minutes."""
        return True


@dataclass(frozen=True, kw_only=True)
class Load(Trial):
    def play(self, job, settings):
        job.start([sys.executable, "load.py"])
        job.wait_for_exit()
