"""After a restart, the weights are compared with those that were being trained when the checkpoint was saved."""

import copy
import json
import threading
from pathlib import Path

import pytest
import torch
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.ipc.events import RankEventKind
from zrun.formats.script_saves.history import SaveId
from zrun.restart.script_saves import hooks
from zrun.restart.verify import digests
from zrun.restart.verify.references import References
from zrun.restart.verify.verification import verifier_of
from zrun.restart.verify.weights import Weights
from zrun.watch.steps.framework import framework_steps_of

__all__ = ["install", "start"]


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
def test_a_correct_resume_is_verified_and_continues_the_step_count(start, dtype):
    first = start(1).train(5)
    torch.save({name: value.to(dtype) for name, value in first.model.state_dict().items()}, "last.pt")
    first.train(2)
    second = start(2).load().train(3).save()
    assert second.outcome == ([5], [True], [])
    assert second.rank.heartbeat.completed_step() == 8
    assert start(3).load().train().outcome == ([8], [True], [])


def empty_step(attempt, rate, gradient=torch.zeros_like):
    (optimizer,) = attempt.optimizers
    group = optimizer.param_groups[0]
    before, group["lr"] = group["lr"], rate
    for parameter in group["params"]:
        parameter.grad = gradient(parameter)
    optimizer.step()
    group["lr"] = before
    return attempt


@pytest.mark.parametrize(
    ("rate", "gradient"), [(0.0, torch.zeros_like), (0.1, torch.zeros_like), (0.1, lambda _: None)]
)
def test_an_empty_step_before_the_load_is_not_the_start_of_training(start, rate, gradient):
    start(1).train(5).save()
    second = empty_step(start(2), rate, gradient)
    assert second.rank.heartbeat.completed_step() == 0
    assert second.load().train().outcome == ([5], [True], [])


@pytest.mark.parametrize(("gradient", "steps"), [(torch.zeros_like, 1), (torch.ones_like, 2)])
def test_a_warm_up_from_zero_counts_and_only_a_first_step_can_be_empty(start, gradient, steps):
    first = empty_step(empty_step(start(1), 0.0, gradient), 0.0, gradient)
    assert first.rank.heartbeat.completed_step() == steps


def test_weights_that_were_not_loaded_are_named(start):
    start(1).train(5).save()
    second = start(2).load(without="1.").train()
    assert second.outcome == ([5], [False], ["weights-differ"])
    assert "2 of 4 tensors (1.weight, 1.bias)" in second.of(RankEventKind.RESUME_RISK, "what")[0]


def test_the_weights_of_one_step_earlier_are_not_taken_for_rounded_ones(start):
    first = start(1)
    first.optimizers[0].param_groups[0]["lr"] = 1e-6
    stale = copy.deepcopy(first.train(4).model.state_dict())
    first.train()
    torch.save(stale, "last.pt")
    assert start(2).load().train().outcome[2] == ["weights-differ"]


@pytest.mark.parametrize(("without", "expected"), [("", ([True], [])), ("0.", ([False], ["weights-differ"]))])
def test_every_optimizer_is_checked_in_whatever_order_they_step(start, without, expected):
    first = start(1)
    first.optimizers = [torch.optim.SGD(layer.parameters(), lr=0.01) for layer in first.model]
    first.train(2).save()
    second = start(2)
    second.optimizers = [torch.optim.SGD(layer.parameters(), lr=0.01) for layer in reversed(second.model)]
    assert second.load(without=without).train().outcome[1:] == expected


def test_a_script_may_read_several_checkpoints_and_take_an_older_one(start):
    start(1).train(2).save("best.pt").train(2).save()
    assert start(2).load().load("best.pt").train().outcome == ([2], [True], [])


def scale(model, factor):
    for parameter in model.parameters():
        parameter.data.mul_(factor)


@pytest.mark.parametrize(("swaps_back", "expected"), [(False, ([False], ["weights-differ"])), (True, ([True], []))])
def test_the_reference_is_what_training_continued_with(start, swaps_back, expected):
    first = start(1).train(3)
    scale(first.model, 0.5)
    scale(first.save().model, 2)
    first.train()
    second = start(2).load()
    scale(second.model, 2 if swaps_back else 1)
    assert second.train().outcome[1:] == expected


def test_a_weight_that_only_some_batches_renormalize_is_no_false_alarm(start):
    first = start(1).train(3).save()
    first.model[0].weight.data.mul_(0.9)  # as Embedding(max_norm=...) does in its forward pass
    first.train()
    assert start(2).load().train().outcome == ([3], [], [])


def test_a_save_with_two_sets_of_weights_is_no_false_alarm(start):
    first = start(1).train(3)
    scale(first.model, 0.5)
    scale(first.save("ema.pt").model, 2)
    first.save()
    assert start(2).load().train().outcome == ([3], [], [])


