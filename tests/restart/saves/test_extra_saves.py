"""The saves that zrun asks for leave a program's checkpoints as they would be without zrun."""

import json
import os
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.support import buckets
from tests.support.restart.save_requests import ask, begin, mark_as_supervisors
from tests.support.restart.saving_programs import OUT, Overwriting, Remembering, Rotating, Staged, step_of, train
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import StopKind
from zrun.core.run_dir import OWN_SAVE_REQUEST
from zrun.core.storage import moves
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import parse_location
from zrun.restart.saves import program_saver
from zrun.restart.saves.save_adapter import SaveAdapter, StagedSaves
from zrun.restart.saves.save_requests import SaveRequests
from zrun.restart.script_saves import shield, staging

__all__ = ["begin", "install", "start"]


class Killed(KeyboardInterrupt):
    """zrun passes it on without cleaning up, as after SIGKILL."""


def left():
    """The steps in the program's folder, which must hold nothing else, and nothing incomplete."""
    assert not Path("run/preserved").exists()
    for checkpoint in OUT.iterdir():
        assert sorted(path.name for path in checkpoint.iterdir()) == ["model.pt", "optimizer.pt"]
    return sorted(map(step_of, OUT.iterdir()))


@pytest.mark.parametrize(
    ("program", "last", "expected"),
    [(Rotating, 29, [10, 20, 27]), (Rotating, 30, [20, 30]), (Staged, 29, [10, 20, 27]), (Staged, 31, [10, 20, 30])],
)
def test_timed_saves_replace_each_other_and_evict_nothing(begin, program, last, expected):
    attempt = begin(save_every_steps=3)
    train(program(), 1, last)
    assert left() == expected
    assert attempt.of(RankEventKind.WARNING, "message") == []


@pytest.mark.parametrize("program", [Rotating, Staged])
def test_a_restart_knows_the_extra_saves_of_earlier_attempts(begin, program):
    for number, first, last in [(1, 1, 23), (2, 24, 26)]:
        begin(number)
        ask(StopKind.STOP, last, number)
        with pytest.raises(SystemExit):
            train(program(), first, 99)
        assert left() == [10, 20, last]
    begin(3)
    train(program(), 27, 31)
    assert left() == ([20, 30] if program is Rotating else [10, 20, 30])


@pytest.mark.parametrize(("by_supervisor", "expected"), [(False, [13, 20, 30]), (True, [20, 30])])
def test_only_the_users_request_is_kept(begin, by_supervisor, expected):
    begin()
    if by_supervisor:
        mark_as_supervisors(Path("run"))
    ask(StopKind.SAVE, 13)
    train(Rotating(), 1, 31)
    assert left() == expected


def test_the_mark_of_a_request_that_was_never_served_does_not_cost_the_users_save(begin):
    begin()
    (mark := Path("run", OWN_SAVE_REQUEST)).touch()
    os.utime(mark, (0, 0))
    ask(StopKind.SAVE, 13)
    train(Staged(), 1, 21)
    assert left() == [10, 13, 20]


def test_a_mark_that_was_made_while_the_rank_was_a_standby_does_not_cost_the_users_save(begin):
    mark_as_supervisors(Path("run"))  # zrun's modules are already imported, as in a standby
    begin(2)
    ask(StopKind.SAVE, 13, attempt=2)
    train(Rotating(), 1, 31)
    assert left() == [13, 20, 30]


@pytest.mark.parametrize("program", [Rotating, Staged])
def test_a_failed_save_leaves_nothing_and_deletes_nothing(begin, program):
    attempt = begin(save_every_steps=4)
    train(adapter := program(), 1, 25)
    adapter.fault = OSError("no space")
    train(adapter, 26, 29)
    assert left() == [10, 20, 24]
    assert attempt.of(RankEventKind.SAVE_FAILED, "error") == ["OSError: no space"]


def test_a_staged_save_that_is_cut_off_is_invisible_and_goes_at_the_restart(begin):
    begin(save_every_steps=4)
    train(adapter := Staged(), 1, 13)
    adapter.fault = Killed()
    with pytest.raises(Killed):
        train(adapter, 14, 19)
    assert sorted(path.name for path in OUT.glob("step-*")) == ["step-10", "step-12"]
    begin(2)
    assert left() == [10, 12]


