"""What a restart that zrun ends has destroyed comes back. The attempts run in this process."""

import gc
import logging
import os
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from tests.support.restart.opened_files import list_opened_files
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.formats.script_saves import originals
from zrun.formats.script_saves.ledger import Ledger
from zrun.formats.script_saves.restart_undo import list_changes, undo_restart
from zrun.restart.script_saves import hooks
from zrun.restart.verify import results
from zrun.watch.steps.training import training_of

__all__ = ["install", "start"]

RESULTS = Path("out/results.npy")
STORE = Path("run/originals")


@pytest.fixture
def restart(start, monkeypatch):
    """Finish a training of 30 steps, and return a function that begins an attempt after its late error."""
    monkeypatch.setattr(results, "_KILLED_WITHIN_S", 0)
    first = start(1)
    Path("out/samples").mkdir(parents=True)
    first.train(29)
    for name in ("results.npy", "config.py", "train.log", "samples/1.png"):
        Path("out", name).write_text(f"the finished {name}")
    first.train().save("out/model.pt")
    assert not STORE.exists()
    return lambda number=2, **settings: start(number, **{"late_error": [1, 30], "requested_attempt": 1, **settings})


def read_output():
    with hooks.installed_tracker().paused():  # a read of the weights would count as a resume
        return {str(path): path.read_bytes() for path in Path("out").rglob("*") if path.is_file()}


def undo(attempt):
    """Do what the agent does once the ranks have gone."""
    with hooks.installed_tracker().paused():
        return undo_restart(Ledger(Path("run/node-0").absolute(), attempt.rank.attempt, 0), are_all_gone=False)


def end(attempt):
    with pytest.raises(ResumeRiskError, match="does not load them"):
        attempt.train(30)
    return undo(attempt)


def names(paths):
    return sorted(os.path.relpath(path, "out") for path in paths)


def replace_atomically():
    Path("out/results.tmp").write_text("untrained")
    Path("out/results.tmp").replace(RESULTS)


def replace_with_native_file():
    subprocess.run(
        ["sh", "-c", "sleep 0.02; echo untrained > out/results.tmp"], check=True
    )  # a tick of the files' clock
    Path("out/results.tmp").replace(RESULTS)


def empty_by_hand():
    with RESULTS.open("r+") as file:
        file.truncate()


def clear_folder():
    shutil.rmtree("out")
    Path("out").mkdir()
    RESULTS.write_text("untrained")


def rotate():
    RESULTS.rename("old.npy")
    Path("old.npy").write_text("untrained")


def write_twice_and_append():
    for mode in "wwa":
        with RESULTS.open(mode) as file:
            file.write("untrained")


@pytest.mark.parametrize(
    "destroy",
    [
        lambda: RESULTS.write_text("untrained"),
        lambda: np.save(RESULTS, np.zeros(3)),
        lambda: torch.save(torch.zeros(3), RESULTS),
        lambda: shutil.copy2("out/config.py", RESULTS),
        lambda: Path("out/config.py").write_text("seed = 2"),
        lambda: logging.FileHandler("out/train.log", "w").close(),
        RESULTS.unlink,
        replace_atomically,
        replace_with_native_file,
        empty_by_hand,
        clear_folder,
        rotate,
        write_twice_and_append,
    ],
)
def test_a_file_comes_back_however_it_was_destroyed(restart, destroy):
    before = read_output()
    second = restart()
    destroy()
    assert read_output() != before
    outcome = end(second)
    assert read_output() == before
    assert outcome.put_back
    assert outcome.describe_rest() == []
    assert not STORE.exists()


def test_a_file_keeps_its_time_its_mode_and_its_other_names(restart):
    RESULTS.chmod(0o640)
    os.link(RESULTS, "published.npy")
    before = RESULTS.stat()
    second = restart()
    RESULTS.write_text("untrained")
    end(second)
    assert (RESULTS.stat().st_mtime_ns, RESULTS.stat().st_mode) == (before.st_mtime_ns, before.st_mode)
    assert Path("published.npy").read_text() == "the finished results.npy"
    assert Path("run/preserved/attempt-2", RESULTS).read_text() == "untrained"


