"""A loop of 12 steps that saves its state, and then its position, after steps 5 and 12."""

import argparse
import json
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("event", choices=["cut-off", "pause"])
parser.add_argument("--resume")
args = parser.parse_args()

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.TransformerEncoderLayer(8, 2, 16))
optimizer = torch.optim.AdamW(model.parameters())
done = 0
if args.resume:
    model.load_state_dict(torch.load(f"{args.resume}/model.pt"))
    optimizer.load_state_dict(torch.load(f"{args.resume}/optimizer.pt"))
    done = json.loads(Path(args.resume, "position.json").read_text())

loader = torch.utils.data.DataLoader(torch.randn(12 - done, 4, 8), num_workers=1, multiprocessing_context="fork")
for step, batch in enumerate(loader, done + 1):
    optimizer.zero_grad()
    (model(batch) - batch).square().mean().backward()
    optimizer.step()
    if step in {5, 12} and dist.get_rank() == 0:
        folder = Path(f"out/step-{step}")
        folder.mkdir(parents=True, exist_ok=True)
        torch.save(model.state_dict(), folder / "model.pt")
        torch.save(optimizer.state_dict(), folder / "optimizer.pt")
        if args.event == "cut-off" and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        (folder / "position.json").write_text(json.dumps(step))
    if args.event == "pause" and step < 10:
        time.sleep(5 if step < 5 else 1)  # zrun awaits the next save for about as long as the first one took
    if args.event == "pause" and step == 10:
        Path("stages").write_text("paused")
        while not Path("go").exists():
            time.sleep(0.02)
dist.barrier()
dist.destroy_process_group()
