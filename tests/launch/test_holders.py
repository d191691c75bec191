"""What a launch does about a run on a file server, whose earlier launch may be live, suspended or dead."""

import errno
import fcntl
import json
import os
from contextlib import ExitStack

import pytest

from zrun.core.errors import UsageError
from zrun.core.host import lease
from zrun.launch import holders, runs
from zrun.launch.observer import RunObserver
from zrun.launch.same_command import Command
from zrun.launch.start import adoption, embedded
from zrun.launch.supervisor import run_lease, start
from zrun.launch.supervisor.backend import Backend
from zrun.launch.supervisor.run_lease import LeaseNames, RunLease
from zrun.spec.job import Checkpoint, JobSpec, Torchrun


class Site:
    """A file server, a simulated clock, and another machine that has launched `run`."""

    def __init__(self, folder):
        self.folder = folder
        self.spec = JobSpec("train", ["train.py"], torchrun=Torchrun(), checkpoint=Checkpoint(dir=f"{folder}/saves"))
        self.now = 0.0
        self.renews_during = (0.0, 0.0)
        self.locks = ExitStack()
        self.unlock_at = float("inf")
        self.run = None

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds
        if self.renews_during[0] <= self.now < self.renews_during[1]:
            self.write_leases(int(self.now // lease.RENEW_S))
        if self.now >= self.unlock_at:
            self.locks.close()

    def launch(self, spec=None, runs_dir="runs", **options):
        spec = spec or self.spec
        command = Command(self.folder / runs_dir, spec, **options)
        run = embedded.prepare_run(spec, command, Backend(), RunObserver(), token="", is_local=False)
        run.start()
        return run.folder

    def launch_elsewhere(self):
        self.run = self.launch()
        (self.folder / "saves/.zrun").mkdir(parents=True)
        verdict = {"state": "RUNNING", "checkpoints": [{"step": 1}]}
        self.run.verdict_file.write_text(json.dumps(verdict))
        self.run.supervisor_state.write_text(json.dumps({"host": "box-a"}))
        (self.run.root / "journal.db.lease").write_text("box-a 7 id 1\n")
        self.write_leases(0)
        holders._sightings.clear()

    def write_leases(self, renewals):
        record = {"host": "box-a", "machine": "a", "pid": 7, "started": 7, "renewals": renewals, "released": False}
        for name in LeaseNames.of(self.run).all:
            name.with_name(f"{name.name}.1").write_text(json.dumps(record))

    def hold_lock(self, path=None):
        fcntl.flock(self.locks.enter_context((path or self.run.supervisor_lock).open("a")), fcntl.LOCK_EX)

    def claim(self):
        (self.folder / "saves/.zrun/claim-1").write_text(json.dumps({"job": self.run.job}))

    def read_files(self):
        return {path.name: path.read_bytes() for path in self.run.root.iterdir() if not path.name.startswith("lease")}


@pytest.fixture
def site(tmp_path, monkeypatch):
    site = Site(tmp_path)
    monkeypatch.setattr(run_lease, "is_network", lambda _: True)
    monkeypatch.setattr(holders, "time", site)
    monkeypatch.setattr(start, "time", site)
    monkeypatch.setattr(holders, "_sightings", {})
    monkeypatch.setattr(adoption, "leave_record", lambda *_: None)  # its lock would stay for as long as pytest
    monkeypatch.setattr(embedded, "make_starter", lambda _folder, release, _parent: release)
    site.launch_elsewhere()
    with site.locks:
        yield site


def test_a_dead_launch_is_replaced_after_one_lease_for_all_of_its_files(site):
    assert site.launch() == site.run
    assert site.now == pytest.approx(lease.LEASE_S, abs=1)
    assert not (site.run.root / "journal.db.lease").exists()
    assert [lease.read_holder(name).number for name in LeaseNames.of(site.run).all] == [2, 2]


def test_the_wait_does_not_hold_up_other_launches(site, monkeypatch):
    locked_at = []
    launch_lock = runs.launch_lock
    monkeypatch.setattr(runs, "launch_lock", lambda *arguments: locked_at.append(site.now) or launch_lock(*arguments))
    site.launch()
    assert locked_at == [site.now]


@pytest.mark.parametrize("change", ["arguments", "--fresh"])
def test_a_launch_that_would_not_continue_the_dead_run_does_not_wait(site, change):
    site.hold_lock()
    spec = JobSpec("train", ["train.py", "--lr=2"], torchrun=Torchrun()) if change == "arguments" else None
    assert site.launch(spec, fresh=change == "--fresh") != site.run
    assert site.now == 0


def test_a_run_that_slurm_has_killed_is_taken_at_once(site, monkeypatch):
    monkeypatch.setattr(runs, "was_killed_by_slurm", lambda _: True)
    assert site.launch() == site.run
    assert site.now == 0


@pytest.mark.parametrize("options", [{"resume": ""}, {"named": True}])
def test_a_live_run_is_left_alone_although_its_lock_is_invisible(site, options):
    site.renews_during = (0, 1000)
    files = site.read_files()
    with pytest.raises(UsageError, match="is live"):
        site.launch(**options)
    assert site.read_files() == files
    assert site.now <= lease.RENEW_S


def test_a_live_run_of_an_older_release_is_known_by_its_journal(site, monkeypatch):
    for name in LeaseNames.of(site.run).all:
        name.with_name(f"{name.name}.1").unlink()
    site.renews_during = (0, 1000)
    monkeypatch.setattr(site, "write_leases", lambda count: (site.run.root / "journal.db.lease").write_text(f"{count}"))
    assert site.launch() != site.run


def test_a_lingering_lock_is_awaited(site, capfd):
    site.hold_lock()
    site.unlock_at = 90
    assert site.launch() == site.run
    assert site.now == pytest.approx(90, abs=1)
    assert "its lock is still held; waiting up to 150 s" in capfd.readouterr().err


def test_a_held_lock_is_never_overruled(site):
    site.hold_lock()
    assert site.launch() != site.run
    assert site.now == pytest.approx(lease.LEASE_S + start.LOCK_STAYS_S, abs=1)
    assert not RunLease.inherit(site.run).leases
    assert [lease.read_holder(name).host for name in LeaseNames.of(site.run).all] == ["box-a", "box-a"]


def test_nor_is_that_of_a_command_which_has_adopted_the_run(site):
    site.run.supervisor_state.write_text(json.dumps({"host": "box-before"}))
    site.hold_lock(site.folder / "saves/.zrun" / holders.COMMAND_LOCK)
    with pytest.raises(UsageError, match="is live"):
        site.launch(resume="")


def test_a_suspended_job_that_wakes_ends_the_wait(site):
    site.hold_lock()
    site.renews_during = (40, 1000)
    assert site.launch() != site.run
    assert site.now == pytest.approx(40, abs=1)


@pytest.mark.parametrize("fault", ["stall", "errors"])
def test_a_fault_of_the_file_server_is_not_silence(site, monkeypatch, fault):
    read_holder = lease.read_holder
    ends_at = 100 if fault == "stall" else 24
    site.renews_during = (ends_at + 1, 1000)

    def read_during_fault(name):
        if 10 <= site.now < ends_at and fault == "errors":
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        if 10 <= site.now < ends_at:
            site.now = ends_at
        return read_holder(name)

    monkeypatch.setattr(lease, "read_holder", read_during_fault)
    with pytest.raises(UsageError, match="is live"):
        site.launch(resume="")


def test_a_lease_that_stays_unreadable_is_an_error(site, monkeypatch):
    def fail(_name):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(lease, "read_holder", fail)
    with pytest.raises(UsageError, match="cannot be read: Input/output error"):
        site.launch()


@pytest.mark.parametrize("fresh", [False, True])
def test_a_live_job_keeps_the_directory_that_it_has_claimed(site, fresh):
    site.claim()
    site.renews_during = (0, 1000)
    with pytest.raises(UsageError, match=f"is in use by {site.run.job}"):
        site.launch(runs_dir="other-runs", fresh=fresh)


def test_fresh_still_takes_the_directory_of_a_dead_job(site):
    site.claim()
    assert site.launch(runs_dir="other-runs", fresh=True) != site.run


def test_jobs_that_never_claim_their_directory_may_share_it(site):
    site.renews_during = (0, 1000)
    other = JobSpec("train", ["train.py", "--lr=2"], torchrun=Torchrun(), checkpoint=site.spec.checkpoint)
    assert site.launch(other) != site.run
    assert site.now == 0


def test_a_dead_launch_of_this_machine_needs_no_wait(site):
    site.launch()
    for name in LeaseNames.of(site.run).all:
        path = name.with_name(f"{name.name}.2")
        path.write_text(json.dumps(json.loads(path.read_text()) | {"pid": 1, "started": -1}))
    site.now = 0
    assert site.launch() == site.run
    assert site.now == 0


def test_a_supervisor_does_not_go_on_with_another_machines_lease(site):
    assert RunLease.inherit(site.run).lost.is_set()
    site.launch()
    inherited = RunLease.inherit(site.run)
    assert (len(inherited.leases), inherited.lost.is_set()) == (2, False)


def test_a_local_disk_has_no_leases(site, monkeypatch):
    monkeypatch.setattr(run_lease, "is_network", lambda _: False)
    folder = site.launch(runs_dir="local")
    assert not list(site.folder.rglob(f"lease-{folder.job}*"))
    assert not list(folder.root.glob("lease*"))
