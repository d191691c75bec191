"""Selection of the framework checkpoint to resume from."""

import zipfile
from functools import partial
from pathlib import Path

import pytest
from tests.support.integrations.trainer_checkpoints import checkpoint

from zrun.core import env
from zrun.core.errors import CheckpointError
from zrun.formats.checkpoint import seal
from zrun.integrations.hf import checkpoints as hf_checkpoints
from zrun.integrations.lightning import checkpoints as lightning_checkpoints
from zrun.restart.resume import chooser
from zrun.restart.resume.chooser import FEW_STEPS, Candidate, CheckpointList, Lack, Origin, Selection
from zrun.state.resume.sealed_checkpoints import SealedCheckpoints


def find_defect(folder: Path, world_size: int = 1) -> str | None:
    return hf_checkpoints.find_defect(folder, world_size)


def chosen(output: Path, job: str = "") -> Selection:
    """Among the checkpoints of `job`, or else among all, as a script that asks for the newest."""
    source = CheckpointList(hf_checkpoints.list_checkpoints(output), output, "move it away")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(env.JOB, job)
        return SealedCheckpoints().choose(source, None if job else source, find_defect, reader=True)


def first_complete(candidates, check):
    return chooser.select(candidates, [one.path for one in candidates], partial(chooser.inspect_candidate, check))


def own(step, attempt=2, **facts):
    return Candidate(Path(f"step-{step}"), step, Origin.JOB, attempt, **facts)


STATE = Candidate(Path("zrun"), 100, Origin.STATE, attempt=2)
NEAR, FAR = 100 + FEW_STEPS, 101 + FEW_STEPS


@pytest.mark.parametrize(
    ("candidates", "step", "reason"),
    [
        ([STATE], 100, "newest"),
        ([STATE, own(101)], 101, "newest"),
        ([STATE, own(101, attempt=1)], 100, "newest"),
        ([STATE, own(102, defect="cut"), own(99)], 100, "newest"),
        ([STATE, own(NEAR, lacks=Lack.POSITION)], 100, f"step-{NEAR} is only a few steps newer, and lacks the random"),
        ([STATE, own(FAR, lacks=Lack.POSITION)], FAR, "newest"),
        ([STATE, own(FAR, lossy=True)], 100, "lacks a part of the trained state"),
        ([STATE, own(NEAR, lacks=Lack.RANKS, defect="no generators")], 100, "generators of some ranks"),
        ([STATE, own(FAR, lacks=Lack.RANKS, defect="no generators")], FAR, "newest"),
        ([STATE, own(FAR, lacks=Lack.RANKS, defect="no generators"), own(50)], 100, "newest"),
        ([own(20, lacks=Lack.RANKS, defect="no generators"), own(10)], 10, "newest"),
        ([own(20, defect="cut")], 500, "nothing usable"),
    ],
)
def test_the_source_and_the_reason(candidates, step, reason):
    requested = Candidate(Path("pretrained"), 500)
    source, why = chooser.choose([requested, *candidates], [requested.path])
    assert (source.step, reason in why) == (step, True)


def test_zruns_state_wins_at_an_equal_step_and_no_checkpoint_is_read():
    assert chooser.select([own(100), STATE], (), pytest.fail).path == STATE.path


def test_the_newest_by_step_is_chosen_not_by_name_or_age(tmp_path: Path) -> None:
    checkpoint(tmp_path, 1000)
    checkpoint(tmp_path, 999)
    (tmp_path / "checkpoint-final").mkdir()
    assert chosen(tmp_path).step == 1000
    assert chosen(tmp_path / "nowhere") == Selection(None)