@pytest.mark.parametrize("fault", [OSError("no space"), Killed(), None])
def test_files_that_a_forced_save_overwrites_return_unless_it_succeeds(begin, fault):
    begin()
    ask(StopKind.SAVE, 12)
    adapter = Overwriting()
    adapter.fault = fault
    try:
        train(adapter, 1, 13)
    except Killed:
        begin(2)
    assert {path.read_text() for path in OUT.iterdir()} == {"10" if fault else "12"}
    kept = [path.read_text() for path in Path("run/preserved").rglob("*.pt")]
    assert "12" in kept if isinstance(fault, Killed) else not Path("run/preserved").exists()


def test_a_link_to_the_newest_folder_returns_after_a_forced_save_that_fails(begin):
    class Linking(Rotating):
        def rotate(self, newest):
            Path("latest").unlink(missing_ok=True)
            Path("latest").symlink_to(newest)
            if step_of(newest) % 10:
                raise OSError("no space")

    begin()
    ask(StopKind.SAVE, 12)
    train(Linking(), 1, 13)
    assert Path("latest").readlink() == OUT / "step-10"


def test_a_checkpoint_that_has_returned_is_not_taken_for_the_save_that_was_cut_off(begin):
    class Program(SaveAdapter):
        def save(self, step, *, force):
            if force or step == 2:
                first.save()
            if force:
                raise Killed
            return "last.pt" if step == 2 else None

    first = begin(save_every_steps=3)
    with SaveRequests(Program()) as requests:
        for step in (1, 2):
            first.train()
            requests.step_done(step)
        first.train()
        with pytest.raises(Killed):
            requests.step_done(3)
    resumed_at, equal, risks = begin(2).load().train().outcome
    assert (3 in resumed_at, False in equal, risks) == (False, False, [])


def test_a_folder_that_holds_every_save_is_never_deleted(begin):
    begin(save_every_steps=4)
    train(Overwriting(), 1, 21)
    assert {path.read_text() for path in OUT.iterdir()} == {"20"}


def test_an_extra_save_that_is_hidden_at_a_kill_returns_at_the_restart(begin, monkeypatch):
    begin(save_every_steps=7)
    train(Rotating(), 1, 9)
    with monkeypatch.context() as patch:
        patch.setattr(shield.Shield, "release", lambda _: None)
        with SaveRequests(Rotating(), 9) as requests:
            requests.step_done(10)
            assert not (OUT / "step-7").exists()
    begin(2)
    assert left() == [7, 10]


def test_a_program_can_still_delete_an_extra_save_that_zrun_has_deleted(begin):
    begin(save_every_steps=3)
    train(Remembering(), 1, 31)
    assert {20, 30} <= set(left())


def test_a_checkpoint_that_is_in_the_way_or_has_been_rewritten_is_the_users(begin):
    attempt = begin(save_every_steps=4)
    Staged().write_files(OUT / "step-8", fails=False)
    train(Staged(), 1, 5)
    (OUT / "step-4/model.pt").write_text("the user's weights")
    (OUT / "step-4/optimizer.pt").write_text("the user's moments")
    train(Staged(), 6, 11)
    assert left() == [4, 8, 10]
    assert "step-8 exists already" in attempt.of(RankEventKind.SAVE_FAILED, "error")[0]


def test_an_extra_save_outlasts_a_regular_one_that_is_still_being_written(begin):
    begin(save_every_steps=7)
    train(adapter := Staged(), 1, 9)
    adapter.is_writing = lambda: True
    train(adapter, 10, 13)
    assert left() == [7, 10]


def test_a_staged_save_is_tracked_under_its_final_name(begin):
    attempt = begin(save_every_steps=2).train(2)
    train(Staged(), 3, 4)
    ledger = Path("run/node-0/saved-work.jsonl").read_text()
    written = [line for line in ledger.splitlines() if '"written"' in line]
    assert len(written) == 2
    assert all("out/step-4/" in line for line in written)
    assert (staging.current(), attempt.of(RankEventKind.WARNING, "message")) == (None, [])


USERS_CHANGES = {
    "file": lambda saved: (saved / "notes").write_text("mine"),
    "folder": lambda saved: (saved / "converted").mkdir(),
    "link": lambda saved: (saved / "data").symlink_to("/nowhere"),
    "edit": lambda saved: (saved / "config").write_text("MINE"),
}


