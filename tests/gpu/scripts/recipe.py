"""What the training scripts share: their options, the GPU, a small language model and its data."""

import argparse
import os
from datetime import timedelta

import torch
import torch.distributed as dist
import witness
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, Dataset, DistributedSampler

PLANNED_STEPS = 20_000
"""The scripts stop long before. zrun pins no memory for a training that is known to end soon."""
BATCH = 4
VOCABULARY = 512
HEAD_WIDTH = 64
RATE = 1e-3
_FULL_SHARE = 0.95
_FULL_TRAINING_BYTES = 5 << 29
"""What the job that fills the GPU takes for its training."""

_parser = argparse.ArgumentParser(description=__doc__)
_parser.add_argument("--steps", type=int, required=True)
_parser.add_argument("--sharding", choices=("ddp", "zero1", "zero2", "zero3", "fsdp1", "fsdp2", "hsdp"), default="ddp")
_parser.add_argument("--precision", choices=("bf16", "fp16"), default="bf16")
_parser.add_argument("--width", type=int, default=128)
_parser.add_argument("--layers", type=int, default=1)
_parser.add_argument("--save-every", type=int, default=500)
_parser.add_argument("--compile", choices=("default", "reduce-overhead"))
_parser.add_argument("--qlora", action="store_true", help="4-bit base weights, adapters and an 8-bit optimizer")
_parser.add_argument("--shrink", action="store_true", help="each forward pass changes weights through `.data`")
_parser.add_argument("--inexact", action="store_true", help="use kernels that are not deterministic")
options = _parser.parse_args()

DTYPE = torch.float16 if options.precision == "fp16" else torch.bfloat16
LENGTH = 1024 if options.inexact else 64
"""The backward pass of fused attention adds the parts of a long sequence in any order."""


def prepare_gpu(*, for_framework=False):
    """Put this rank on the first GPU. NCCL lets ranks share one if it takes them for different hosts."""
    if witness.WORLD > 1:
        os.environ.update(NCCL_HOSTID=f"host-{witness.RANK}", NCCL_SOCKET_IFNAME="lo", NCCL_IB_DISABLE="1")
    if witness.WORLD > 1 and for_framework:  # Accelerate, DeepSpeed and Lightning take this for the GPU's index
        os.environ["LOCAL_RANK"] = "0"
    torch.use_deterministic_algorithms(not options.inexact)
    torch.cuda.set_device(0)
    torch.manual_seed(0)


def join_ranks():
    if witness.WORLD > 1:
        timeout = timedelta(seconds=180_000_000) if witness.PLANNED_FAULT == "idle" else None
        dist.init_process_group("nccl", timeout=timeout)


def allocate_ballast():
    """Return a tensor with which the job fills 95 % of the GPU, if the test asks for that, or else an empty one."""
    size = 0
    if os.environ.get("TEST_FILL_GPU"):
        free, total = torch.cuda.mem_get_info()
        size = int(free - (1 - _FULL_SHARE) * total - _FULL_TRAINING_BYTES)
    return torch.empty(size, dtype=torch.uint8, device="cuda")


def rate_factor(step):
    """A schedule under which every step has its own learning rate."""
    return 1 / (1 + step / 10)


class Tokens(Dataset):
    """Arithmetic sequences. With the fault `loader` or `token`, the samples of the fault's step are bad if read in order."""

    def __len__(self):
        return PLANNED_STEPS * BATCH * witness.WORLD

    def __getitem__(self, index):
        tokens = (index * 37 + torch.arange(LENGTH) * (1 + index % 3)) % VOCABULARY
        step = index // (BATCH * witness.WORLD) + 1
        if witness.strikes("loader", step):
            witness.deadlock()
        if witness.PLANNED_FAULT == "token" and step == witness.FAULT_STEP:
            tokens[3] = VOCABULARY + 5
        return tokens


def make_loader():
    data = Tokens()
    sampler = DistributedSampler(data, witness.WORLD, witness.RANK)
    return DataLoader(data, BATCH, sampler=sampler, num_workers=1, pin_memory=True, multiprocessing_context="fork")


class Block(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.norm = nn.LayerNorm(width)
        self.attention = nn.Linear(width, 3 * width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width), nn.Dropout(0.1)
        )

    def forward(self, hidden):
        query, key, value = self.attention(self.norm(hidden)).unflatten(-1, (3, -1, HEAD_WIDTH)).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        hidden = hidden + attended.transpose(1, 2).flatten(2)
        return hidden + self.mlp(hidden)


class LanguageModel(nn.Module):
    """Returns its loss. Dropout makes the weights depend on the GPU's generator."""

    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, options.width)
        self.blocks = nn.Sequential(*(Block(options.width) for _ in range(options.layers)))
        self.head = nn.Linear(options.width, VOCABULARY, bias=False)

    def forward(self, tokens):
        if options.shrink:
            self.embedding.weight.data.mul_(0.99)
        logits = self.head(self.blocks(self.embedding(tokens)))
        return functional.cross_entropy(logits[:, :-1].flatten(0, 1).float(), tokens[:, 1:].flatten())


def make_model():
    with torch.device("cuda"):
        return LanguageModel()


def distribute(model):
    """Wrap the model with one of torch's own strategies."""
    from torch.distributed import fsdp

    if witness.WORLD == 1:
        return model
    if options.sharding == "fsdp1":
        return fsdp.FullyShardedDataParallel(
            model,
            auto_wrap_policy=fsdp.wrap.ModuleWrapPolicy([Block]),
            mixed_precision=fsdp.MixedPrecision(DTYPE),
            device_id=0,
            use_orig_params=True,
        )
    if options.sharding in {"fsdp2", "hsdp"}:
        shape = {"replicate": 2, "shard": witness.WORLD // 2} if options.sharding == "hsdp" else {"all": witness.WORLD}
        mesh = dist.init_device_mesh("cuda", tuple(shape.values()), mesh_dim_names=tuple(shape))
        for module in (*model.blocks, model):
            fsdp.fully_shard(module, mesh=mesh, mp_policy=fsdp.MixedPrecisionPolicy(DTYPE))
        return model
    return nn.parallel.DistributedDataParallel(model)


def make_optimizer(model):
    if options.sharding == "zero1":
        from torch.distributed.optim import ZeroRedundancyOptimizer

        return ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=RATE)
    return torch.optim.AdamW(model.parameters(), RATE, fused=True)


def deepspeed_config():
    """The default buckets would take gigabytes."""
    return {
        "train_micro_batch_size_per_gpu": BATCH,
        "gradient_clipping": 1.0,
        "bf16": {"enabled": True},
        "zero_optimization": {
            "stage": int(options.sharding.removeprefix("zero")),
            "reduce_bucket_size": 1_000_000,
            "allgather_bucket_size": 1_000_000,
            "stage3_param_persistence_threshold": 1000,
        },
    }
