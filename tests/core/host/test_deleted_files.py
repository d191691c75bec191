"""How often the run directory is checked for deletion, and what a process restores."""

import subprocess
import sys

import pytest

from zrun.core.host import deleted_files


def checks_until(watch, path, start, end):
    count = 0
    for tick in range(2 * start, 2 * end):
        count += watch.is_due(tick / 2)
        assert not watch.is_deleted(path, tick / 2)
    return count


@pytest.mark.parametrize(("shared", "per_hour"), [(True, 12), (False, 7200)])
def test_shared_storage_is_rarely_checked_until_the_job_changes_its_state(tmp_path, monkeypatch, shared, per_hour):
    monkeypatch.setattr(deleted_files, "is_network", lambda _: shared)
    (token := tmp_path / "token").touch()
    watch = deleted_files.DeletionWatch(tmp_path)
    checks_until(watch, token, 0, 3600)
    assert checks_until(watch, token, 3600, 7200) == per_hour
    token.unlink()
    watch.reset_check_interval()
    assert [watch.is_deleted(token, now) for now in (7200.5, 7201.0)] == [False, True]


LOGS = """
import os, pathlib, shutil, sys
from zrun.core.host.deleted_files import DeletionWatch
watch = DeletionWatch(pathlib.Path("run"))
print("before", flush=True)
{removal}
os.mkdir("run")
watch.restore_own_log()
print("after", flush=True)
sys.exit("last")
"""


@pytest.mark.parametrize(
    "removal",
    [
        "shutil.rmtree('run')",
        "os.rename('run', 'aside'); shutil.rmtree('aside')",
        "os.rename('run/log', '.nfs0001'); os.rmdir('run')",
    ],
    ids=["deleted", "renamed-first", "kept-by-nfs"],
)
def test_a_process_restores_its_log_where_it_was(tmp_path, removal):
    (tmp_path / "run").mkdir()
    with (tmp_path / "run/log").open("a") as log:
        command = [sys.executable, "-c", LOGS.format(removal=removal)]
        subprocess.run(command, cwd=tmp_path, stdout=log, stderr=log, check=False)
    assert (tmp_path / "run/log").read_text() == "before\nafter\nlast\n"
