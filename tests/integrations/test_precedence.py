"""Which checkpoint each framework loads, given what is on disk and what the script asks for. The frameworks are stand-ins.

A case lists the steps in the output directory: `5` is sealed by this job, `5o` by another job and `5u` is unsealed. A
`!` marks a damaged one. A number as the request or the result is that step's path, and `elsewhere` is a complete
checkpoint in another directory.
"""

import re
import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest
from tests.support.integrations import lightning_checkpoints, trainer_checkpoints
from tests.support.integrations.accelerator import Accelerator
from tests.support.restart.attempts import attempt
from tests.worker.hooked import install

from zrun.core import env
from zrun.core.errors import CheckpointError
from zrun.core.ipc.settings import RankSettings
from zrun.formats.checkpoint import seal
from zrun.integrations import hf
from zrun.integrations.accelerate import Resumable
from zrun.watch.rank import context

__all__ = ["attempt", "install"]
JOB, ERROR = "toy-1", "error"
WITH_CALLBACK = [
    # on disk, under zrun, checkpoint.resume, request, result
    ("", True, "auto", None, None),
    ("5 10", True, "auto", None, 10),
    ("5 10!", True, "auto", None, 5),
    ("5! 10!", True, "auto", None, ERROR),
    ("5 10o 15u", True, "auto", None, 5),
    ("10o 15u", True, "auto", None, None),
    ("5 10 15o", True, "auto", 5, 10),
    ("5 10", True, "auto", "elsewhere", 10),
    ("5o 10o 15u", True, "auto", 5, 15),
    ("5o 10u!", True, "auto", 10, 5),
    ("5o!", True, "auto", 5, ERROR),
    ("10o", True, "auto", "elsewhere", "elsewhere"),
    ("10!", True, "auto", "elsewhere", "elsewhere"),
    ("10o", True, "auto", "missing", ERROR),
    ("5 10", True, "never", None, None),
    ("5 10", True, "never", "elsewhere", 10),
    ("5 10", False, "auto", None, None),
    ("5 10o", False, "auto", 5, 10),
    ("5 10", False, "auto", "elsewhere", "elsewhere"),
]
ONLY_TRAINER = [
    ("5 10", True, "auto", False, 10),
    ("5 10", True, "never", False, None),
    ("5 10o", True, "auto", True, 5),
    ("5o 10u", True, "auto", True, 10),
    ("", True, "auto", True, None),
    ("5o!", False, "auto", True, ERROR),
]


def fill(listing, write):
    """`write(step)` creates a checkpoint, and returns it with a file that it needs."""
    for step, owner, damaged in re.findall(r"(\d+)([ou]?)(!?)", listing):
        path, file = write(int(step))
        if owner != "u":
            job = "other-2" if owner else JOB
            seal.seal_checkpoint(path, job=job, attempt=1, step=int(step), world_size=1, facts={"ranks": [[0, 0]]})
        if damaged:
            file.write_bytes(b"cut")


def write_trainer(folder, step):
    path = trainer_checkpoints.checkpoint(folder, step, job=None)
    return path, path / "optimizer.pt"


@pytest.fixture
def launch(monkeypatch):
    def launch(under_zrun, **settings):
        monkeypatch.setenv(env.JOB, JOB if under_zrun else "")
        monkeypatch.setenv(env.RESUME_STEP, "")
        monkeypatch.setattr(context, "_here", [context.RankContext(0, 1, 1, RankSettings(**settings))])

    return launch


@pytest.fixture
def make_trainer(monkeypatch, tmp_path, install):
    """Its `train` saves the steps in `saves` and fails, or returns what it was told to resume from."""

    class Trainer:
        def __init__(self, callbacks, saves=()):
            self.args = SimpleNamespace(
                output_dir=str(tmp_path / "out"), should_save=True, world_size=1, learning_rate=0.1
            )
            self.model = SimpleNamespace(named_parameters=list)
            self.callback_handler = SimpleNamespace(callbacks=callbacks)
            self.saves = saves

        def train(self, resume_from_checkpoint=None):
            for step in self.saves:
                self.state = SimpleNamespace(global_step=step)
                self._save_checkpoint()
            if self.saves:
                raise CheckpointError("the training is interrupted")
            return resume_from_checkpoint

        def set_initial_training_values(self, args, dataloader): ...

        def _save_rng_state(self): ...

        def _maybe_log_save_evaluate(self, tr_loss): ...

        def _load_from_checkpoint(self, resume_from_checkpoint): ...

        def _load_optimizer_and_scheduler(self, checkpoint): ...

        def _save_checkpoint(self):
            write_trainer(tmp_path / "out", self.state.global_step)

    module = ModuleType("transformers.trainer")
    vars(module).update(Trainer=Trainer, CallbackHandler=type("CallbackHandler", (), {"on_train_begin": print}))
    monkeypatch.setitem(sys.modules, module.__name__, module)
    install(context.current_rank(), "trainer-resume")
    return Trainer


def outcome(resume, paths, request):
    """Call `resume` with the request as a path, and name the result as the tables do."""
    try:
        found = resume(request if request is None or isinstance(request, bool) else str(paths[request]))
    except CheckpointError:
        return ERROR
    return next((name for name, path in paths.items() if str(path) == found), found)


def trainer_paths(tmp_path):
    paths = {step: tmp_path / f"out/checkpoint-{step}" for step in (5, 10, 15)}
    return paths | {"elsewhere": write_trainer(tmp_path / "other", 1)[0], "missing": tmp_path / "other/checkpoint-2"}


