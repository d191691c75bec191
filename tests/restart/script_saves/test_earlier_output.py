"""A set-up that refuses the job's own earlier output is tried again with that folder renamed, and nothing is lost."""

import argparse
import itertools
import json
import os
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
import torch
from tests.support.restart.output_files import by_others, contents, write
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core import env
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.ipc.events import RankEventKind
from zrun.formats.script_saves import output_folders
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.script_saves import hooks
from zrun.restart.script_saves.earlier_output import retries
from zrun.restart.script_saves.earlier_output.retries import RetryStage, RetryState, SetUpFailure

__all__ = ["install", "start"]
OUT = Path("out")
GUARD = ValueError("Output directory (out) already exists and is not empty.")
CRASH = "incident 1: crash"
REFUSAL = "incident 2: refusal"


@pytest.fixture
def restart(start, monkeypatch):
    def restart(number, cause=CRASH, **settings):
        monkeypatch.setenv(env.RESTART_CAUSE, cause)
        monkeypatch.setattr(sys, "argv", ["train.py"])
        return start(number, **settings)

    return restart


def is_retried(error):
    """End the script as the bootstrap does."""
    refusal = hooks.refusal(error)
    return refusal is not None and refusal.code is ErrorCode.SET_UP_RETRIED


def with_logs(attempt):
    write("out/config.json", "first")
    write("out/logs/train.log", "1\n", "a")
    attempt.train(2)


def with_checkpoint(attempt):
    with_logs(attempt)
    torch.save({"model": attempt.model.state_dict(), "optimizer": attempt.optimizers[0].state_dict()}, "out/last.pt")
    attempt.train(2)


def resume_option():
    parser = argparse.ArgumentParser()
    parser.add_argument("--resume")
    return parser.parse_args([]).resume


def test_the_files_return_at_the_first_update_and_a_log_continues(restart, capsys):
    with_logs(restart(1))
    write("out/samples/1.txt")
    restart(2)
    assert is_retried(GUARD)
    third = restart(3, REFUSAL)
    assert not OUT.exists()
    assert "renamed" in capsys.readouterr().err
    write("out/config.json", "third")
    write("out/logs/train.log", "2\n", "a")
    third.train()

    assert contents() == {"out/config.json": b"third", "out/logs/train.log": b"1\n2\n", "out/samples/1.txt": b"1"}
    (kept,) = Path("run/preserved").rglob("config.json")
    assert kept.read_text() == "first"
    assert str(kept.parents[1].absolute()) in capsys.readouterr().err
    assert sorted(os.listdir()) == ["out", "run"]  # noqa: PTH208


def test_a_resume_option_gets_the_path_that_the_checkpoint_has_meanwhile(restart):
    with_checkpoint(restart(1))
    restart(2)
    assert resume_option() == str(Path("out/last.pt").absolute())
    assert is_retried(FileExistsError(17, "File exists", "out"))
    third = restart(3, REFUSAL)
    OUT.mkdir()
    path = resume_option()
    assert Path(path).is_file()
    third.model.load_state_dict(torch.load(path)["model"])
    assert third.train().save("out/next.pt").outcome == ([2], [True], [])
    assert Path("out/last.pt").is_file()


@pytest.mark.parametrize("error", [GUARD, SystemExit(0)])
def test_a_checkpoint_that_only_the_script_can_find_is_never_hidden(restart, error):
    with_checkpoint(restart(1))
    for number in (2, 3, 4):
        attempt = restart(number)
        assert not is_retried(error)
    assert "its setting `resume`" in attempt.of(RankEventKind.WARNING, "message")[-1]


def test_a_script_that_has_saved_only_its_weights_starts_over_and_keeps_them(restart):
    first = restart(1)
    with_logs(first)
    first.save("out/weights.pt").train()
    trained = contents()["out/weights.pt"]
    restart(2)
    assert is_retried(GUARD)
    restart(3, REFUSAL).train(2).save("out/weights.pt")
    assert Path("run/preserved/attempt-1/out/weights.pt").read_bytes() == trained


def test_a_retry_that_would_start_over_ends_before_it_saves(restart):
    with_checkpoint(restart(1))
    before = contents()
    restart(2)
    resume_option()
    assert is_retried(FileExistsError())
    third = restart(3, REFUSAL)
    with pytest.raises(ResumeRiskError) as raised:
        third.train(2).save("out/last.pt")
    assert raised.value.code is ErrorCode.SET_UP_RETRIED
    assert contents() == before
    restart(4, REFUSAL)
    resume_option()
    assert not is_retried(FileExistsError())


def test_a_checkpoint_of_the_set_up_does_not_hide_the_trained_one(restart):
    first = restart(1)
    hooks.current().ledger.append("training", call={})
    with_checkpoint(first)
    trained = contents()["out/last.pt"]
    restart(2)
    assert is_retried(GUARD)
    third = restart(3, REFUSAL)
    OUT.mkdir()
    third.save("out/last.pt")
    hooks.current().set_up_passed()
    assert contents()["out/last.pt"] == trained


