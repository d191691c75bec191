"""The recorder records each collective's entry, group and completion."""

from collections import defaultdict
from collections.abc import Callable

import pytest
from tests.worker.stage import Stage

from zrun.core.ipc.heartbeat import Flag
from zrun.core.ipc.heartbeat_reader import CollectiveRecord

MakeStage = Callable[..., Stage]

EVERY_WAY = """
import torch, torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
torch.set_num_threads(1)
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
halves = [dist.new_group([0, 1]), dist.new_group([2, 3])]
mine = halves[rank // 2]

def mark(word):
    dist.barrier()
    print(word)

dist.all_reduce(torch.ones(3))
dist.broadcast(torch.ones(3), 0)
dist.all_gather([torch.ones(2) for _ in range(world)], torch.ones(2))
dist.all_gather_into_tensor(torch.ones(2 * world), torch.ones(2))
dist.reduce_scatter_tensor(torch.ones(2), torch.ones(2 * world))
dist.all_to_all_single(torch.ones(world), torch.ones(world))
if rank < 2:
    (dist.send if rank == 0 else dist.recv)(torch.ones(5), 1 - rank)
dist.all_reduce(torch.ones(7), group=mine)
work = dist.all_reduce(torch.ones(9), async_op=True)
work.wait()
functional.wait_tensor(functional.all_reduce(torch.ones(11), "sum", dist.group.WORLD))
with torch.inference_mode():
    dist.all_reduce(torch.ones(13))
dist.gather(torch.ones(1), [torch.ones(1) for _ in range(world)] if rank == 0 else None)
dist.all_reduce(torch.eye(2).to_sparse())
mark("plain")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 5))
model(torch.ones(2, 3)).sum().backward()
mark("ddp")
mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replica", "shard"))
sharded = fully_shard(torch.nn.Linear(8, 8), mesh=mesh)
sharded(torch.ones(2, 8)).sum().backward()
mark("hsdp")
dist.destroy_process_group()
"""


COMPILED = """
import torch, torch.distributed as dist
import torch.distributed._functional_collectives as functional
torch.set_num_threads(1)
dist.init_process_group("gloo")

def model(x):
    return functional.wait_tensor(functional.all_reduce(x, "sum", dist.group.WORLD)) * 2

for backend in ("aot_eager", "inductor"):
    torch._dynamo.reset()
    compiled = torch.compile(model, backend=backend)
    for size in (3, 3, 3):
        compiled(torch.ones(size))
dist.destroy_process_group()
"""

LATE = """
import time, torch, torch.distributed as dist
torch.set_num_threads(1)
dist.init_process_group("gloo")
optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)])
for step in range(4):
    time.sleep(0.5 if dist.get_rank() == 1 and step else 0)
    dist.all_reduce(torch.ones(3))
    optimizer.step()
"""

# Not gloo: one of its threads may hold the queue's lock at the fork, and the child would wait for that for ever.
FORKED = """
import os, torch, torch.distributed as dist
from torch.testing._internal.distributed.fake_pg import FakeStore
torch.set_num_threads(1)
dist.init_process_group("fake", rank=0, world_size=1, store=FakeStore())
dist.all_reduce(torch.ones(3))
pid = os.fork()
if pid == 0:
    dist.all_reduce(torch.ones(4))
    os._exit(0)
os._exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"""


@pytest.fixture
def rings(make_stage: MakeStage) -> dict[int, list[CollectiveRecord]]:
    stage = make_stage(4)
    stage.script(EVERY_WAY)
    assert stage.launch("train.py").wait() == 0, stage.story()
    for rank in range(4):
        state = stage.heartbeat(rank).read()
        assert Flag.RECORDER in state.flags
        assert state.collectives_entered == state.collectives_finished
        assert not stage.notes("warning", rank)
    return {rank: stage.heartbeat(rank).read_recent_collectives() for rank in range(4)}


