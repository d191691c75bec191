"""Which of zrun's checkpoints are a cache, and what happens to them and to zrun's records when the disk is full."""

import errno
import os
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from tests.support.restart.attempts import attempt
from tests.support.restart.save_requests import mark_as_supervisors
from tests.worker.hooked import install

from zrun.agent.host.health import full_disks
from zrun.agent.launch import rank_settings
from zrun.core import env
from zrun.core.host import file_system
from zrun.formats.checkpoint import pins, pruning
from zrun.formats.checkpoint.directory import scan
from zrun.formats.script_saves import ledger
from zrun.restart.script_saves import hooks, room
from zrun.spec.job import Keep
from zrun.spec.load import load_job
from zrun.spec.write import to_yaml
from zrun.state.checkpointer import Checkpointer
from zrun.state.components.progress import Progress, SaveOutcome
from zrun.state.components.train_state import TrainState
from zrun.state.disk.write_errors import DiskFullError
from zrun.state.resume.cache import Cache
from zrun.state.resume.cache_settings import with_cache_defaults
from zrun.state.saves.saving import NoCheckpoints
from zrun.watch.errors import failed_writes, report
from zrun.watch.rank.metrics import recorder_of
from zrun.wire.order import LaunchPlan

__all__ = ["attempt", "install"]
QUOTA = OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))


def over_quota(*_, **__):
    raise QUOTA


@pytest.fixture
def start(attempt, tmp_path, monkeypatch):
    """Begins a training in a new attempt, and returns its cache with functions that save and list steps."""
    monkeypatch.setattr(room, "holders", [])

    def start(number=1, folder="run/checkpoints", resumed=0, **settings):
        monkeypatch.setenv(env.CHECKPOINT_DIR, str(directory := tmp_path / folder))
        rank, state = attempt(number, **settings).rank, TrainState(torch.nn.Linear(2, 2))
        cache = Cache(rank, SimpleNamespace(checkpoints=NoCheckpoints()))
        identity = {"job": "toy", "name": "toy", "attempt": number, "rank": 0, "world_size": 1, "seed": 0}
        writer = Checkpointer(directory, **identity, warn=pytest.fail, on_end=cache.save_ended)
        writer.claim(resumed)
        cache.training_begins(state, 1)
        return SimpleNamespace(
            cache=cache,
            rank=rank,
            directory=directory,
            save=lambda step, key="training": writer.save(state, Progress(step), {key: "a"}),
            steps=lambda: sorted(one.step for one in scan(directory)),
        )

    return start


def test_the_room_is_checked_again_after_a_save_and_before_the_next(start, monkeypatch, capsys):
    job = start()
    size = job.save(1).bytes
    assert job.cache.check_disk_room()
    monkeypatch.setattr(file_system, "free_bytes", lambda _: size + 100)
    job.save(2)
    assert not job.cache.check_disk_room()
    assert "zrun writes no periodic checkpoints" in capsys.readouterr().err
    monkeypatch.setattr(file_system, "free_bytes", lambda _: 4 * size)
    assert job.cache.check_disk_room()


def test_it_holds_one_also_after_a_resume_and_is_announced_once(start, capsys):
    start().save(5)
    job = start(2, resumed=5)
    job.save(9)
    assert job.steps() == [9]
    assert capsys.readouterr().err.count(f"is in {job.directory}") == 1


@pytest.mark.parametrize(
    "chosen", [{"keep_last": 2}, {"keep_explicit": True}, {"folder": "elsewhere"}, {"rollback_step": 5}]
)
def test_what_the_user_has_configured_is_no_cache(start, chosen):
    job = start(**chosen)
    job.save(5)
    room.make_room(QUOTA)
    job.cache.training_ended(framework_saved=True)
    assert (job.steps(), job.cache.check_disk_room(), job.cache.counts_other_saves) == ([5], True, False)


@pytest.mark.parametrize("unshared", [False, True])
def test_the_frameworks_checkpoint_replaces_it_only_if_the_nodes_share_a_directory(start, monkeypatch, unshared):
    monkeypatch.setattr(NoCheckpoints, "unshared", unshared)
    job = start()
    job.save(5)
    job.cache.training_ended(framework_saved=True)
    assert (job.cache.counts_other_saves, job.steps()) == ((False, [5]) if unshared else (True, []))


def test_pinned_and_requested_checkpoints_and_those_of_a_session_stay(start):
    job = start()
    job.save(1)
    pins.pin(job.directory, *scan(job.directory), at="")
    job.cache.note_user_request(2)
    job.save(2)
    job.save(3, key="total_steps")
    job.save(4)
    start(2, resumed=4).cache.training_ended(framework_saved=True)
    assert job.steps() == [1, 2, 3]


