"""Checks the null GPU itself against what CUDA and NCCL document. Run with two ranks."""

import os
import time

import pytest
import torch
import torch.distributed as dist
from tests.null_gpu import controls

rank = int(os.environ["RANK"])
torch.cuda.set_device(rank)
dist.init_process_group("nccl")
assert controls.contexts() == [rank]

values = torch.tensor([rank + 1, 10]).cuda()
dist.all_reduce(values)
assert values.tolist() == [3, 20]
gathered = [torch.zeros(1).cuda() for _ in range(2)]
dist.all_gather(gathered, torch.tensor([rank + 5.0]).cuda())
assert [part.item() for part in gathered] == [5, 6]
dist.all_gather_object(gathered, f"rank {rank}")
assert gathered == ["rank 0", "rank 1"]

# A communicator's collectives end in order, also on several streams as under FSDP. The delay queues rank 0's.
streams = [torch.cuda.Stream(), torch.cuda.Stream()]
for first_stream, later_stream in [streams, streams[::-1]] * 10:
    sums = [torch.tensor([number]).cuda() for number in (1, 10, 100)]
    torch.cuda.synchronize()
    if rank == 1:
        first_stream = later_stream = torch.cuda.current_stream()  # noqa: PLW2901
        controls.busy(0.01)

    for stream, tensor in zip((first_stream, later_stream, later_stream), sums, strict=True):
        with torch.cuda.stream(stream):
            dist.all_reduce(tensor)
    torch.cuda.synchronize()
    assert [tensor.item() for tensor in sums] == [2, 20, 200]

# Messages arrive in order, also if they are larger than the buffer.
for size in (3, 700_001):
    message = (torch.arange(size) * rank).cuda()
    dist.send(message, 0) if rank else dist.recv(message, 1)
    assert torch.equal(message.cpu(), torch.arange(size))

# A graph runs when it is replayed, and not when it is captured.
source, target = torch.tensor([1.0]).cuda(), torch.tensor([0.0]).cuda()
graph = torch.cuda.CUDAGraph()
with torch.cuda.graph(graph):
    target.copy_(source)
assert target.item() == 0
graph.replay()
assert target.item() == 1

# A copy must not span two pinned ranges.
host = torch.zeros(8192, dtype=torch.uint8)
for half in host.split(4096):
    assert int(torch.cuda.cudart().cudaHostRegister(half.data_ptr(), half.nbytes, 0)) == 0
with pytest.raises(RuntimeError, match="invalid argument"):
    host.cuda()

# A small copy waits for another stream's queued ones, and unpinning waits for all streams.
large, side = torch.zeros(100_000, dtype=torch.uint8).cuda(), torch.cuda.Stream()
buffer = torch.zeros(100_000, dtype=torch.uint8).pin_memory()
os.environ |= {"NULL_GPU_LINK_MB_S": "1", "NULL_GPU_ONE_ENGINE": "1", "NULL_GPU_UNPIN_WAITS": "1"}
for wait in (source.item, lambda: torch.cuda.cudart().cudaHostUnregister(host[4096:].data_ptr())):
    with torch.cuda.stream(side):
        buffer.copy_(large, non_blocking=True)
        buffer.copy_(large, non_blocking=True)
    wait()
    assert side.query()
del os.environ["NULL_GPU_LINK_MB_S"]

# The host runs ahead of a kernel, and a copy to pinned memory waits for it.
sevens, pinned = torch.full((4096,), 7, dtype=torch.uint8).cuda(), host[:4096]
dist.destroy_process_group()
controls.busy(3600)
pinned.copy_(sevens, non_blocking=True)
time.sleep(0.05)
assert not torch.cuda.current_stream().query()
assert not pinned.any()
print("checked", flush=True)
os._exit(0)
