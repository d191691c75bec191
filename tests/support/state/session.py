"""Runs the toy script with a Session."""

import re
from pathlib import Path

from tests.worker.stage import Stage

TOY = """
import hashlib, os, sys, time, torch
from torch.nn.parallel import DistributedDataParallel as DDP
from zrun.worker import Loader, Session

class Rows(torch.utils.data.Dataset):
    def __len__(self): return 40
    def __getitem__(self, i):
        x = torch.arange(4.0) * i / 40 + torch.rand(4) * 0.1
        return x, x.sum(0, keepdim=True)

TOTAL, PAUSE = int(sys.argv[1]), float(sys.argv[2])
torch.set_num_threads(1)
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1))
model = DDP(net) if "RANK" in os.environ else net
opt = torch.optim.AdamW(model.parameters(), lr=0.01)
sched = torch.optim.lr_scheduler.CosineAnnealingLR(opt, TOTAL)
with Session(model=model, optimizer=opt, scheduler=sched, data=Loader(Rows(), global_batch=8)) as run:
    for x, y in run.steps(total=TOTAL):
        time.sleep(PAUSE)
        HOOK
        loss = torch.nn.functional.mse_loss(model(x), y)
        (loss * run.weight).backward()
        opt.step(); sched.step(); opt.zero_grad()
        run.state["seen"] = run.state.get("seen", 0) + 1
        run.report(loss=loss)
        print("step", run.step, run.batch_id, loss.item().hex())
digest = hashlib.sha256(repr([p.tolist() for p in net.parameters()]).encode()).hexdigest()
print("end", digest, run.state["seen"], sched.last_epoch)
"""


def toy(stage: Stage, hook: str = "pass") -> Path:
    return stage.script(TOY.replace("HOOK", hook))


def losses(text: str) -> dict[int, str]:
    """step -> batch and loss as printed."""
    return {int(n): rest for n, rest in re.findall(r"step (\d+) (.+)", text)}
