"""Measurement of the first steps, and detection of the parallelism strategy."""

import json
from collections.abc import Callable

import pytest
from tests.worker.stage import Stage

from zrun.core.ipc.first_steps import FIELDS, merge_measurements

SPREADS = """
import json, torch, torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel
from zrun.watch.rank.parallelism import inspect_model, inspect_optimizers
torch.set_num_threads(1)
dist.init_process_group("gloo")

def net():
    return torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Linear(16, 4))

def sharded(**more):
    model = net()
    for part in model:
        fully_shard(part, **more)
    return fully_shard(model, **more)

frozen = net()
frozen[0].requires_grad_(False)
mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "shard"))
adam = torch.optim.AdamW
found = {}
for name, model in {
    "ddp": DistributedDataParallel(frozen), "zero3": sharded(), "kept": sharded(reshard_after_forward=False),
    "hsdp": sharded(mesh=mesh),
}.items():
    model(torch.ones(2, 8)).sum().backward()
    found[name] = inspect_model(model, adam(model.parameters()), 2)
whole = DistributedDataParallel(net())
zero1 = ZeroRedundancyOptimizer(whole.parameters(), adam)
found["zero1"] = inspect_model([whole], {"a": zero1}, 2)
found["unseen"] = inspect_optimizers([zero1], 2)
print("spread", json.dumps({k: [v.strategy, v.shard_group, v.params, v.trainable] for k, v in found.items()}))
"""

STEPS = """
import time, torch
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(25):
    model(torch.ones(2, 4)).sum().backward()
    if step == 5:
        held = torch.ones(64 << 18)
        del held
    time.sleep(0.01)
    optimizer.step()
"""


@pytest.mark.long
def test_each_way_to_spread_a_model_has_its_name_group_and_size(make_stage: Callable[..., Stage]) -> None:
    stage = make_stage(2)
    assert stage.launch(stage.script(SPREADS)).wait() == 0, stage.story()
    line = next(one for one in stage.out().splitlines() if "spread {" in one)
    found = json.loads(line.partition("spread ")[2])
    assert found == {
        "ddp": ["ddp", 1, 212, 68],
        "zero3": ["zero3", 2, 212, 212],
        "kept": ["fsdp-noreshard", 2, 212, 212],
        "hsdp": ["hsdp", 1, 212, 212],
        "zero1": ["zero1", 2, 212, 212],
        "unseen": ["zero1", 2, 212, 212],
    }


@pytest.mark.long
def test_a_script_without_session_reports_time_and_memory_of_twenty_steps_once(stage: Stage) -> None:
    assert stage.run(stage.script(STEPS)) == 0, stage.story()
    (note,) = stage.notes("measured")
    assert set(FIELDS) <= set(note)
    assert (note["steps"], note["params"], note["strategy"], note["memory"]) == (20, 5, "ddp", "process")
    assert note["step_s"] >= 0.01
    assert note["peak_bytes"] >= 64 << 20


@pytest.mark.parametrize("told", [[], [{}]])
def test_no_ranks_give_no_summary(told: list[dict[str, int]]) -> None:
    assert merge_measurements(told) == {}


def test_the_largest_peak_and_the_slowest_step_stand_for_all() -> None:
    found = merge_measurements(
        [{"rank": 0, "peak_bytes": 5, "step_s": 2.0}, {"rank": 1, "peak_bytes": 9, "step_s": 1.0}]
    )
    assert (found["rank"], found["peak_bytes"], found["step_s"]) == (1, 9, 2.0)
