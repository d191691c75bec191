"""A launch's Slurm job, and the memory of its lost nodes."""

import shutil
from pathlib import Path
from typing import Any


def slurm_id(job: Any) -> str:
    """Of the launch before this; told at once."""
    found: str = job.until("the Slurm job's id", lambda: job.output().partition("Slurm job ")[2].partition(";")[0], 300)
    return found


def memory_of_a_lost_node(job: Any) -> None:
    """On a machine of its own it would have gone with the power; those that live have swept theirs."""
    for path in Path("/dev/shm").glob(f"zrun-{job.run_dir.name}-1-*"):
        shutil.rmtree(path)
