"""A resume builds the objects that it lacks, leaves out facts about the dead process, and keeps the user's edits."""

import array
import collections
import io
import itertools
import json
import logging
import multiprocessing
import queue
import tempfile
import textwrap
import threading
import time
from dataclasses import dataclass
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
import torch
from tests.support.state.attributes import Callback, follow, restore
from tests.support.state.engine import risks, stored
from torch import nn

from zrun.core.guard import Guard
from zrun.core.ipc.settings import RankSettings
from zrun.restart.inputs import edits as input_edits
from zrun.state.attributes import clocks
from zrun.state.attributes.attribute_state import AttributeState, LoadedAttributes
from zrun.state.attributes.attributes import Attributes
from zrun.watch.rank import context

__all__ = ["risks"]
SETTINGS = {}


@pytest.fixture
def warnings(risks, monkeypatch):
    found = []
    monkeypatch.setattr(context.current_rank(), "warn", found.append)
    return found


def exempt(*names):
    context.current_rank().settings = RankSettings(transient=list(names))


class Meter:
    def __init__(self):
        self.count = 0
        self.window = collections.deque(maxlen=3)


class StatefulMeter(Meter):
    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]


@dataclass(slots=True)
class Slotted:
    count: int = 0


# Objects


def test_slots_and_thousands_of_objects_are_restored(risks):
    first, second = (Callback(one=Slotted(), many=[{"load": Slotted()} for _ in range(3000)]) for _ in range(2))
    held = follow(first)
    first.one.count = 1
    first.many[2999]["load"].count = 2
    restore(held, second)
    assert (second.one, second.many, risks) == (first.one, first.many, [])


# TextWrapper stands for a plain object of another library.
@pytest.mark.parametrize("kind", [Meter, StatefulMeter, Slotted, SimpleNamespace, textwrap.TextWrapper, "local"])
def test_late_objects_are_built_in_every_resume(kind, risks):
    class Local:
        pass

    kind = Local if kind == "local" else kind

    def make():
        return Callback(meters=collections.defaultdict(lambda: collections.defaultdict(kind)), last=None)

    owner = make()
    held = follow(owner)
    owner.last = owner.meters["train"]["loss"]
    owner.single = kind()
    owner.last.count = owner.single.count = 0
    for count in (1, 2, 3):
        owner.last.count += 1
        owner.single.count += 2
        owner = make()
        resumed = AttributeState(Attributes(lambda owner=owner: {"Callback": owner}, [], ()))
        resumed.load_state_dict(stored(held.state_dict()))
        resumed.apply(final=False)
        resumed.epoch_began()
        resumed.apply(final=True)
        held = resumed
        assert (type(owner.last), owner.last.count, owner.single.count) == (kind, count, 2 * count)
        assert owner.last is owner.meters["train"]["loss"]
        assert type(owner.meters["train"]["new"]) is kind
    assert risks == []


def test_a_reference_that_moves_to_another_object_follows_it(risks):
    def make():
        stages = [Slotted(1), Slotted(2)]
        return Callback(current=stages[0], stages=stages)

    held = follow(first := make())
    first.current = first.stages[1]
    first.current.count = 7
    restore(held, second := make())
    assert (second.stages, second.current is second.stages[1], risks) == ([Slotted(1), Slotted(7)], True, [])


def test_an_object_is_found_under_the_path_that_an_earlier_release_gave_it(risks):
    stages = [Slotted()]
    held = follow(Callback(stages=stages, current=stages[0]))
    held.load_state_dict({"Callback.stages[0].count": {"tensors": 4, "on_cpu": []}})
    held.apply(final=True)
    assert (stages, risks) == ([Slotted(4)], [])


