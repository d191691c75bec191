"""Checks, on two ranks, the rules of CUDA that the null GPU must keep while it computes."""

import os

import pytest
import torch
import torch.distributed as dist

rank = int(os.environ["RANK"])
torch.cuda.set_device(rank)
dist.init_process_group("nccl")

# Kernels compute.
assert torch.ones(3, device="cuda").sum().item() == 3

# Half precision is reduced, and rounded as on the CPU.
for dtype in (torch.bfloat16, torch.float16):
    parts = torch.linspace(-3, 7, 200).exp().to(dtype).view(100, 2).T.contiguous()
    total = parts[rank].cuda()
    dist.all_reduce(total)
    assert torch.equal(total.cpu(), parts[0] + parts[1])

# Random numbers come from the device's generator alone.
host_state = torch.get_rng_state()
device_state = torch.cuda.get_rng_state()
first_draw = torch.rand(4, device="cuda").tolist()
assert torch.rand(4, device="cuda").tolist() != first_draw
torch.cuda.set_rng_state(device_state)
assert torch.rand(4, device="cuda").tolist() == first_draw
assert torch.equal(torch.get_rng_state(), host_state)

# Only indices and scalars may be on the CPU.
assert (torch.ones(3, device="cuda")[torch.tensor([1])] + torch.tensor(2.0)).item() == 3
with pytest.raises(RuntimeError, match="same device"):
    torch.ones(3, device="cuda") + torch.ones(3)

# Copies to pinned memory are asynchronous. Rank 0's wait behind a collective that rank 1 has not joined yet.
host_group = dist.new_group(backend="gloo")
source = torch.ones(3, device="cuda")
if rank == 0:
    targets = [torch.zeros(3).pin_memory() for _ in range(2)]
    dist.all_reduce(source)
    targets[0].copy_(source, non_blocking=True)
    torch._foreach_copy_(targets[1:], [source], non_blocking=True)
    assert sum(targets).tolist() == [0, 0, 0]
    dist.barrier(host_group)
    torch.cuda.synchronize()
    assert sum(targets).tolist() == [4, 4, 4]
else:
    dist.barrier(host_group)
    dist.all_reduce(source)

dist.destroy_process_group()
print("checked")
