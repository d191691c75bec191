"""Under Trainer or Lightning, a restart ends if it lacks a changing module in a variable."""

import importlib.util
import json
import shutil
import sys
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from textwrap import indent
from types import ModuleType, SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from tests.support.restart.starts import settings_of
from torch.utils._python_dispatch import TorchDispatchMode

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.verify import results
from zrun.state.audit.variables.frameworks import FrameworkVariables
from zrun.state.components.train_state import TrainState
from zrun.watch.rank import context
from zrun.watch.steps.training import training_of

GOLDEN = Path(__file__).parents[2] / "golden/unsaved-modules-1/node-0/saved-work.jsonl"
SCRIPT = """
import copy, torch
from torch import nn

class Callback:
    def step(self, step):
        with torch.no_grad():
{step}

def refresh(target):
    target.load_state_dict(model.state_dict())

model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
{setup}
train(model, Callback(), {held})
"""
COPY = "ema = copy.deepcopy(model)"
TENSORS = "ema = [weight.detach().clone() for weight in model.parameters()]"
FOLLOW = "for slow, fast in zip(ema.parameters(), model.parameters()): slow.lerp_(fast, 0.1)"
ENGINE = """
class Engine(nn.Sequential): pass
Engine.__module__ = 'json'
ema = Engine(nn.Linear(4, 4), nn.Linear(4, 1))
unreadable = {weight.data_ptr() for weight in ema.parameters()}
"""
SLEEPING = """
import ctypes, mmap
memory = mmap.mmap(-1, 4096)
ema = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
for index, weight in enumerate(ema.parameters()):
    weight.data = torch.frombuffer(memory, dtype=weight.dtype, count=weight.numel(), offset=64 * index).view_as(weight)
unreadable = {weight.data_ptr() for weight in ema.parameters()}
def protect(access):
    assert ctypes.CDLL(None).mprotect(ctypes.c_void_p(min(unreadable)), 4096, access) == 0
protect(0)
"""
AWAKE = "protect(mmap.PROT_READ | mmap.PROT_WRITE)\n{}\nprotect(0)"
SOUND = {
    "frozen teacher": (COPY, "ema(torch.ones(4))"),
    "copy for an evaluation": (COPY, "if step % 3 == 0: ema.load_state_dict(model.state_dict())"),
    "copy by a function": (COPY, "refresh(ema)"),
    "copy by hand": (COPY, "for old, new in zip(ema.parameters(), model.parameters()): old.copy_(new)"),
    "copy in a list": (TENSORS, "for old, new in zip(ema, model.parameters()): old.copy_(new)"),
    "new copy": (COPY, "globals()['ema'] = copy.deepcopy(model)"),
    "dropped": (COPY, f"if step == 5: globals()['ema'] = None\nif ema:\n    {FOLLOW}"),
    "sum that begins again": (TENSORS, "for total in ema: total.add_(1) if step % 4 else total.zero_()"),
    "metric": ("ema = nn.Module()\nema.register_buffer('counts', torch.zeros(4, 4))", "ema.counts += 1"),
    "meter": ("ema = torch.zeros(())", "ema.add_(1)"),
    "engine": (ENGINE, FOLLOW),
    "restored by the script": (f"{COPY}\nif done: ema.load_state_dict(model.state_dict())", FOLLOW),
    "changed only after the save": (COPY, f"if step > 10:\n    {FOLLOW}"),
}
PAIRS = "for slow, fast in zip(ema.parameters(), model.parameters()):"
NAMED = "ema = {name: weight.detach().clone() for name, weight in model.named_parameters()}"
EACH = "for name, fast in model.named_parameters():"
HELPER = """
class Average:
    def register(self):
        for name, weight in model.named_parameters():
            self.shadow[name] = weight.data.clone()
    def update(self):
        for name, weight in model.named_parameters():
            new = 0.9 * self.shadow[name] + weight.data
            self.shadow[name] = new.clone()
    def __init__(self):
        self.shadow = {}
ema = Average()
ema.register()
"""
SOUND |= {
    "copy through data": (COPY, f"{PAIRS} slow.data.copy_(fast + step)"),
    "new copies by name": (NAMED, "for name in ema: ema[name] = model.state_dict()[name] + step"),
    "weights of the previous step": (NAMED, f"{EACH}\n    moved = fast - ema[name]\n    ema[name] = fast + step"),
    "new sum that begins again": (
        TENSORS,
        "global ema\nema = [total + 1 for total in ema]\nif step % 4 == 0: ema = [*model.state_dict().values()]",
    ),
    "copy with a cast": (COPY, f"{PAIRS} slow.data.copy_((fast + step).to(slow.device, slow.dtype))"),
    "engine's parameters": (
        f"{SLEEPING}ema = dict(ema.named_parameters())",
        AWAKE.format(f"{EACH} ema[name].data.add_(fast)"),
    ),
    "engine's state": (f"{SLEEPING}ema = ema.state_dict()", AWAKE.format(f"{EACH} ema[name].data += fast")),
    "engine of torch's layers": (SLEEPING, AWAKE.format(f"{PAIRS} slow.data.add_(fast)")),
    "engine updated through data": (ENGINE, f"{PAIRS} slow.data.mul_(0.9)"),
}
LOAD = "ema.load_state_dict(model.state_dict())"
SOUND |= {
    "pruned copy": (COPY, f"{LOAD}\nfor weight in ema.parameters(): weight.data.mul_(weight > step / 100)"),
    "helper that begins again": (HELPER, "ema.update() if step % 4 else ema.register()"),
    "pull towards a frozen copy": (COPY, f"{PAIRS} fast.data.lerp_(slow, 0.1)"),
    "moved": (TENSORS, "global ema\nema = [weight.to('cpu', copy=True) for weight in ema]"),
}
UNCOUNTED = {
    "helper": (HELPER, "ema.update()"),
    "data": (COPY, f"{PAIRS} slow.data.mul_(0.9).add_(fast.data, alpha=0.1 * step)"),
    "data, once so far": (COPY, f"if step == 5:\n    {PAIRS} slow.data.lerp_(fast + 1, 0.1)"),
    "data assigned": (COPY, f"{PAIRS} slow.data = 0.9 * slow.data + step * fast.data"),
    "data with an operator": (COPY, f"{PAIRS} slow.data += step * fast"),
    "new items": (NAMED, f"{EACH} ema[name] = 0.9 * ema[name] + step * fast"),
    "new items by a variable": (NAMED, f"{EACH}\n    new = 0.9 * ema[name] + step * fast\n    ema[name] = new.clone()"),
    "new list": (
        TENSORS,
        "global ema\nema = [slow.lerp(fast + 1, 0.1) for slow, fast in zip(ema, model.parameters())]",
    ),
}
LOST = {
    "module": (COPY, FOLLOW),
    "initialized by a load": (f"{COPY}\nema.load_state_dict(model.state_dict())", FOLLOW),
    "with a warm-up": (COPY, f"if step < 3: refresh(ema)\n{FOLLOW}"),
    "loaded in a warm-up": (COPY, f"if step < 3: {LOAD}\n{FOLLOW}"),
    "with copied buffers": (COPY, f"for old, new in zip(ema.buffers(), model.buffers()): old.copy_(new)\n{FOLLOW}"),
    "torch's": ("ema = torch.optim.swa_utils.AveragedModel(model)", "ema.update_parameters(model)"),
    "list": (TENSORS, "for slow, fast in zip(ema, model.parameters()): slow.mul_(0.9).add_(fast, alpha=0.1)"),
    "late": ("ema = None", f"if step == 3: globals()['ema'] = copy.deepcopy(model)\nif ema:\n    {FOLLOW}"),
}
OTHER_FILE = """
import torch

def tensors(held):
    if isinstance(held, torch.nn.Module):
        return [*held.parameters()]
    return [*held.values()] if isinstance(held, dict) else held

def train(model):
    for weight in model.parameters():
        weight.add_(0.02 * torch.randn_like(weight))

def blend(ema, model, share=0.1):
    for slow, fast in zip(tensors(ema), tensors(model)):
        slow.data.mul_(1 - share).add_(fast.data, alpha=share)

def overwrite(ema, model):
    for slow, fast in zip(tensors(ema), tensors(model)):
        slow.data.copy_(fast)

def replace_data(ema, model):
    for slow, fast in zip(tensors(ema), tensors(model)):
        slow.data = slow.data.lerp(fast, 0.1)

def replace_items(ema, model, share=0.1):
    for name, fast in model.named_parameters():
        ema[name] = (1 - share) * ema[name] + share * fast

def store_gradients(held, model):
    for name, weight in model.named_parameters():
        held[name] = -torch.rand(()) * weight
"""
SAVED = "Callback.__init__ = lambda self: setattr(self, 'average', copy.deepcopy(model))"
IMPORTED_AND_SOUND = {
    "frozen reference": (COPY, "ema(torch.ones(4))"),
    "frozen tensors": (NAMED, "pass"),
    "teacher that is cast": (COPY, "if step == 3: ema.bfloat16()"),
    "teacher that is cast and cast back": (COPY, "if step % 3 == 0: ema.half().float()"),
    "teacher that is assigned its cast": (COPY, "global ema\nema = ema.to(torch.half)\nema = ema.to(torch.float)"),
    "teacher in another memory format": ("ema = nn.Conv2d(32, 32, 3)", "ema.to(memory_format=torch.channels_last)"),
    "teacher that is loaded in the first step": (
        f"{COPY}\nstored = [weight.detach() + 1 for weight in ema.parameters()]",
        "if step == done + 1: helpers.overwrite(ema, stored)",
    ),
    "copy": (COPY, "if step % 3 == 0: helpers.overwrite(ema, model)"),
    "copy in 16 bits": (f"{COPY}.bfloat16()", "if step % 3 == 0: helpers.overwrite(ema, model)"),
    "copy in a list": (TENSORS, "if step % 3 == 0: helpers.overwrite(ema, model)"),
    "new copies": (NAMED, "if step % 3 == 0: helpers.replace_items(ema, model, share=1)"),
    "copy of a saved average": (
        f"{COPY}\n{SAVED}",
        "helpers.blend(self.average, model)\nif step % 3 == 0: helpers.overwrite(ema, self.average)",
    ),
    "gradients": (NAMED, "helpers.store_gradients(ema, model)"),
    "engine that stays awake": (
        f"{SLEEPING}ema = ema.state_dict()\nprotect(3)\nunreadable = ()",
        "helpers.overwrite(ema, model)",
    ),
}
IMPORTED_AND_LOST = {
    "module": (COPY, "helpers.blend(ema, model)"),
    "once before the save": (COPY, "if step % 6 == 0: helpers.blend(ema, model)"),
    "module with new data": (COPY, "helpers.replace_data(ema, model)"),
    "part of the model": ("ema = copy.deepcopy(model[0])", "helpers.blend(ema, model[0])"),
    "list": (TENSORS, "helpers.blend(ema, model)"),
    "list of parameters": ("ema = copy.deepcopy([*model.parameters()])", "helpers.blend(ema, model)"),
    "dict": (NAMED, "helpers.blend(ema, model)"),
    "dict with new items": (NAMED, "helpers.replace_items(ema, model)"),
    "copied from the restored weights": (
        f"if done: helpers.train(model.requires_grad_(False))\nmodel.requires_grad_()\n{COPY}",
        "helpers.blend(ema, model)",
    ),
}