def test_a_late_object_that_cannot_be_built_is_reported_and_left_out(risks):
    first, second = (Callback(meter=None, ready=False) for _ in range(2))
    held = follow(first, model := nn.Linear(1, 1))
    first.meter, first.ready = SimpleNamespace(count=1, weight=model.weight), True
    held.state_dict()
    assert risks == [("state-not-saved", "Callback.meter changed during training but is not saved")]
    restore(held, second, nn.Linear(1, 1))
    assert (second.meter, second.ready) == (None, False)
    assert [what.partition(" was not")[0] for _, what in risks[2:]] == ["Callback.meter"]


def counting():
    calls = 0

    def count():
        nonlocal calls
        calls += 1

    return count


UNSAVABLE = {
    "iterator": (itertools.count, next),
    "queue": (queue.Queue, lambda one: one.put(1)),
    "array": (lambda: array.array("i", [0]), lambda one: one.append(1)),
    "shared value": (lambda: multiprocessing.get_context("fork").Value("i", 0), lambda one: setattr(one, "value", 1)),
    "closure": (counting, lambda one: one()),
    "too many objects": (lambda: [Slotted() for _ in range(5000)], lambda all_: setattr(all_[0], "count", 1)),
}


@pytest.mark.parametrize("case", UNSAVABLE)
def test_a_change_inside_what_cannot_be_saved_is_reported_and_costs_nothing_else(case, risks):
    make, change = UNSAVABLE[case]
    first, second = (Callback(thing=make(), step=0) for _ in range(2))
    held = follow(first)
    change(first.thing)
    first.step = 5
    restore(held, second)
    assert risks[0] == ("state-not-saved", "Callback.thing changed during training but is not saved")
    assert second.step == 5


def test_output_is_no_state(risks):
    from tqdm import tqdm

    owner = Callback(log=logging.getLogger("job"), file=io.StringIO(), bar=tqdm(total=9, file=io.StringIO()))
    owner.lock = threading.Lock()
    held = follow(owner)
    owner.log.debug("step")
    owner.file.write("step")
    owner.bar.update()
    assert (held.state_dict(), risks) == ({}, [])


# Clocks


class Timed:
    def __init__(self):
        self.began = self.deadline = self.date = self.precise = None
        self.spent = 0.0
        self.running, self.tokens, self.loss_sum, self.times, self.marks = False, 0, 0.0, [], {}

    def step(self, tokens=0, loss=0.0):
        now = time.monotonic()
        if not self.running:
            self.began, self.running = time.time(), True
            self.deadline = self.began + 3600
            self.date = datetime.now(UTC)
            self.precise = time.perf_counter_ns()
            self.marks["first"] = now
        self.times.append(now)
        self.tokens += tokens
        self.loss_sum += loss
        self.spent += time.monotonic() - now + loss


def test_the_time_between_attempts_does_not_count(risks, monkeypatch):
    held = follow(first := Timed())
    first.step(tokens=int(time.time()), loss=time.monotonic())  # as large as a clock's reading
    first.step()
    state = stored(held.state_dict())
    for name, read in list(clocks._CLOCKS.items()):
        monkeypatch.setitem(clocks._CLOCKS, name, lambda name=name, read=read: read() + 9000 * clocks._PER_SECOND[name])
    resumed = follow(second := Timed())
    resumed.load_state_dict(state)
    resumed.apply(final=True)
    assert second.began - first.began == pytest.approx(9000, abs=100)
    assert second.deadline - second.began == pytest.approx(3600, abs=100)
    assert (second.precise - first.precise) / 1e9 == pytest.approx(9000, abs=100)
    assert second.marks["first"] - first.marks["first"] == pytest.approx(9000, abs=100)
    assert second.times[1] - first.times[1] == pytest.approx(9000, abs=100)
    assert second.date > first.date
    assert (second.tokens, second.loss_sum, second.spent, risks) == (first.tokens, first.loss_sum, first.spent, [])


