"""Only the time for which a rank is blocked counts as a wait for other ranks, however long a collective is open."""

import time

import pytest
import torch
import torch.distributed as dist

from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import FEATURES
from zrun.core.ipc.heartbeat import Phase, create_heartbeat
from zrun.core.ipc.heartbeat_reader import HeartbeatReader
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.core.ipc.settings import RankSettings
from zrun.watch.rank.context import RankContext
from zrun.watch.timing import host_waits


class Rank:
    """A rank after its first step. Its clock advances by 1 s in `Work.wait`, and otherwise only on request."""

    def __init__(self, path):
        create_heartbeat(path, 0, 1, 0.0)
        self.now = 100.0
        self.heartbeat = HeartbeatWriter(path)
        self.context = RankContext(0, 2, 1, RankSettings(), heartbeat=self.heartbeat)
        self._reader = HeartbeatReader(path)

    def passes(self, seconds):
        self.now += seconds

    def reduces(self):
        self.heartbeat.enter_collective(1, 7, 8)
        return dist.all_reduce(torch.ones(1), async_op=True)

    def ends_step(self):
        self.heartbeat.complete_step(1, 0.0)
        for listener in self.context.step_listeners:
            listener(1)
        return self._reader.read().time_account.seconds()


@pytest.fixture
def rank(tmp_path, monkeypatch):
    one = Rank(tmp_path / "deck")
    wait = dist.Work.wait
    monkeypatch.setattr(time, "monotonic", lambda: one.now)
    monkeypatch.setattr(dist.Work, "wait", lambda work: one.passes(1) or wait(work))
    monkeypatch.setattr("zrun.core.ipc.meetings.observers", [])
    patches = Patches(FEATURES["host-waits"], torch)
    host_waits.install(patches, one.context)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    one.reduces().wait()
    one.ends_step()
    yield one
    patches.remove()
    dist.destroy_process_group()


def test_work_that_overlaps_a_collective_or_follows_it_is_no_wait(rank):
    work = rank.reduces()
    rank.passes(10)
    assert work.wait()
    rank.passes(10)
    rank.heartbeat.enter_phase(Phase.EVAL)
    rank.reduces().wait()
    rank.heartbeat.enter_phase(Phase.STEP)
    spent = rank.ends_step()
    assert (spent["ranks"], spent["rest"], spent["eval"]) == (1, 20, 1)


@pytest.mark.parametrize(("waits_itself", "waited_s"), [(False, 4), (True, 2)])
def test_a_backward_pass_waits_from_its_last_collective_unless_it_has_waited_for_that(rank, waits_itself, waited_s):
    def bucket(_gradient):
        rank.passes(10)
        work = rank.reduces()
        if waits_itself:
            work.wait()

    def finalize(_gradient):
        torch.autograd.Variable._execution_engine.queue_callback(lambda: rank.passes(4))

    weight = torch.ones(1, requires_grad=True)
    for hook in (bucket, bucket, finalize):
        weight.register_hook(hook)
    weight.sum().backward()
    assert rank.ends_step()["ranks"] == waited_s
