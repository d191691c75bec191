"""Every attribute that changes during training is saved, or reported while the job is healthy."""

import collections
import functools
import gc
import random
import threading
import weakref
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from tests.support.state.attributes import Callback, follow, restore
from tests.support.state.engine import risks, stored
from torch import nn

from zrun.core.errors import CheckpointError
from zrun.integrations.hf.omitted_state import watch_models
from zrun.integrations.lightning.hook_state import HookState
from zrun.state.attributes.attribute_state import AttributeState
from zrun.state.attributes.attributes import MAX_VALUES, Attributes
from zrun.state.components.train_state import TrainState

__all__ = ["risks"]


class Meter:
    def __init__(self):
        self.total, self.lock = 0.0, threading.Lock()


def test_numbers_nested_tensors_objects_and_generators_come_back_in_place(risks):
    def make():
        logs = {"rewards": collections.defaultdict(lambda: collections.deque(maxlen=2))}
        return Callback(
            step=0, data_cache=None, logs=logs, meters={"a": Meter()}, own=random.Random(), counts=np.zeros(999)
        )

    first, second = make(), make()
    held, rewards = follow(first), second.logs["rewards"]
    first.step, first.data_cache, first.late = 7, [{"x": torch.rand(2), "n": (1, 2)}], float("inf")
    first.logs["rewards"]["length"].extend([1, 2, 3])
    first.meters["a"].total, first.counts[500], first.timer = 1.5, 1, object()
    again = restore(held, second)
    assert (second.step, second.late, second.meters["a"].total, second.counts[500]) == (7, float("inf"), 1.5, 1)
    assert torch.equal(second.data_cache[0]["x"], first.data_cache[0]["x"])
    assert (second.logs["rewards"] is rewards, rewards["new"].maxlen) == (True, 2)
    assert list(rewards["length"]) == [2, 3]
    assert second.own.random() == first.own.random()
    assert again.state_dict().keys() == held.state_dict().keys()
    assert risks == []


def test_modules_and_optimizers_are_saved_without_the_model_that_they_refer_to(risks):
    def make():
        model, head = nn.Linear(1, 1), nn.Linear(1, 1)
        optimizer, aliases = torch.optim.SGD(head.parameters(), lr=random.random()), [model.weight.data]
        return Callback(loss=nn.Sequential(model, head), optimizer=optimizer, shadow=aliases), model

    (first, model), (second, other) = make(), make()
    held, before = follow(first, model), other.weight.item()
    assert "Callback.shadow" not in held.state_dict()
    first.shadow = [torch.full((1, 1), 5.0)]
    restore(held, second, other)
    assert second.loss[1].weight.item() == first.loss[1].weight.item()
    assert second.optimizer.param_groups[0]["lr"] == first.optimizer.param_groups[0]["lr"]
    assert (second.shadow[0].item(), other.weight.item(), risks) == (5, before, [])


def test_a_models_own_attributes_are_saved_but_not_those_of_a_wrapper():
    class Net(nn.Module):
        def __init__(self):
            super().__init__()
            self.drop, self.temperature = nn.Dropout(0.5), 1.0

        def anneal(self):
            self.temperature, self.drop.p = self.temperature / 2, 0.25

    held = follow(Callback(), first := Net())
    first.anneal()
    first.ds_grads_remaining = 3
    restore(held, Callback(), second := Net())
    assert (second.temperature, second.drop.p, hasattr(second, "ds_grads_remaining")) == (0.5, 0.25, False)


def test_an_override_under_wraps_is_the_scripts_code_and_what_it_wraps_is_not(risks):
    class Documented(torch.no_grad):
        @functools.wraps(torch.no_grad.__enter__)
        def __enter__(self):
            return super().__enter__()

    class Net(nn.Linear):
        @functools.wraps(nn.Linear.forward)
        def forward(self, x):
            self.calls = getattr(self, "calls", 0) + 1
            return super().forward(x) * self.calls

    held = follow(owner := Documented(), first := Net(1, 1))
    owner.prev = threading.Lock()  # only torch's code uses it
    first(torch.ones(1))
    assert (list(held.state_dict()), risks) == (["model.calls"], [])