def read_links():
    return {str(path): str(path.readlink()) for path in Path("out").rglob("*") if path.is_symlink()}


def point_elsewhere():
    Path("out/best.pt").unlink()
    Path("out/best.pt").symlink_to("config.py")


def point_elsewhere_atomically():
    Path("out/best.tmp").symlink_to("config.py")
    Path("out/best.tmp").replace("out/best.pt")


def replace_link_with_file():
    Path("out/best.pt").unlink()
    Path("out/best.pt").write_text("untrained")


def replace_file_with_link():
    RESULTS.unlink()
    RESULTS.symlink_to("config.py")


@pytest.mark.parametrize(
    "destroy",
    [
        clear_folder,
        point_elsewhere,
        point_elsewhere_atomically,
        replace_link_with_file,
        replace_file_with_link,
    ],
)
def test_symbolic_links_come_back(restart, destroy):
    for name, target in {"best.pt": "model.pt", "latest": "samples", "dangling": "gone.pt"}.items():
        Path("out", name).symlink_to(target)
    before = (read_links(), read_output())
    second = restart()
    destroy()
    outcome = end(second)
    assert (read_links(), read_output()) == before
    assert outcome.describe_rest() == []


@pytest.mark.parametrize("is_deleted_later", [False, True])
def test_all_files_of_a_renamed_folder_come_back(restart, is_deleted_later):
    Path("out/best.pt").symlink_to("model.pt")
    before = (read_links(), read_output())
    second = restart()
    Path("out").rename("out.old")
    Path("out").mkdir()
    RESULTS.write_text("untrained")
    if is_deleted_later:
        shutil.rmtree("out.old")
    outcome = undo(second)
    assert (read_links(), read_output()) == before
    assert outcome.describe_rest() == []


def test_a_link_that_someone_else_has_made_since_stays(restart):
    Path("out/best.pt").symlink_to("model.pt")
    second = restart()
    Path("out/best.pt").unlink()
    with hooks.installed_tracker().paused():
        Path("out/best.pt").symlink_to("config.py")
    outcome = end(second)
    assert (names(outcome.foreign), read_links()) == (["best.pt"], {"out/best.pt": "config.py"})
    assert (outcome.preserved_dir / "out/best.pt").readlink() == Path("model.pt")


@pytest.mark.parametrize("destroy", [lambda: RESULTS.write_text("untrained"), replace_atomically])
@pytest.mark.parametrize("obstacle", ["attempt-2/out", "attempt-2/out/results.npy"])
def test_both_versions_stay_if_the_restarts_cannot_be_kept(restart, destroy, obstacle):
    second = restart()
    Path("run/preserved", obstacle).parent.mkdir(parents=True)
    Path("run/preserved", obstacle).touch()
    destroy()
    outcome = end(second)
    assert (outcome.put_back, RESULTS.read_text()) == ([], "untrained")
    assert (outcome.preserved_dir / RESULTS).read_text() == "the finished results.npy"
    (finding,) = outcome.describe_rest()
    assert f"{RESULTS.absolute()}; see {outcome.preserved_dir} " in finding
    assert not list(Path("out").glob(".*"))


def test_a_version_of_the_restart_that_is_too_large_to_copy_is_moved(restart, monkeypatch):
    monkeypatch.setattr(originals, "LEAST_CHARGE_BYTES", 100)
    monkeypatch.setattr(originals, "BUDGET_BYTES", 4000)
    second = restart()
    RESULTS.write_bytes(bytes(3000))
    assert names(end(second).put_back) == ["results.npy"]
    assert RESULTS.read_text() == "the finished results.npy"
    assert Path("run/preserved/attempt-2", RESULTS).read_bytes() == bytes(3000)


