"""Runs the attempts of a job with `checkpoint.capture_loop` as forked ranks, without an agent.

zrun saves every 24 steps. The truth is the same script without zrun, which must leave the same files.
"""

import os
import re
import signal
import subprocess
import sys
import textwrap
from dataclasses import dataclass, field, replace
from pathlib import Path

import torch
from tests.forking import starts
from tests.worker.stage import Stage
from torch._C._distributed_c10d import TCPStore

from zrun.core.ipc.settings import RankSettings
from zrun.core.run_dir import RunFolder

SAVED = 24
KILLED = 28
SETTINGS = RankSettings(capture_loop=True, save_every_steps=SAVED, save_every_explicit=True)
MARK = re.compile(r"\x1e?z;\d+;[^;]*;[\d.]+")
FAULT = """
import os, signal, sys
from torch.optim.optimizer import register_optimizer_step_post_hook

def kill(*_):
    from zrun.state.resume.state_sequence import StateSequence
    from zrun.watch.rank.context import current_rank

    rank = current_rank()
    if rank.heartbeat.completed_step() >= int(os.environ["KILL_AT"]):
        rank.part(StateSequence).saver.checkpoints.finish()  # a step takes less time than a save
        os.kill(os.getpid(), signal.SIGKILL)

for name in [name for name in sys.modules if name.split(".")[0] in ("tests", "sitecustomize")]:
    del sys.modules[name]  # those of the fork server would count as the script's

if "KILL_AT" in os.environ:
    import torch
    register_optimizer_step_post_hook(torch.compiler.disable(kill))
"""


class _Attempt(Stage):
    @property
    def logs(self):
        return RunFolder(self.folder / "run").node_attempt("here", self.attempt)

    @property
    def shm(self):
        return self.folder / "run" / f"shm-{self.attempt}"

    def story(self):
        lines = [line for rank in range(self.ranks) for line in MARK.sub("", self.err(rank)).splitlines()[-25:]]
        return "\n".join([*lines, *self.risks])

    @property
    def risks(self):
        notes = [note for rank in range(self.ranks) for note in self.notes("resume-risk", rank)]
        return sorted({f"{note['code']}: {note['what']}" for note in notes})

    @property
    def warnings(self):
        return [note["message"] for rank in range(self.ranks) for note in self.notes("warning", rank)]

    @property
    def resumed_at(self):
        return max((note["resumed_step"] for note in self.notes("session")), default=0)


@dataclass
class Job:
    folder: Path
    files: dict[str, str]
    ranks: int = 1
    settings: RankSettings = SETTINGS
    arguments: tuple[str, ...] = ("train.py",)
    earlier_attempts: int = 0
    attempts: list[_Attempt] = field(default_factory=list)

    def __post_init__(self):
        for place in (self.work, self.folder / "reference"):
            for name, text in (self.files | {"fault.py": FAULT}).items():
                (place / name).parent.mkdir(parents=True, exist_ok=True)
                (place / name).write_text(textwrap.dedent(text))

    @property
    def work(self):
        return self.folder / "job"

    def start(self, kill_at=None, **env):
        run = self.work / "run"
        env |= {"ZRUN_RUN_DIR": str(run), "ZRUN_CHECKPOINT_DIR": str(run / "checkpoints")}
        env |= {} if kill_at is None else {"KILL_AT": str(kill_at)}
        attempt = _Attempt(
            self.work, self.ranks, self.settings, self.earlier_attempts + len(self.attempts) + 1, env=env
        )
        self.attempts.append(attempt)
        attempt.ranks_started = attempt.launch(*self.arguments)
        return attempt

    def attempt(self, kill_at=None, **env):
        """Run one attempt, and return it with its exit `code`."""
        attempt = self.start(kill_at, **env)
        attempt.code = attempt.ranks_started.wait()
        return attempt

    def change(self, **settings):
        self.settings = replace(self.settings, **settings)

    def edit(self, old, new, name="train.py"):
        path = self.work / name
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new))

    def reference(self):
        """Run the script without zrun, and return its folder."""
        folder = self.folder / "reference"
        store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        env = {name: value for name, value in os.environ.items() if not name.startswith("ZRUN_")}
        env |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(store.port), "TORCHELASTIC_USE_AGENT_STORE": "True"}
        env |= {"WORLD_SIZE": str(self.ranks), "OMP_NUM_THREADS": "1"}
        options = {"cwd": folder, "stdout": subprocess.DEVNULL, "stderr": subprocess.PIPE, "text": True}
        places = [{"RANK": str(rank), "LOCAL_RANK": str(rank)} for rank in range(self.ranks)]
        for process in [starts.popen([sys.executable, *self.arguments], env=env | one, **options) for one in places]:
            errors = process.communicate(timeout=120)[1]
            assert process.returncode == 0, errors
        return folder

    def differences(self):
        """Return the names of the files that differ from the reference's."""
        reference = self.reference()
        theirs, ours = _results(reference), _results(self.work)
        return sorted(name for name in theirs | ours if not _are_equal(reference / name, self.work / name))

    def kill_and_resume(self, kill_at=KILLED):
        """Return None if the job has resumed exactly, or else why zrun has refused. Either way it ends as it should."""
        first = self.attempt(kill_at)
        assert first.code == -signal.SIGKILL, first.story()
        last = self.attempt()
        if last.code:
            codes = {note["code"] for rank in range(self.ranks) for note in last.notes("last-words", rank)}
            assert "loop-resume-refused" in codes, last.story()
            last = self.attempt()
        assert last.code == 0, last.story()
        assert self.differences() == [], last.story()
        refusals = [risk for one in self.attempts for risk in one.risks if risk.startswith("loop-not-captured")]
        assert last.resumed_at == 0 if refusals else last.resumed_at >= SAVED, last.story()
        if not refusals:
            assert "agree with the earlier attempt" in last.err(), last.story()
        return refusals[0] if refusals else None

    def end(self):
        for attempt in self.attempts:
            attempt.end()


def _results(folder):
    files = (path.relative_to(folder) for path in folder.rglob("*") if path.is_file())
    return {str(path) for path in files if path.parts[0] != "run" and path.suffix not in {".py", ".pyc"}}


def _are_equal(one, other):
    if not (one.exists() and other.exists()):
        return False
    if one.suffix != ".pt":
        return one.read_bytes() == other.read_bytes()
    try:
        torch.testing.assert_close(torch.load(one), torch.load(other), rtol=0, atol=0)
    except AssertionError:
        return False
    return True