def test_the_save_before_a_time_limit_is_a_cache_and_the_users_next_one_is_not(start, tmp_path):
    job = start()
    mark_as_supervisors(tmp_path / "run")
    for step in (1, 2):
        job.cache.note_user_request(step)
        job.save(step)
    job.cache.training_ended(framework_saved=True)
    assert job.steps() == [2]


@pytest.mark.parametrize(("loss", "left"), [(0.5, []), (float("nan"), [5])])
def test_it_outlasts_a_training_that_ends_with_a_bad_loss(start, loss, left):
    job = start()
    job.save(5)
    recorder_of(job.rank).watch(6, {"loss": loss}, announce=False)
    job.cache.training_ended(framework_saved=True)
    assert job.steps() == left


def test_a_job_that_sets_the_default_retention_keeps_its_checkpoints(tmp_path):
    def load(text):
        (file := tmp_path / "job.yaml").write_text(text)
        return load_job(file, caller_env={})

    (tmp_path / "t.py").touch()
    for text, explicit in (("", False), ("checkpoint: {keep: 3}", True)):
        stored = to_yaml(load(f"name: a\nrun: t.py\n{text}"))
        assert load(stored).checkpoint.keep == Keep(last=3, last_explicit=explicit)


@pytest.mark.parametrize(
    ("text", "steps", "is_auto"), [("", None, True), ("every: auto", None, True), ("every: 500 steps", 500, False)]
)
def test_an_interval_that_the_job_names_applies_even_if_it_is_the_default(tmp_path, text, steps, is_auto):
    (tmp_path / "t.py").touch()
    (file := tmp_path / "job.yaml").write_text(f"name: a\nrun: t.py\ncheckpoint: {{{text}}}")
    file.write_text(to_yaml(load_job(file, caller_env={})))
    settings = with_cache_defaults(
        rank_settings.settings(load_job(file, caller_env={}), LaunchPlan(1, 0, 1, 1, "", 0, []))
    )
    assert (settings.save_every_steps, settings.save_every_auto) == (steps, is_auto)


@pytest.mark.parametrize("named", [False, True])
def test_a_save_of_the_framework_stands_in_only_if_the_job_names_no_interval(start, named):
    assert start(save_every_explicit=named).cache.counts_other_saves != named


@pytest.mark.parametrize(
    ("error", "full"),
    [
        (QUOTA, True),
        (RuntimeError("[enforce fail at inline_container.cc:664] . unexpected pos 704 vs 598"), True),
        (Exception("Error while serializing: I/O error: No space left on device (os error 28)"), True),
        (RuntimeError("unable to write to file </torch_18693_1954506624_0>: No space left on device (28)"), False),
        (PermissionError(errno.EACCES, "Permission denied"), False),
    ],
)
def test_a_full_disk_ends_the_cache_while_it_lasts(start, monkeypatch, error, full):
    job = start()
    job.save(5)
    monkeypatch.setattr(pruning, "make_control_dir", over_quota)
    monkeypatch.setattr(failed_writes, "unnamed_probe", over_quota)
    (wrapped := RuntimeError("the save failed")).__cause__ = error
    room.make_room(wrapped)
    assert job.steps() == ([] if full else [5])
    assert [one.cache.check_disk_room() for one in (job, start(2))] == [not full] * 2


def _fill_another_device():
    with Path("/dev/full").open("w") as file:
        file.write("predictions")


def _copy_to_another_device():
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), "final.pt", None, "/dev/shm/final.pt")


@pytest.mark.parametrize("write", [_fill_another_device, _copy_to_another_device, lambda: torch.save(7, "/dev/full")])
def test_it_stays_if_another_file_system_is_full(start, write):
    job = start()
    job.save(5)
    with pytest.raises((OSError, RuntimeError)) as raised:
        write()
    room.make_room(raised.value)
    assert (job.steps(), job.cache.check_disk_room()) == ([5], True)


@pytest.mark.parametrize(("loss", "disposable"), [(0.5, [5]), (float("nan"), [])])
def test_the_only_copy_outlasts_the_training_and_is_left_to_the_agent(start, monkeypatch, loss, disposable):
    job, notes = start(), []
    job.save(5)
    recorder_of(job.rank).watch(6, {"loss": loss}, announce=False)
    monkeypatch.setattr(job.rank, "note", lambda kind, **fields: notes.append((kind, fields)))
    job.cache.training_ended(framework_saved=False)
    assert (job.steps(), notes) == ([5], [("disposable", {"pruned": disposable})])


