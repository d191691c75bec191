"""Compiles code that meets every kind of hook, and writes what Dynamo did with each case to the file in argv[1]."""

import io
import json
import sys
import warnings
from pathlib import Path

import torch
import torch.distributed as dist
from torch._dynamo import convert_frame
from torch._dynamo.utils import counters

warnings.simplefilter("ignore")
frames, graphs, compile_frame = [], [], convert_frame._compile


def counting(code, *args, **kwargs):
    if "resume_in_wrapper" not in code.co_name:  # the end of an optimizer's step, which has no graph
        frames.append(f"{Path(code.co_filename).name}:{code.co_name}")
    return compile_frame(code, *args, **kwargs)


def backend(graph, _):
    graphs.append(len(graph.graph.nodes))
    return graph.forward


class Descent(torch.optim.Optimizer):
    """Unlike torch's own optimizers, it compiles into one graph."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.sub_(parameter.grad, alpha=0.1)


class Model(torch.nn.Sequential):
    def forward(self, x):  # Dynamo skips the frames of torch.nn
        return super().forward(x) * 2


def steps():
    if "zrun.watch.rank.context" not in sys.modules:
        return 0
    return sys.modules["zrun.watch.rank.context"].current_rank().heartbeat.completed_step()


def train(model, step):
    for _ in range(4):
        model(torch.ones(4, 2)).sum().backward()
        step()


def whole_optimizer(model):
    optimizer = Descent(model.parameters())
    train(model, torch.compile(lambda: optimizer.step(), backend=backend, fullgraph=True))  # noqa: PLW0108


def torchs_optimizer(model):
    train(model, torch.compile(torch.optim.SGD(model.parameters()).step, backend=backend))


def modes(model):
    @torch.compile(backend=backend, fullgraph=True)
    def predict(x):
        model.eval()
        y = model(x)
        model.train()
        return y

    optimizer = torch.optim.SGD(model.parameters())
    train(model, lambda: (optimizer.step(), predict(torch.ones(4, 2)), model.eval(), predict(torch.ones(4, 2))))


def ddp(model):
    compiled = torch.compile(torch.nn.parallel.DistributedDataParallel(model), backend=backend)
    train(compiled, torch.optim.SGD(model.parameters()).step)


def between_graphs(model):
    optimizer, scaler = torch.optim.SGD(model.parameters()), torch.amp.GradScaler("cpu")
    batches = iter(torch.utils.data.DataLoader(torch.ones(16, 2), batch_size=4))

    @torch.compile(backend=backend)
    def step():
        loss = model(next(batches)).sum()
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        dist.barrier()
        torch.save(loss * 2, io.BytesIO())
        log = open("log", "a")  # noqa: PTH123, SIM115
        log.close()
        return loss + 1

    for _ in range(4):
        step()


convert_frame._compile = counting
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
results, counted = {}, {}
for case in (whole_optimizer, torchs_optimizer, modes, ddp, between_graphs):
    torch.manual_seed(0)
    model, before = Model(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2)), steps()
    case(model)
    breaks, weights = sum(counters["graph_break"].values()), [one.tolist() for one in model.parameters()]
    results[case.__name__] = {"frames": frames.copy(), "graphs": graphs.copy(), "breaks": breaks, "weights": weights}
    counted[case.__name__] = steps() - before
    for collected in (frames, graphs, counters):
        collected.clear()
Path(sys.argv[1]).write_text(json.dumps({"dynamo": results, "steps": counted}))
