"""An asynchronous save whose thread waits for a slow shard, while rank 0 evaluates and rank 1 waits for that."""

import pytest
from tests.support.e2e import takeover

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.cold, pytest.mark.timeout(600)]
folder = takeover.folder

# With one group of two backends, the save's collectives fall between different ones of the training on each rank.
SAVING = """
import os, sys, time, torch, torch.distributed as dist, torch.distributed.checkpoint as dcp

rank = int(os.environ["RANK"])
torch.cuda.set_device(rank)
dist.init_process_group(sys.argv[1])
group = dist.new_group(backend="gloo") if sys.argv[1] == "nccl" else None

class SlowWriter(dcp.FileSystemWriter):
    def write_data(self, plan, planner):
        while rank == 1 and not os.path.exists("evaluated"):
            time.sleep(0.1)
        return super().write_data(plan, planner)

model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1).cuda())
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(1, 41):
    loss = model(torch.randn(4, 8).cuda()).square().mean()
    loss.backward()
    optimizer.step()
    time.sleep(0.05)
    if step == 30:
        saving = dcp.async_save(model.module.state_dict(), storage_writer=SlowWriter("saved"), process_group=group)
    if step == 35:
        if rank == 0:
            time.sleep(40)  # longer than a cycle of GPUs takes to be proved
            open("evaluated", "w").close()
        dist.barrier()
        torch.cuda.synchronize()
saving.result()
dist.destroy_process_group()
"""

ONLY_RANK_0 = """
import os, time, torch, torch.distributed as dist

torch.cuda.set_device(int(os.environ["RANK"]))
dist.init_process_group("cpu:gloo,cuda:nccl")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1).cuda())
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(1, 121):
    loss = model(torch.randn(4, 8).cuda()).square().mean()
    loss.backward()
    optimizer.step()
    loss.item()
    time.sleep(0.02)
    if step == 100 and dist.get_rank() == 0:
        dist.all_gather_object([None, None], step)
"""


def test_a_host_collective_of_the_training_is_still_compared_with_those_on_the_device(folder, null_gpu_env):
    folder.write("train.py", ONLY_RANK_0)
    folder.env |= null_gpu_env(compute=True)
    folder.type("--nproc-per-node", "2", "train.py")
    assert folder.finish(300) != 0
    assert "the ranks took different paths" in folder.output()
    assert "attempt 2" not in folder.output()


@pytest.mark.parametrize("backend", ["nccl", "cpu:gloo,cuda:nccl"])
def test_the_job_finishes_in_its_first_attempt(folder, null_gpu_env, backend):
    folder.write("train.py", SAVING)
    folder.env |= null_gpu_env(compute=True)
    folder.type("--nproc-per-node", "2", "train.py", backend)
    assert folder.finish(300) == 0, folder.output()
    assert "suspected hang: rank 0 " in folder.output()
    assert "RECOVERING" not in folder.output()
    assert (folder.folder / "saved" / ".metadata").exists()
