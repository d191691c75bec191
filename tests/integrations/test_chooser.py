"""Selection of the framework checkpoint to resume from."""

import json
import zipfile
from pathlib import Path

import pytest

from zrun.core.checkpoint import seal
from zrun.core.checkpoint.safetensors import Entry, encode_header
from zrun.core.errors import CheckpointError
from zrun.integrations.hf import checkpoints as hf_checkpoints
from zrun.integrations.lightning import checkpoints as lightning_checkpoints
from zrun.integrations.resume.chooser import SealedChooser, Selection, Source, first_complete, rename_skipped
from zrun.state.consensus import Consensus


def checkpoint(output: Path, step: int, *, job: str | None = "toy-1") -> Path:
    """As Trainer writes it with one rank; `job` None: nobody sealed it."""
    folder = output / f"checkpoint-{step}"
    folder.mkdir(parents=True)
    (folder / "trainer_state.json").write_text(json.dumps({"global_step": step}))
    (folder / "model.safetensors").write_bytes(encode_header([Entry("w", "F32", [2], 8)], {}) + bytes(8))
    for name in ("optimizer.pt", "scheduler.pt", "rng_state.pth"):
        with zipfile.ZipFile(folder / name, "w") as archive:
            archive.writestr("data.pkl", b"x")
    if job is not None:
        seal.close(folder, job=job, attempt=1, step=step, world_size=1)
    return folder


def find_defect(folder: Path, world_size: int = 1) -> str | None:
    return hf_checkpoints.find_defect(folder, world_size)


def chosen(output: Path, job: str | None = None) -> Selection:
    return SealedChooser(Consensus(0, 1), find_defect, reader=True).newest(hf_checkpoints.list_checkpoints(output), job)


def test_the_newest_by_step_is_chosen_not_by_name_or_age(tmp_path: Path) -> None:
    checkpoint(tmp_path, 1000)
    checkpoint(tmp_path, 999)
    (tmp_path / "checkpoint-final").mkdir()
    assert chosen(tmp_path).step == 1000
    assert chosen(tmp_path / "nowhere") == Selection(None)


def test_a_corrupt_checkpoint_is_renamed_and_the_next_older_one_is_chosen(tmp_path: Path) -> None:
    checkpoint(tmp_path, 5)
    newest = checkpoint(tmp_path, 10)
    content = bytearray((newest / "model.safetensors").read_bytes())
    content[-1] ^= 1
    (newest / "model.safetensors").write_bytes(content)
    found = chosen(tmp_path)
    assert found.step == 5
    assert "digest mismatch" in found.skipped[0]["reason"]
    (told,) = rename_skipped(found)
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
    def choose() -> Selection:
        own = Source(hf_checkpoints.list_checkpoints(tmp_path), tmp_path, "move it away")
        return SealedChooser(Consensus(0, 1), find_defect, reader=True).choose(own, None, job="toy-1")

    assert choose() == Selection(None)
    (checkpoint(tmp_path, 5) / "optimizer.pt").unlink()
    with pytest.raises(CheckpointError, match=r"none is complete \(checkpoint-5: rank 0: optimizer.pt is missing\)"):
        choose()


def test_lightnings_files_are_ordered_by_the_step_in_seal_or_name_and_links_are_left_out(tmp_path: Path) -> None:
    for name, step in (("last.ckpt", 30), ("epoch=1-step=20.ckpt", None), ("epoch=0-step=9.ckpt", 9)):
        with zipfile.ZipFile(tmp_path / name, "w") as archive:
            archive.writestr("data.pkl", b"x")
        if step is not None:
            seal.close(tmp_path / name, job="toy-1", attempt=1, step=step, world_size=1)
    (tmp_path / "link.ckpt").symlink_to(tmp_path / "last.ckpt")
    found = lightning_checkpoints.list_checkpoints([tmp_path])
    assert [candidate.step for candidate in found] == [30, 20, 9]
    (tmp_path / "epoch=1-step=20.ckpt").write_bytes(b"cut")
    assert lightning_checkpoints.find_defect(tmp_path / "epoch=1-step=20.ckpt") == "it is truncated"
    assert lightning_checkpoints.find_defect(tmp_path / "last.ckpt") is None