def test_a_corrupt_checkpoint_is_renamed_and_the_next_older_one_is_chosen(tmp_path: Path, capsys) -> None:
    checkpoint(tmp_path, 5)
    newest = checkpoint(tmp_path, 10)
    content = bytearray((newest / "model.safetensors").read_bytes())
    content[-1] ^= 1
    (newest / "model.safetensors").write_bytes(content)
    found = chosen(tmp_path)
    assert found.step == 5
    assert "digest mismatch" in found.skipped[0]["reason"]
    told = capsys.readouterr().err
    assert "checkpoint-10 was skipped (rank 0: model.safetensors: digest mismatch" in told
    (aside,) = tmp_path.glob("unusable-checkpoint-10.*")
    assert (aside / "model.safetensors").read_bytes() == content
    assert not newest.exists()


def test_a_restart_resumes_only_from_its_own_checkpoints(tmp_path: Path) -> None:
    checkpoint(tmp_path, 5)
    checkpoint(tmp_path, 10, job="other-2")
    checkpoint(tmp_path, 15, job=None)
    assert chosen(tmp_path, job="toy-1").step == 5
    assert chosen(tmp_path, job="toy-1").skipped == []
    assert chosen(tmp_path, job="new-3") == Selection(None)
    assert chosen(tmp_path).step == 15


@pytest.mark.parametrize("name", ["trainer_state.json", "model.safetensors", "optimizer.pt", "rng_state.pth"])
@pytest.mark.parametrize("cut", [True, False])
def test_without_a_seal_every_file_must_be_there_and_whole(tmp_path: Path, name: str, cut: bool) -> None:
    checkpoint(tmp_path, 5, job=None)
    newest = checkpoint(tmp_path, 10, job=None)
    assert chosen(tmp_path).step == 10
    content = (newest / name).read_bytes()
    (newest / name).unlink()
    if cut:
        (newest / name).write_bytes(content[:-3])
    found = chosen(tmp_path)
    assert found.step == 5
    assert name in found.skipped[0]["reason"]


def test_without_the_callback_a_truncated_checkpoint_is_skipped_too(tmp_path: Path) -> None:
    for step in (5, 10, 15):
        checkpoint(tmp_path, step, job=None)
    candidates = hf_checkpoints.list_checkpoints(tmp_path)
    assert first_complete(candidates, find_defect) == Selection(tmp_path / "checkpoint-15", 15)
    (tmp_path / "checkpoint-15" / "optimizer.pt").unlink()
    found = first_complete(candidates, find_defect)
    assert found.path == tmp_path / "checkpoint-10"
    assert [(Path(one["path"]).name, one["reason"][:12]) for one in found.skipped] == [
        ("checkpoint-15", "optimizer.pt")
    ]
    assert first_complete(candidates, lambda folder: find_defect(folder, 3)).path is None


def test_training_does_not_silently_restart_when_no_checkpoint_is_intact(tmp_path: Path) -> None:
    assert chosen(tmp_path, "toy-1") == Selection(None)
    (checkpoint(tmp_path, 5) / "optimizer.pt").unlink()
    with pytest.raises(CheckpointError, match=r"none is complete \(checkpoint-5: rank 0: optimizer.pt is missing\)"):
        chosen(tmp_path, "toy-1")


def test_lightnings_files_are_ordered_by_the_step_in_seal_or_name_and_links_are_left_out(tmp_path: Path) -> None:
    for name, step in (("last.ckpt", 30), ("epoch=1-step=20.ckpt", None), ("epoch=0-step=9.ckpt", 9)):
        with zipfile.ZipFile(tmp_path / name, "w") as archive:
            archive.writestr("data.pkl", b"x")
        if step is not None:
            seal.seal_checkpoint(tmp_path / name, job="toy-1", attempt=1, step=step, world_size=1)
    (tmp_path / "link.ckpt").symlink_to(tmp_path / "last.ckpt")
    found = lightning_checkpoints.list_checkpoints([tmp_path])
    assert [candidate.step for candidate in found] == [30, 20, 9]
    (tmp_path / "epoch=1-step=20.ckpt").write_bytes(b"cut")
    assert lightning_checkpoints.find_defect(tmp_path / "epoch=1-step=20.ckpt") == "it is truncated"
    assert lightning_checkpoints.find_defect(tmp_path / "last.ckpt") is None
