"""What a Session has stored about its script: the seed, the count of updates, the loop's variables, and the losses."""

from unittest.mock import MagicMock

import pytest
import torch
from tests.golden.records.conftest import each_release, last_checkpoint
from tests.support.golden.releases import version_of

from zrun.core.diagnosis.risks import STATE_LOST
from zrun.core.ipc.settings import RankSettings
from zrun.formats.step_records import Part, StepRecord
from zrun.restart.verify.step_recorder import StepRecorder
from zrun.state.audit import lost_state
from zrun.state.audit.session_steps import BACKWARD_LOSSES, SessionSteps
from zrun.state.audit.variables.audit import VariableAudit
from zrun.state.audit.variables.scopes import MODULE, LoopScope, Scopes
from zrun.state.disk.after_load import read_progress
from zrun.state.session.run_seed import RunSeed
from zrun.state.session.updates import Updates
from zrun.watch.rank.consensus import Consensus
from zrun.watch.rank.context import RankContext

each_record = each_release("records-variables", since=(0, 8))


@pytest.fixture
def context():
    return MagicMock(rank=0, world_size=1, attempt=2, settings=RankSettings())


@pytest.fixture
def progress(run):
    with last_checkpoint(run) as source:
        return read_progress(source.manifest, source)


@pytest.fixture
def train_state():
    return MagicMock(models={}, optimizers={}, stateful={}, loader=None)


def choose_seed(context, saved):
    """Return the seed of a restart whose script has set another one."""
    seed = RunSeed(context)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(99)
        seed.choose(Consensus(0, 1), saved)
    return seed.value


@each_release("run-session-stream")
def test_a_run_keeps_the_seed_of_its_save(archive, run, context, progress):
    run.seed_file.unlink(missing_ok=True)
    assert choose_seed(context, progress) == (7 if version_of(archive.parent) >= (0, 8) else 0)


@each_record
def test_a_run_without_a_save_keeps_its_seed_too(run, context):
    assert choose_seed(context, None) == 7


def count_updates(context, train_state, progress):
    updates = Updates(context)
    updates.start(train_state, progress, Consensus(0, 1))
    updates.close()
    return updates.count


@each_record
def test_the_updates_are_counted_apart_from_the_steps(context, train_state, progress):
    assert (progress.step, count_updates(context, train_state, progress)) == (6, 3)


@each_release("run-session-stream")
def test_a_loop_without_accumulation_has_as_many_updates_as_steps(context, train_state, progress):
    assert count_updates(context, train_state, progress) == progress.step > 0


@each_record
def test_a_resume_names_the_variables_that_it_has_lost(context, train_state, progress, tmp_path, monkeypatch):
    script = tmp_path / "variables.py"
    loop_line = script.read_text().partition("run.steps")[0].count("\n") + 1
    scope = LoopScope(str(script), MODULE, loop_line, is_called_in_loop=False, variables={"samples": 0, "scale": 64.0})
    monkeypatch.setattr(Scopes, "read", lambda _: [scope])

    saved = progress.session["variables"]
    VariableAudit(context, train_state, dict, saved, creator="__main__", continues_epoch=True).begin()
    tensor, counter, number = (call.args[1] for call in context.report_risk.call_args_list)
    assert "average changes during training" in tensor
    assert "samples was 24 at the save" in counter
    assert "scale was 1.0 at the save" in number


@each_record
@pytest.mark.parametrize(("factor", "risks"), [(1, []), (64, ["backward-loss-differs"])])
def test_a_loss_that_was_not_reported_is_compared(run, context, factor, risks):
    records = StepRecorder(context).read(1, after=6)
    (loss,) = records[7].parts[Part.LOSSES].values()
    repeated = StepRecord(7, {Part.LOSSES: {BACKWARD_LOSSES[0]: factor * loss}})
    results = SessionSteps(context, 6, records, None, on_device=False).compare_values(repeated)
    assert [result.risk for result in results] == risks


@each_record
def test_only_a_save_that_lists_lost_objects_stops_a_restart(progress, monkeypatch):
    context = RankContext(0, 1, 2, RankSettings(fatal_risks=[STATE_LOST]))
    monkeypatch.setattr(lost_state, "end_job", end_job := MagicMock())
    saved = progress.session["variables"]
    assert saved["unsaved"]
    lost_state.end_if_lost(context, saved, 6)
    end_job.assert_not_called()

    lost_state.end_if_lost(context, saved | {"lost": ["average", "StepLR"]}, 6)
    assert "would lose average" in end_job.call_args.args[2]


def test_a_save_lists_the_names_of_its_unsaved_warm_ups():
    variables = {"warm_ups": ["warm"]}
    lost_state.record_warm_ups(variables, ["LinearLR"])
    assert variables == {"warm_ups": ["LinearLR", "warm"]}
