"""Several ranks save one file. The ledger keeps their saves in the order of the training, and the job is warned."""

from pathlib import Path

import pytest
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.ipc.events import RankEventKind
from zrun.formats.script_saves import history
from zrun.formats.script_saves.ledger import Ledger
from zrun.formats.script_saves.save_replay import replay_early_saves, replay_saves
from zrun.restart.script_saves import hooks

__all__ = ["install", "start"]


def node(folder, rank, attempt=1):
    (folder / f"node-{rank}").mkdir(exist_ok=True)
    ledger = Ledger(folder / f"node-{rank}", attempt, rank)
    ledger.append("stepped", world_size=2)
    return ledger


def save(ledger, step, path="/out/last.pt", *, is_atomic=False):
    first_name = f"{path}.{ledger.rank}.tmp" if is_atomic else path
    ledger.append("written", path=first_name, step=step, kind=2, setup=False, save=[ledger.attempt, step], holds=3)
    if is_atomic:
        ledger.append("moved", path=first_name, target=path, step=step)
    ledger.append("continued", step=step, at=1e9 * (1 - ledger.rank) + step)  # the clocks are far apart


def intact_steps(saves):
    return [save.id.step for save in saves if save.state_files and not save.has_lost_files]


@pytest.mark.parametrize("is_atomic", [False, True])
@pytest.mark.parametrize("last_steps", [(30, 30), (30, 20), (20, 30)])
def test_the_newest_save_owns_a_file_that_two_nodes_write(tmp_path, last_steps, is_atomic):
    for rank, last_step in enumerate(last_steps):
        ledger = node(tmp_path, rank)
        for step in range(10, last_step + 1, 10):
            save(ledger, step, is_atomic=is_atomic)
    assert intact_steps(replay_saves(ledger.read())) == [30]
    assert history.existing_saved_files(ledger.read())[Path("/out/last.pt")].step == 30


def test_the_step_of_a_state_that_was_only_tried_does_not_count(tmp_path):
    ledgers = [node(tmp_path, rank) for rank in (0, 1)]
    ledgers[0].append("state-restored", step=100)
    for ledger in ledgers:
        save(ledger, 10)
        save(ledger, 20)
    assert intact_steps(replay_saves(ledger.read())) == [20]


def test_saves_without_steps_are_ordered_by_their_backward_passes(tmp_path):
    for rank in (0, 1):
        (tmp_path / f"node-{rank}").mkdir()
        ledger = Ledger(tmp_path / f"node-{rank}", 1, rank)
        for passes in (10, 20):
            ledger.append("written", path="/out/last.pt", step=0, kind=2, setup=True, passes=passes)
    assert intact_steps(replay_early_saves(ledger.read())) == [20]


def test_a_node_keeps_its_own_order_and_attempts_come_first(tmp_path):
    save(node(tmp_path, 0, attempt=2), 5)
    ledger = node(tmp_path, 1)
    save(ledger, 20)
    save(ledger, 10, "/out/slow.pt")
    ledger.append("removed", path="/out/log.csv")
    order = [(entry["attempt"], entry.get("step")) for entry in ledger.read() if entry["event"] != "continued"]
    assert order == [(1, None), (1, 20), (1, 10), (1, None), (2, None), (2, 5)]


def train_beside_rank_1(start, number, name, *, lag=0, is_atomic=False):
    """Return the warnings of rank 0, which saves last.pt while rank 1 saves `name`."""
    attempt = start(number, world_size=2)
    with hooks.installed_tracker().paused():
        other = node(Path("run").absolute(), 1, number)
    for step in (2, 4, 6):
        with hooks.installed_tracker().paused():
            save(other, step + lag, str(Path(name).absolute()), is_atomic=is_atomic)
        attempt.train(2).save("last.tmp" if is_atomic else "last.pt")
        if is_atomic:
            Path("last.tmp").replace("last.pt")
    return [text for text in attempt.train(2).of(RankEventKind.WARNING, "message") if "preserved" not in text]


@pytest.mark.parametrize("is_atomic", [False, True])
def test_the_job_is_warned_once(start, is_atomic):
    (warning,) = train_beside_rank_1(start, 1, "last.pt", is_atomic=is_atomic)
    assert f"ranks 0, 1 have saved {Path('last.pt').absolute()} after" in warning
    assert train_beside_rank_1(start, 2, "last.pt", is_atomic=is_atomic) == []


@pytest.mark.parametrize(("name", "lag"), [("rank-1.pt", 0), ("last.pt", 1)])
def test_ranks_with_their_own_files_or_turns_are_not(start, name, lag):
    assert train_beside_rank_1(start, 1, name, lag=lag) == []


def test_nodes_that_save_to_their_own_disks_are_not(start, monkeypatch):
    monkeypatch.setattr("zrun.restart.script_saves.handover.Handover.is_shared", lambda *_: False)
    assert train_beside_rank_1(start, 1, "last.pt") == []
