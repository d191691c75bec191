"""`shutil.rmtree` of a directory above the run directory, while zrun's processes write there."""

import os
import shutil
from pathlib import Path

import pytest
from tests.worker.hooked import install  # noqa: F401 - a fixture

from zrun.core.ipc.settings import RankSettings
from zrun.watch.rank.context import RankContext


@pytest.fixture
def runs(tmp_path, monkeypatch, install):  # noqa: F811
    """Whenever the emptied run directory is about to be removed, another file appears in it."""
    run_dir, rmdir = tmp_path / "runs" / "job", os.rmdir

    def refill_and_remove(path, **options):
        if Path(path).name == run_dir.name:
            (run_dir / "verdict.json").touch()
        rmdir(path, **options)

    run_dir.mkdir(parents=True)
    (tmp_path / "runs" / "events.tfevents").touch()
    monkeypatch.setenv("ZRUN_RUN_DIR", str(run_dir))
    monkeypatch.setattr(os, "rmdir", refill_and_remove)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(OSError, match="not empty"):
        shutil.rmtree(run_dir)
    install(RankContext(0, 1, 1, RankSettings()), "tree-removal")
    return run_dir.parent


@pytest.mark.parametrize("path", ["runs", "./runs/", b"runs", Path("runs")])
def test_the_tree_is_gone_and_nothing_stays_beside_it(runs, path):
    shutil.rmtree(path)
    assert list(runs.parent.iterdir()) == []


def test_other_errors_still_reach_the_script(runs):
    Path("link").symlink_to("runs")
    with pytest.raises(OSError, match="link") as error:
        shutil.rmtree("link")
    assert error.value.args == ("Cannot call rmtree on a symbolic link",)
    with pytest.raises(FileNotFoundError):
        shutil.rmtree("absent")
    assert (runs / "job").is_dir()
