"""The table of the scripts on which each field has an effect, and the warnings that follow from it."""

import sys
from types import ModuleType

import pytest

from zrun.core.field_effects import EFFECTS, Script
from zrun.core.ipc.settings import RankSettings
from zrun.spec.effects import limited_entries
from zrun.spec.fields import paths
from zrun.spec.job import Checkpoint, Data, JobSpec, Keep, Watchdog
from zrun.watch.rank import script_kinds
from zrun.watch.rank.context import RankContext


def test_every_field_is_in_the_table() -> None:
    fields = [path for path in paths() if not path.startswith("plan.")]
    leaves = {path for path in fields if not any(other.startswith(f"{path}.") for other in fields)}
    assert {entry.split()[0] for entry in EFFECTS} == leaves, "add the field to zrun/core/field_effects.py"


def job(**fields: object) -> JobSpec:
    return JobSpec(name="toy", run=["train.py"], **fields)  # type: ignore[arg-type]


def test_only_what_the_user_has_set_counts() -> None:
    assert limited_entries(job(seed=3, watchdog=Watchdog(step_s=5.0), checkpoint=Checkpoint(resume="never"))) == []
    assert limited_entries(job(checkpoint=Checkpoint(keep=Keep(last_explicit=True)))) == ["checkpoint.keep.last"]
    assert limited_entries(job(observe=True, rng="stream")) == []


SET = job(
    rng="stream",
    data=Data(on_bad_loss="stop", max_quarantined=3),
    checkpoint=Checkpoint(every_steps=10, resume="/old", memory_every="5 steps"),
)
NEED_STATE = {"checkpoint.memory_every", "data.on_bad_loss"}


def warned(kinds: Script, steps: int, *, ends: bool = False, rank: int = 0) -> list[str]:
    context = RankContext(rank, 2, 1, RankSettings(limited_fields=limited_entries(SET)))
    warnings: list[str] = []
    context.warn = warnings.append  # type: ignore[method-assign, assignment]
    follower = script_kinds.script_kinds_of(context)
    follower.watch()
    follower.add(kinds)
    for step in range(steps):
        for listener in context.step_listeners:
            listener(step + 1)
    if ends:
        follower.warn()
    return sorted(warning.split()[0] for warning in warnings)


@pytest.mark.parametrize(
    ("kinds", "steps", "fields"),
    [
        (Script.SESSION, 30, set()),
        (Script.TRAINER, 30, {"rng"}),
        (Script.TRAINER | Script.SEALED, 30, set()),
        (Script.PROGRAM, 30, {"rng", "checkpoint.resume", *NEED_STATE}),
        (Script(0), 30, {"rng", "checkpoint.resume", "checkpoint.every", *NEED_STATE}),
        (Script(0), 0, {"rng", "checkpoint.resume", "checkpoint.every", "data.max_quarantined", *NEED_STATE}),
    ],
)
def test_rank_zero_warns_once_of_each_field_without_an_effect(kinds: Script, steps: int, fields: set[str]) -> None:
    assert warned(kinds, steps, ends=True) == sorted(fields)
    assert warned(kinds, steps, ends=True, rank=1) == []


def test_a_script_that_has_imported_a_framework_may_warm_up_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(script_kinds, "_LOOP_MODULES", ("a_framework",))
    assert warned(Script(0), 1)
    monkeypatch.setitem(sys.modules, "a_framework", ModuleType("a_framework"))
    assert not warned(Script(0), 25)
    assert warned(Script(0), 26)