def test_every_way_is_seen_and_ranks_agree_group_by_group(rings: dict[int, list[CollectiveRecord]]) -> None:
    seen = [record.op for record in rings[0]]
    assert {
        "all_reduce",
        "broadcast",
        "all_gather",
        "all_gather_into_tensor",
        "all_to_all",
        "send",
        "gather",
        "barrier",
    } <= set(seen)
    assert "recv" in {record.op for record in rings[1]}
    sizes = [record.bytes for record in rings[0] if record.op == "all_reduce"]
    assert [4 * n for n in (3, 7, 9, 11, 13)] == [size for size in sizes if size in {12, 28, 36, 44, 52}]
    assert 4 * (3 * 5 + 5) in sizes  # DDP's bucket

    by_group: dict[int, dict[int, list[tuple[str, int]]]] = defaultdict(dict)
    for rank, records in rings.items():
        for record in records:
            assert record.left_at >= record.entered_at > 0
            if record.op not in {"send", "recv"}:
                by_group[record.group].setdefault(rank, []).append((record.op, record.bytes))
    members = sorted(tuple(sorted(ranks)) for ranks in by_group.values())
    assert (0, 1, 2, 3) in members
    assert {(0, 1), (2, 3), (0, 2), (1, 3)} <= set(members)  # halves; shards and replicas of the mesh
    for group, ranks in by_group.items():
        gathers = [[op for op, _ in ops] for ops in ranks.values()]
        assert all(ops == gathers[0] for ops in gathers), group
    for records in rings.values():
        of_group: dict[int, int] = {}
        for record in records:
            of_group[record.group] = of_group.get(record.group, 0) + (record.op not in {"send", "recv"})
            assert record.group_sequence == of_group[record.group]


@pytest.mark.long
def test_only_a_collective_that_its_caller_waits_for_is_blocking(rings: dict[int, list[CollectiveRecord]]) -> None:
    blocking = {record.bytes: record.blocking for record in rings[0] if record.op == "all_reduce"}
    assert blocking[4 * 3], "dist.all_reduce"
    assert not blocking[4 * 9], "async_op=True"
    assert not blocking[4 * (3 * 5 + 5)], "DDP's bucket"


@pytest.mark.long
def test_a_rank_that_waits_for_another_has_waited(make_stage: MakeStage) -> None:
    stage = make_stage(2)
    stage.script(LATE)
    assert stage.launch("train.py").wait() == 0, stage.story()
    waited = [stage.heartbeat(rank).read().time_account.seconds()["ranks"] for rank in range(2)]
    assert waited[0] > 1.0
    assert waited[1] < 0.8
    assert stage.heartbeat(0).read().watcher_ran_at > 0


@pytest.mark.long
def test_the_timeout_of_each_group_is_reported(make_stage: MakeStage) -> None:
    stage = make_stage(1)
    stage.script(
        "import datetime, time, torch.distributed as dist; "
        "dist.init_process_group('gloo', timeout=datetime.timedelta(seconds=77)); time.sleep(0.3)"
    )
    assert stage.launch("train.py").wait() == 0, stage.story()
    assert stage.note("group")["timeout_s"] == 77.0


@pytest.mark.long
def test_compiled_collectives_are_seen_once_a_call_and_no_phantoms_of_the_compilation(make_stage: MakeStage) -> None:
    stage = make_stage(2)
    stage.script(COMPILED)
    assert stage.launch("train.py").wait() == 0, stage.story()
    seen = [(record.op, record.bytes) for record in stage.heartbeat(0).read_recent_collectives()]
    assert seen == [("all_reduce", 12)] * 6


def test_a_forked_child_writes_nothing_into_the_heartbeat(make_stage: MakeStage) -> None:
    stage = make_stage(1)
    stage.script(FORKED)
    assert stage.launch("train.py").wait() == 0, stage.story()
    assert [(record.op, record.bytes) for record in stage.heartbeat(0).read_recent_collectives()] == [
        ("all_reduce", 12)
    ]


THREADS = """
import threading, torch, torch.distributed as dist
torch.set_num_threads(1)
dist.init_process_group("gloo")
weight = torch.ones(1, requires_grad=True)
optimizer = torch.optim.SGD([weight])

def in_thread(function):
    thread = threading.Thread(target=function)
    thread.start()
    thread.join()

def backward():
    loss = weight.sum()
    loss.register_hook(lambda _: dist.all_reduce(torch.ones(3)))
    loss.backward()

def train():
    optimizer.step()
    dist.all_reduce(torch.ones(4))

dist.all_reduce(torch.ones(1))
in_thread(lambda: dist.all_reduce(torch.ones(2)))
in_thread(backward)
in_thread(train)
dist.all_reduce(torch.ones(5))
"""


def test_only_a_thread_that_neither_trains_nor_runs_a_backward_pass_is_in_the_background(make_stage):
    stage = make_stage(1)
    stage.script(THREADS)
    assert stage.launch("train.py").wait() == 0, stage.story()
    records = stage.heartbeat(0).read_recent_collectives()
    assert {record.bytes // 4: record.in_background for record in records} == {
        1: False,
        2: True,
        3: False,
        4: False,
        5: False,
    }
