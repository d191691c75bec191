"""Which calls of `init_process_group` differ from what the launcher has said."""

from types import SimpleNamespace

import pytest

from zrun.agent.decisions.attempt.rank_events import apply_rank_event
from zrun.agent.decisions.attempt.record import AttemptRecord
from zrun.core.ipc.settings import RankSettings
from zrun.watch.collectives import group_arguments
from zrun.watch.rank.context import RankContext


@pytest.fixture
def rank(monkeypatch):
    """Rank 1 of 2, with the hook as `call` and its agent's record as `worker`."""
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    record = AttemptRecord()
    writer = SimpleNamespace(write=lambda kind, **fields: apply_rank_event(record, 1, {"kind": kind, **fields}, 0.0))
    context = RankContext(1, 2, 1, RankSettings(), event_writer=writer)
    context.command = object()  # as under `zrun torchrun`
    hooks = {}
    group_arguments.install(SimpleNamespace(observe=hooks.__setitem__), context)
    return SimpleNamespace(context=context, call=hooks["init_process_group"], worker=record.worker(1))


@pytest.mark.parametrize(
    ("args", "kwargs", "text"),
    [
        ((), {}, ""),
        (("gloo",), {"rank": 1, "world_size": 2}, ""),
        (("gloo",), {"rank": 0, "world_size": 2}, "rank=0 in place of 1"),
        (("gloo", "env://", None, 8, 0), {}, "rank=0 in place of 1 and world_size=8 in place of 2"),
    ],
)
def test_the_latest_call_is_compared(rank, args, kwargs, text):
    rank.call(rank=5)
    rank.call(*args, **kwargs)
    assert rank.worker.group_arguments == text


@pytest.mark.parametrize(("init_method", "text"), [(None, "rank=0 in place of 1"), ("tcp://a:1?rank=1", "")])
def test_a_variable_that_the_script_has_set_counts_if_torch_reads_it(rank, monkeypatch, init_method, text):
    monkeypatch.setenv("RANK", "0")
    rank.call("gloo", init_method)
    assert rank.worker.group_arguments == text


def test_a_command_without_a_launcher_may_pass_any_numbers(rank):
    rank.context.hides_rank_variables = True
    rank.call(rank=3, world_size=8)
    assert rank.worker.group_arguments == ""
