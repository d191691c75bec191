"""One small model under every supported strategy. It does not use zrun.

A strategy is a name with options, such as `deepspeed2+bf16`. Run under torchrun as `OUTPUT STRATEGY...`, this trains each
one and writes the digests of their weights.
"""

import gc
import hashlib
import json
import math
import os
import struct
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.functional import linear, mse_loss
from torch.nn.parallel import DistributedDataParallel

STEPS, GLOBAL_BATCH = 15, 24
CPU = torch.device("cpu")


def samples():
    inputs = torch.randn(STEPS * GLOBAL_BATCH, 6, generator=torch.Generator().manual_seed(1))
    return inputs, inputs.roll(1, 1).tanh()


class Net(nn.Module):
    """Has odd sizes, so that partitions end in the middle of a row, and tied weights."""

    def __init__(self, options):
        super().__init__()
        self.first = nn.Linear(6, 6)
        self.conv = nn.Conv2d(2, 3, (2, 1))
        self.mlp = nn.Sequential(nn.Linear(6, 14), nn.Tanh(), nn.Linear(14, 6))
        self.dropout = nn.Dropout(0.1)
        self.last = nn.Linear(6, 6)
        self.last.weight = self.first.weight
        self.scale = nn.Parameter(torch.ones(() if "scalar" in options else 1))
        self.mlp[0].bias.requires_grad = "frozen" not in options
        if "channels_last" in options:
            self.conv.to(memory_format=torch.channels_last)

    def forward(self, x):
        x = self.conv(self.first(x).view(-1, 2, 3, 1)).flatten(1)
        return self.last(self.dropout(self.mlp(x))) * self.scale


class BlockwiseSGD(torch.optim.SGD):
    """Like an 8-bit optimizer, it has state that is neither a scalar nor element-wise."""

    def step(self):
        for parameter in (one for group in self.param_groups for one in group["params"] if one.grad is not None):
            history = self.state[parameter].setdefault("history", torch.ones(2, 2))
            parameter.grad /= history.add_(parameter.grad.norm()).mean()
        super().step()


def make_optimizer(model, options):
    groups = [[p for name, p in model.named_parameters() if ("bias" in name) == bias] for bias in (False, True)]
    kind = BlockwiseSGD if "blockwise" in options else torch.optim.AdamW
    return kind([{"params": group} for group in groups if group], lr=0.02, foreach=False)


class Torch:
    def __init__(self, name, options):
        self.replica, self.replicas = dist.get_rank(), dist.get_world_size()
        self.model = self.wrap(name, options)
        if name == "zero1":
            from torch.distributed.optim import ZeroRedundancyOptimizer

            self.optimizer = ZeroRedundancyOptimizer(self.model.parameters(), torch.optim.AdamW, lr=0.02)
        else:
            self.optimizer = make_optimizer(self.model, options)
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 2, 0.9)
        self.objects = {"model": self.model, "optimizer": self.optimizer, "scheduler": self.scheduler}

    def wrap(self, name, options):
        return DistributedDataParallel(Net(options))

    def backward(self, x, y):
        mse_loss(self.model(x).float(), y).backward()

    def step(self, x, y):
        self.backward(x, y)
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.scheduler.step()

    def evaluate(self):
        with torch.no_grad():
            self.model(torch.ones(2, 6))

    def local_state(self):
        return [one.to_local() if hasattr(one, "to_local") else one for one in self.model.parameters()]


