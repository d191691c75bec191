"""Building the native library."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from tests.worker.stage import until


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


@pytest.mark.long
def test_a_killed_build_leaves_files_only_in_the_cache_and_the_next_removes_them(tmp_path: Path) -> None:
    """A short job ends while the library is being compiled; compilers put their own files into TMPDIR."""
    cache, elsewhere, compiler = tmp_path / "cache", tmp_path / "tmp", tmp_path / "compiler"
    elsewhere.mkdir()
    compiler.write_text('#!/bin/sh\ntouch "$TMPDIR/cc.s" "$0.begun"\nexec sleep 60\n')
    compiler.chmod(0o700)
    known = {"XDG_CACHE_HOME": str(cache), "TMPDIR": str(elsewhere), "PYTHONPATH": os.environ.get("PYTHONPATH", "")}
    command = [sys.executable, "-m", "zrun.watch.native.extension"]
    environment = known | {"CXX": str(compiler), "PATH": os.environ["PATH"]}
    with subprocess.Popen(command, env=environment, start_new_session=True) as building:
        until("the compiler runs", (tmp_path / "compiler.begun").exists)
        os.killpg(building.pid, signal.SIGKILL)
    assert not list(elsewhere.iterdir())
    (left,) = cache.rglob("cc.s")
    os.utime(left.parent, (0, 0))
    subprocess.run(command, env=known | {"CXX": "/bin/false"}, capture_output=True, check=False)
    assert not [path for path in cache.rglob("*") if path.is_file()]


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
