"""Measures the resume of a Trainer job in a stream, and what the data cursor adds to a healthy step.

One job under zrun is killed after 10,000 samples and after --samples. Trainer then resumes from its checkpoint
of the second kill. Each time lasts until the end of the first step. It needs datasets, and takes about five minutes.

    python benchmarks/stream_resume.py [--samples 1000000]
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import datasets
import pyarrow as pa
import pyarrow.parquet as pq
import torch
from torch.utils.data import DataLoader

from zrun.state.loaders.cursor import Cursor
from zrun.state.loaders.reading import EpochReader
from zrun.watch.guard import Guard

JOB = Path(__file__).resolve().with_name("stream_job.py")
BATCH = 500
EARLY_SAMPLES = 10_000
SHARD_ROWS = 30_000
WORDS = 256


def write_shards(folder: Path, samples: int) -> None:
    for shard in range(samples // SHARD_ROWS + 2):
        rows = [f"{shard * SHARD_ROWS + row} " * WORDS for row in range(SHARD_ROWS)]
        pq.write_table(pa.table({"text": rows}), folder / f"rows-{shard:04}.parquet", row_group_size=1000)


def measure_resumes(folder: Path, samples: int) -> None:
    steps = [str(EARLY_SAMPLES // BATCH), str(samples // BATCH)]
    env = os.environ | {"HF_HUB_OFFLINE": "1", "HF_HOME": str(folder / "hub"), "OMP_NUM_THREADS": "1"}

    def run(*words: object) -> None:
        subprocess.run(list(map(str, words)), cwd=folder, env=env, stdout=sys.stderr, check=True)

    def moment(name: str) -> float:
        return float((folder / name).read_text())

    run(Path(sys.executable).with_name("zrun"), "--nproc-per-node", "1", JOB, *steps)
    early_s, late_s = (moment(f"continued-{step}") - moment(f"killed-{step}") for step in steps)
    print(f"zrun after {EARLY_SAMPLES:,} samples: {early_s:.2f} s")
    print(f"zrun after {samples:,} samples: {late_s:.2f} s ({late_s / early_s:.2f} x)", flush=True)

    began_at = time.time()
    run(sys.executable, JOB, *steps, "--resume")
    own_s = moment(f"continued-{steps[1]}") - began_at
    print(f"Trainer after {samples:,} samples: {own_s:.1f} s ({own_s / late_s:.0f} x zrun's)")


def measure_reads(folder: Path) -> None:
    """Read two equal streams in turns, one of them with a cursor. That pays for the digest of each batch's id too."""
    batch = {name: torch.ones(8, 2048, dtype=torch.long) for name in ("input_ids", "attention_mask", "labels")}
    passes = []
    for has_cursor in (False, True):
        stream = datasets.IterableDataset.from_parquet(str(folder / "rows-0000.parquet"), cache_dir=str(folder / "hub"))
        loader = DataLoader(stream, collate_fn=lambda _: batch)
        reader = EpochReader(Guard("reader", print), loader, cursor=Cursor([loader]) if has_cursor else None)
        reader.begin_epoch()
        passes.append((reader, iter(loader)))

    added_s = []
    for _ in range(10_000):
        moments = [time.thread_time()]
        for reader, batches in passes:
            reader.read(batches.__next__)
            moments.append(time.thread_time())
        added_s.append(moments[2] - 2 * moments[1] + moments[0])
    mean_s = statistics.mean(added_s)
    print(f"the cursor adds {1e6 * mean_s:.0f} µs to a batch, which is 0.2 % of {1000 * mean_s / 0.002:.0f} ms")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--samples", type=int, default=1_000_000)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        write_shards(Path(name), options.samples)
        measure_reads(Path(name))
        measure_resumes(Path(name), options.samples)


if __name__ == "__main__":
    main()