def test_a_reading_of_the_new_process_is_kept_unless_a_load_hook_restores_it():
    class Loading(Callback):
        def on_load_checkpoint(self, checkpoint):
            self.kept = checkpoint["kept"]

    held = follow(first := Loading())
    first.last = first.kept = time.time()
    second = Loading(last=(own := time.time()))
    restore(held, second)
    assert (second.last, second.kept) == (own, first.kept)


def test_a_temporary_folder_is_made_again(tmp_path, risks):
    class Scratch:
        folder = None

        def step(self):
            self.folder = self.folder or tempfile.mkdtemp(dir=tmp_path)

    held = follow(first := Scratch())
    first.step()
    restore(held, second := Scratch())
    assert (second.folder, risks[0][0]) == (None, "state-not-saved")


# Markers


class Hooking:
    done = False

    def step(self, model):
        if not self.done:
            for layer in model.modules():
                layer.register_forward_hook(lambda *_: None)
            self.done = True


class HookingInAHelper:
    def step(self, model):
        if getattr(self, "done", False):
            return
        self.attach(model)
        self.done = True

    def attach(self, model):
        model.weight.register_hook(lambda gradient: gradient)


class HookingEach:
    def __init__(self):
        self.done = set()

    def step(self, model):
        for name, layer in model.named_modules():
            if name not in self.done:
                layer.register_forward_pre_hook(lambda *_: None)
                self.done.add(name)


class Configuring:
    done = False

    def step(self, _):
        if not self.done:
            SETTINGS["mode"] = "fast"
            self.done = True


class Syncing:
    def __init__(self):
        self.done, self.engine = None, queue.SimpleQueue()

    def step(self, model, step=4):
        if step != self.done:
            self.engine.put(model)
            self.done = step


class Halving:
    done = False

    def step(self, model):
        if not self.done:
            model.weight.data.mul_(0.5)
            print("halved")
            self.done = True


class Unclear:
    done = False

    def step(self, model):
        if not self.done:
            model.extra_repr()
            self.done = True


class HookingByCount:
    calls = 0

    def step(self, model):
        if self.calls == 0:
            model.register_forward_hook(lambda *_: None)
        self.calls += 1


def resumed_step(kind):
    """Take a step, resume in new objects, and take another. Return the marker as the resume has left it."""
    first, second = kind(), kind()
    model, other = nn.Linear(1, 1), nn.Linear(1, 1)
    held = follow(first, model)
    first.step(model)
    resumed = restore(held, second, other)
    marker = bool(getattr(second, "done", None))
    second.step(other)
    resumed.step_ended()
    return marker


@pytest.mark.parametrize("kind", [Hooking, HookingInAHelper, HookingEach, Configuring, Syncing])
def test_work_that_was_lost_with_the_process_is_done_again(kind, risks):
    assert (resumed_step(kind), risks) == (False, [])


def test_work_on_saved_state_is_not_done_again(risks):
    assert (resumed_step(Halving), risks) == (True, [])


def test_work_of_an_unknown_kind_is_reported(risks):
    assert resumed_step(Unclear)
    assert [what.partition(",")[0] for _, what in risks] == ["Unclear.done was restored"]


def test_a_hook_that_is_missing_after_the_resume_is_reported(risks):
    resumed_step(HookingByCount)
    assert risks == [("model-state-not-restored", "after the resume, the number of forward hooks is 0, not 1")]


def test_the_position_of_a_new_progress_bar_starts_over_but_not_a_count(risks):
    from tqdm import tqdm

    class Bar:
        def __init__(self):
            self.bar, self.drawn, self.calls = tqdm(total=9, file=io.StringIO()), 0, 0

        def step(self, step):
            new = step - self.drawn
            self.bar.update(new)
            self.drawn = step
            self.calls += 1

    held = follow(first := Bar())
    first.step(5)
    restore(held, second := Bar())
    second.step(6)
    assert (second.bar.n, second.calls, risks) == (6, 2, [])


