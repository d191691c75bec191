"""`async_saves.py thread|process`: an FSDP2 loop that saves in the background, resumes by itself, and is killed once."""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType
from torch.distributed.fsdp import fully_shard


def main():
    dist.init_process_group("gloo")
    options = {"process_group": dist.new_group(), "async_checkpointer_type": AsyncCheckpointerType(sys.argv[1])}
    torch.manual_seed(0)
    model = fully_shard(torch.nn.Linear(16, 16))
    optimizer = torch.optim.AdamW(model.parameters())

    def get_state(step):
        weights, moments = get_state_dict(model, optimizer)
        return {"model": weights, "optimizer": moments, "step": step}

    done = 0
    if complete := sorted(Path("out").glob("*/.metadata")):
        state = get_state(0)
        dcp.load(state, checkpoint_id=complete[-1].parent)
        set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
        done = state["step"]

    pending = None
    for step in range(done + 1, 30):
        if step == 28 and not done and dist.get_rank() == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        model(torch.full((2, 16), step / 30)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % 10 == 0:
            pending = dcp.async_save(get_state(step), checkpoint_id=f"out/step-{step}", **options)
        elif step % 10 == 3 and pending is not None:
            pending.result()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
