"""A plain training loop with one leak, or none: `growth_job.py KIND SECONDS`. See benchmarks/growth.py.

The leak is paced by the clock, so that it takes about SECONDS to reach the limit that the benchmark has set.
Only the last rank leaks.
"""

import os
import resource
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, Dataset

MIB = 1 << 20
KIND = sys.argv[1]
SECONDS = float(sys.argv[2])
LEAKS = int(os.environ["RANK"]) == int(os.environ["WORLD_SIZE"]) - 1
DEVICE = "cuda" if KIND.startswith("gpu") else "cpu"
kept: list[object] = []


class Pace:
    """Tells how many units are due, so that `total` are reached after SECONDS."""

    def __init__(self, total: int) -> None:
        self._per_s = total / SECONDS if LEAKS else 0
        self._began: float | None = None
        self._given = 0

    def due(self) -> range:
        self._began = self._began or time.monotonic()
        before = self._given
        self._given = int((time.monotonic() - self._began) * self._per_s)
        return range(before, self._given)


PACE = Pace({"files": 900, "files-in-worker": 900, "kept-batches": 900, "shm": 128, "shm-files": 128}.get(KIND, 800))


class Rows(Dataset):
    def __init__(self) -> None:
        self.objects = [bytes([row % 251]) * 400 for row in range(1_200_000)] if KIND == "copy-on-write" else []

    def __len__(self) -> int:
        return 1600 if KIND == "healthy" else 10**6

    def __getitem__(self, index: int) -> torch.Tensor:
        match KIND:
            case "memory-in-worker":
                kept.extend(b"x" * MIB for _ in PACE.due())
            case "files-in-worker":
                kept.extend(Path(__file__).open() for _ in PACE.due())  # noqa: SIM115 - the leak
            case "copy-on-write":  # reading an object writes its reference count
                for part in PACE.due():
                    sum(map(len, self.objects[part * 1500 : (part + 1) * 1500]))
            case "healthy":  # until the worker is restarted
                kept.append(b"x" * (MIB // 8))
        return torch.randn(8)


def leak(batch: torch.Tensor) -> None:
    match KIND:
        case "memory" | "address-space":
            kept.extend(b"x" * MIB for _ in PACE.due())
        case "files":
            kept.extend(Path(__file__).open() for _ in PACE.due())  # noqa: SIM115 - the leak
        case "kept-batches":
            kept.extend([batch] if PACE.due() else [])
        case "shm":
            kept.extend(torch.ones(MIB // 4).share_memory_() for _ in PACE.due())
        case "shm-files":
            for number in PACE.due():
                Path(f"/dev/shm/cached-{number}").write_bytes(bytes(MIB))
        case "gpu":
            kept.extend(torch.empty(MIB // 4, device=DEVICE) for _ in PACE.due())
        case "healthy" if len(kept) < 150:  # a cache that fills
            kept.append(b"x" * MIB)


def evaluate(model: torch.nn.Module) -> None:
    model.eval()
    outputs = []
    for _ in range(30):
        outputs.append(torch.ones(MIB, device=DEVICE))
        time.sleep(0.02)
    model.train()


def main() -> None:
    dist.init_process_group("gloo")
    if DEVICE == "cuda":
        torch.cuda.set_per_process_memory_fraction(900 * MIB / torch.cuda.get_device_properties(0).total_memory)
    model = torch.nn.Linear(8, 1).to(DEVICE)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    # Only a forked worker shares pages with its rank, as `copy-on-write` needs.
    loader = DataLoader(Rows(), batch_size=4, num_workers=1, multiprocessing_context="fork")
    if KIND == "address-space":
        size = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
        resource.setrlimit(resource.RLIMIT_AS, (size + 1000 * MIB, resource.RLIM_INFINITY))
    ends = time.monotonic() + SECONDS * (1 if KIND.endswith("healthy") else 3)
    step = 0
    while True:
        for batch in loader:
            step += 1
            optimizer.zero_grad()
            if DEVICE == "cuda":  # longer and longer sequences, for each of which the allocator caches a new block
                torch.empty(min(step, 100) * MIB // 4, device=DEVICE)
            model(batch.to(DEVICE)).sum().backward()
            optimizer.step()
            leak(batch)
            if KIND.endswith("healthy") and step % 150 == 0:
                evaluate(model)
            time.sleep(0.01)
            over = torch.tensor(int(time.monotonic() > ends))
            dist.all_reduce(over)
            if over:
                return


if __name__ == "__main__":
    main()
