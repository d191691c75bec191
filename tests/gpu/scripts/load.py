"""Keeps the GPU busy with the matrix products of a large layer, and records what an agent reads from it meanwhile."""

import time
from concurrent.futures import ThreadPoolExecutor

import msgspec
import torch
import witness

from zrun.agent.host.gpu_monitor import read_once

LOAD_S = 10


def main():
    tokens = torch.randn(8192, 4096, dtype=torch.bfloat16, device="cuda")
    layer = torch.nn.Sequential(torch.nn.Linear(4096, 11008), torch.nn.GELU(), torch.nn.Linear(11008, 4096)).to(tokens)

    def train():
        layer(tokens).square().mean().backward()
        torch.cuda.synchronize()

    train()
    ends_at = time.monotonic() + LOAD_S
    with ThreadPoolExecutor(1) as pool:
        while time.monotonic() < ends_at:
            reading = pool.submit(read_once)
            while not reading.done():
                train()
            sample = reading.result()
            witness.note(
                "sample",
                gpus=[msgspec.to_builtins(gpu) for gpu in sample.gpus],
                utilization=max((gpu.utilization or 0 for gpu in sample.gpus), default=0),
                working=sample.working,
                throttled=sample.throttled,
                problems=sample.problems,
                reader_failure=sample.reader_failure,
            )


if __name__ == "__main__":
    main()
