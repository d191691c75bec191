"""A loop of 20 steps that saves after every sixth with one of writers.py, and resumes with an option."""

import argparse
import hashlib
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
import writers

parser = argparse.ArgumentParser()
parser.add_argument("writer")
parser.add_argument("strategy")
parser.add_argument("export")
parser.add_argument("--export-at", type=int)
parser.add_argument("--kill-at", type=int)
parser.add_argument("--in-save", action="store_true")
parser.add_argument("--resume")
args = parser.parse_args()
if not args.strategy.startswith("zero"):
    sys.modules["deepspeed"] = None  # Accelerate would spend seconds on importing it


def kill():
    Path("killed").touch()
    os.kill(os.getpid(), signal.SIGKILL)


class Fatal:
    """Kills the rank inside `torch.save`, with the file already open. Every writer calls that for some part."""

    def __reduce__(self):
        kill()


dist.init_process_group("gloo")
Path("out").mkdir(exist_ok=True)
training = writers.WRITERS[args.writer](writers.make_model(has_adapter=args.export == "adapter"), args.strategy)
done = training.load(args.resume) if args.resume else 0
samples = torch.randn(80, writers.WIDTH, generator=torch.Generator().manual_seed(dist.get_rank()))
loader = torch.utils.data.DataLoader(
    samples, 4, sampler=range(4 * done, 80), num_workers=1, multiprocessing_context="fork"
)
for step, batch in enumerate(loader, done + 1):
    training.step(batch)
    is_doomed = step == args.kill_at and dist.get_rank() == 0 and not Path("killed").exists()
    if is_doomed and args.in_save:
        torch.save = lambda value, *rest, save=torch.save, **options: save([value, Fatal()], *rest, **options)
    if step % 6 == 0:
        training.save(step)
    if step == args.export_at:
        training.export(args.export)
    dist.barrier()
    if is_doomed:
        assert not args.in_save
        kill()

weights = repr([tensor.tolist() for tensor in training.gather_weights().values()])
if dist.get_rank() == 0:
    Path("result").write_text(f"{done} {hashlib.sha256(weights.encode()).hexdigest()}")
dist.barrier()
dist.destroy_process_group()