def test_what_trl_has_sent_to_its_engine_is_forgotten_even_in_an_older_state():
    trainer = type("Trainer", (), {"__module__": "trl.trainer.grpo_trainer"})()
    trainer._last_loaded_step = -1
    held = follow(trainer)
    held.load_state_dict({"Trainer._last_loaded_step": {"tensors": 4, "on_cpu": []}})
    held.apply(final=True)
    assert trainer._last_loaded_step == -1


# Exemptions and edits


@pytest.mark.parametrize("name", ["meter", "Callback.meter", "Slotted.count", "Callback.*.count", "met*"])
def test_the_job_can_exempt_what_was_saved_earlier(name, risks, monkeypatch, tmp_path):
    monkeypatch.setenv("ZRUN_RUN_DIR", str(tmp_path))
    first, second = (Callback(meter=Slotted(), parameter=0, lock=iter(())) for _ in range(2))
    exempt("lock")
    held = follow(first)
    first.meter.count = first.parameter = 3
    exempt(name, "lock")
    restore(held, second)
    assert (second.meter.count, second.parameter, risks) == (0, 3, [])
    record = json.loads((tmp_path / "audit" / "attributes.json").read_text())
    assert record["restored"] == ["Callback.parameter"]
    assert record["not_restored"] == {"Callback.meter.count": "it is exempt"}


def test_an_edit_of_a_dict_is_merged_with_its_saved_entries(warnings, risks):
    held = follow(first := Callback(options={"seen": 0, "limit": 5, "gone": 1}))
    first.options["seen"] = 9
    restore(held, second := Callback(options={"seen": 0, "limit": 7, "new": 2}))
    assert (second.options, warnings, risks) == ({"seen": 9, "limit": 7, "new": 2}, [], [])


def test_an_edit_that_the_saved_value_overrides_is_named(warnings):
    held = follow(first := Callback(temperature=1.0))
    first.temperature = 0.5
    restore(held, second := Callback(temperature=2.0))
    assert second.temperature == 0.5
    assert [text.partition(", but")[0] for text in warnings] == ["Callback.temperature starts as 2.0 now, not as 1.0"]


def test_a_measured_or_random_first_value_is_no_edit(warnings):
    held = follow(first := Callback(seconds=0.123456789, options={"seed": 2718281828, "draws": 0}))
    first.seconds, first.options["draws"] = 2.0, 1
    restore(held, second := Callback(seconds=0.987654321, options={"seed": 3141592653, "draws": 0}))
    assert (vars(second), warnings) == (vars(first), [])


def test_after_any_edit_the_overwritten_attributes_are_named(warnings, monkeypatch):
    held = follow(Callback(weights=torch.ones(2), same=torch.ones(2)))
    restore(held, Callback(weights=torch.zeros(2), same=torch.ones(2)))
    assert warnings == []  # it may be unseeded
    monkeypatch.setattr(input_edits, "_edited", ["train.py"])
    restore(held, Callback(weights=torch.zeros(2), same=torch.ones(2)))
    assert "their saved values again: Callback.weights. " in warnings[0]


def test_an_edit_of_an_epochs_hook_is_named_but_not_a_counter(warnings, monkeypatch):
    monkeypatch.setattr(input_edits, "_edited", ["train.py"])
    first, second = (Callback(steps=0, losses=[], best=None, weight=0.0) for _ in range(2))
    held, resumed = follow(first), follow(second)
    vars(first).update(steps=5, losses=[torch.ones(2)], best=0.1, weight=0.5)
    resumed.load_state_dict(stored(held.state_dict()))
    resumed.apply(final=False)
    second.weight = 0.7
    resumed.apply(final=True)
    assert "their saved values again: Callback.weight. " in warnings[0]