def test_a_log_that_is_still_open_comes_back(restart):
    second = restart()
    with Path("out/train.log").open("w") as log:
        second.train(3)
        print("epoch 1", file=log, flush=True)
        assert names(end(second).put_back) == ["train.log"]
    assert Path("out/train.log").read_text() == "the finished train.log"


def test_a_new_file_stays_and_an_append_is_only_named(restart):
    second = restart()
    for text in ("first", "second"):
        Path("out/new.txt").write_text(text)
    with Path("out/train.log").open("a") as log:
        log.write(", and more")
    Path("out/config.py").open("a").close()
    outcome = end(second)
    assert (outcome.put_back, names(outcome.appended)) == ([], ["train.log"])
    assert Path("out/new.txt").read_text() == "second"
    assert Path("out/train.log").read_text() == "the finished train.log, and more"


@pytest.mark.parametrize("destroy", [lambda: RESULTS.write_text("untrained"), RESULTS.unlink])
def test_a_file_that_someone_else_has_changed_since_is_only_named(restart, destroy):
    second = restart()
    destroy()
    second.train()
    with hooks.installed_tracker().paused():
        RESULTS.write_text("the next experiment")
    outcome = end(second)
    assert (outcome.put_back, names(outcome.foreign)) == ([], ["results.npy"])
    assert RESULTS.read_text() == "the next experiment"
    assert (outcome.preserved_dir / RESULTS).read_text() == "the finished results.npy"
    assert str(outcome.preserved_dir) in outcome.describe_rest()[0]


def test_a_file_that_someone_else_is_writing_is_only_named(restart):
    second = restart()
    with (
        Path("out/train.log").open("w") as log,
        subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE, stdout=log) as other,
    ):
        outcome = end(second)
        other.communicate(b"\n")
    assert (outcome.put_back, names(outcome.foreign)) == ([], ["train.log"])


def test_a_file_beyond_the_budget_is_named_but_a_save_comes_back(restart, monkeypatch):
    monkeypatch.setattr(originals, "LEAST_CHARGE_BYTES", 100)
    monkeypatch.setattr(originals, "BUDGET_BYTES", 4000)
    Path("out/features.h5").write_bytes(bytes(2001))
    before = read_output()
    assert len(before["out/model.pt"]) > 4000
    second = restart()
    shutil.rmtree("out")
    assert names(end(second).not_kept) == ["features.h5"]
    del before["out/features.h5"]
    assert read_output() == before


def test_a_folder_of_too_many_files_is_named_and_leaves_room_for_others(restart, monkeypatch):
    monkeypatch.setattr(originals, "BUDGET_BYTES", 10 * originals.LEAST_CHARGE_BYTES)
    for number in range(2, 30):
        Path(f"out/samples/{number}.png").touch()
    second = restart()
    shutil.rmtree("out/samples")
    RESULTS.write_text("untrained")
    assert names(end(second).not_kept) == ["samples"]
    assert RESULTS.read_text() == "the finished results.npy"
    assert len(list(Path("out/samples").iterdir())) == 5


def test_the_first_copy_counts_over_several_attempts_and_ranks(restart):
    for number, rank in ((2, 0), (3, 1), (3, 0)):
        attempt = restart(number, rank=rank, world_size=2)
        RESULTS.write_text(f"attempt {number}, rank {rank}")
    end(attempt)
    assert RESULTS.read_text() == "the finished results.npy"


def test_files_on_shared_storage_wait_for_the_ranks_of_all_nodes(restart):
    second = restart()
    RESULTS.write_text("untrained")
    with hooks.installed_tracker().paused():
        for node in (0, 1):
            Path(f"run/node-{node}/attempt-2").mkdir(parents=True)
            Path(f"run/node-{node}/attempt-2/first-rank").touch()
        assert not undo(second).put_back
        assert RESULTS.read_text() == "untrained"
        outcome = undo_restart(Ledger(Path("run/node-1").absolute(), 2, 0), are_all_gone=False)
    assert names(outcome.put_back) == ["results.npy"]
    assert RESULTS.read_text() == "the finished results.npy"


