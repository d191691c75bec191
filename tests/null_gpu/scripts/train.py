"""A Session on CUDA and NCCL, with one fault per attempt on the last rank.

Kernels compute nothing here, so each step advances the weights through the host. They end at `expected(steps)` only
if every resume restored the right step.
"""

import argparse
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist
from tests.null_gpu import controls
from tests.null_gpu.scripts.weights import advance, expected

FAULTS = {
    "kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "kernel": lambda: controls.busy(3600),
    "link": controls.cut_link,
    "ecc": controls.ecc_error,
}


def main():
    from zrun.worker import Session  # not for trainer.py, which imports this module

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--fault", choices=FAULTS, nargs="*", default=[])
    parser.add_argument("--spacing", type=int, default=15, help="steps from one fault to the next")
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--fsdp", action="store_true")
    parser.add_argument("--gate", help="after its second step, the job waits until a file of this name exists")
    args = parser.parse_args()
    attempt = int(os.environ.get("ZRUN_ATTEMPT", "1"))
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    dist.init_process_group("nccl")
    model = torch.nn.Sequential(torch.nn.Linear(8, 8, bias=False), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 8))
    torch.nn.init.zeros_(model[0].weight)
    if args.fsdp:
        from torch.distributed.fsdp import fully_shard

        model = fully_shard(model.to(device))
    else:
        model = torch.nn.parallel.DistributedDataParallel(model.to(device), bucket_cap_mb=1e-4)  # several buckets
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def weights():
        weight = next(model.parameters()).detach()
        return weight.to_local() if args.fsdp else weight

    with Session(model=model, optimizer=optimizer) as run:
        for step in run.steps(total=args.steps):
            if args.gate and step == 3:
                with run.phase("gate"):
                    while not Path(args.gate).exists():
                        time.sleep(0.1)
            last_rank = dist.get_rank() == dist.get_world_size() - 1
            if last_rank and attempt <= len(args.fault) and step == attempt * args.spacing:
                FAULTS[args.fault[attempt - 1]]()
            controls.busy(0.02)
            loss = model(torch.ones(4, 8).to(device)).sum()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            weights().copy_(advance(weights().cpu(), step))
    print(f"weights: {'right' if weights().cpu().eq(expected(args.steps)).all() else 'wrong'}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