def test_removed_added_and_reshaped_attributes_keep_the_scripts_form(risks, warnings):
    held = follow(first := Callback(old=0, counts=torch.zeros(2), scores=[]))
    first.old, first.counts[0], first.scores = 1, 1, [1.0]
    restore(held, second := Callback(new=0, counts=torch.zeros(3), scores={}))
    assert (hasattr(second, "old"), second.new, second.counts.tolist(), second.scores) == (False, 0, [0] * 3, {})
    assert [what.partition(" was not")[0] for _, what in risks] == ["Callback.counts", "Callback.scores"]
    assert warnings == ["the script no longer has Callback.old; if renamed, it starts over"]


def test_a_late_object_gets_the_attributes_that_an_edit_has_added_to_its_class(risks):
    held = follow(first := Callback(meter=None))
    first.meter = Meter()
    first.meter.count = 3
    del first.meter.window
    restore(held, second := Callback(meter=None))
    assert (second.meter.count, second.meter.window.maxlen, risks) == (3, 3, [])


def test_a_key_that_an_edit_adds_to_a_state_dict_keeps_its_first_value(risks):
    class Exporting(Callback):
        def state_dict(self):
            return dict(vars(self))

        def load_state_dict(self, state):
            vars(self).update({key: state[key] for key in vars(self)})

    held = follow(first := Exporting(wait=0))
    first.wait = 2
    restore(held, second := Exporting(wait=0, best=9))
    assert (vars(second), risks) == ({"wait": 2, "best": 9}, [])


# The starting checkpoint


def test_what_the_starting_checkpoint_has_set_survives_every_resume(risks):
    def attributes(owner):
        return Attributes(lambda: {"Callback": owner}, [], ())

    owner, loaded = Callback(weight=1.0, scale=None, constant=1), LoadedAttributes()
    with loaded.watching(lambda: attributes(owner), Guard("loading", pytest.fail)):
        owner.weight = 0.25
    owner.scale = 1 / owner.weight  # by a start hook
    held = AttributeState(attributes(owner), loaded=loaded)
    for _ in range(2):
        held = restore(held, owner := Callback(weight=1.0, scale=1.0, constant=2))
        assert (vars(owner), risks) == ({"weight": 0.25, "scale": 4.0, "constant": 2}, [])


# The frameworks' own parts


@pytest.mark.extended
def test_an_edit_of_a_trainer_callbacks_arguments_is_kept():
    from transformers import EarlyStoppingCallback, TrainerState

    from zrun.integrations.hf.loop_state import LoopState

    def trainer_with(callback):
        handler = SimpleNamespace(callbacks=[callback])
        return SimpleNamespace(state=TrainerState(), args=SimpleNamespace(process_index=0), callback_handler=handler)

    first, second = EarlyStoppingCallback(3), EarlyStoppingCallback(5)
    loop = LoopState(trainer_with(first))
    first.early_stopping_patience_counter = 2
    LoopState(trainer_with(second)).load_state_dict(stored(loop.state_dict()))
    assert (second.early_stopping_patience, second.early_stopping_patience_counter) == (5, 2)


@pytest.mark.extended
def test_a_metric_that_an_edit_has_reshaped_starts_over(risks):
    import lightning.pytorch as pl
    from lightning.pytorch.plugins.environments import LightningEnvironment
    from torchmetrics.classification import MulticlassAccuracy

    from zrun.integrations.lightning.loop_state import LoopState

    def loop_with(classes):
        module = pl.LightningModule()
        # Lightning's detection of a cluster warns on a machine that has srun.
        trainer = pl.Trainer(accelerator="cpu", logger=False, plugins=[LightningEnvironment()])
        module.accuracy = MulticlassAccuracy(classes)
        trainer.strategy.connect(module)
        return LoopState(trainer), module.accuracy

    (loop, accuracy), (resumed, edited) = loop_with(2), loop_with(3)
    accuracy.update(torch.tensor([1]), torch.tensor([1]))
    resumed.load_state_dict(stored(loop.state_dict()))
    resumed.restore_metrics()
    assert edited(torch.tensor([2]), torch.tensor([2])) == 1
    assert [code for code, _ in risks] == ["model-state-not-restored"]
