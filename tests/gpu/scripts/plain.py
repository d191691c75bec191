"""A hand-written loop that knows nothing of zrun. It saves, and finds its checkpoint by itself."""

import os
import threading
from pathlib import Path

import torch

import recipe  # isort: skip - after the libraries, so that standbys preload those
import witness  # isort: skip

CHECKPOINT = Path("checkpoint.pt")


def save(step, parts):
    state = {name: part.state_dict() for name, part in parts.items()}
    state |= {"step": step, "generator": torch.cuda.get_rng_state()}
    if witness.strikes("save", step):
        with os.fdopen(os.pipe()[1], "wb") as full_pipe:
            torch.save(state, full_pipe)
    if witness.RANK == 0:
        torch.save(state, "checkpoint.tmp")
        Path("checkpoint.tmp").replace(CHECKPOINT)


def load(parts):
    """Return the number of steps that are done."""
    if not CHECKPOINT.exists():
        return 0
    state = torch.load(CHECKPOINT, map_location="cpu")
    for name, part in parts.items():
        part.load_state_dict(state[name])
    torch.cuda.set_rng_state(state["generator"])
    return state["step"]


def main():
    recipe.prepare_gpu()
    if witness.strikes("download", witness.FAULT_STEP):
        threading.Event().wait()
    recipe.join_ranks()
    model = recipe.distribute(recipe.make_model())
    optimizer = recipe.make_optimizer(model)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, recipe.rate_factor)
    parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    done = load(parts)

    for step, tokens in enumerate(recipe.make_loader(), 1):
        if step <= done:
            continue
        witness.begins(step)
        with torch.autocast("cuda", recipe.DTYPE):
            loss = model(tokens.cuda(non_blocking=True))
        loss.backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        witness.computes(step, loss)
        witness.completes(step)
        if step % recipe.options.save_every == 0:
            save(step, parts)
        if step >= recipe.options.steps:
            break
    witness.finishes(model)


if __name__ == "__main__":
    main()
