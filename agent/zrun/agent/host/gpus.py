"""Counts the GPUs that CUDA shows to a process, without importing torch."""

import re
import subprocess
from collections.abc import Sequence
from typing import Final

VISIBLE_DEVICES: Final = "CUDA_VISIBLE_DEVICES"


def query(*options: str) -> list[str]:
    """Return the lines that nvidia-smi prints, or none without a driver. Slow."""
    try:
        done = subprocess.run(["nvidia-smi", *options], capture_output=True, text=True, timeout=20, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return []
    return done.stdout.splitlines()


def installed() -> list[str]:
    """Return one line per GPU or MIG instance. Slow."""
    return query("-L")


def count_visible(listing: Sequence[str], selection: str | None) -> int:
    """Count the devices of `listing` that `selection`, a value of CUDA_VISIBLE_DEVICES, leaves visible.

    As in CUDA, entries are indices or UUID prefixes, the first invalid one ends the list, and a duplicate hides all.
    """
    gpus = [line for line in listing if line.startswith("GPU ")]
    if selection is None:
        return len(gpus)
    selected: list[str] = []
    for entry in map(str.strip, selection.split(",")):
        if index := re.match(r"\+?(\d+)", entry):
            matches = gpus[int(index[1]) :][:1]
        else:
            matches = [line for line in listing if entry.startswith(("GPU-", "MIG-")) and f"UUID: {entry}" in line]
        if len(matches) != 1:
            break
        if matches[0] in selected:
            return 0
        selected += matches
    return len(selected)
