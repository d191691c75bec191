"""Two trials train side by side, each in a group of its own. One is killed once, when it is a save ahead."""

import argparse
import os
import time
from pathlib import Path

import torch
import torch._dynamo  # or each forked worker would
import torch.distributed as dist


def train(index, resume, barrier):
    name = ("fast", "slow")[index]
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    torch.manual_seed(index)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    done = 0
    if path := resume or max(Path().glob(f"{name}-*.pt"), default=None):
        saved = torch.load(path)
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        done = saved["step"]
    print(f"{name} begins after step {done}", flush=True)
    is_disturbed = not Path("killed").exists()
    barrier.wait()

    for step in range(done + 1, 41):
        optimizer.zero_grad()
        model(torch.ones(4)).square().sum().backward()
        optimizer.step()
        if step % 10 == 0:
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
            torch.save(state, f"{name}-{step}.pt")
        if is_disturbed and step == 25:
            barrier.wait()
            time.sleep(1000 * index)
        if is_disturbed and step == 30:
            Path("killed").touch()
            os.kill(os.getpid(), 9)
    Path(f"{name}.txt").write_text(str(model.weight.tolist()))
    dist.destroy_process_group()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--resume", help="the checkpoint to resume from")
    arguments = (parser.parse_args().resume, torch.multiprocessing.get_context("fork").Barrier(2))
    torch.multiprocessing.start_processes(train, arguments, 2, start_method="fork")