class WithConfig:
    def write_files(self, path, *, fails):
        super().write_files(path, fails=fails)
        (path / "config").write_text("used")
        os.utime(path / "config", (1, 1))


def steps():
    return sorted(map(step_of, OUT.iterdir()))


def stop_at(begin, program, step):
    begin()
    ask(StopKind.STOP, step)
    with pytest.raises(SystemExit):
        train(program, 1, 99)


@pytest.mark.parametrize("change", USERS_CHANGES)
@pytest.mark.parametrize("program", [Rotating, Staged])
def test_an_extra_save_that_the_user_has_changed_stays_and_evicts_nothing(begin, program, change, capfd):
    adapter = type("Program", (WithConfig, program), {})()
    stop_at(begin, adapter, 13)
    USERS_CHANGES[change](OUT / "step-13")
    begin(2)
    train(adapter, 14, 31)
    assert steps() == ([13, 20, 30] if program is Rotating else [10, 13, 20, 30])
    assert capfd.readouterr().err.count("step-13 is outdated but not deleted") == 1


def test_a_deletion_is_announced(begin, capfd):
    begin(save_every_steps=7)
    train(Staged(), 1, 11)
    assert f"deleted {(OUT / 'step-7').resolve()}" in capfd.readouterr().err


def test_what_the_program_adds_after_its_save_is_a_part_of_it(begin):
    begin(save_every_steps=7)
    adapter = Staged()
    adapter.published = lambda: (OUT / "step-7/adapter").write_text("from a callback")
    train(adapter, 1, 11)
    assert steps() == [10]


class OneFile(Staged):
    def write_files(self, path, *, fails):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("weights")


@pytest.mark.parametrize(("program", "expected"), [(Staged, [10, 13, 20]), (OneFile, [10, 20])])
def test_a_ledger_without_a_list_of_files_proves_only_a_single_file(begin, program, expected):
    stop_at(begin, program(), 13)
    ledger = Path("run/node-0/saved-work.jsonl")
    entries = [json.loads(line) for line in ledger.read_text().split("\n") if line]
    ledger.write_text("\n".join(json.dumps({k: v for k, v in one.items() if k != "files"}) for one in entries))
    begin(2)
    with SaveRequests(program(), 13) as requests:
        for step in range(14, 22):
            requests.step_done(step)
    assert steps() == expected


def test_a_repeated_step_does_not_replace_an_extra_save_with_the_users_files(begin):
    stop_at(begin, Staged(), 13)
    (OUT / "step-13/notes").write_text("mine")
    attempt = begin(2, save_every_steps=13)
    train(Staged(), 11, 14)
    assert (OUT / "step-13/notes").read_text() == "mine"
    assert "step-13 exists already" in attempt.of(RankEventKind.SAVE_FAILED, "error")[0]


def test_an_extra_save_with_the_users_files_is_kept_when_the_program_takes_its_name(begin):
    class Program(Rotating):
        def write_files(self, path, *, fails):
            if not fails:
                list(OUT.parent.glob("out/*"))  # zrun hides the extra save
            super().write_files(path, fails=fails)

    stop_at(begin, Program(), 13)
    (OUT / "step-13/notes").write_text("mine")
    attempt = begin(2)
    adapter = Program()
    adapter.save = lambda step, force: adapter.write_files(OUT / "step-13", fails=False)
    with SaveRequests(adapter, 12) as requests:
        requests.step_done(13)
    (notes,) = Path().rglob("notes")
    assert str(notes.parent) in attempt.of(RankEventKind.WARNING, "message")[0]


def test_a_folder_that_had_files_before_the_forced_save_is_never_deleted(begin):
    class Program(Rotating):
        def write_files(self, path, *, fails):
            path.mkdir(parents=True, exist_ok=True)
            (path / "model.pt").write_text("weights")

        def rotate(self, _newest):
            pass

    (OUT / "step-7").mkdir(parents=True)
    (OUT / "step-7/notes").write_text("mine")
    os.utime(OUT / "step-7/notes", (1, 1))
    begin(save_every_steps=7)
    train(Program(), 1, 21)
    assert (OUT / "step-7/notes").exists()


def test_what_appears_in_the_place_of_a_failed_save_is_renamed(begin):
    class Program(Staged):
        def write(self, step, path):
            self.write_files(self.place(step), fails=False)
            raise OSError("no space")

    begin(save_every_steps=4)
    train(Program(), 1, 5)
    assert [path.parent.name.partition(".")[0] for path in OUT.rglob("model.pt")] == ["unusable-step-4"]


