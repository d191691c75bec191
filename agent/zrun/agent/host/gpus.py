"""Counts the GPUs that a process sees. nvidia-smi is quick; for other devices, torch is asked in a subprocess."""

import re
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

VISIBLE_DEVICES: Final = "CUDA_VISIBLE_DEVICES"
DEV: Final = Path("/dev")
_DEVICE_FILES: Final = (
    "kfd",  # AMD
    "dri/renderD*",  # Intel
    "accel/accel*",  # Gaudi and others
    "davinci[0-9]*",  # Ascend
    "nvidia[0-9]*",  # in a container without nvidia-smi
    "nvgpu",  # Jetson
    "dxg",  # any GPU under WSL
)
_TORCH_TIMEOUT_S: Final = 300.0
"""The first import of torch from a network file system can take minutes."""
# This program first drops "" from sys.path, so that no file in the working directory can shadow a module.
_COUNTING_PROGRAM: Final = """
import sys
sys.path[:] = filter(None, sys.path)
import torch
devices = getattr(torch, sys.argv[1])
print("\\ndevices:", devices.device_count() if devices.is_available() else 0)
"""


class CountError(Exception):
    """torch has not answered."""


def run_nvidia_smi(*options: str) -> list[str]:
    """Return the lines that nvidia-smi prints, or none without a driver. Slow."""
    try:
        process = subprocess.run(["nvidia-smi", *options], capture_output=True, text=True, timeout=20, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return []
    return process.stdout.splitlines()


def installed() -> list[str]:
    """Return one line per GPU or MIG instance, such as "GPU 0: NVIDIA H100 (UUID: GPU-5e1f...)". Slow."""
    return run_nvidia_smi("-L")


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
            matches = gpus[int(index[1]) :][:1]  # empty if there is no such index
        else:
            matches = [line for line in listing if entry.startswith(("GPU-", "MIG-")) and f"UUID: {entry}" in line]
        if len(matches) != 1:  # the entry is invalid: it names no device, or is a prefix of several
            break
        if matches[0] in selected:
            return 0
        selected += matches
    return len(selected)


def is_selected(selection: str | None, index: int, uuid: str) -> bool:
    """Whether CUDA_VISIBLE_DEVICES is unset, or names the GPU by its index or the start of its UUID (`GPU-8f6d`)."""
    if selection is None:
        return True
    entries = [entry.strip() for entry in selection.split(",")]
    return str(index) in entries or any(entry.startswith("GPU-") and uuid.startswith(entry) for entry in entries)


def has_device_files() -> bool:
    """Whether this node may have an accelerator. Without one, importing torch to ask would only delay the job."""
    return any(any(DEV.glob(pattern)) for pattern in _DEVICE_FILES)


def count_with_torch(python: str, environment: Mapping[str, str], workdir: str, *, any_kind: bool) -> int:
    """Count as torchrun does: CUDA and ROCm devices for `gpu`, and with `any_kind` all accelerators, as for `auto`.

    Takes seconds. Raises CountError.
    """
    command = [python, "-c", _COUNTING_PROGRAM, "accelerator" if any_kind else "cuda"]
    try:
        process = subprocess.run(
            command,
            env=environment,
            cwd=workdir,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="replace",
            timeout=_TORCH_TIMEOUT_S,
            check=False,
        )
    except OSError as error:
        raise CountError(str(error)) from error
    except subprocess.TimeoutExpired:
        raise CountError(f"no answer within {_TORCH_TIMEOUT_S:.0f} s") from None

    if answer := re.search(r"^devices: (\d+)$", process.stdout, re.MULTILINE):
        return int(answer[1])
    last_line = process.stderr.strip().rpartition("\n")[2]
    raise CountError(last_line or f"exit code {process.returncode}")
