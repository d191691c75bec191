"""A tiny job and its checkpoint folder."""

from pathlib import Path
from typing import Any

import torch
from torch import nn

from zrun.state.checkpointer import Checkpointer
from zrun.state.components.progress import Progress, SaveResult
from zrun.state.components.train_state import TrainState


class Job:
    """A tiny model with its optimizer and scheduler, after `steps` steps."""

    def __init__(self, width: int = 4, steps: int = 0, scheduler: bool = True, seed: int = 0) -> None:
        torch.manual_seed(seed)
        self.model = nn.Sequential(nn.Linear(width, width), nn.BatchNorm1d(width))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.1)
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 2) if scheduler else None
        for _ in range(steps):
            self.model(torch.randn(3, width)).sum().backward()
            self.optimizer.step()
            if self.scheduler:
                self.scheduler.step()
        self.train_state = TrainState(self.model, self.optimizer, self.scheduler)

    def state(self) -> list[Any]:
        moments = [v.tolist() for s in self.optimizer.state.values() for v in s.values()]
        return [[t.tolist() for t in self.model.state_dict().values()], moments, self.optimizer.param_groups[0]["lr"]]


class Folder:
    """Opens one checkpoint folder as attempt after attempt of a job of one rank."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.warned: list[str] = []

    def open(self, attempt: int = 1, *, owner: str = "toy-1", claim: int | None = 0, **options: Any) -> Checkpointer:
        made = Checkpointer(
            self.path,
            job=owner,
            name="toy",
            attempt=attempt,
            rank=0,
            world_size=1,
            seed=3,
            fresh=options.pop("fresh", False),
            allow_changed=options.pop("allow_changed", ()),
            warn=self.warned.append,
            **options,
        )
        if claim is not None:
            made.claim(claim)
        return made

    def restore(self, job: Job, attempt: int = 2, resume: str = "auto", **options: Any) -> Any:
        fingerprint = options.pop("fingerprint", {})
        return self.open(attempt, claim=None, **options).restore(job.train_state, resume, fingerprint)

    def flip(self, step: int, file: str, at: int) -> None:
        path = self.path / f"step-{step:06d}" / file
        raw = bytearray(path.read_bytes())
        raw[at] ^= 1
        path.write_bytes(raw)


def save(made: Checkpointer, job: Job, step: int, fingerprint: dict[str, Any] | None = None) -> SaveResult:
    return made.save(job.train_state, Progress(step=step, batch=f"b{step}", cursor={"done": step}), fingerprint or {})


def saved(folder: Folder, *steps: int) -> dict[int, Job]:
    made = folder.open()
    jobs = {step: Job(steps=step, seed=step) for step in steps}
    for step, job in jobs.items():
        save(made, job, step)
    return jobs