def imported(form):
    """The model trains, and the functions come from another file."""
    return f"import helpers\n{form[0]}", f"helpers.train(model)\n{form[1]}"


class NoReads(TorchDispatchMode):
    def __init__(self, addresses):
        super().__init__()
        self.addresses = addresses

    def __torch_dispatch__(self, function, _types, args=(), kwargs=None):
        used = {value.data_ptr() for value in args if isinstance(value, torch.Tensor)}
        assert used.isdisjoint(self.addresses), f"the audit has called {function}"
        return function(*args, **kwargs or {})


@pytest.fixture
def attempt(tmp_path, monkeypatch):
    """Run the script up to step 14, after `done` steps. Any attempt after the first is an automatic restart."""
    monkeypatch.setattr(results, "_KILLED_WITHIN_S", 0)
    (node := tmp_path / "node-0").mkdir()
    helpers = ModuleType("helpers")
    (tmp_path / "helpers.py").write_text(OTHER_FILE)
    exec(compile(OTHER_FILE, tmp_path / "helpers.py", "exec"), vars(helpers))
    monkeypatch.setitem(sys.modules, helpers.__name__, helpers)

    def attempt(number, form, done=0, held="None", training="first", **settings):
        settings = settings_of(number, **{"requested_attempt": 1} | settings)
        rank = context.RankContext(0, 1, number, settings, event_writer=Mock())
        monkeypatch.setattr(context, "_here", [rank])
        ledger = Ledger(node, number, 0)
        tracker = SimpleNamespace(rank=rank, ledger=ledger, entries=ledger.read(), paused=nullcontext)

        def train(model, callback, attribute):
            reading = partial(NoReads, vars(module).get("unreadable", ()))
            callback.attribute = attribute
            audit = FrameworkVariables(tracker, training, TrainState(model), lambda: {"callback": callback}, done)
            with reading():
                audit.begin()
            for step in range(done + 1, 15):
                callback.step(step)
                with reading():
                    audit.step_done(step, is_saved=step == 10)

        file = tmp_path / f"script{number}.py"
        file.write_text(SCRIPT.format(setup=form[0], step=indent(form[1], " " * 12), held=held))
        module = importlib.util.module_from_spec(importlib.util.spec_from_file_location("users_script", file))
        monkeypatch.setitem(sys.modules, module.__name__, module)
        vars(module).update(train=train, done=done)
        with torch.random.fork_rng():
            torch.manual_seed(0)
            exec(compile(file.read_text(), file, "exec"), vars(module))
        return rank

    return attempt


