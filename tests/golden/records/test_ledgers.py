"""The events of a stored ledger lead to the same conclusions."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock, patch

import pytest
from tests.golden.records.conftest import each_release, launch_of
from tests.support.golden.failures import first
from tests.support.golden.releases import version_of

from zrun.core import env
from zrun.core.ipc.settings import RankSettings
from zrun.formats.script_saves import history
from zrun.formats.script_saves.ledger import Ledger
from zrun.formats.script_saves.save_replay import replay_saves
from zrun.restart.resume import call_history, call_matching, failed_restores
from zrun.restart.resume.settings import SHAPES
from zrun.restart.script_saves import latest
from zrun.restart.script_saves.keeping.removed_saves import RemovedSaves
from zrun.restart.script_saves.option_tries import Try, TryOutcome, next_try
from zrun.restart.script_saves.options import outcomes
from zrun.state.resize.resizer import Resizer
from zrun.state.resume.cache import Cache


def up_to(ledger, event):
    """The entries of a job that was killed just after the first such event."""
    entries = ledger.read_earlier_attempts()
    return entries[: entries.index(first(ledger, event)) + 1]


@each_release("failed-stream")
def test_a_checkpoint_of_trainer_has_its_ranks_and_its_position_in_samples(ledger):
    (training,) = call_history.read_training_records(ledger.read_earlier_attempts(), rank=0)
    entry = training.checkpoints[-1]
    resizer = Resizer(MagicMock())
    resizer.load(entry["samples"], entry["samples"]["step"])
    assert (Path(entry["path"]).name, entry["ranks"], resizer.saved.samples) == ("checkpoint-16", 1, 32)
    assert entry["expendable_steps"] > 0


@each_release("records-resized")
def test_a_training_is_recognized_with_other_shards(ledger):
    (training,) = call_history.read_training_records(ledger.read_earlier_attempts(), rank=0)
    call = replace(training.call, signature="other", settings=training.call.settings | {SHAPES: "other"})
    assert call_matching.follow_edits(call, [training]) == training.call


@each_release("records-resized")
def test_a_hang_just_after_a_restore_speaks_against_that_state(ledger):
    entries = up_to(ledger, "state-restored")
    assert failed_restores.find_failure(entries, 3, 5, "incident 2: hang") == "incident 2: hang"


@each_release("failed-stream")
def test_it_does_not_if_the_script_has_raised_there_without_a_restore(ledger):
    entries = up_to(ledger, "state-restored")
    assert entries[-1]["step"] == 10
    assert failed_restores.find_failure(entries, 3, 10, "incident 2: hang") is None


@each_release("failed-stream")
@pytest.mark.parametrize(("event", "is_full"), [("disk-full", True), ("disk-freed", False)])
def test_a_disk_counts_as_full_until_it_has_shown_room(run, ledger, event, is_full, monkeypatch):
    monkeypatch.setenv(env.CHECKPOINT_DIR, str(run.root / "checkpoints"))
    with patch("zrun.restart.script_saves.hooks.current", return_value=MagicMock(entries=up_to(ledger, event))):
        assert Cache(MagicMock(rank=0, settings=RankSettings()), MagicMock()).was_full == is_full


@each_release("failed-stream")
def test_a_file_that_a_set_up_has_removed_comes_back(ledger):
    entries = up_to(ledger, "set-up-removed")
    path = Path(entries[-1]["path"])
    path.rename(entries[-1]["place"])

    rank = MagicMock(rank=0, world_size=1)
    assert RemovedSaves(rank, ledger, entries).put_back(7) == []
    assert RemovedSaves(rank, ledger, entries).put_back(8) == [path]
    assert path.is_file()


@each_release("failed-stream")
def test_a_save_that_was_put_back_counts_again(ledger, tmp_path):
    path = tmp_path / "out" / "checkpoint-8" / "optimizer.pt"
    assert path not in history.existing_saved_files(ledger.read_earlier_attempts())
    assert history.existing_saved_files(history.without_put_back(ledger.read_earlier_attempts()))[path].step == 8


@each_release("failed-own-saves")
def test_a_load_has_its_step_and_a_refusal_its_arguments(ledger):
    assert first(ledger, "resumed")["saved_step"] == 5
    refusals = [entry for entry in ledger.read_earlier_attempts() if entry["event"] == "set-up-failed"]
    assert refusals[0]["arguments"] != refusals[-1]["arguments"]
    assert refusals[0]["error"] == refusals[-1]["error"] is not None


@each_release("records-groups")
def test_groups_that_have_saved_at_the_same_time_are_known(ledger):
    assert history.has_concurrent_groups(ledger.read_earlier_attempts())


@each_release("records-launch", since=(0, 8))
def test_a_save_of_dcp_or_safetensors_is_known_by_what_it_holds(run):
    saves = replay_saves(Ledger(launch_of(run).node("golden-node"), 2, 0).read_earlier_attempts())
    exports = {save.state_files[0].suffix: latest.is_export(save) for save in saves}
    assert exports == {".pt": False, ".distcp": True, ".safetensors": False}


@each_release("failed-stream")
def test_weights_in_safetensors_belong_to_their_checkpoint(ledger):
    checkpoint = latest.newest_complete(replay_saves(history.without_put_back(ledger.read_earlier_attempts())))
    assert (Path(checkpoint.path).name, checkpoint.is_export) == ("checkpoint-16", False)


@each_release("failed-captured")
def test_a_resume_option_whose_values_have_all_failed_gets_a_new_round(ledger):
    tries = outcomes.of_earlier_tries(ledger.read_earlier_attempts(), ledger.attempt)
    assert (set(tries[:-1]), tries[-1]) == ({TryOutcome.REFUSED}, TryOutcome.GAVE_UP)
    assert next_try(tries, count=3) == Try(value=0, failed=0)


@each_release("failed-own-saves")
def test_a_value_with_which_the_script_has_opened_its_save_is_kept(archive, ledger):
    entries = up_to(ledger, "resumed")
    tries = outcomes.of_earlier_tries(entries, entries[-1]["attempt"] + 1)
    assert tries[-1] == (TryOutcome.OPENED if version_of(archive.parent) >= (0, 8) else TryOutcome.DIED)
    assert next_try(tries, count=3).value == 0
