"""Compiles and captures a graph in the middle of a step whose waits are being timed. One process, without an agent."""

import torch
import torch.distributed as dist

from zrun.core.hooks.patches import acquire
from zrun.core.ipc.settings import RankSettings
from zrun.watch.collectives import recorder
from zrun.watch.collectives.device_waits import DeviceWaits
from zrun.watch.rank.context import RankContext

device = torch.device("cuda", 0)
dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1, device_id=device)
values, side = torch.ones(4).to(device).requires_grad_(), torch.cuda.Stream()


def step():
    torch.cuda.current_stream().wait_event(side.record_event())
    doubled = values * 2
    dist.all_reduce(doubled.detach())
    doubled.sum().backward()


def compiled():
    torch._dynamo.reset()
    graphs = []
    torch.compile(step, backend=lambda graph, _: graphs.append(len(graph.graph.nodes)) or graph)()
    return graphs


without = compiled()
recorder.collective_device = lambda: device
waits = DeviceWaits(acquire("device-waits"), RankContext(0, 1, 1, RankSettings()))
waits.step_done(1)
waits.step_done(2)
step()
assert waits._sample.event_count // 2 in (3, 4), (
    "the event, the collective, the backward pass, and from torch 2.16 its Work"
)
assert compiled() == without

values.grad = None
with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
    step()
    waits.step_done(3)
graph.replay()
assert (waits._sample.event_count, waits._guard.disabled) == (0, False), "the sample is abandoned"
dist.destroy_process_group()
