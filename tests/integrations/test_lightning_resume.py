"""Which checkpoint ZrunCallback resumes a fit from, with a stand-in Trainer."""

import zipfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from zrun.core import env
from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import FEATURES
from zrun.formats.checkpoint import seal
from zrun.integrations.lightning.callback import Fit


def goes_on_from(root: Path, wanted: str | None, dirpath: str | None = None) -> str | None:
    """What Lightning is told to load."""

    def nothing(*_: Any) -> None: ...

    def load(path: str | None) -> str | None:
        return path

    loop = SimpleNamespace(setup_data=nothing, on_run_start=nothing, epoch_loop=SimpleNamespace(on_run_start=nothing))
    trainer = SimpleNamespace(
        save_checkpoint=nothing,
        _checkpoint_connector=SimpleNamespace(resume_start=load),
        fit_loop=loop,
        is_global_zero=True,
        default_root_dir=str(root),
        global_step=7,
        max_steps=9,
        checkpoint_callbacks=[SimpleNamespace(dirpath=dirpath)] if dirpath else [],
    )
    Fit(trainer, 1, Patches(FEATURES["lightning-callback"]))
    found: str | None = trainer._checkpoint_connector.resume_start(wanted)
    return found


def checkpoint(path: Path) -> Path:
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("data.pkl", b"x")
    return path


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
    seal.close(made, job="toy-1", attempt=1, step=7, world_size=1)
    assert goes_on_from(tmp_path, None) == str(made)
    assert goes_on_from(tmp_path, None, "s3://bucket") == str(made)
