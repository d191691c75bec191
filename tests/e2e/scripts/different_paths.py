"""The ranks take different paths, in another way in each attempt. The attempt after the last way succeeds.

Usage: different_paths.py SHARDING:FORM ...
"""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.fsdp.wrap import ModuleWrapPolicy


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.ones(8))
        self.vision = nn.Linear(16, 8)
        self.text = nn.Linear(8, 8)

    def forward(self, tokens, has_image=True):
        if has_image:
            tokens = tokens + self.vision(tokens.repeat(1, 2))  # VISION
        return self.text(tokens) * self.scale  # TEXT


def shard(model):
    if sharding == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    if sharding == "fsdp1":
        policy = ModuleWrapPolicy([nn.Linear])
        return FullyShardedDataParallel(
            model, auto_wrap_policy=policy, device_id=device, use_orig_params=form == "skip"
        )
    mesh = init_device_mesh(device.type, (dist.get_world_size(),))
    for module in (model.vision, model.text, model):
        fully_shard(module, mesh=mesh)
    return model


attempt = int(os.environ["ZRUN_ATTEMPT"])
if attempt >= len(sys.argv):
    sys.exit()
sharding, form = sys.argv[attempt].split(":")

device = torch.device("cpu")
if torch.cuda.is_available():
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
is_first = dist.get_rank() == 0
model = shard(Model().to(device))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
batch = torch.ones(2, 8).to(device)

# Each attempt gets further than the last, so that it is restarted.
steps = 10 + 2 * attempt + (form == "uneven" and is_first)
for step in range(steps):
    is_text_only = form == "skip" and not is_first and step == steps - 2
    loss = model(batch, not is_text_only).sum()  # FORWARD
    loss.backward()  # BACKWARD
    loss.item()  # READ
    optimizer.step()
    optimizer.zero_grad()

if form == "save" and is_first:
    weights = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True, cpu_offload=True))  # GATHER
    torch.save(weights, "final.pt")
    dist.barrier()  # SAVED

if form == "generate":
    model.eval()
    with torch.no_grad():
        tokens = torch.cat([model(batch).cpu() for _ in range(5 if is_first else 3)]).to(device)  # GENERATE
    if sharding == "ddp":
        dist.all_gather([torch.empty_like(tokens) for _ in range(dist.get_world_size())], tokens)  # COLLECT
    dist.barrier()  # GENERATED