def test_a_scripts_patch_of_a_frameworks_class_hides_no_attribute(monkeypatch):
    def count(self):
        self.patched_calls = 1

    monkeypatch.setattr(torch.no_grad, "count", count, raising=False)
    held = follow(owner := torch.no_grad())
    owner.count()
    owner.prev = True
    assert list(held.state_dict()) == ["no_grad.patched_calls"]


def test_what_is_large_is_saved_only_once_it_changes(risks):
    rows = [{"ids": [1, 2, 3], "x": torch.zeros(1)}] * 100_000
    vocabulary, teacher = dict.fromkeys(range(100_000), "word"), nn.Linear(2100, 2100, bias=False)
    held = follow(Callback(rows=rows, vocabulary=vocabulary, teacher=teacher, tokenizer=threading.Lock()))
    assert (held.state_dict(), risks) == ({}, [])
    teacher.weight.data.mul_(0.5)
    assert list(held.state_dict()) == ["Callback.teacher"]


def test_the_data_modules_constant_tensors_are_left_to_the_script():
    owner = Callback(shard=torch.rand(4))
    assert [list(follow(owner, data=name).state_dict()) for name in ("Callback", "")] == [[], ["Callback.shard"]]


@pytest.mark.parametrize("value", [threading.Lock(), nn.Linear(1, 1), [threading.Lock()], torch.eye(2).to_sparse()])
def test_what_cannot_be_saved_is_reported_at_once_and_no_flag_outlives_it(value, risks):
    first, second = (Callback(opened=False, late=[], mean=torch.rand(1)) for _ in range(2))
    held = follow(first)
    first.opened, first.late = True, value
    held.state_dict()
    assert risks == [("state-not-saved", "Callback.late changed during training but is not saved")]
    restore(held, second)
    assert (second.opened, second.mean) == (False, first.mean)
    assert risks[-1][1].startswith("Callback.late was not restored")


def test_a_list_that_outgrows_the_limit_is_reported_and_costs_nothing_else(risks):
    first, second = (Callback(step=0, history=[]) for _ in range(2))
    held = follow(first)
    first.step, first.history = 9, [0.5] * MAX_VALUES
    restore(held, second)
    assert (second.step, second.history) == (9, [])
    assert [code for code, _ in risks] == ["state-not-saved", "model-state-not-restored"]


def test_what_the_start_hooks_create_is_left_to_them(risks):
    owner = Callback()
    held = AttributeState(Attributes(lambda: {"Callback": owner}, [], ()))
    owner.began_at, owner.file, owner.initial = 1.0, threading.Lock(), torch.rand(1)
    held.training_began()
    owner.epochs = 1
    held.epoch_began()
    saved = {path: next(iter(record)) for path, record in held.state_dict().items()}
    assert saved == {"Callback.file": "omitted", "Callback.initial": "tensors", "Callback.epochs": "tensors"}
    assert risks == []


def test_only_a_loss_that_the_scripts_load_hook_would_prevent_is_unsavable(risks):
    class Loading(Callback):
        def on_load_checkpoint(self, checkpoint):
            self.take(checkpoint)

        def take(self, checkpoint):
            self.pool = checkpoint["pool"]

    held = follow(owner := Loading(pool=[], bar=None))
    owner.bar = threading.Lock()
    owner.pool.append(1)
    held.state_dict()
    assert (held.unsavable_reason, len(risks)) == (None, 1)
    owner.pool.append(threading.Lock())
    with pytest.raises(CheckpointError, match=r"Loading\.pool/1 is a _thread\.lock"):
        held.state_dict()
    assert "Loading.pool" in follow(Loading(pool=threading.Lock())).unsavable_reason


def test_a_class_that_refers_to_the_model_does_not_keep_it_alive():
    def train():
        model = nn.Linear(1, 1)

        class Local(Callback):
            def on_step_end(self):
                return model

        follow(Local(step=0), model).state_dict()
        return weakref.ref(model)

    model = train()
    gc.collect()
    assert model() is None


