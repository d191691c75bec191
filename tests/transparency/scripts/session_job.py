"""`session_job.py KIND`: a Session that draws no random numbers in its steps. With FAULT, rank 0 is killed once.

best        keeps tensors that differ by rank in `run.state`
engine      shares its process with an installed inference engine, which sleeps between the steps
full-disk   trains past many milestones, and then exports a large file to ../disk, where its checkpoints are
"""

import probe

# isort: split
import os
import signal
import sys
from pathlib import Path

import torch

from zrun.worker import Session

probe.record()
KIND = sys.argv[1]
RANK = int(os.environ["RANK"])
MEBIBYTE = 1 << 18


def meet_fault():
    mark = Path("../fault")
    if "FAULT" not in os.environ or RANK != 0 or mark.exists():
        return
    mark.touch()
    os.kill(os.getpid(), signal.SIGKILL)


store = torch.distributed.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
store = torch.distributed.PrefixStore(os.environ["TORCHELASTIC_RESTART_COUNT"], store)
torch.distributed.init_process_group("gloo", store=store, rank=RANK, world_size=int(os.environ["WORLD_SIZE"]))
torch.manual_seed(RANK)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
if KIND == "engine":
    sys.path.append("../site-packages")
    import serving

    engine = serving.Engine(serving.SameNames(model))
    served = engine.model
elif KIND == "full-disk":
    model.register_buffer("table", torch.full((MEBIBYTE,), float(RANK)))

with Session(model=model, optimizer=optimizer) as run:
    seen = run.state.setdefault("seen", torch.zeros(2, dtype=torch.bfloat16))
    for step in run.steps(11_000 if KIND == "full-disk" else 40):
        loss = (model(torch.ones(4)) - 1).square().sum()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if KIND == "engine":
            engine.update()
        elif KIND == "best":
            seen += RANK + 1
            if loss + RANK > run.state.get("worst", {"loss": 0})["loss"]:
                run.state["worst"] = {"loss": loss + RANK, "step": step}
        if step == 25:
            meet_fault()

if KIND == "full-disk":
    torch.save(torch.zeros(MEBIBYTE * 3), f"../disk/export-{RANK}.pt")
torch.save(model.state_dict(), f"model-{RANK}.pt")
worst = run.state.get("worst", {"loss": torch.zeros(()), "step": 0})
Path(f"state-{RANK}").write_text(f"{seen.tolist()} {worst['loss'].item()} {worst['step']}")
torch.distributed.barrier()
torch.distributed.destroy_process_group()
