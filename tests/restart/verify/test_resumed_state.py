"""After a restart, the optimizer and the data are compared with the save too."""

import itertools
import threading

import pytest
import torch
from tests.support.restart.resumed_state import RESET, adam, results, set_rate
from tests.support.restart.verification import start
from tests.support.state.proxies import add_dead_proxies
from tests.worker.hooked import install
from torch.utils.data import DataLoader

from zrun.formats.step_records import StepWriter
from zrun.restart.verify.verification import verifier_of

__all__ = ["install", "start"]


def save(attempt):
    torch.save([one.state_dict() for one in (attempt.model, *attempt.optimizers)], "last.pt")
    return attempt


def load(attempt, parts=None):
    for one, state in list(zip((attempt.model, *attempt.optimizers), torch.load("last.pt"), strict=True))[:parts]:
        one.load_state_dict(state)
    return attempt


@pytest.mark.parametrize(
    ("split", "parts", "expected"),
    [
        (False, 2, (["optimizer", "data"], [])),
        (False, 1, ([], [RESET])),
        (True, 3, (["optimizer", "data"], [])),
        (True, 2, ([], [RESET])),
    ],
)
def test_every_optimizer_must_get_its_state_back(start, split, parts, expected):
    save(adam(start(1), split=split).train(3)).train()
    assert results(load(adam(start(2), split=split), parts).train(2)) == expected


@pytest.mark.parametrize(("parts", "expected"), [(3, (["optimizer", "data"], [])), (2, ([], [RESET]))])
def test_an_optimizer_that_an_earlier_training_has_left_does_not_disable_the_check(start, parts, expected):
    earlier = torch.optim.SGD([torch.ones(1)])
    add_dead_proxies(earlier)  # as Lightning's has, once its strategy is collected
    save(adam(start(1), split=True).train(3)).train()
    assert results(load(adam(start(2), split=True), parts).train(2)) == expected


def test_the_state_of_another_step_is_noticed(start):
    first = save(adam(start(1)).train(3)).train()
    torch.save([first.model.state_dict(), torch.load("last.pt")[1]], "last.pt")
    (risk,) = results(load(adam(start(2))).train())[1]
    assert risk.endswith("differs from the saved one")


@pytest.mark.parametrize(
    ("steps_after", "rate", "expected"),
    [
        (1, 0.0005, (["optimizer", "data"], [])),
        (1, 0.001, ([], ["the learning rate is 0.001 instead of 0.0005"])),
        (0, 0.0005, ([], [])),  # zrun has not seen the rate of the next update
    ],
)
def test_the_rate_is_that_of_the_update_after_the_save(start, steps_after, rate, expected):
    set_rate(save(adam(start(1)).train(3)), 0.0005).train(steps_after)
    assert results(set_rate(load(adam(start(2))), rate).train()) == expected


@pytest.mark.parametrize("steps_in_stage", [0, 2])
def test_the_optimizer_of_an_earlier_stage_is_not_missed(start, steps_in_stage):
    first = adam(start(1)).train(3)
    (earlier,) = first.optimizers
    save(adam(first).train(steps_in_stage)).train()
    earlier.state.clear()
    assert results(load(adam(start(2))).train())[1] == []


@pytest.mark.parametrize(("parts", "risks"), [(2, []), (1, [RESET])])
def test_a_rank_that_did_not_save_may_have_another_shard_but_not_none(start, parts, risks):
    save(adam(start(1, world_size=2)).train(3)).train()
    second = load(adam(start(2, rank=1, world_size=2)), parts)
    for state in second.optimizers[0].state.values():
        state["exp_avg"].add_(1)
    assert results(second.train()) == ([], risks)


def follow_schedule(attempt, steps, *, done):
    """The rate falls to a tenth after the scheduler's 20th step."""
    for count in range(done, done + steps):
        set_rate(attempt, 0.001 if count < 20 else 0.0001).train()
    return attempt


@pytest.mark.parametrize("split", [False, True], ids=["one optimizer", "two"])
@pytest.mark.parametrize(
    ("done", "risks"), [(10, []), (0, ["the learning rate of step 21 is 0.001 instead of 0.0001"])]
)
def test_the_rate_of_every_repeated_step_is_compared(start, monkeypatch, split, done, risks):
    monkeypatch.setattr("zrun.restart.verify.learning_rates._WRITE_EVERY_S", 0)
    first = save(follow_schedule(adam(start(1), split=split), 10, done=0))
    follow_schedule(first, 15, done=10)
    assert results(follow_schedule(load(adam(start(2), split=split)), 15, done=done))[1] == risks


