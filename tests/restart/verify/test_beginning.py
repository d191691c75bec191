"""An automatic restart ends if it is back at the job's first weights or rates, and goes on after any lesser flaw."""

import json
import math
from pathlib import Path

import pytest
import torch
from tests.support.restart.verification import start
from tests.worker.hooked import install
from torch.utils.data import DataLoader

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.ipc.events import RankEventKind
from zrun.formats.script_saves.ledger import Ledger
from zrun.formats.script_saves.restart_undo import undo_restart
from zrun.restart.verify import results

__all__ = ["install", "start"]


@pytest.fixture
def begin(start, monkeypatch):
    """Start an attempt with the job's initial weights. Any after the first is an automatic restart by default."""
    monkeypatch.setattr(results, "_KILLED_WITHIN_S", 0)

    def begin(number, **settings):
        attempt = start(number, **{"requested_attempt": 1} | settings)
        torch.manual_seed(0)
        for layer in attempt.model:
            layer.reset_parameters()
        return attempt

    return begin


def stop_reasons(attempt):
    return [fields["stop_reason"] for _, fields in attempt.events if "stop_reason" in fields]


def goes_on(attempt):
    return "training-reset" not in attempt.outcome[2] and not stop_reasons(attempt)


def cosine(step):
    return 0.001 * (1 + math.cos(math.pi * step / 20)) / 2


def warm_up(step):
    return 0.001 * min(1, (step + 1) / 8)


def warm_up_and_cosine(step):
    return warm_up(step) * cosine(step) / 0.001


def follow(attempt, schedule, steps):
    for step in steps:
        attempt.optimizers[0].param_groups[0]["lr"] = schedule(step)
        attempt.train()
    return attempt


def with_optimizer(attempt, kind):
    attempt.optimizers = [kind(attempt.model.parameters(), lr=0.001)]
    return attempt


def at_a_later_rate(attempt):
    """Restore the place in a schedule, without which an attempt with no trained weights would be a start-over."""
    attempt.optimizers[0].param_groups[0]["lr"] = cosine(5)
    return attempt


def train_and_save(attempt, schedule):
    follow(follow(attempt, schedule, range(14)).save(), schedule, range(14, 18))


# These must still restart


def test_a_resume_without_the_optimizers_state_goes_on(begin):
    def with_momentum(attempt):
        attempt.optimizers = [torch.optim.Adam(attempt.model.parameters())]
        return attempt

    with_momentum(begin(1)).train(5).save().train(4)
    second = with_momentum(begin(2)).load().train(4)
    assert "optimizer-differs" in second.outcome[2]
    assert goes_on(second)


@pytest.mark.parametrize("schedule", [cosine, warm_up_and_cosine])
@pytest.mark.parametrize("offset", [-7, -1, 1])
def test_a_schedule_that_is_a_step_or_an_epoch_off_goes_on(begin, schedule, offset):
    train_and_save(begin(1), schedule)
    second = follow(begin(2).load(), schedule, range(14 + offset, 19 + offset))
    assert "learning-rate-differs" in second.outcome[2]
    assert goes_on(second)


@pytest.mark.parametrize("saves_in_last_step", [False, True])
def test_a_schedule_that_repeats_the_first_epoch_goes_on(begin, saves_in_last_step):
    first = begin(1)
    for batch in DataLoader(range(14)):
        follow(first, cosine, batch.tolist())
        if saves_in_last_step and batch == 13:
            first.save()
    follow(first if saves_in_last_step else first.save(), cosine, range(14, 18))
    assert goes_on(follow(begin(2).load(), cosine, range(5)))


def test_another_order_of_data_goes_on(begin):
    def train(attempt, order):
        for batch in DataLoader(range(9), sampler=order):
            attempt.train(scale=batch.item() / 9)
        return attempt

    train(train(begin(1), [1, 2, 3, 4]).save(), [5, 6, 7, 8])
    second = train(begin(2).load(), [8, 7, 6, 5])
    assert "batch-differs" in second.outcome[2]
    assert goes_on(second)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
@pytest.mark.parametrize("share", [0.5, 1.0])
def test_averaged_or_16_bit_weights_go_on(begin, dtype, share):
    first = begin(1)
    average = {name: value.clone() for name, value in first.model.state_dict().items()}
    for name, value in first.train(5).model.state_dict().items():
        average[name] = average[name].lerp(value, share).to(dtype)
    torch.save(average, "last.pt")
    second = begin(2).load().train(4)
    assert second.outcome[2] == ([] if share == 1 else ["weights-differ"])
    assert goes_on(second)