def test_the_records_of_the_previous_release_are_restored(risks):
    class Stateful(Callback):
        def state_dict(self):
            return {}

        def load_state_dict(self, state):
            self.wait = state["wait"]

    module, callback = nn.Sequential(nn.Dropout()), Stateful(opened=False)
    trainer = SimpleNamespace(lightning_module=module, datamodule=None, callbacks=[callback], state=Callback())
    hooks = HookState(trainer, [], [module])
    changed = {
        "module.0": {"values": {"p": 0.25, "seen": [torch.ones(1), 2]}, "created": [], "on_host": ["p", "seen"]},
        "Stateful": {"values": {"opened": True}, "created": ["file"], "on_host": ["opened"]},
    }
    hooks.load_state_dict({"exported": {"Stateful": {"wait": 3}}, "counters": {}, "changed": changed})
    hooks.attribute_state.load_state_dict({"Stateful.mean": {"tensors": {"w": torch.ones(1)}, "on_cpu": True}})
    hooks.restore(final=True)
    assert (module[0].p, module[0].seen, callback.wait, callback.mean) == (0.25, [1, 2], 3, {"w": 1})
    assert (callback.opened, [what.split()[0] for _, what in risks]) == (False, ["Stateful.file"])


def test_a_module_that_on_load_checkpoint_mentions_is_restored_in_place(risks):
    def start():
        average = nn.Linear(2, 2)

        class Loading(Callback):
            def on_load_checkpoint(self, checkpoint):
                average.load_state_dict(checkpoint["average"])

        module = nn.Sequential()
        trainer = SimpleNamespace(lightning_module=module, datamodule=None, callbacks=[Loading()], state=Callback())
        held = HookState(trainer, [], [module]).attribute_state
        held.epoch_began()
        return average, held

    (first, saved), (second, held) = start(), start()
    first.weight.data.add_(1)
    held.load_state_dict(stored(saved.state_dict()))
    held.apply(final=True)
    assert torch.equal(first.weight, second.weight)
    assert not risks


def test_buffered_batches_that_a_trainers_checkpoint_lacks_are_named():
    class Buffering:
        zrun_transient = ("scratch",)

        def __init__(self):
            self.model, self.callback_handler = nn.Linear(1, 1), SimpleNamespace(callbacks=[])
            self.batches, self.constants, self.rewards = None, [torch.ones(1)], []
            self.model_wrapped = self.model

        def training_step(self):
            self.batches = [{"ids": self.constants[0] + 1}]
            self.scratch, self.queue = [torch.ones(1)], [torch.ones(1)]
            self.rewards.append(1.0)
            return self.batches[0]["ids"] * self.scratch[0] * self.queue[0] * sum(self.rewards)

        def _load_optimizer_and_scheduler(self):
            self.queue = []

    omitted = watch_models(trainer := Buffering())
    assert omitted() == []
    trainer.training_step()
    assert omitted() == ["batches"]


def test_an_owner_is_freed_without_the_garbage_collector():
    gc.collect()
    gc.disable()
    try:
        owner = Callback(count=0)
        reference = weakref.ref(owner)
        held = follow(owner)
        owner.count = 1
        assert "Callback.count" in held.state_dict()
        del owner, held
        assert reference() is None
    finally:
        gc.enable()


def test_checkpoints_keep_the_first_name_of_the_class():
    _, values = TrainState(extras={"attributes": follow(Callback())}).flatten()
    assert [kind for key, kind in values.items() if key.startswith("kind/")] == ["Holdings"]


@pytest.mark.extended
def test_metrics_continue_wherever_they_are_kept(risks):
    from torchmetrics import CatMetric, MaxMetric, MeanMetric, MetricCollection, SumMetric

    def make():
        callback = Callback(best=MaxMetric(), plain={"seen": CatMetric()}, several=MetricCollection([MeanMetric()]))
        return callback, nn.ModuleDict({"total": SumMetric()})

    def update(callback, model, value):
        metrics = [callback.best, callback.plain["seen"], callback.several["MeanMetric"], model["total"]]
        for metric in metrics:
            metric.update(torch.tensor([value]))
        return [metric.compute().tolist() for metric in metrics]

    first, second = make(), make()
    held = follow(*first)
    update(*first, 5.0)
    restore(held, *second)
    assert update(*second, 1.0) == [5.0, [5.0, 1.0], 3.0, 6.0]
    assert risks == []
