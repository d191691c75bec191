"""A hand-written loop for a small GPT. Under zrun it has a Session, and under torchrun a checkpoint of its own."""

import os
from collections.abc import Iterator
from pathlib import Path

import record
import torch
from torch import nn
from torch.nn import functional

STEPS = 10_000_000
HEAD_WIDTH = 64
CHECKPOINT = Path("checkpoint.pt")
SAVED_STEP = 5


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.qkv = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.projection = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        query, key, value = self.qkv(hidden).unflatten(-1, (3, -1, HEAD_WIDTH)).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        hidden = hidden + self.projection(attended.transpose(1, 2).flatten(2))
        return hidden + self.mlp(hidden)


class Gpt(nn.Module):
    def __init__(self, width: int, layers: int, vocabulary: int) -> None:
        super().__init__()
        blocks = [Block(width) for _ in range(layers)]
        self.layers = nn.Sequential(nn.Embedding(vocabulary, width), *blocks, nn.Linear(width, vocabulary, bias=False))

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        logits = self.layers(tokens[:, :-1])
        return functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())


def steps_under_zrun(model: nn.Module, optimizer: torch.optim.Optimizer) -> Iterator[int]:
    from zrun.worker import Session

    with Session(model=model, optimizer=optimizer) as run:
        yield from run.steps(total=STEPS)


def steps_without_zrun(model: nn.Module, optimizer: torch.optim.Optimizer) -> Iterator[int]:
    """Save once, so that a restart has something to load."""
    first_step = 1
    if CHECKPOINT.exists():
        checkpoint = torch.load(CHECKPOINT, mmap=True, map_location="cpu")
        model.load_state_dict(checkpoint["model"])
        optimizer.load_state_dict(checkpoint["optimizer"])
        first_step = SAVED_STEP + 1
    for step in range(first_step, STEPS + 1):
        yield step
        if step == SAVED_STEP:
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, CHECKPOINT)
            record.note("valid", step=step, bytes=CHECKPOINT.stat().st_size)


def main(first_line_at: float) -> None:
    record.note_start(first_line_at)
    settings = record.settings()
    device = settings["device"]
    torch.manual_seed(0)
    with torch.device(device):
        model = Gpt(settings["width"], settings["layers"], settings["vocabulary"])
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    if "backend" in settings:
        model.compile(backend=settings["backend"])
    record.note("model")

    steps = steps_under_zrun if "ZRUN_ATTEMPT" in os.environ else steps_without_zrun
    for step in steps(model, optimizer):
        tokens = torch.randint(settings["vocabulary"], (settings["batch"], settings["tokens"] + 1), device=device)
        with torch.autocast(device, torch.bfloat16):
            loss = model(tokens)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % 200 == 0:
            print(f"step {step}: loss {loss.item():.3f}")
        record.note_step(step)