def stop_reason(rank):
    return training_of(rank).protection_reporter.stop_reason


# These must still restart


@pytest.mark.parametrize("kind", SOUND)
def test_a_restart_that_loses_nothing_goes_on(attempt, kind):
    first = attempt(1, SOUND[kind])
    assert not attempt(2, SOUND[kind], done=10).count_risks()
    assert bool(stop_reason(first)) == (kind in {"restored by the script", "changed only after the save"})


@pytest.mark.parametrize("kind", IMPORTED_AND_SOUND)
def test_values_that_show_no_average_go_on(attempt, kind):
    assert not stop_reason(attempt(1, imported(IMPORTED_AND_SOUND[kind])))
    assert not attempt(2, imported(IMPORTED_AND_SOUND[kind]), done=10).count_risks()


def test_an_average_that_the_script_restores_through_data_goes_on(attempt):
    form = imported((f"{COPY}\nif done: ema[1].weight.data.mul_(0.9)", "helpers.blend(ema, model)"))
    attempt(1, form)
    assert not attempt(2, form, done=10).count_risks()


def test_an_average_of_new_tensors_that_the_script_restores_goes_on(attempt):
    form = (f"{NAMED}\nif done: ema = {{name: 2 * ema[name] for name in ema}}", UNCOUNTED["new items"][1])
    attempt(1, form)
    assert not attempt(2, form, done=10).count_risks()


