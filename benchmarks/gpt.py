"""The training script of real_size.py: a GPT-2-shaped model with AdamW, under DDP or FSDP2.

`--saver` chooses how the state is kept: zrun's Session, torch.distributed.checkpoint, DLRover's flash checkpoint, or
torchft's live replicas. Every rank appends {mark, step, t, pid, rank} to $BENCH_FOLDER/marks.jsonl at its first line
(`script`), once the model is built (`built`), before its first step (`restored`), before later ones (`begin`) and
after each step (`step`). Training pauses between steps while the file `pause` exists there.
"""

import argparse
import json
import os
import time
from collections.abc import Iterator
from pathlib import Path

FOLDER = Path(os.environ["BENCH_FOLDER"])
RANK = int(os.environ.get("REPLICA") or os.environ["RANK"])


def mark(name: str, step: int = 0) -> None:
    line = json.dumps({"mark": name, "step": step, "t": time.time(), "pid": os.getpid(), "rank": RANK})
    with (FOLDER / "marks.jsonl").open("a") as file:
        file.write(line + "\n")


mark("script")

import torch  # noqa: E402 - the import counts as script set-up
import torch.distributed as dist  # noqa: E402
from torch import nn  # noqa: E402


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm1, self.norm2 = nn.LayerNorm(width), nn.LayerNorm(width)
        self.qkv, self.out = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        q, k, v = self.qkv(self.norm1(x)).unflatten(-1, (3, -1, 64)).permute(2, 0, 3, 1, 4)
        x = x + self.out(nn.functional.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2))
        return x + self.down(nn.functional.gelu(self.up(self.norm2(x))))


class Gpt(nn.Module):
    def __init__(self, layers: int, width: int, vocabulary: int) -> None:
        super().__init__()
        self.tokens, self.positions = nn.Embedding(vocabulary, width), nn.Embedding(1024, width)
        self.blocks = nn.Sequential(*(Block(width) for _ in range(layers)))
        self.norm = nn.LayerNorm(width)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        x = self.tokens(tokens[:, :-1]) + self.positions(torch.arange(tokens.shape[1] - 1))
        logits = self.norm(self.blocks(x)) @ self.tokens.weight.T / x.shape[-1]
        return nn.functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())


def with_session(model, optimizer, options) -> Iterator[int]:
    from zrun.worker import Session

    with Session(model=model, optimizer=optimizer) as run:
        yield from run.steps(total=options.steps)


def with_dcp(model, optimizer, options) -> Iterator[int]:
    """The recipe of torch's tutorial: synchronous saves, and a resume from the newest complete one."""
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    def state():
        return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))

    done = max((int(path.parent.name) for path in FOLDER.glob("dcp/*/.metadata")), default=0)
    if done:
        loaded = state()
        dcp.load(loaded, checkpoint_id=FOLDER / "dcp" / str(done))
        set_state_dict(model, optimizer, model_state_dict=loaded["model"], optim_state_dict=loaded["optimizer"])
        del loaded
    for step in range(done + 1 if done else options.first, options.steps + 1):
        yield step
        if options.every and step % options.every == 0:
            dcp.save(state(), checkpoint_id=FOLDER / "dcp" / str(step))


def with_flash(model, optimizer, options) -> Iterator[int]:
    """Saves to shared memory after every step, which is DLRover's fastest recovery."""
    from dlrover.trainer.torch.flash_checkpoint.ddp import DdpCheckpointer, StorageType

    checkpointer = DdpCheckpointer(str(FOLDER / "flash"))
    done = 0
    if loaded := checkpointer.load_checkpoint():
        model.load_state_dict(loaded["model"])
        optimizer.load_state_dict(loaded["optimizer"])
        done = loaded["step"]
    del loaded
    for step in range(done + 1 if done else options.first, options.steps + 1):
        yield step
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
        to_disk = options.every and step % options.every == 0
        checkpointer.save_checkpoint(step, state, storage_type=StorageType.DISK if to_disk else StorageType.MEMORY)


def with_torchft(model, options):
    """Each rank is its own replica; a restarted one gets the state from the other."""
    import torchft

    class Ddp(torchft.DistributedDataParallel):
        @staticmethod
        def _comm_hook(state, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
            """The hook of torchft 0.2.0 fails an assertion if a peer dies during the all-reduce."""
            state.allreduce(bucket.buffer()).wait()
            done = torch.futures.Future()
            done.set_result(bucket.buffer())
            return done

    optimizer = torch.optim.AdamW(model.parameters(), fused=True)

    def load(state) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    manager = torchft.Manager(
        pg=torchft.ProcessGroupGloo(),
        load_state_dict=load,
        min_replica_size=2,  # as for the others, a step uses the whole global batch
        replica_id=f"replica-{RANK}",
        state_dict=lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()},
    )
    shared, stepping = Ddp(manager, model), torchft.Optimizer(manager, optimizer)
    mark("built")
    mark("restored")
    while (step := manager.current_step()) < options.steps:
        mark("begin", step + 1)
        train(shared, stepping, step + 1, options)
        if manager.current_step() > step:
            mark("step", manager.current_step())
    manager.shutdown()


def train(model, optimizer, step: int, options) -> None:
    generator = torch.Generator().manual_seed(2 * step + RANK)
    tokens = torch.randint(options.vocabulary, (1, options.tokens + 1), generator=generator)
    optimizer.zero_grad()
    model(tokens).backward()
    optimizer.step()


def main() -> None:
    savers = {"session": with_session, "dcp": with_dcp, "flash": with_flash}
    parser = argparse.ArgumentParser()
    parser.add_argument("--saver", choices=savers, default="dcp")
    parser.add_argument("--torchft", action="store_true")
    parser.add_argument("--strategy", choices=["ddp", "fsdp2"], default="ddp")
    parser.add_argument("--compile", action="store_true")
    parser.add_argument("--first", type=int, default=1, help="the number of the first step, for dcp and flash")
    for name in ("steps", "every", "layers", "width", "vocabulary", "tokens"):
        parser.add_argument(f"--{name}", type=int, required=True)
    options = parser.parse_args()
    torch.manual_seed(0)
    model = Gpt(options.layers, options.width, options.vocabulary)
    if options.torchft:
        with_torchft(model, options)
        return
    dist.init_process_group("gloo")
    if options.strategy == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    else:
        from torch.distributed.fsdp import fully_shard

        for module in (*model.blocks, model):
            fully_shard(module)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    forward = torch.compile(model) if options.compile else model
    mark("built")
    for count, step in enumerate(savers[options.saver](model, optimizer, options)):
        mark("begin" if count else "restored", step)
        train(forward, optimizer, step, options)
        mark("step", step)
        while (FOLDER / "pause").exists():
            time.sleep(0.05)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
