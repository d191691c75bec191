"""A copy of the project changes its files' times. The checkpoints stay the job's own, and others' stay foreign."""

import errno
import json
import os
import threading
from pathlib import Path

import pytest
from tests.support.restart.attempts import attempt
from tests.support.restart.auto_resume import restart
from tests.support.restart.save_requests import ask, begin
from tests.support.restart.saving_programs import OUT, Rotating, Staged, train
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.errors import UnreadableError
from zrun.core.ipc.heartbeat import StopKind
from zrun.core.storage import reads
from zrun.restart.resume.call_matching import Call
from zrun.restart.resume.catalog import Format
from zrun.restart.resume.chooser import Candidate
from zrun.restart.resume.framework_checkpoints import FrameworkCheckpoints
from zrun.restart.resume.source import choose_source
from zrun.restart.script_saves import digest

__all__ = ["attempt", "begin", "install", "restart", "start"]

FOLDERS = Format("Toy", lambda path: Candidate(path, 0), lambda _: None, last_file="state.json")
NS = 10**9


def tar(time_ns):
    return time_ns // NS * NS


def cp(time_ns):
    return time_ns + 3600 * NS


def copy_project(change_time):
    for path in OUT.rglob("*"):
        os.utime(path, ns=(0, change_time(path.stat().st_mtime_ns)))


def drop_digests():
    """Leave the ledger as 0.9.0 writes it."""
    for ledger in Path().rglob("saved-work.jsonl"):
        entries = [json.loads(line) for line in ledger.read_text().splitlines() if line]
        assert any([entry.pop("digest", None) for entry in entries])  # noqa: C419 - from every entry
        ledger.write_text("\n".join(map(json.dumps, entries)))


def write(name, weights=b"w"):
    """The first third of the weights is frozen, and the other files are the same in every training."""
    folder = OUT / name
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "model.safetensors").write_bytes(bytes(100_000) + weights * 200_000)
    (folder / "optimizer.pt").write_bytes(bytes(600_000))
    (folder / "state.json").write_text("{}")


def call():
    return FrameworkCheckpoints(lambda: Call("out", "train.py:9", "m None"), FOLDERS, leader=True)


def save(*names):
    checkpoints = call()
    for name in names:
        with checkpoints.saving((OUT / name).__str__):
            write(name)
    return checkpoints


def resumed():
    chosen = choose_source(call(), None, 1).checkpoint
    return chosen and Path(chosen).name


@pytest.mark.parametrize("change_time", [tar, cp])
def test_a_copied_checkpoint_is_resumed(restart, change_time):
    save("5", "10")
    copy_project(change_time)
    for number in (2, 3):
        restart(number)
        assert resumed() == "10"


@pytest.mark.parametrize("change_time", [tar, cp])
def test_another_trainings_checkpoint_is_told_apart_by_its_weights(restart, change_time):
    save("5", "10")
    write("10", b"x")
    copy_project(change_time)
    restart(2)
    assert resumed() == "5"


def test_a_folder_without_a_last_file_may_have_another_size_on_the_new_disk(restart, monkeypatch):
    monkeypatch.setitem(globals(), "FOLDERS", FOLDERS._replace(last_file=""))
    save("10")
    folder = OUT / "10"
    for number in range(100):
        (folder / f"{number:0100}").touch()
    restart(2)
    assert resumed() == "10"


@pytest.mark.parametrize(("change_time", "expected"), [(tar, "10"), (cp, None)])
def test_a_record_without_a_digest_needs_the_same_second(restart, change_time, expected):
    save("10")
    drop_digests()
    copy_project(change_time)
    restart(2)
    assert resumed() == expected


def test_a_copy_does_not_make_an_interrupted_save_the_owner_of_what_was_there(restart):
    write("10", b"x")
    interrupted = save("5").saving((OUT / "10").__str__)
    interrupted.__enter__()
    copy_project(tar)
    restart(2)
    assert resumed() == "5"


