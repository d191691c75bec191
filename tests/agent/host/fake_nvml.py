"""Builds fake_nvml.c, so that the real nvidia-ml-py can be tested without a GPU."""

import os
import subprocess
from pathlib import Path


def install_fake_nvml(directory):
    """Return the variables that make a process use the library, with its state files in `directory`."""
    source = Path(__file__).with_suffix(".c")
    name = "libnvidia-ml.so.1"
    subprocess.run(["gcc", "-shared", "-fPIC", f"-Wl,-soname,{name}", source, "-o", directory / name], check=True)
    (directory / "nvidia-smi").write_text("#!/bin/sh\n")
    (directory / "nvidia-smi").chmod(0o700)
    return {"FAKE_NVML": str(directory), "LD_LIBRARY_PATH": str(directory), "PATH": f"{directory}:{os.environ['PATH']}"}
