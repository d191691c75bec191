"""An exception is recorded before its cleanup code reaches another rank."""

import json
import signal

import pytest

SCRIPT = """
import json, os, subprocess, time, torch, torch.distributed as dist
from zrun.watch.errors import report
from zrun.watch.rank.context import current_rank

store = dist.HashStore()
dist.init_process_group("gloo", store=store, rank=0, world_size=1)
one = torch.ones(1)
cleanups = {
    "signal": lambda: os.kill(os.getpid(), 0),
    "command": lambda: subprocess.run(["true"]),
    "store": lambda: store.set("failed", "1"),
    "barrier": dist.barrier,
    "all_reduce": lambda: dist.all_reduce(one),
    "all_gather": lambda: dist.all_gather_into_tensor(torch.ones(1), one),
    "reduce_scatter": lambda: dist.reduce_scatter_tensor(torch.ones(1), one),
    "broadcast": lambda: dist.broadcast_object_list([1]),
    "destroy": dist.destroy_process_group,
}
late = []
for name, cleanup in cleanups.items():
    try:
        raise KeyError(name)
    except KeyError as error:
        cleanup()
        if time.time() < report.record_origin(current_rank(), error)["at"]:
            late.append(name)
print(json.dumps(late))
try:
    raise ValueError("bad sample")
finally:
    os.kill(os.getpid(), 9)
"""


def test_an_exception_predates_its_cleanup_and_is_reported_even_if_that_kills_the_rank(stage):
    assert stage.run(stage.script(SCRIPT)) == -signal.SIGKILL, stage.story()
    assert json.loads(stage.out().splitlines()[-1]) == []
    assert "bad sample" in [note["message"] for note in stage.notes("last-words")]


def test_an_exception_at_the_address_of_a_handled_one_is_reported(stage):
    script = """
    import os, torch.distributed
    from zrun.watch.errors import report
    from zrun.watch.rank.context import current_rank

    error = ValueError("handled")
    report.send(current_rank(), error, final=False)
    vars(error).clear()  # now indistinguishable from a new object at the same address
    error.args = ("bad sample",)
    try:
        raise error
    finally:
        os.kill(os.getpid(), 9)
    """
    assert stage.run(stage.script(script)) == -signal.SIGKILL, stage.story()
    assert stage.notes("last-words")[-1]["message"] == "bad sample"


@pytest.mark.long
def test_compiled_code_and_python_process_groups_still_work(stage):
    script = """
    import torch, torch.distributed as dist
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)

    def step(x, barrier):
        x = x * 2
        dist.all_reduce(x)
        if barrier:
            dist.barrier()
        return x + 1

    class Group(dist.ProcessGroup):
        def barrier(self):
            return "own"

    whole = torch.compile(step, backend="eager", fullgraph=True)(torch.ones(1), False)
    broken = torch.compile(step, backend="eager")(torch.ones(1), True)
    Group(0, 1).shutdown()
    print(whole.item(), broken.item(), Group(0, 1).barrier())
    """
    assert stage.run(stage.script(script)) == 0, stage.story()
    assert stage.out().splitlines()[-1] == "3.0 3.0 own"
    assert "cleanup.py" not in stage.err()
