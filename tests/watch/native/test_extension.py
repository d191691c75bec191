"""Building the native library."""

import os
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.long
def test_the_build_reports_a_missing_compiler(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "zrun.watch.native.extension"],
        capture_output=True,
        text=True,
        check=False,
        env={"XDG_CACHE_HOME": str(tmp_path), "PATH": str(tmp_path), "PYTHONPATH": os.environ.get("PYTHONPATH", "")},
    )
    assert done.returncode == 1
    assert "no C++ compiler" in done.stderr


def test_a_library_below_a_folder_that_others_can_replace_is_not_loaded(tmp_path, monkeypatch):
    from zrun.watch.native import extension

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    planted = extension.cache_path()
    planted.parent.mkdir(mode=0o700, parents=True)
    planted.touch(0o700)
    planted.parent.chmod(0o777)
    with pytest.raises(PermissionError, match="writable by other users"):
        extension.load()
    planted.parent.chmod(0o700)
    (tmp_path / "cache").chmod(0o777)
    assert not extension.cache_path().is_relative_to(tmp_path / "cache")