def test_after_a_failed_retry_the_folder_is_back_and_the_error_stands_until_a_new_launch(restart):
    with_logs(restart(1))
    before = contents()
    restart(2)
    assert is_retried(GUARD)
    restart(3, REFUSAL)
    write("out/config.json", "third")
    assert is_retried(KeyError("other"))
    for number, cause in ((4, REFUSAL), (5, CRASH)):
        restart(number, cause)
        assert contents() == before
        assert hooks.refusal(GUARD) is None
    restart(6, "requested")
    assert is_retried(GUARD)


def test_a_second_guard_adds_its_folder(restart):
    write("data/user.txt")
    with_logs(restart(1))
    write("board/events.txt")
    restart(2)
    assert is_retried(GUARD)
    restart(3, REFUSAL)
    assert is_retried(FileExistsError(17, "File exists", "board"))
    restart(4, REFUSAL)
    assert (OUT.exists(), Path("board").exists(), Path("data").exists()) == (False, False, True)


@pytest.mark.parametrize(("error", "tries"), [(AssertionError(), 2), (SystemExit(0), 1), (None, 1)])
def test_a_failure_that_names_nothing_must_recur_unless_it_ends_the_job(restart, error, tries):
    write("cache/data.bin", "")
    first = restart(1)
    write("download/data.bin", "1" * (2 << 20))
    with_logs(first)
    outcomes = []
    for number in range(2, 2 + tries):
        restart(number)
        outcomes.append(is_retried(error))
    assert outcomes == [False] * (tries - 1) + [True]
    restart(2 + tries, REFUSAL)
    assert (OUT.exists(), Path("download").exists(), Path("cache").exists()) == (False, True, True)


@pytest.mark.parametrize(
    "error",
    [
        KeyboardInterrupt(),
        RuntimeError("CUDA out of memory. Tried to allocate 2 GiB"),
        ConnectionRefusedError(111, "Connection refused"),
    ],
)
def test_other_ends_move_nothing(restart, error):
    with_logs(restart(1))
    for number in (2, 3):
        restart(number)
        assert not is_retried(error)


def test_a_set_up_that_has_never_passed_is_not_retried(restart):
    restart(1)
    write("out/config.json")
    restart(2)
    assert not is_retried(GUARD)


def test_a_finished_training_may_be_skipped(restart):
    with_logs(restart(1))
    for event in ("training", "trained"):
        hooks.current().ledger.append(event, call={})
    restart(2)
    assert not is_retried(None)


def test_a_folder_that_was_there_before_the_job_stays(restart):
    OUT.mkdir()
    restart(1).train()
    write("out/metrics.csv")
    for number in (2, 3):
        restart(number)
        assert not is_retried(GUARD)


@pytest.mark.parametrize("replaced", [False, True])
def test_a_folder_that_others_have_taken_over_stays(restart, replaced):
    restart(1).train()
    write("out/metrics.csv")
    with by_others():
        if replaced:
            shutil.rmtree(OUT)
        write("out/notes.txt" if replaced else "out/other/model.pt")
    restart(2)
    assert not is_retried(GUARD)


def test_a_parent_that_another_job_shares_stays(restart):
    restart(1).train()
    write("outputs/train/ours/metrics.csv")
    with by_others():
        Path("outputs/train/theirs").mkdir()
    restart(2)
    assert is_retried(SystemExit(0))
    restart(3, REFUSAL)
    assert sorted(path.name for path in Path("outputs/train").iterdir()) == ["ours.aside-run-3", "theirs"]


def test_a_late_rank_leaves_the_new_attempts_folder_alone(restart):
    with_logs(restart(1))
    restart(2)
    assert is_retried(GUARD)
    restart(3, REFUSAL, world_size=3)
    write("out/new.txt")
    second = restart(3, REFUSAL, rank=1, world_size=3)
    assert list(contents("out")) == ["out/new.txt"]
    second.train()
    restart(3, REFUSAL, rank=2, world_size=3)
    assert sorted(contents()) == ["out/config.json", "out/logs/train.log", "out/new.txt"]


class Killed(BaseException):
    pass


def test_a_kill_before_any_rename_loses_nothing(tmp_path, monkeypatch):
    earlier = {"a.txt": "old a", "same.txt": "old same", "deep/last.pt": "trained", "deep/b.txt": "old b"}
    later = {"same.txt": "new same", "deep/last.pt": "untrained", "c.txt": "new c"}
    for survived in itertools.count():
        root = tmp_path / str(survived)
        (node := root / "run/node-0").mkdir(parents=True)
        ledger = Ledger(node, 3, 0)
        renames = iter(range(survived))

        def rename(source, target, real=os.rename, renames=renames):
            if next(renames, None) is None:
                raise Killed
            real(source, target)

        for name, text in earlier.items():
            write(root / "out" / name, text)
        written = {}
        try:
            with monkeypatch.context() as patch:
                patch.setattr(Path, "rename", rename)
                patch.setattr(output_folders.kept_files, "move", rename)
                assert output_folders.set_aside(root / "out", ledger)
                for name, text in (written := later).items():
                    write(root / "out" / name, text)
                place = output_folders.place_of(root / "out", ledger)
                output_folders.put_back(place, root / "out", ledger, lambda path: path.suffix != ".pt")
            finished = True
        except Killed:
            finished = False
        output_folders.put_back_all(Ledger(node, 4, 0))

        assert sorted(path.name for path in root.iterdir()) == ["out", "run"]
        assert (root / "out/deep/last.pt").read_text() == "trained"
        assert all((root / "out" / name).is_file() for name in earlier | written)
        texts = {path.read_text() for path in root.rglob("*") if path.suffix in {".txt", ".pt"}}
        assert texts == {*earlier.values(), *written.values()}
        if finished:
            break
    assert survived == 6