def test_a_file_that_the_user_has_put_there_after_a_kill_is_not_lost(begin):
    begin()
    ask(StopKind.SAVE, 12)
    adapter = Overwriting()
    adapter.fault = Killed()
    with pytest.raises(Killed):
        train(adapter, 1, 13)
    (OUT / "model.pt").write_text("mine")
    begin(2)
    assert sorted(path.read_text() for path in Path().rglob("model.pt")) == ["10", "mine"]


@pytest.mark.parametrize("has_added", [False, True])
def test_an_extra_save_in_an_object_store_goes_only_if_nothing_was_added(begin, s3, has_added):
    folder = parse_location("s3://runs/out")
    store = get_storage(folder)

    class Remote(StagedSaves):
        def place(self, step):
            return None

        def save(self, step, *, force):
            if not force and step % 10:
                return None
            store.write(folder / f"step-{step}/shards/0", b"weights")
            return str(folder / f"step-{step}")

        def delete_remote(self, url):
            store.remove_all(parse_location(url))

    begin(save_every_steps=7)
    train(Remote(), 1, 9)
    if has_added:
        store.write(folder / "step-7/shards/mine", b"notes")
    train(Remote(), 10, 11)
    assert store.folders(folder) == (["step-10", "step-7"] if has_added else ["step-10"])


@pytest.fixture(params=["gcsfuse", "mountpoint"])
def bucket(request, begin, monkeypatch):
    attempt = begin(save_every_steps=3)
    buckets.mount(monkeypatch, OUT, request.param)
    return attempt


def interrupt_the_move(fault, last):
    """Raise `fault` when one file of the extra save of step 12 has its name."""
    try_rename = moves.try_rename

    def rename(source, target):
        if target.parent.name == "step-12" and any(target.parent.iterdir()):
            raise fault
        return try_rename(source, target)

    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(moves, "try_rename", rename)
        train(Staged(), 1, last)


def test_extra_saves_replace_each_other_in_a_bucket(bucket):
    train(Staged(), 1, 29)
    assert (left(), bucket.of(RankEventKind.WARNING, "message")) == ([10, 20, 27], [])


def test_a_move_that_fails_in_a_bucket_leaves_no_part(bucket):
    interrupt_the_move(OSError("the bucket is gone"), 13)
    assert (left(), bucket.of(RankEventKind.SAVE_FAILED, "step")) == ([10], [12])


@pytest.mark.parametrize(
    ("written", "stays"),
    [
        ({}, False),
        ({"optimizer.pt": "mom"}, False),
        ({"optimizer.pt": "moments"}, True),
        ({"optimizer.pt": "mine"}, True),
        ({"notes.txt": "mine"}, True),
    ],
)
def test_a_restart_removes_the_part_that_a_kill_left_in_a_bucket_and_nothing_else(bucket, begin, written, stays):
    with pytest.raises(Killed):
        interrupt_the_move(Killed(), 13)
    for name, text in written.items():
        (OUT / "step-12" / name).write_text(text)
    begin(2)
    assert (OUT / "step-12").exists() == stays
    assert not list(OUT.glob(".zrun-unfinished-*"))


def test_a_restart_finishes_a_deletion_in_a_bucket(bucket, begin):
    remove_files = moves.remove_files

    def remove(path):
        if path == (OUT / "step-3").absolute():
            (path / "model.pt").unlink()
            raise Killed
        remove_files(path)

    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(moves, "remove_files", remove)
        with pytest.raises(Killed):
            train(Staged(), 1, 7)
    begin(2)
    assert left() == [6]


def test_the_automatic_interval_follows_the_duration_of_the_programs_save(begin, monkeypatch):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(program_saver, "time", clock)
    monkeypatch.setattr(program_saver, "EverySeconds", partial(program_saver.EverySeconds, clock=clock.monotonic))
    saved_steps = []

    class Timed(Staged):
        def save(self, step, *, force):
            clock.now += 100  # the step

        def write(self, step, path):
            super().write(step, path)
            saved_steps.append(step)
            clock.now += 8

    begin(save_every_auto=True, save_every_steps=None)
    train(Timed(), 1, 20)
    assert saved_steps == [3, 11, 19]
