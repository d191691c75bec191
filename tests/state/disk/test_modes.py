"""Checkpoints and exports get the modes of any other new file."""

import os

import pytest
from tests.support.state.checkpointer import Folder, Job, saved

from zrun.cli.main import main
from zrun.convert.exporting import export_checkpoint
from zrun.convert.importing import import_checkpoint


@pytest.mark.parametrize("umask", [0o002, 0o027, 0o077])
def test_checkpoints_and_exports_follow_the_umask_and_keep_setgid(tmp_path, umask):
    team = tmp_path / "team"
    team.mkdir()
    team.chmod(0o2775)
    before = os.umask(umask)
    try:
        folder = Folder(team / "run" / "checkpoints")
        saved(folder, 1, 2)
        folder.flip(2, "rank-0.safetensors", -1)
        folder.restore(Job())
        assert main(["ckpt", "pin", "1", str(folder.path)]) == 0
        assert main(["ckpt", "export", str(folder.path), "--to", str(team / "raw")]) == 0
        (tmp_path / "config.json").write_text('{"model_type": "custom"}')
        for kind in ("hf", "torch", "dcp"):
            export_checkpoint(folder.path / "step-000001", team / kind, kind, config=str(tmp_path))
        import_checkpoint(team / "dcp", team / "imported")
    finally:
        os.umask(before)
    for path in team.rglob("*"):
        assert path.stat().st_mode & 0o7777 == (0o2777 if path.is_dir() else 0o666) & ~umask, path
