"""A resume can still compare its steps with the stored records, and find its place in a stream."""

from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import torch
from tests.golden.records.conftest import each_release

from zrun.core import env
from zrun.core.ipc.settings import RankSettings
from zrun.formats.batches import lookup
from zrun.formats.batches.records import RankRecord
from zrun.formats.step_records import Part, compare
from zrun.restart.resume import call_history
from zrun.restart.resume.settings import of_groups
from zrun.restart.verify.learning_rates import LearningRates
from zrun.restart.verify.step_recorder import StepRecorder
from zrun.state.resume import checkpoint_positions
from zrun.state.session import optimizer_settings
from zrun.watch.objects.digests import host_digest


def make_recorder(ranks=1):
    return StepRecorder(MagicMock(rank=0, world_size=ranks, attempt=9, settings=RankSettings()))


@each_release("failed-stream")
def test_a_streams_batch_has_its_number_and_the_digest_of_its_content(run):
    answer = lookup.look_up(run, run.root / "checkpoints", [], step=3, batch=None, latest=0)
    assert answer["ranks"][0]["stream_batches"] == [3]

    rows = [torch.randint(16, (6,), generator=torch.Generator().manual_seed(row)) for row in (3, 4)]
    assert RankRecord.read(run.batch_records(1), 0).content_of(3) == [str(host_digest(torch.stack(rows)))]


@each_release("failed-stream")
def test_a_checkpoint_of_trainer_has_its_position_in_the_stream(ledger):
    (training,) = call_history.read_training_records(ledger.read_earlier_attempts(), rank=0)
    position = checkpoint_positions.load(SimpleNamespace(id=training.id, gather=lambda value: [value]), 16)
    assert (position["epoch"], position["reader"]["batches"]) == (0, 16)
    assert position["reader"]["streams"][0]["position"] == 17  # Accelerate reads one batch ahead


@each_release("failed-stream")
def test_a_repeated_step_must_have_its_recorded_learning_rate(run):
    recorder = make_recorder()
    rates = LearningRates(recorder)
    rates.start_comparing(attempt=1, resumed_step=8)
    optimizer = SimpleNamespace(param_groups=[{"lr": 0.01 * (1 - 8 / 25)}])
    assert rates.add(9, optimizer, at_once=False) == []
    (risk,) = rates.add(10, optimizer, at_once=False)
    assert "0.0068 instead of 0.0064" in risk.what
    recorder.close()


@each_release("failed-bad-load")
def test_the_records_of_a_frameworks_repeated_step_show_what_was_restored(run):
    before, again = (make_recorder().read(attempt, after=8)[9] for attempt in (1, 3))
    tolerances = {Part.WEIGHTS: 0.0, Part.MOMENTS: 0.0}
    comparison = compare(before, again, tolerances)
    assert comparison.identical_parts == {Part.WEIGHTS, Part.MOMENTS}
    assert comparison.causes == [Part.GENERATORS], "Lightning's checkpoint has no generators"


@each_release("records-launch")
def test_the_step_after_a_save_has_the_state_of_the_loss_scaler(run, monkeypatch):
    (launch,) = run.root.parent.glob("golden-paths-*")
    monkeypatch.setenv(env.RUN_DIR, str(launch))
    assert make_recorder(ranks=2).read(1, after=3)[4].parts[Part.SCALER] == {"_scale": 128, "_growth_tracker": 3}


@each_release("failed-session")
@pytest.mark.parametrize(("rate", "is_new"), [(0.05, False), (0.1, True)])
def test_a_session_knows_the_settings_that_it_began_with(run, rate, is_new):
    built = of_groups(torch.optim.AdamW([torch.zeros(1)], lr=rate).param_groups)
    context = MagicMock(rank=0)
    optimizer_settings.check(context, built, restored=built)
    assert context.warn.called == is_new