def test_an_average_that_has_not_moved_in_its_small_tensors_goes_on(begin):
    first = begin(1)
    average = {name: value.clone() for name, value in first.model.state_dict().items()}
    for name, value in first.train(5).model.state_dict().items():
        average[name].lerp_(value, 0.5 if value.dim() > 1 else 0.0)
    torch.save(average, "last.pt")
    assert goes_on(begin(2).load().train(4))


def test_a_start_over_goes_on(begin):
    train_and_save(begin(1), cosine)
    second = follow(begin(2), cosine, range(30))
    assert second.outcome[2] == ["checkpoint-not-resumed"]
    assert goes_on(second)


@pytest.mark.parametrize("schedule", [cosine, warm_up_and_cosine, lambda _: 0.001])
@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.Adam, torch.optim.Adagrad])
def test_a_start_over_that_reads_its_checkpoint_for_a_number_goes_on(begin, schedule, kind):
    train_and_save(with_optimizer(begin(1), kind), schedule)
    second = with_optimizer(begin(2), kind)
    torch.load("last.pt")
    assert goes_on(follow(second, schedule, range(5)))


def test_a_repeated_warm_up_goes_on(begin):
    train_and_save(begin(1), warm_up)
    assert goes_on(follow(begin(2).load(), warm_up, range(5)))


def test_a_schedule_with_restarts_of_its_own_goes_on(begin):
    def cyclic(step):
        return cosine(step % 14)

    train_and_save(begin(1), cyclic)
    assert follow(begin(2).load(), cyclic, range(14, 19)).outcome[2] == []