def test_nothing_is_claimed_about_what_cannot_be_known(start):
    first = start(1).train(3)
    thread = threading.Thread(target=first.save)  # a later step may be over by the time that it writes
    thread.start()
    thread.join()
    assert start(2).load(without="1.").train(2).save().outcome == ([3], [], [])
    assert start(3, rank=1, world_size=2).load(without="1.").train().outcome[2] == []  # it may hold another shard


@pytest.mark.parametrize(("without", "risks"), [("1.", []), (".", ["weights-differ"])])
def test_a_replica_may_have_tensors_of_its_own_but_must_load_the_checkpoint(start, monkeypatch, without, risks):
    start(1, world_size=2).train(3).save()
    second = start(2, rank=1, world_size=2).load(without=without)
    monkeypatch.setattr(Weights, "_replicated", lambda _: set(map(id, second.model.parameters())))
    assert second.train().outcome[2] == risks


def test_zrun_repairs_a_resume_that_it_started(start):
    start(1).fit(3).save().train()
    second = start(2).load(without="1.")
    second.optimizers = []
    hooks.expect_resume("last.pt", reload=lambda _: torch.load("last.pt"))
    assert second.fit().outcome[1:] == ([True], [])
    torch.testing.assert_close(second.model.state_dict(), torch.load("last.pt"), rtol=0, atol=0)


def test_zrun_restores_the_trained_weights_after_a_save_of_averaged_ones(start):
    first = start(1).fit(3)
    trained = copy.deepcopy(first.model.state_dict())
    scale(first.model, 0.5)
    scale(first.save().model, 2)
    framework_steps_of(first.rank).on_step_begin(4)
    second = start(2).load()
    second.optimizers = []
    hooks.expect_resume("last.pt")
    assert second.fit().outcome[1:] == ([True], [])
    torch.testing.assert_close(second.model.state_dict(), trained, rtol=0, atol=0)


def test_without_a_repair_no_update_is_made(start):
    start(1).fit(3).save()
    second = start(2).load(without="1.bias")
    before = copy.deepcopy(second.model.state_dict())
    hooks.expect_resume("last.pt", reload=lambda _: {})
    with pytest.raises(ResumeRiskError, match=r"1 of 4 tensors \(1\.bias\)"):
        second.fit()
    assert second.outcome[1:] == ([False], ["weights-not-restored"])
    torch.testing.assert_close(second.model.state_dict(), before, rtol=0, atol=0)


def test_weights_that_are_lost_after_the_last_step_are_reported(start):
    start(1).fit(3).save()
    second = start(2).load(without="1.bias")
    hooks.expect_resume("last.pt")
    verifier_of(second.fit(0).rank).use_model(None)
    assert second.outcome[1:] == ([False], ["weights-differ"])


def test_only_saves_that_still_exist_keep_a_reference(start):
    first = start(1)
    for _ in range(10):
        first.train().save("x.tmp")
        Path("x.tmp").replace("last.pt")
    assert sorted(path.name for path in Path("run/node-0/weights").iterdir()) == ["1-10-0.json", "1-9-0.json"]


@pytest.mark.disables_hooks
def test_an_error_in_the_check_does_not_reach_the_script(start, monkeypatch):
    start(1).train().save()
    monkeypatch.setattr(digests, "take", lambda *_, **__: 1 / 0)
    (warning,) = start(2).load().train(2).save().of(RankEventKind.WARNING, "message")
    assert warning.startswith("the check of resumed weights was disabled")


def test_a_digest_does_not_depend_on_the_memory_layout_and_skips_freed_tensors():
    weight, freed = torch.randn(4, 3, 5, 5), torch.ones(100)
    weight[0, 0, 0, 0] = torch.nan
    freed.untyped_storage().resize_(0)
    odd = {"freed": freed, "meta": torch.ones(3, device="meta"), "empty": torch.ones(0), "int": torch.ones(2).int()}
    assert digests.take({"w": weight.to(memory_format=torch.channels_last), **odd}) == digests.take({"w": weight})


def test_a_stored_reference_keeps_its_meaning(tmp_path):
    (folder := tmp_path / "node-0" / "weights").mkdir(parents=True)
    stored = json.loads((Path(__file__).parents[2] / "golden" / "weights-reference.json").read_text())
    (folder / "1-20-0.json").write_text(json.dumps(stored | {"added later": 1}))
    reference = References(folder.parent, 3).read(SaveId(1, 20))
    assert reference.saved == digests.take({"weight": torch.arange(100.0).view(10, 10), "bias": torch.arange(3.0)})


@pytest.mark.parametrize("session", [False, True])
def test_a_rerun_is_warned_of_only_if_the_script_did_not_train(start, capsys, session):
    start(1)
    Path("rows.db").touch()
    hooks.current().ledger.append("open", path=str(Path("rows.db").absolute()))
    if session:
        hooks.session_begins()
    start(2)
    assert ("the same rows to rows.db" in capsys.readouterr().err) is not session
