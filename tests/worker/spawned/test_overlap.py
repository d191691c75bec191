"""Saves are mixed only if two groups that run at once have both saved. zrun then chooses none of them."""

from unittest.mock import MagicMock

import pytest

from zrun.core import env
from zrun.core.ipc.events import spawned_group_path
from zrun.core.ipc.settings import RankSettings
from zrun.formats.script_saves import history
from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.script_saves import hooks, restart_args
from zrun.restart.script_saves.handover import Handover
from zrun.restart.script_saves.latest import Checkpoint
from zrun.worker.spawned.overlap import SaverLock


@pytest.mark.parametrize(
    ("story", "is_mixed"),
    [
        ("a:join a:save b:join b:step b:leave a:save a:leave", False),
        ("a:join a:save a:leave b:join b:save b:leave", False),
        ("a:join b:join a:save a:leave b:save b:leave", True),
    ],
    ids=["probe", "in turn", "both save"],
)
def test_which_groups_mix_their_saves(tmp_path, monkeypatch, story, is_mixed):
    monkeypatch.setenv(env.SHM_DIR, str(tmp_path))
    ledgers = {name: Ledger(tmp_path, 1, 0) for name in "ab"}
    locks = {}
    for name, action in (word.split(":") for word in story.split()):
        if action == "join":
            locks[name] = SaverLock(MagicMock(ledger=ledgers[name], rank=MagicMock(rank=0)))
        elif action == "step":
            ledgers[name].append("stepped")
        elif action == "save":
            ledgers[name].append("written", kind=Kind.STATE, setup=False)
        else:
            locks[name].release()
    assert history.has_concurrent_groups(ledgers["a"].read()) is is_mixed


@pytest.mark.parametrize(("argument", "is_applied"), [("--resume={checkpoint}", False), ("--resume", True)])
def test_mixed_saves_fill_no_placeholder(tmp_path, monkeypatch, argument, is_applied):
    monkeypatch.setenv(env.RESTART_ARGS_DECIDED, "")
    monkeypatch.setenv(env.SPOOL_DIR, str(tmp_path))
    spawned_group_path(tmp_path).touch()
    ledger = Ledger(tmp_path, 1, 0)
    ledger.append(history.CONCURRENT_GROUPS)
    rank = MagicMock(rank=0, attempt=2, settings=RankSettings(restart_args=[argument]))
    rank.has_risk.return_value = False
    handover = Handover(rank, ledger, ledger.read(), tmp_path)
    handover.newest = Checkpoint(1, 10, "a.pt", ".", "a.pt", None)
    monkeypatch.setattr(hooks, "current", lambda: MagicMock(handover=handover))

    assert restart_args.extra_arguments(rank) == [argument] * is_applied
    assert (handover.describe_restart() is not None) is is_applied
    assert ("several process groups" in str(rank.warn.call_args)) is not is_applied