def test_the_agent_spares_one_that_was_pinned_meanwhile(start):
    job = start(keep_last=2)
    job.save(1)
    pins.pin(job.directory, *scan(job.directory), at="")
    job.save(2)
    job.save(3)
    pruning.remove_steps(job.directory, [1, 2])
    assert job.steps() == [1, 3]


def test_a_save_that_did_not_fit_stops_the_timed_ones_and_keeps_its_predecessor(start, monkeypatch):
    job = start()
    job.save(5)
    monkeypatch.setattr(failed_writes, "unnamed_probe", over_quota)
    job.cache.save_ended(SaveOutcome(9, None, 0.0, error=DiskFullError("disk full")))
    assert (job.steps(), job.cache.check_disk_room()) == ([5], False)


def test_a_write_of_the_script_is_repeated_once_the_cache_is_gone(start):
    job = start()
    job.save(5)

    class Weights:
        def __reduce__(self):
            return over_quota() if job.steps() else (int, (7,))

    torch.save(Weights(), "final.pt")
    assert torch.load("final.pt", weights_only=False) == 7
    with pytest.raises(OSError, match="quota"):
        room.retry_if_disk_full(over_quota)


def test_a_record_that_cannot_be_written_switches_nothing_off_and_is_written_later(attempt, monkeypatch, capsys):
    tracker = attempt(1)
    with monkeypatch.context() as patch:
        patch.setattr(ledger, "open_append", over_quota)
        for name in ("checkpoint-1.pt", "checkpoint-2.pt"):
            torch.save({"weight": torch.ones(1)}, name)
    assert (hooks.current(), capsys.readouterr().err.count("cannot write")) == (tracker, 1)
    tracker.ledger.append("trained")
    written = [Path(entry["path"]).name for entry in tracker.ledger.read() if entry["event"] == "written"]
    assert written == ["checkpoint-1.pt", "checkpoint-2.pt"]


def test_a_checkpoint_with_the_users_files_outlasts_newer_ones_and_the_job(start, capsys):
    job = start()
    (job.save(1).path / "notes").write_text("mine")
    job.save(2)
    job.cache.training_ended(framework_saved=True)
    assert job.steps() == [1]
    assert "step-000001 stays after the job, because zrun has not written notes in it" in capsys.readouterr().err


def test_timed_checkpoints_resume_once_a_probe_fits(start, monkeypatch, capsys):
    job = start()
    for _ in range(2):
        with monkeypatch.context() as full:
            full.setattr(failed_writes, "unnamed_probe", over_quota)
            room.make_room(QUOTA)
            assert not job.cache.check_disk_room()
        assert job.cache.check_disk_room()
    assert start(2).cache.check_disk_room()
    assert capsys.readouterr().err.count("has room again") == 2


def test_after_a_quota_only_a_new_launch_tries_checkpoints_that_are_larger_than_the_probe(start, monkeypatch):
    monkeypatch.setattr(failed_writes, "PROBE_BYTES", 8)
    job = start()
    room.make_room(OSError(errno.EDQUOT, os.strerror(errno.EDQUOT), "final.pt"))
    assert not job.cache.check_disk_room()
    monkeypatch.setenv(env.RESTART_CAUSE, "incident 1: disk")
    assert not start(2).cache.check_disk_room()
    monkeypatch.setenv(env.RESTART_CAUSE, "asked for")
    assert start(3).cache.check_disk_room()


@pytest.mark.parametrize("is_full", [False, True])
def test_a_probe_judges_a_write_that_has_failed_without_an_errno(start, monkeypatch, tmp_path, is_full):
    class Weights:
        def __reduce__(self):
            raise RuntimeError("[enforce fail at inline_container.cc:664] . unexpected pos 704 vs 598")

    job = start()
    job.save(5)
    if is_full:
        monkeypatch.setattr(failed_writes, "unnamed_probe", over_quota)
    with pytest.raises(RuntimeError) as raised:
        torch.save(Weights(), "final.pt")

    fields = report.describe(raised.value)
    if is_full:
        assert (job.steps(), fields["outage"]) == ([], None)
        assert full_disks([], fields["file_without_space"])[0].endswith(f"while writing {tmp_path / 'final.pt'}")
    else:
        assert (job.steps(), fields["outage"], fields["code"]) == ([5], "storage", "write-failed")
        assert start(2).cache.check_disk_room()


def test_a_checkpoint_that_was_passed_over_stays_until_its_step_is_reached(start):
    start().save(42)
    job = start(2, resumed=10)
    job.save(20)
    assert job.steps() == [20, 42]
    job.save(50)
    assert job.steps() == [50]
