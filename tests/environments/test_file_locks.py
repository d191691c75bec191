"""NFS's lock rules, and file systems without locks."""

import sqlite3
from contextlib import closing

import pytest

from zrun.coordinator.journal.store import LEASE_LOST, SqliteStore
from zrun.core.host import file_system

REGISTER = """
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from zrun.client import registry

registry._LONGEST = 1  # compact at every append
with ThreadPoolExecutor(4) as pool:
    list(pool.map(lambda n: registry.register(f"job-{n}", "job", Path.cwd()), range(20)))
print(len(registry.list_runs()))
"""
SECOND_LAUNCH = """
import fcntl
from pathlib import Path
from zrun.launch.runs import launch_lock

flock = fcntl.flock
fcntl.flock = lambda handle, operation: flock(handle, operation | fcntl.LOCK_NB)
with launch_lock(Path("runs")):
    print("first")
    with launch_lock(Path("runs")):
        pass
"""
JOURNAL = """
import os, sys
from pathlib import Path
from zrun.coordinator.journal.store import SqliteStore

def append():
    store.commit([{"n": store.read_event_stats()[0] + 1, "job": "j", "at": 0, "wall": "", "event": b""}])

store = SqliteStore(Path(sys.argv[1]))
append()
"""


def events_in(path):
    with closing(sqlite3.connect(path)) as database:
        return database.execute("select count(*) from events").fetchone()[0]


@pytest.mark.parametrize("restrict", ["", "nfs", "no-locks"])
def test_concurrent_runs_are_all_registered(restricted, restrict):
    assert restricted(restrict, "-c", REGISTER) == "20\n"


def test_launches_exclude_each_other_on_nfs(restricted):
    output = restricted("nfs", "-c", SECOND_LAUNCH, code=1)
    assert output.startswith("first\n")
    assert "BlockingIOError" in output


def test_launch_without_locks_says_what_to_do_and_starts_nothing(restricted, job_file, tmp_path):
    what, hint = restricted("no-locks", "-m", "zrun.cli.main", "launch", job_file, code=2).splitlines()
    assert f"{tmp_path}/runs has no file locks" in what
    assert "--run-dir" in hint
    assert not list((tmp_path / "runs").iterdir())


def test_a_dead_machines_lock_does_not_block_the_journal(restricted, tmp_path):
    path = tmp_path / "odd ?#%20 name.db"
    with closing(sqlite3.connect(path)) as dead:
        dead.execute("create table other (n)")
        dead.execute("begin exclusive")
        restricted("nfs,no-locks", "-c", JOURNAL + "store.close()", path)
    assert events_in(path) == 1


def test_a_replaced_coordinator_exits_before_it_writes(restricted, tmp_path):
    replaced = JOURNAL + "Path('j.db.lease').write_text('successor'); append()"
    restricted("nfs", "-c", replaced, "j.db", code=LEASE_LOST)
    assert events_in(tmp_path / "j.db") == 1


def test_a_write_ahead_log_survives_when_its_folder_counts_as_networked(restricted, tmp_path):
    restricted("", "-c", JOURNAL + "os._exit(0)", "j.db")
    assert (tmp_path / "j.db-wal").stat().st_size
    restricted("nfs", "-c", JOURNAL + "store.close()", "j.db")
    with closing(SqliteStore(tmp_path / "j.db")) as store:
        assert [row.n for row in store.rows()] == [1, 2]


@pytest.mark.parametrize("kind", ["fuse.ceph-fuse", "fuse.gcsfuse", "fuse.s3fs", "virtiofs", "futurefs", "overlay"])
def test_only_known_file_systems_count_as_local(kind, tmp_path, monkeypatch):
    (tmp_path / "mounts").write_text(f"source / {kind} rw 0 0\n")
    monkeypatch.setattr(file_system, "MOUNTS", tmp_path / "mounts")
    assert file_system.is_network(tmp_path) == (kind != "overlay")
