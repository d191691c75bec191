"""Runs one Session step for each parallel layout on four ranks, and writes what each rank received."""

import gc
import json
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from tests.state.forked import fork_ranks
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.pipelining import PipelineStage
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

from zrun.core.errors import UsageError
from zrun.watch.rank.mesh import infer
from zrun.worker import Loader, Session

CPU = torch.device("cpu")


def net():
    return nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 4))


def tensor_parallel(mesh):
    return parallelize_module(net(), mesh, {"0": ColwiseParallel(), "1": RowwiseParallel()})


def grid(*names):
    return init_device_mesh("cpu", (2, 2), mesh_dim_names=names or None)


def layouts(rank):
    dp_tp, other = grid("dp", "tp"), grid("rows", "columns")
    yield "unwrapped", net(), None
    yield "ddp", DistributedDataParallel(net()), None
    yield "hsdp", fully_shard(net(), mesh=other), None
    yield "tp", tensor_parallel(init_device_mesh("cpu", (4,))), None
    yield "fsdp-tp", fully_shard(tensor_parallel(other["columns"]), mesh=other["rows"]), None
    yield "tp-named-dp", tensor_parallel(dp_tp["tp"]), None
    yield "tp-unknown-rest", tensor_parallel(other["columns"]), None
    yield "context-parallel", fully_shard(net(), mesh=grid("dp", "cp")), None
    yield "given-mesh", net(), dp_tp
    yield "given-submesh", net(), dp_tp["dp"]
    yield "given-group", net(), other.get_group(1)
    yield "given-world", tensor_parallel(dp_tp["tp"]), dist.group.WORLD
    yield "given-tp-submesh", net(), dp_tp["tp"]
    yield "given-unknown-names", net(), other
    yield "given-string", net(), "dp"
    stage = PipelineStage(net(), rank, 4, CPU)
    yield "pipeline", stage.submod, None
    model = DistributedDataParallel(net(), process_group=other.get_group(1))
    stage = PipelineStage(model, rank // 2, 2, CPU, group=other.get_group(0))
    gc.collect()
    yield "pipeline-ddp", stage.submod, None


def act(rank):
    fsdp1 = infer([FullyShardedDataParallel(net(), device_id=CPU)], compare_models=False)
    assert (fsdp1.rank, fsdp1.size) == (rank, 4)
    seen = {}
    for name, model, mesh in layouts(rank):
        try:
            with Session(model=model, data=Loader(range(8), global_batch=8, shuffle=False), mesh=mesh) as run:
                for batch in run.steps(total=1):
                    seen[name] = {"samples": batch.tolist(), "random": torch.rand(()).item(), "weight": run.weight}
        except UsageError as error:
            seen[name] = {"hint": error.hint}
    Path(sys.argv[1], f"{rank}.json").write_text(json.dumps(seen))


if __name__ == "__main__":
    gc.freeze()
    sys.exit(any(fork_ranks(4, Path(sys.argv[1]), act)))