@pytest.mark.parametrize(
    ("go_on", "steps"),
    [
        (lambda attempt: attempt.load("out/model.pt"), 2),
        (lambda attempt: attempt.train().save("new.pt"), 1),
        (None, 26),
    ],
    ids=["resumed", "first-save", "25-steps"],
)
def test_nothing_is_kept_once_the_restart_goes_on(restart, go_on, steps):
    second = restart(late_error=[1, 31])  # the script has not saved in that step, so it may start over
    RESULTS.write_text("new")
    if go_on:
        go_on(second)
    second.train(steps - 1)
    assert STORE.exists()
    second.train()
    Path("out/train.log").write_text("new")
    assert not STORE.exists()
    assert undo(second) is None
    assert RESULTS.read_text() == "new"


def test_a_rank_that_goes_on_leaves_the_originals_to_one_that_zrun_ends(restart):
    restart(rank=0, world_size=2).train()
    RESULTS.write_text("untrained")
    other = restart(rank=1, world_size=2).train(30)
    assert names(undo(other).put_back) == ["results.npy"]


@pytest.mark.parametrize("name", ["model.pt", "checkpoint.pt"])
def test_a_save_before_the_first_update_is_no_going_on(restart, name):
    before = read_output()
    second = restart()
    RESULTS.write_text("untrained")
    for _ in range(3):
        second.model(torch.ones(20)).sum().backward()
        second.save(f"out/{name}")
    end(second)
    assert read_output().items() >= before.items()


def test_a_job_without_steps_goes_on_at_the_backward_pass_after_its_save(start):
    for number in (1, 2):
        attempt = start(number, requested_attempt=1, late_error=[1, 30] if number == 2 else [])
        attempt.optimizers.clear()
        gc.collect()
        attempt.train(3).save("net.pth")
    assert STORE.exists()
    attempt.train()
    assert not STORE.exists()


@pytest.mark.parametrize("last_attempt", [2, 3])
@pytest.mark.parametrize("has_loaded", [False, True])
def test_a_stopped_restart_is_undone_unless_it_has_loaded_a_save(restart, has_loaded, last_attempt):
    second = restart()
    if has_loaded:
        second.load("out/model.pt")
    RESULTS.write_text("new")
    with hooks.installed_tracker().paused():
        undo_restart(Ledger(Path("run/node-0").absolute(), last_attempt, 0), are_all_gone=False, undecided_since=2)
    assert RESULTS.read_text() == ("new" if has_loaded else "the finished results.npy")


def test_a_restart_that_has_failed_names_its_changes_and_may_still_be_undone(restart):
    before = read_output()
    restart()
    clear_folder()
    with hooks.installed_tracker().paused():
        outcome = list_changes(Ledger(Path("run/node-0").absolute(), 2, 0), 2)
        assert {name: (outcome.preserved_dir / name).read_bytes() for name in before} == before
    assert names(outcome.kept) == names(before)
    assert str(outcome.preserved_dir) in outcome.describe_rest()[0]
    assert RESULTS.read_text() == "untrained"
    undo(restart(3))
    assert read_output() == before
    assert not STORE.exists()


def test_a_session_is_followed_too(restart):
    second = restart()
    hooks.session_begins()
    training_of(second.rank).use_session()
    before = read_output()
    clear_folder()
    undo(second)
    assert read_output() == before


def test_a_restart_that_zrun_would_not_end_keeps_nothing(restart):
    second = restart(late_error=[], restarts_requested=True)
    RESULTS.write_text("new")
    assert not STORE.exists()
    assert undo(second) is None


def test_no_listener_runs_while_an_original_is_kept(restart):
    """It might wait for a thread that needs the keeper's lock."""
    attempt = restart()
    with list_opened_files() as opened:
        RESULTS.write_text("untrained")
    assert opened == [RESULTS.name]
    end(attempt)
    assert RESULTS.read_text() == "the finished results.npy"