def test_a_script_that_has_restored_it_gets_no_further_forecast(attempt):
    attempt(1, SOUND["restored by the script"])
    for number in (2, 3):
        assert not stop_reason(attempt(number, SOUND["restored by the script"], done=10))


def test_an_average_that_a_callback_loads_gets_no_forecast_and_is_still_checked(attempt):
    setup = f"{COPY}\nclass Keeper:\n    def load_state_dict(self, state): ema.load_state_dict(state)"
    restoring = (f"{setup}\nif done: Keeper().load_state_dict(model.state_dict())", FOLLOW)
    assert not stop_reason(attempt(1, restoring))
    assert not attempt(2, restoring, done=10).count_risks()
    with pytest.raises(ResumeRiskError, match="would lose ema"):
        attempt(3, (setup, FOLLOW), done=10)


def test_an_average_that_a_callback_holds_is_saved_with_it(attempt):
    assert not stop_reason(attempt(1, LOST["module"], held="ema"))
    assert not attempt(2, LOST["module"], done=10, held="ema").count_risks()


def test_a_start_over_goes_on(attempt):
    attempt(1, LOST["module"])
    assert not attempt(2, LOST["module"]).count_risks()


def test_an_exempt_average_goes_on(attempt):
    attempt(1, LOST["module"])
    second = attempt(2, LOST["module"], done=10, transient=["ema"])
    assert (second.count_risks(), stop_reason(second)) == (0, "")