def test_a_copied_checkpoint_keeps_its_step_if_the_next_save_did_not_reach_it(restart):
    checkpoints = call()
    with checkpoints.saving((OUT / "last").__str__, 5):
        write("last")
    interrupted = checkpoints.saving((OUT / "last").__str__, 10)
    interrupted.__enter__()
    copy_project(cp)
    restart(2)
    assert call().newest_step() == 5


def fail_to_read(_path):
    raise OSError(errno.EIO, "Input/output error")


def test_a_save_whose_digest_cannot_be_read_is_recorded_without_a_retry(restart, monkeypatch):
    tried = []
    with monkeypatch.context() as patch:
        patch.setattr(digest, "_hash_file", lambda path: fail_to_read(tried.append(path)))
        assert save("10").paths == [OUT / "10"]
    assert len(tried) == 1
    copy_project(tar)
    restart(2)
    assert resumed() == "10"


def test_saves_go_on_while_a_read_for_a_digest_hangs(restart, monkeypatch):
    answered = threading.Event()
    tried = []
    monkeypatch.setattr(digest, "_hash_file", lambda path: answered.wait(tried.append(path)))
    try:
        assert save("5", "10").paths == [OUT / "10", OUT / "5"]
    finally:
        answered.set()
        digest._storage().finish()
    assert len(tried) == 1


def test_a_copy_that_cannot_be_read_fails_the_attempt_and_is_not_disowned(restart, monkeypatch):
    save("10")
    copy_project(cp)
    restart(2)
    monkeypatch.setattr(reads, "PAUSE_S", 0)
    monkeypatch.setattr(digest, "_hash_file", fail_to_read)
    with pytest.raises(UnreadableError):
        resumed()


def test_the_digest_of_100_gb_reads_less_than_a_mebibyte(restart):
    def count_read_bytes():
        return int(Path("/proc/self/io").read_text().split()[1])

    folder = OUT / "10"
    for part in ("model", "optimizer"):
        (folder / part).mkdir(parents=True)
        for rank in range(50):
            with (folder / part / f"__{rank}_0.distcp").open("wb") as file:
                file.truncate(10**9)
    before = count_read_bytes()
    taken = digest.take_digest(folder, threading.Lock)
    assert count_read_bytes() - before < 2**20
    assert sorted(taken) == ["model/__0_0.distcp", "optimizer/__0_0.distcp"]


def stop_at(begin, program, step):
    begin()
    ask(StopKind.STOP, step)
    with pytest.raises(SystemExit):
        train(program(), 1, 99)


def names():
    return sorted(path.name for path in OUT.iterdir())


@pytest.mark.parametrize("change_time", [tar, cp])
@pytest.mark.parametrize(("program", "expected"), [(Rotating, [20, 30]), (Staged, [10, 20, 30])])
def test_a_copied_extra_save_evicts_nothing_and_is_deleted(begin, change_time, program, expected):
    stop_at(begin, program, 23)
    copy_project(change_time)
    begin(2)
    train(program(), 24, 31)
    assert names() == [f"step-{step}" for step in expected]


def test_an_extra_save_that_was_edited_before_the_copy_is_kept(begin):
    class Program(Staged):
        def write_files(self, path, *, fails):
            super().write_files(path, fails=fails)
            (path / "notes").write_text("none")

    stop_at(begin, Program, 23)
    notes = OUT / "step-23/notes"
    notes.write_text("mine")
    os.utime(notes, ns=(0, cp(notes.stat().st_mtime_ns)))
    copy_project(tar)
    begin(2)
    train(Program(), 24, 31)
    assert notes.read_text() == "mine"


def test_an_extra_save_that_the_program_has_saved_again_alike_is_the_programs(begin):
    stop_at(begin, Staged, 23)
    begin(2).train(1)
    for path in (OUT / "step-23").iterdir():
        path.write_text(path.read_text())
    copy_project(cp)
    begin(3)
    train(Staged(), 24, 31)
    assert "step-23" in names()
