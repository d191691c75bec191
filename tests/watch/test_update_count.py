"""The count of updates that a stalled rank reports."""

from types import SimpleNamespace

from zrun.core.ipc.settings import RankSettings
from zrun.watch.errors.report import send_evidence
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import optimizer_steps_of
from zrun.watch.steps.training import StepSource, training_of


class Optimizer:
    pass


def test_an_optimizer_inside_another_makes_no_second_update():
    rank = RankContext(1, 2, 1, RankSettings())
    training_of(rank).source = StepSource.SESSION
    steps = optimizer_steps_of(rank)
    outer, inner = Optimizer(), Optimizer()
    for _ in range(3):
        steps.before_step(outer)
        steps.before_step(inner)
        steps.after_step(inner)
        steps.after_step(outer)

    notes = []
    rank.heartbeat = SimpleNamespace(step=lambda: 4)
    rank.event_writer = SimpleNamespace(write=lambda _kind, measurements: notes.append(measurements))
    send_evidence(rank)
    assert notes == [{"updates": {"step": 4, "count": 3}}]
