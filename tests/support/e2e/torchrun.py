"""Runs an example under plain torchrun."""

import subprocess
import sys
from pathlib import Path


def torchrun(ranks: int, script: Path, *arguments: str) -> str:
    """What the ranks printed; fails with their errors if they do not end well within 100 s."""
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(ranks)]
    with subprocess.Popen(
        [*command, str(script), *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        cwd=script.parent,
    ) as process:
        try:
            shown, errors = process.communicate(timeout=100)
        except subprocess.TimeoutExpired:
            process.terminate()  # torchrun ends its ranks before it ends
            raise
    assert process.returncode == 0, errors[-3000:]
    return shown
