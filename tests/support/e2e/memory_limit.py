"""Starts a job in a cgroup with a memory limit."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

LIMIT = 1200 << 20
TOPS = {Path("/sys/fs/cgroup/memory"): "memory.limit_in_bytes", Path("/sys/fs/cgroup"): "memory.max"}


@pytest.fixture
def group() -> Iterator[Path]:
    """A memory cgroup of 1.2 GB that this test may put processes into."""
    for top, limit in TOPS.items():
        made = top / f"zrun-test-{os.getpid()}"
        try:
            made.mkdir()
            (made / limit).write_text(f"{LIMIT}\n")
        except OSError:
            with contextlib.suppress(OSError):
                made.rmdir()
            continue
        yield made
        for pid in (made / "cgroup.procs").read_text().split():
            (top / "cgroup.procs").write_text(pid)
        made.rmdir()
        return
    pytest.skip("needs a writable memory cgroup")


def start_in(group: Path, job: Any) -> None:
    """`zrun launch` and all it starts, in the cgroup."""
    command = [sys.executable, "-m", "zrun.cli.main", "launch", "job.yaml"]
    with (job.folder / "launch-1.out").open("w") as out:
        process = subprocess.Popen(
            ["sh", "-c", f'echo $$ > {group}/cgroup.procs; exec "$@"', "sh", *command],
            cwd=job.folder,
            env=job.env,
            text=True,
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    job.launches.append(process)
