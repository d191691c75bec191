"""Runs the attempts of a job in the test's own process, under the real hooks for edited files."""

import os
import runpy
import subprocess
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.support.restart.starts import settings_of
from tests.worker.hooked import install

from zrun.core import env
from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.ipc.settings import RankSettings
from zrun.core.storage import reads
from zrun.restart.inputs import hooks
from zrun.restart.inputs.edits import edits_of
from zrun.restart.verify import results
from zrun.watch.rank.context import RankContext

__all__ = ["install"]


class Job:
    """`start` begins a rank. What the test then does is the script's doing, until it calls `outside`."""

    def __init__(self, root, monkeypatch):
        self.root = root
        self.steps = []
        self.warnings = []
        self.reported_edits = []
        self._monkeypatch = monkeypatch

    def start(self, attempt=1, *arguments, requested=1, node="a", place=0, **settings):
        self.outside()
        self.steps.clear()
        folder = self.root / f"run/node-{node}/attempt-{attempt}"
        folder.mkdir(parents=True, exist_ok=True)
        self._monkeypatch.setenv(env.ATTEMPT_DIR, str(folder))
        self._monkeypatch.setenv("GROUP_RANK", str(place))
        rank = RankContext(place, 1, attempt, settings_of(attempt, requested_attempt=requested, **settings))
        rank.heartbeat = SimpleNamespace(completed_step=self.steps.__len__, has_flag=lambda _: False)
        rank.warn = self.warnings.append
        rank.report_risk = partial(self._report_risk, rank.report_risk)
        hooks.steps.rank = rank
        edits = edits_of(rank)
        edits.check()
        edits.begin(["train.py", *arguments])
        return edits

    def _report_risk(self, report, code, what, hint):
        if code == results.Risk.CODE_CHANGED.value:
            self.reported_edits.append(what)
        else:
            report(code, what, hint)

    def outside(self):
        hooks._listeners.clear()

    def edit(self, name, text="RATE = 2\n"):
        self.outside()
        Path(name).write_text(text)

    def stops(self, what, attempt=2, **options):
        with pytest.raises(ResumeRiskError, match=f"{what} while the job ran"):
            self.start(attempt, **options)

    def restarts(self, attempt=2, **options):
        assert self.start(attempt, **options).changes.files == []


@pytest.fixture
def job(tmp_path, monkeypatch, install):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv(env.RUN_DIR, str(tmp_path / "run"))
    monkeypatch.setattr(results, "_KILLED_WITHIN_S", 0)
    monkeypatch.setattr(reads, "PAUSE_S", 0)
    monkeypatch.setattr(hooks.steps, "rank", None)
    monkeypatch.setattr(hooks.steps, "optimizers", 0)
    monkeypatch.setattr("zrun.restart.inputs.edits._edited", [])
    make("train.py", "model.py", "settings.yaml")
    install(RankContext(0, 1, 1, RankSettings()), "edited-files")
    yield Job(tmp_path, monkeypatch)
    hooks._listeners.clear()


def make(*names):
    for path in map(Path, names):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("RATE = 1\n")
        os.utime(path, (time.time() - 60,) * 2)


def use(name):
    return runpy.run_path(name) if name.endswith(".py") else Path(name).read_text()


def in_shell(line):
    """Python sees none of its file operations, as with native code."""
    time.sleep(0.02)  # a file's time is coarser than the clock
    subprocess.run(["sh", "-c", line], check=True)


def read_in_library(name):
    library = Path("../site-packages/cards.py").absolute()
    scope = {"__name__": "cards", "__file__": str(library), "path": Path(name)}
    exec("path.read_text()", scope)
