"""The state that a resume begins with is compared within one run, whose gradients never repeat."""

import copy
import gc

import pytest
import torch
from torch import nn

from zrun.core.ipc.injected_faults import Drill
from zrun.core.ipc.settings import RankSettings
from zrun.drill.answer import Resume, judge_resume
from zrun.drill.compare import compare
from zrun.drill.restores import compare_restores
from zrun.drill.traces import TraceReader
from zrun.restart.drill.trace import Trace
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import optimizer_steps_of
from zrun.watch.steps.training import training_of

SAVED = 3


class Average(nn.Linear):
    pass


@pytest.fixture(autouse=True)
def _only_this_tests_models(monkeypatch):
    monkeypatch.setenv("ZRUN_JOB", "job")
    gc.freeze()
    yield
    gc.unfreeze()


def attempt(drill, number, last, saved=None, *, without="", trial_step=False):
    """Train two like models in turns, and average the first after each step. Return the save of step SAVED."""
    rank = RankContext(0, 1, number, RankSettings())
    trace = Trace(drill, rank)
    steps = optimizer_steps_of(rank)
    rank.step_listeners.append(lambda step: trace.record_step(step, None, session=False))
    parts = {"first": nn.Linear(2, 2), "second": nn.Linear(2, 2), "average": Average(2, 2)}
    parts |= {f"{name} optimizer": torch.optim.Adam(parts[name].parameters()) for name in ("first", "second")}

    def update(name):
        optimizer = parts[f"{name} optimizer"]
        parts[name](torch.rand(2)).square().sum().backward()
        steps.before_step(optimizer)
        trace.record_update(optimizer)
        optimizer.step()
        steps.after_step(optimizer)

    if saved is not None:
        training_of(rank).continue_after(SAVED)
        if trial_step:
            parts["first optimizer"].param_groups[0]["lr"] = 0.0
            trace.record_update(parts["first optimizer"])
        for name in parts.keys() - {without}:
            parts[name].load_state_dict(saved[name])
    while training_of(rank).step < last:
        update("first")
        update("second")
        parts["average"].weight.data.lerp_(parts["first"].weight.data, 0.1)
        if training_of(rank).step == SAVED:
            saved = copy.deepcopy({name: part.state_dict() for name, part in parts.items()})
    trace._writer.close()
    return saved


def drilled(folder, fails_after, **options):
    calm, disturbed = Drill(str(folder / "calm")), Drill(str(folder / "disturbed"))
    attempt(calm, 1, 6)
    attempt(disturbed, 2, 6, attempt(disturbed, 1, fails_after), **options)
    runs = [TraceReader(one.traces_dir).read() for one in (calm, disturbed)]
    restores = compare_restores(*runs)
    return judge_resume(runs[1], compare(*runs), None, finished=True, restores=restores).resume, restores


def test_a_sound_resume_is_equal_in_all_its_parts(tmp_path):
    resume, restores = drilled(tmp_path, 5)
    assert (resume, restores.outcome, restores.compared_count, restores.left_out) == (
        Resume.NONDETERMINISTIC,
        "equal",
        4,
        [],
    )


def test_a_step_that_only_creates_the_state_before_the_load_does_not_count(tmp_path):
    _, restores = drilled(tmp_path, 5, trial_step=True)
    assert (restores.outcome, restores.compared_count) == ("equal", 4)


@pytest.mark.parametrize(
    ("without", "named"),
    [
        ("second", "parameters of Linear (4 tensors)"),
        ("average", "parameters of Average (2 tensors)"),
        ("first optimizer", "state of Adam"),
        ("second optimizer", "state of Adam (other update 1)"),
    ],
)
def test_a_part_that_is_not_loaded_is_named(tmp_path, without, named):
    resume, restores = drilled(tmp_path, 5, without=without)
    assert (resume, [one.name for one in restores.differences]) == (Resume.WRONG, [named])


@pytest.mark.parametrize(("without", "expected"), [("", "equal"), ("first optimizer", "different")])
def test_after_a_stop_only_what_stays_unchanged_between_steps_is_compared(tmp_path, without, expected):
    _, restores = drilled(tmp_path, SAVED, without=without)
    assert restores.outcome == expected
    assert "the restored parameters of Average (2 tensors)" in restores.left_out