def test_the_next_attempt_is_plain_unless_the_coordinator_has_found_the_refusal_to_be_the_cause():
    aside = RetryState(RetryStage.ASIDE, frozenset({OUT}))
    inner = RetryState(RetryStage.ASIDE, frozenset({OUT / "logs"}))
    assert retries.at_start([RetryState(RetryStage.SUSPECTED), inner, aside], REFUSAL) == aside
    assert retries.at_start([aside], CRASH) == retries.at_start([aside], "requested") == RetryState()


def test_the_values_of_a_resume_option_come_first():
    failure = SetUpFailure(folders_named_in_error=frozenset({OUT}), may_be_option=True)
    state = RetryState(RetryStage.SUSPECTED)
    assert retries.after_failure(state, failure) == state


@pytest.mark.parametrize("is_guard", [False, True])
def test_an_error_that_changes_with_zruns_argument_renames_nothing(restart, is_guard):
    with_checkpoint(restart(1))
    for number in range(2, 12):
        restart(number)
        value = resume_option()
        code = hooks.refusal(GUARD if is_guard else ValueError(f"cannot load {value} from out")).code
        if code is not ErrorCode.OPTION_REFUSED:
            break
    assert code is (ErrorCode.SET_UP_RETRIED if is_guard else ErrorCode.OPTION_EXHAUSTED)


def test_nodes_take_turns_although_their_locks_do_not_see_each_other(tmp_path, monkeypatch):
    monkeypatch.setattr(output_folders.locks, "lock", lambda *_: None)
    ledgers = [Ledger(tmp_path / f"run/node-{node}", 3, node) for node in range(8)]
    for ledger in ledgers:
        ledger.node_dir.mkdir(parents=True)
    out = tmp_path / "out"
    for number in range(200):
        write(out / f"{number}.pt")

    with ThreadPoolExecutor(len(ledgers)) as pool:
        assert sum(pool.map(partial(output_folders.set_aside, out), ledgers)) == 1
        out.mkdir()
        (tmp_path / "run/output-aside-3.claim").symlink_to("node-5")  # as a killed rank leaves it
        messages = pool.map(partial(output_folders.put_back, output_folders.place_of(out, ledgers[0]), out), ledgers)
        assert sum(map(bool, messages)) == 1
    assert len(list(out.iterdir())) == 200


def test_another_rank_reports_its_changes_to_the_agent_since_its_output_may_be_hidden(restart):
    with_logs(restart(1))
    restart(2)
    assert is_retried(GUARD)
    attempt = restart(3, REFUSAL, rank=1, world_size=2)
    attempt.train()

    renamed, returned = attempt.of(RankEventKind.WARNING, "message")
    assert renamed.startswith(f"renamed {OUT.absolute()} to out.aside-")
    assert returned.endswith(f"are back in {OUT.absolute()}")


@pytest.fixture
def joined_task(restart, monkeypatch):
    """The first attempt of a task of srun, whose first start has left a folder and a file."""
    write("out/config.json", "first")
    write("out/initial.pt", "first")
    write("lock", "first")
    write("list", json.dumps([str(Path(name).resolve()) for name in ("out", "out/config.json", "lock")]))
    monkeypatch.setenv(env.TASK, "1")
    monkeypatch.setenv(env.TASK_FOLDERS, "list")
    return restart(1, "")


@pytest.mark.usefixtures("joined_task")
@pytest.mark.parametrize("error", [GUARD, FileExistsError(17, "File exists", "lock"), AssertionError(), None])
def test_what_a_task_has_left_at_its_first_start_is_earlier_output(restart, error):
    assert is_retried(error)
    second = restart(2, REFUSAL)
    assert not any(Path(name).exists() for name in ("out", "lock"))

    write("out/config.json", "second")
    write("lock", "second")
    second.train()
    assert contents() == {"out/config.json": b"second", "out/initial.pt": b"first", "lock": b"second"}


@pytest.mark.usefixtures("joined_task")
@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (None, False),
        (SystemExit(3), False),
        (AssertionError(), False),
        (FileNotFoundError(2, "No such file", "data/train.bin"), False),
        (FileNotFoundError(2, "No such file", "out/last.pt"), True),
    ],
)
def test_past_its_group_a_task_is_retried_only_for_a_file_that_its_folder_lacks(monkeypatch, error, expected):
    monkeypatch.delenv(env.TASK_FOLDERS)
    assert is_retried(error) == expected