@pytest.mark.parametrize(
    "settings",
    [{"restarts_requested": True}, {"requested_attempt": 2}, {"requested_attempt": 2, "is_launch_unasked": True}],
)
def test_a_job_that_asks_for_restarts_a_resume_and_a_requeue_only_warn(attempt, settings):
    attempt(1, LOST["module"])
    assert attempt(2, LOST["module"], done=10, **settings).has_risk("variable-not-saved")


# These stop


def test_a_stored_record_ends_the_restart(attempt, tmp_path):
    shutil.copy(GOLDEN, tmp_path / "node-0")
    training = json.loads(GOLDEN.read_text().splitlines()[0])["training"]
    with pytest.raises(ResumeRiskError, match="would lose ema"):
        attempt(2, ("ema = None", "pass"), done=10, training=training)


def filled_with(value):
    return f"{COPY}\nfor weight in ema.parameters(): weight.data.fill_({value})", f"{PAIRS} slow.data.add_(step)"


def test_a_stored_checksum_tells_a_restored_average_from_a_lost_one(attempt, tmp_path):
    stored = GOLDEN.parents[1] / "with-checksums.jsonl"
    shutil.copy(stored, tmp_path / "node-0" / GOLDEN.name)
    training = json.loads(stored.read_text().splitlines()[-1])["training"]
    with pytest.raises(ResumeRiskError, match="would lose ema"):
        attempt(2, filled_with(0.5), done=10, training=training)
    assert not attempt(3, filled_with(7), done=10, training=training).count_risks()


@pytest.mark.parametrize("kind", UNCOUNTED)
def test_an_update_that_no_version_counts_ends_the_restart(attempt, kind):
    assert "--set checkpoint.transient=ema" in stop_reason(attempt(1, UNCOUNTED[kind]))
    with pytest.raises(ResumeRiskError, match=r"from step 10 would lose ema(\.shadow)?, which"):
        attempt(2, UNCOUNTED[kind], done=10)


@pytest.mark.parametrize("kind", IMPORTED_AND_LOST)
def test_such_an_update_in_another_file_ends_the_restart(attempt, kind):
    assert "--set checkpoint.transient=ema" in stop_reason(attempt(1, imported(IMPORTED_AND_LOST[kind])))
    with pytest.raises(ResumeRiskError, match="from step 10 would lose ema, which"):
        attempt(2, imported(IMPORTED_AND_LOST[kind]), done=10)


def test_another_random_start_is_no_restore(attempt):
    form = (f"torch.manual_seed(done)\n{COPY}\nema[1].weight.data.normal_()", FOLLOW)
    attempt(1, form)
    with pytest.raises(ResumeRiskError, match="would lose ema"):
        attempt(2, form, done=10)


@pytest.mark.parametrize("kind", LOST)
def test_a_restart_that_would_lose_it_is_announced_and_ended(attempt, kind):
    assert "--set checkpoint.transient=ema" in stop_reason(attempt(1, LOST[kind]))
    with pytest.raises(ResumeRiskError, match="from step 10 would lose ema, which"):
        attempt(2, LOST[kind], done=10)
