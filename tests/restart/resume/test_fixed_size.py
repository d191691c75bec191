"""A checkpoint that loads only on its own number of ranks replaces no state of zrun, and gives way to a recent one."""

import zipfile
from pathlib import Path

import pytest
from tests.support.restart.attempts import attempt
from tests.support.restart.auto_resume import FILES, restart
from tests.worker.hooked import install

from zrun.integrations.lightning.checkpoints import find_defect
from zrun.restart.fixed_size import SizeTerms
from zrun.restart.resume.call_matching import Call
from zrun.restart.resume.chooser import Candidate, Origin
from zrun.restart.resume.framework_checkpoints import FrameworkCheckpoints

__all__ = ["attempt", "install", "restart"]
PARTITION = "tag/bf16_zero_pp_rank_0_mp_rank_00_optim_states.pt"
WHOLE = "tag/mp_rank_00_model_states.pt"


def begin():
    return FrameworkCheckpoints(lambda: Call("out", "train.py:9", "m None"), FILES, leader=True)


def save(file):
    checkpoints = begin()
    with checkpoints.saving(lambda: "saved", 100):
        Path("saved/tag").mkdir(parents=True)
        zipfile.ZipFile(Path("saved", file), "w").close()
        Path("saved/latest").write_text("tag")
    return checkpoints


@pytest.mark.parametrize(("file", "step"), [(PARTITION, 0), ("optimizer_0_rank0.bin", 0), (WHOLE, 100)])
def test_only_a_checkpoint_for_any_size_replaces_one_of_zrun(restart, file, step):
    assert save(file).newest_step() == step


@pytest.mark.parametrize(
    ("ranks", "state_step", "uses_state", "warning"),
    [
        (2, 70, False, ""),
        (3, 70, True, "saved loads only on 3 ranks, so the training goes back to step 70"),
        (3, 69, False, "Resume on 3 ranks"),
        (3, None, False, "Resume on 3 ranks"),
    ],
)
def test_a_resume_on_two_ranks(restart, monkeypatch, capsys, ranks, state_step, uses_state, warning):
    monkeypatch.setattr(SizeTerms, "describe", lambda _: {"ranks": ranks, "expendable_steps": 30})
    save(PARTITION)
    restart(2)
    checkpoint, _ = begin().propose(state_step and Candidate(Path("zrun"), state_step, Origin.STATE, 1))
    assert (checkpoint is None) == uses_state
    assert warning in capsys.readouterr().err


def test_lightning_can_resume_from_a_whole_checkpoint_of_deepspeed(restart):
    save(PARTITION)
    assert find_defect(Path("saved")) is None
    Path("saved", PARTITION).write_bytes(b"PK")
    assert "truncated" in find_defect(Path("saved"))