class Fsdp1(Torch):
    def wrap(self, name, options):
        from torch.distributed.fsdp import FullyShardedDataParallel, MixedPrecision, ShardingStrategy
        from torch.distributed.fsdp.wrap import ModuleWrapPolicy

        sharding = next((one for one in ShardingStrategy if one.name.lower() in options), None)
        return FullyShardedDataParallel(
            Net(options),
            device_id=CPU,
            auto_wrap_policy=ModuleWrapPolicy([nn.Sequential, nn.Conv2d]),
            use_orig_params="orig" in options,
            sharding_strategy=sharding,
            device_mesh=init_device_mesh("cpu", (2, self.replicas // 2)) if "hybrid_shard" in options else None,
            mixed_precision=MixedPrecision(torch.bfloat16) if "bf16" in options else None,
        )


class Fsdp2(Torch):
    def wrap(self, name, options):
        from torch.distributed.fsdp import fully_shard
        from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

        net, world = Net(options), self.replicas
        if name == "hsdp":
            mesh = init_device_mesh("cpu", (world // 2, 2), mesh_dim_names=("replicate", "shard"))
        elif "tp" in options:
            both = init_device_mesh("cpu", (world // 2, 2), mesh_dim_names=("dp", "tp"))
            parallelize_module(net.mlp, both["tp"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
            mesh, self.replica, self.replicas = both["dp"], self.replica // 2, world // 2
        else:
            mesh = init_device_mesh("cpu", (world,))
        fully_shard(net.mlp, mesh=mesh)
        return fully_shard(net, mesh=mesh)


class Ramp(nn.Module):
    """Updates a buffer in each forward pass. BatchNorm would record the uninitialized inputs of shape inference."""

    def __init__(self):
        super().__init__()
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, x):
        return x.tanh() * (1 + self.calls.add_(1) / 100)


class Pipeline(Torch):
    """The two stages use the same parameter names, some with equal shapes and some not."""

    def wrap(self, name, options):
        from torch.distributed.fsdp import fully_shard
        from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

        self.replicas //= 2
        self.stage, self.replica = divmod(self.replica, self.replicas)
        mesh = init_device_mesh("cpu", (2, self.replicas), mesh_dim_names=("pp", "dp"))
        width = 7 + self.stage
        part = nn.Sequential(nn.Linear(6, width), Ramp(), nn.Dropout(0.1), nn.Linear(width, 6))
        self.data_group = None if "fsdp" in options else mesh.get_group("dp")
        if self.data_group is None:
            fully_shard(part, mesh=mesh["dp"])
        stage = PipelineStage(part, self.stage, 2, CPU, group=mesh.get_group("pp"))
        self.schedule = ScheduleGPipe(stage, 2, loss_fn=mse_loss)
        return part

    def backward(self, x, y):
        self.schedule.step(target=y) if self.stage else self.schedule.step(x)
        for parameter in self.model.parameters() if self.data_group is not None else ():
            dist.all_reduce(parameter.grad.div_(self.replicas), group=self.data_group)

    def local_state(self):
        return [*super().local_state(), *self.model.buffers()]


def import_deepspeed():
    os.environ["DS_ACCELERATOR"] = "cpu"
    import deepspeed

    gc.freeze()  # DeepSpeed collects garbage many times per engine
    deepspeed.ops.__compatible_ops__ = {"deepspeed_shm_comm": False}  # use gloo, and compile nothing
    return deepspeed


class DeepSpeed:
    def __init__(self, name, options):
        deepspeed = import_deepspeed()
        deepspeed.init_distributed("gloo")
        deepspeed.get_accelerator().is_fp16_supported = lambda: True  # torch emulates it on any CPU
        self.replica, self.replicas = dist.get_rank(), dist.get_world_size()
        self.dtype = torch.bfloat16 if "bf16" in options else torch.half if "fp16" in options else torch.float32
        self.micro_batch = 3 if self.replicas == 4 else 4
        config = {
            "train_batch_size": GLOBAL_BATCH,
            "train_micro_batch_size_per_gpu": self.micro_batch,
            "gradient_clipping": 1.0,
            "zero_allow_untested_optimizer": True,
            "zero_force_ds_cpu_optimizer": False,
            "bf16": {"enabled": "bf16" in options},
            "fp16": {"enabled": "fp16" in options, "initial_scale_power": 10, "loss_scale_window": 2, "hysteresis": 1},
            "data_types": {"grad_accum_dtype": "fp32" if "fp32_grads" in options else None},
            "zero_optimization": {
                "stage": int(name[-1]),
                "reduce_bucket_size": 1000,
                "sub_group_size": 50,
                "stage3_param_persistence_threshold": 10,
                "round_robin_gradients": "round_robin" in options,
                "offload_optimizer": {"device": "cpu", "pin_memory": False} if "offload" in options else None,
            },
        }
        net = Net(options)
        optimizer, scheduler = make_optimizer(net, options), None
        if "torch_scheduler" in options:
            scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.9)
        else:
            config["scheduler"] = {"type": "WarmupLR", "params": {"warmup_num_steps": STEPS, "warmup_max_lr": 0.02}}
        self.model, wrapper, _, scheduler = deepspeed.initialize(
            model=net, optimizer=optimizer, lr_scheduler=scheduler, config=config
        )
        nn.functional.linear = linear  # ZeRO-3 replaces it, which would change the rounding of the other strategies
        self.objects = {"model": self.model}
        if "explicit" in options:
            self.objects |= {"optimizer": wrapper, "scheduler": scheduler}

    def step(self, x, y):
        overflow = self.dtype == torch.half and self.model.global_steps == 1
        for inputs, targets in zip(x.split(self.micro_batch), y.split(self.micro_batch), strict=True):
            self.model.backward(mse_loss(self.model(inputs.to(self.dtype)).float(), targets) * (1e9 if overflow else 1))
            self.model.step()
        self.await_gathers()  # of the persistent parameters

    def await_gathers(self):
        """DeepSpeed 0.18 waits only for the last of several all-gathers, which gloo may finish before the others.

        https://github.com/deepspeedai/DeepSpeed/blob/v0.18.4/deepspeed/runtime/zero/partition_parameters.py#L1971
        """
        if self.model.zero_optimization_stage() == 3 and import_deepspeed().__version__.startswith("0.18."):
            dist.barrier()  # gloo's barrier waits for all earlier operations

    def evaluate(self):
        with torch.no_grad():
            self.model(torch.ones(2, 6, dtype=self.dtype))

    def local_state(self):
        engine = self.model
        with import_deepspeed().zero.GatheredParameters(list(engine.parameters())):
            self.await_gathers()
            weights = [one.detach().clone() for one in engine.parameters()]
        scale = (
            getattr(engine.optimizer, "loss_scale_config", engine.optimizer).cur_scale
            if self.dtype == torch.half
            else 1
        )
        return [*weights, torch.tensor([engine.global_steps, engine.global_samples, engine.skipped_steps, scale])]


def build(strategy):
    name, *options = strategy.split("+")
    torch.manual_seed(0)
    kinds = {"ddp": Torch, "zero1": Torch, "fsdp1": Fsdp1, "fsdp2": Fsdp2, "hsdp": Fsdp2, "pipeline": Pipeline}
    return (DeepSpeed if name.startswith("deepspeed") else kinds[name])(name, options)


def digest(training):
    """Covers the weights of every rank. NaN if any weight is."""
    own = [one.tolist() for one in training.local_state()]
    everyone = [None] * dist.get_world_size()
    dist.all_gather_object(everyone, json.dumps(own))
    text = "".join(everyone)
    return math.nan if "NaN" in text else hashlib.sha256(text.encode()).hexdigest()


def train(training, steps):
    """Feed consecutive global batches, with the seeds that `rng: derived` gives each replica for `seed: 0`."""
    for step in steps:
        key = hashlib.blake2b(struct.pack("<qqq", 0, training.replica, step), digest_size=28, person=b"zrun-step-rng")
        torch.manual_seed(int.from_bytes(key.digest()[8:16], "little"))
        training.step(
            *(one.split(GLOBAL_BATCH)[step - 1].chunk(training.replicas)[training.replica] for one in samples())
        )
    return training


if __name__ == "__main__":
    dist.init_process_group("gloo")
    trained = {name: train(build(name), range(1, STEPS + 1)) for name in sys.argv[2:]}
    digests = {name: digest(training) for name, training in trained.items()}
    assert "zrun" not in sys.modules
    if dist.get_rank() == 0:
        Path(sys.argv[1]).write_text(json.dumps(digests))
    dist.barrier()
    os._exit(0)  # gloo can deadlock while the interpreter shuts down