def by_epoch(*rates):
    """A schedule with one rate for each epoch of five steps."""
    return lambda step: rates[step // 5]


def train_epochs(attempt, schedule, *, has_loader):
    """Save after each of four epochs, and go on for four steps."""
    for epoch in range(4):
        steps = range(5 * epoch, 5 * epoch + 5)
        for step in DataLoader(steps) if has_loader else steps:
            follow(attempt, schedule, [int(step)])
        attempt.save()
    follow(attempt, schedule, range(20, 24))


@pytest.mark.parametrize("has_loader", [True, False])
@pytest.mark.parametrize(
    ("schedule", "resumed_at"),
    [
        pytest.param(by_epoch(*[1e-3] * 5), 0, id="constant"),
        pytest.param(by_epoch(*[1e-3] * 4, 1e-4), 15, id="an epoch off at its first fall"),
        pytest.param(by_epoch(1e-3, 1e-3, 1e-4, 1e-4, 1e-5), 15, id="an epoch off at a later fall"),
        pytest.param(by_epoch(1e-4, 5e-4, 1e-3, 1e-3, 1e-3), 0, id="warm-up"),
        pytest.param(by_epoch(1e-3, 1e-4, 1e-5, 1e-3, 1e-4), 15, id="cyclic"),
        pytest.param(lambda step: 1e-3 if step % 7 < 4 else 1e-4, 0, id="cut later in each period"),
    ],
)
def test_a_sound_schedule_that_begins_flat_goes_on(begin, schedule, resumed_at, has_loader):
    train_epochs(begin(1), schedule, has_loader=has_loader)
    assert goes_on(follow(begin(2).load(), schedule, range(resumed_at, resumed_at + 4)))


def test_a_flat_beginning_in_a_record_of_an_earlier_release_goes_on(begin):
    schedule = by_epoch(1e-3, 1e-3, 1e-4, 1e-4, 1e-4)
    train_epochs(begin(1), schedule, has_loader=True)
    for path in Path("run/node-0/weights").glob("*.json"):
        reference = json.loads(path.read_text())
        del reference["beginning"]["first_save_step"], reference["beginning"]["last_step_at_first_rate"]
        path.write_text(json.dumps(reference))
    assert goes_on(follow(begin(2).load(), schedule, range(4)))


def test_the_next_fold_may_begin_with_the_first_weights(begin):
    first = begin(1).train(5).save("fold0.pt")
    first.optimizers = [torch.optim.SGD(first.model.parameters(), lr=0.001)]
    first.train(2)
    second = begin(2)
    torch.load("fold0.pt")
    assert goes_on(second.train(4))


def test_a_save_without_a_record_of_the_beginning_resumes_as_before(begin):
    begin(1).train(5).save()
    (path,) = Path("run/node-0/weights").glob("*.json")
    reference = json.loads(path.read_text())
    del reference["beginning"]
    path.write_text(json.dumps(reference))
    assert at_a_later_rate(begin(2).load(without=".")).train(4).outcome[2] == ["weights-differ"]


# These stop


@pytest.mark.parametrize(("without", "named"), [(".", "4 of 4 tensors"), ("1.", "2 of 4 tensors (1.weight, 1.bias)")])
@pytest.mark.parametrize("train", ["train", "fit"])
def test_untrained_weights_end_the_restart_before_its_update(begin, without, named, train):
    getattr(begin(1), train)(5).save()
    second = at_a_later_rate(begin(2).load(without=without))
    before = second.model[1].weight.clone()
    with pytest.raises(ResumeRiskError, match="were as before the job's first step"):
        getattr(second, train)()
    assert second.outcome[2] == ["training-reset"]
    assert named in second.of(RankEventKind.RESUME_RISK, "what")[0]
    assert torch.equal(before, second.model[1].weight)


def test_untrained_weights_with_a_restored_optimizer_are_no_start_over(begin):
    with_optimizer(begin(1), torch.optim.Adam).train(5).save_all()
    second = with_optimizer(begin(2), torch.optim.Adam)
    second.optimizers[0].load_state_dict(torch.load("last.pt")["optimizer"])
    with pytest.raises(ResumeRiskError, match="4 of 4 tensors"):
        second.train()


def test_the_weights_of_a_second_optimizer_count_too(begin):
    def split(attempt):
        attempt.optimizers = [torch.optim.SGD(layer.parameters(), lr=0.001) for layer in attempt.model]
        return attempt

    split(begin(1)).train(5).save()
    with pytest.raises(ResumeRiskError, match="2 of 4 tensors"):
        split(begin(2)).load(without="1.").train()


def test_the_record_outlasts_a_sound_resume(begin):
    begin(1).train(5).save()
    begin(2).load().train(5).save()
    with pytest.raises(ResumeRiskError, match="4 of 4 tensors"):
        at_a_later_rate(begin(3).load(without=".")).train()


@pytest.mark.parametrize("schedule", [cosine, warm_up_and_cosine])
@pytest.mark.parametrize("has_saved_rate", [False, True])
def test_a_schedule_that_has_begun_again_ends_the_restart(begin, schedule, has_saved_rate):
    train_and_save(begin(1), schedule)
    second = begin(2).load()
    with pytest.raises(ResumeRiskError, match="its schedule began again: step 17 had"):
        follow(second, schedule, [14 if has_saved_rate else 0, 1, 2])
    assert second.outcome[2][-1] == "training-reset"


@pytest.mark.parametrize("has_loader", [True, False])
@pytest.mark.parametrize(
    "rates", [(1e-3, 1e-3, 1e-3, 1e-4, 1e-4), (1e-3, 9e-4, 7e-4, 5e-4, 3e-4), (1e-4, 1e-3, 9e-4, 7e-4, 5e-4)]
)
def test_a_schedule_of_epochs_that_has_begun_again_ends_the_restart(begin, rates, has_loader):
    train_epochs(begin(1), by_epoch(*rates), has_loader=has_loader)
    with pytest.raises(ResumeRiskError, match="its schedule began again: step 23 had"):
        follow(begin(2).load(), by_epoch(*rates), range(4))


@pytest.mark.parametrize(("without", "saves_after"), [(".", 0), ("", 1)])
def test_a_checkpoint_that_the_restart_has_replaced_comes_back(begin, without, saves_after):
    train_and_save(begin(1), cosine)
    saved = Path("last.pt").read_bytes()
    second = follow(begin(2).load(without=without), cosine, range(saves_after)).save()
    with pytest.raises(ResumeRiskError):
        follow(second, cosine, [14] if without else range(saves_after, 3))
    assert Path("last.pt").read_bytes() != saved
    undo_restart(Ledger(Path("run/node-0").absolute(), 2, 0), are_all_gone=True)
    assert Path("last.pt").read_bytes() == saved


def test_a_sound_restart_leaves_no_originals(begin):
    train_and_save(begin(1), cosine)
    follow(follow(begin(2).load(), cosine, [14]).save(), cosine, range(15, 18))
    assert not list(Path("run").glob("originals/*"))


@pytest.mark.parametrize(("without", "part"), [(".", "the trained weights"), ("", "its schedule")])
@pytest.mark.parametrize("is_requested", [True, False])
def test_a_resume_or_a_request_for_restarts_only_warns(begin, without, part, is_requested):
    train_and_save(begin(1), cosine)
    second = begin(2, requested_attempt=2) if is_requested else begin(2, restarts_requested=True)
    risks = follow(second.load(without=without), cosine, range(5) if not without else range(14, 19)).outcome[2]
    assert ("weights-differ" if without else "learning-rate-differs") in risks
    assert "training-reset" not in risks
    assert set(stop_reasons(second)) == ({f"the script does not restore {part}"} if is_requested else set())