def test_training_does_not_wait_for_its_records_while_the_storage_stalls(start, monkeypatch):
    storage_answers = threading.Event()
    write = StepWriter.write

    def write_after_the_stall(writer, line):
        assert threading.current_thread().name == "storage"
        storage_answers.wait()
        write(writer, line)

    monkeypatch.setattr(StepWriter, "write", write_after_the_stall)
    monkeypatch.setattr("zrun.core.host.storage_thread.STALL_S", 0.01)
    try:
        first = save(adam(start(1)).train(3)).train(3)
    finally:
        storage_answers.set()

    recorder = verifier_of(first.rank).recorder
    recorder.close()
    assert sorted(recorder.read(1, after=0)) == [4, 5, 6]
    assert [step for line in recorder.read_rates(1) for step, _ in line["updates"]] == [4, 5, 6]


def test_moments_that_cannot_be_read_are_not_verified(start):
    def quantize(attempt):
        for parameter in attempt.model.parameters():
            attempt.optimizers[0].state[parameter]["moment"] = torch.full([4], attempt.rank.attempt, dtype=torch.uint8)
        return attempt

    save(quantize(start(1)).train(3)).train()
    with torch.optim.preserve_state_dtype_on_load():
        second = load(start(2))
    assert results(quantize(second).train()) == (["data"], [])


def test_a_rank_whose_shards_are_empty_needs_no_state(start):
    """FSDP1 can leave all of a small adapter on other ranks."""
    save(adam(start(1, world_size=2)).train(3)).train()
    second = load(start(2, rank=1, world_size=2), parts=1)
    second.optimizers = [torch.optim.Adam([torch.nn.Parameter(torch.empty(0))])]
    assert results(second.train()) == ([], [])


ORDER = list(range(12))


def read(attempt, order, *, first=0, save_after=None, skip=0, prefetch=False):
    batches = iter(DataLoader(range(first, 12), 2, sampler=order))
    if prefetch:
        batches = (batch for batch, _ in itertools.pairwise(itertools.chain(batches, [None])))
    for index, batch in enumerate(batches, 1):
        if index > skip:
            attempt.train(scale=batch.sum() / 10)
        if index == save_after:
            attempt.save()
    return attempt


OTHER = "step {} got other samples than before, so its epoch may repeat some and omit others"


@pytest.mark.parametrize(
    ("order", "options", "expected"),
    [
        (ORDER[6:], {}, (["data"], [])),
        (ORDER, {"skip": 3}, (["data"], [])),
        (ORDER, {}, ([], [OTHER.format(4), "this epoch repeats 6 samples"])),
        (ORDER[::-1], {"skip": 3}, ([], [OTHER.format(4), "this epoch repeats 6 samples"])),
        ([6, 7, 8, 9, 0, 11], {}, (["data"], [OTHER.format(6), "this epoch repeats 1 samples"])),
        # Only the loss can tell: the script has cut the used samples off its dataset, or it reads ahead.
        (ORDER[:6], {"first": 6}, (["data"], [])),
        (ORDER[6:], {"prefetch": True}, (["data"], [])),
        (ORDER[:6], {"first": 5}, ([], ["step 4 has another loss than before"])),
    ],
)
def test_repeated_steps_must_get_the_same_samples(start, order, options, expected):
    read(start(1), ORDER, save_after=3)
    parts, risks = results(read(start(2).load(), order, **options))
    assert (parts[1:], risks) == expected


def test_another_order_in_a_new_epoch_repeats_nothing(start):
    read(read(start(1), ORDER, save_after=6), ORDER)
    assert results(read(start(2).load(), ORDER[::-1]))[1] == ["step 7 got other samples than before"]


def test_the_first_batch_after_a_resume_is_filed_under_its_step(start):
    read(start(1), ORDER, save_after=3)
    record = read(start(2).load(), ORDER[6:]).rank.batch_record.read()
    assert {step: record.used_in(step) for step in record.steps} == {4: ["6", "7"], 5: ["8", "9"], 6: ["10", "11"]}