@pytest.mark.parametrize(("listing", "under_zrun", "resume", "asked", "expected"), WITH_CALLBACK + ONLY_TRAINER)
def test_trainer_with_the_callback(launch, make_trainer, tmp_path, listing, under_zrun, resume, asked, expected):
    launch(under_zrun, resume=resume)
    fill(listing, lambda step: write_trainer(tmp_path / "out", step))
    assert outcome(make_trainer([hf.ZrunCallback()]).train, trainer_paths(tmp_path), asked) == expected


@pytest.mark.parametrize(("listing", "under_zrun", "resume", "asked", "expected"), WITH_CALLBACK)
def test_lightning_with_the_callback(launch, tmp_path, listing, under_zrun, resume, asked, expected):
    launch(under_zrun, resume=resume)
    (out := tmp_path / "out").mkdir()
    paths = {step: out / f"step={step}.ckpt" for step in (5, 10, 15)}
    paths |= {"elsewhere": lightning_checkpoints.checkpoint(tmp_path / "a.ckpt"), "missing": tmp_path / "b.ckpt"}
    fill(listing, lambda step: [lightning_checkpoints.checkpoint(paths[step])] * 2)
    assert outcome(lambda path: lightning_checkpoints.goes_on_from(tmp_path, path, str(out)), paths, asked) == expected


@pytest.mark.parametrize(
    ("listing", "under_zrun", "settings", "expected"),
    [
        ("5 10", True, {}, 10),
        ("5 10!", True, {}, 5),
        ("5 10o 15u", True, {}, 5),
        ("5!", True, {}, ERROR),
        ("10o", True, {}, ERROR),
        ("10o", True, {"fresh": True}, 0),
        ("15u", True, {}, 0),
        ("5 10", True, {"resume": "never"}, 0),
        ("5 10o 15u", False, {}, 10),
        ("15u", False, {}, ERROR),
    ],
)
def test_accelerate(launch, tmp_path, listing, under_zrun, settings, expected):
    def write(step):
        Accelerator().save_state(path := tmp_path / f"step-{step:06d}")
        return path, path / "model"

    def resume(_):
        run = Resumable(Accelerator(), tmp_path)
        assert list(run.batches([], epochs=0)) == []
        return run.step

    launch(under_zrun, **settings)
    fill(listing, write)
    assert outcome(resume, {}, None) == expected


@pytest.mark.parametrize(
    ("before", "saved", "removed", "requests", "expected"),
    [
        # what was there, what attempt 1 saved, a file that is then lost, the request of each attempt, the result
        ("15u", [5, 10], "", (None, None), 10),
        ("15u", [], "", (None, None), None),
        ("", [5, 10], "10/optimizer.pt", (None, None), 5),
        ("", [5, 10], "10/rng_state.pth", (None, None), 5),
        ("", [10], "10/rng_state.pth", (None, None), 10),
        ("", [10], "10/optimizer.pt", (None, None), None),
        ("", [5, 10], "", (False, False), 10),
        ("15u", [5, 10], "", (True, True), 10),
        ("", [5, 10], "", ("elsewhere", "elsewhere"), 10),
        ("", [5, 10], "", (None, "elsewhere"), "elsewhere"),
        ("", [5, 10], "", (None, 5), 5),
        ("", [5, 10], "", (None, 10), 10),
        ("", [5, 10, 15], "10/optimizer.pt", (None, 10), 5),
        ("5u 10u", [], "", (True, True), True),
        ("5u 10u!", [], "", (True, True), 5),
        ("10u!", [], "", (True, True), True),
    ],
)
def test_an_unedited_trainer(attempt, make_trainer, monkeypatch, tmp_path, before, saved, removed, requests, expected):
    fill(before, lambda step: write_trainer(tmp_path / "out", step))
    paths = trainer_paths(tmp_path)
    for number, asked in enumerate(requests, 1):
        rank = attempt(number).rank
        rank.heartbeat = SimpleNamespace(has_flag=lambda _: False)
        monkeypatch.setattr(context, "_here", [rank])
        found = outcome(make_trainer([], saved if number == 1 else ()).train, paths, asked)
        if removed and number == 1:
            Path(f"out/checkpoint-{removed}").unlink()
    assert found == expected


@pytest.mark.parametrize("lost", [False, True])
def test_a_checkpoint_without_the_generators_is_announced(attempt, make_trainer, monkeypatch, capsys, lost):
    for number in (1, 2):
        rank = attempt(number).rank
        rank.heartbeat = SimpleNamespace(has_flag=lambda _: False)
        monkeypatch.setattr(context, "_here", [rank])
        outcome(make_trainer([], [10] if number == 1 else ()).train, {}, None)
        if lost:
            Path("out/checkpoint-10/rng_state.pth").unlink(missing_ok=True)
    said = (
        "[inexact-resume]: Trainer's checkpoint lacks the random generators of some ranks, so the resume is not exact"
    )
    assert (said in capsys.readouterr().err) == lost


def test_a_checkpoint_may_be_named_by_a_path_object(make_trainer, tmp_path):
    write_trainer(tmp_path / "out", 10)
    trainer, other = make_trainer([hf.ZrunCallback()]), trainer_paths(tmp_path)["elsewhere"]
    assert trainer.train(resume_from_checkpoint=other) == trainer.train(str(other)) == str(other)
    assert trainer.train(True) == str(tmp_path / "out" / "checkpoint-10")
