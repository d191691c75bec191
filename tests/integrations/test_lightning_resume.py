"""Which checkpoint ZrunCallback resumes a fit from, with a stand-in Trainer."""

from pathlib import Path

import pytest
from tests.support.integrations.lightning_checkpoints import checkpoint, goes_on_from

from zrun.core import env
from zrun.formats.checkpoint import seal


def test_a_file_beside_others_is_that_file_where_no_checkpoints_are_kept(tmp_path: Path) -> None:
    named = checkpoint(tmp_path / "step=1.ckpt")
    checkpoint(tmp_path / "step=2.ckpt")
    assert goes_on_from(tmp_path, str(named)) == str(named)


def test_a_checkpoint_in_remote_storage_is_left_to_lightning(tmp_path: Path) -> None:
    assert goes_on_from(tmp_path, "s3://bucket/a.ckpt") == "s3://bucket/a.ckpt"
    assert goes_on_from(tmp_path, None, "s3://bucket") is None


def test_what_a_stop_saved_is_found_where_the_trainer_has_no_folder_for_checkpoints(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(env.JOB, "toy-1")
    assert goes_on_from(tmp_path, None) is None
    made = checkpoint(tmp_path / "zrun-step=7.ckpt")
    seal.seal_checkpoint(made, job="toy-1", attempt=1, step=7, world_size=1)
    assert goes_on_from(tmp_path, None) == str(made)
    assert goes_on_from(tmp_path, None, "s3://bucket") == str(made)
