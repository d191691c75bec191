"""Measures how often a leak is named as the cause, and whether healthy jobs get a warning.

    python -m benchmarks.growth [--seeds 50] [--no-jobs] [--only KIND...] [--seconds 24]

Seeded traces of each resource are replayed through the detector (growth_traces.py). Then each kind runs as a real job
(growth_job.py) against a real limit: a cgroup, a ulimit, a private /dev/shm, or a share of a null GPU. The jobs need
root. Exits with 1 if fewer than 95 % of the leaks are named, or if a healthy job is warned or blamed.
"""

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from benchmarks import growth_traces as traces

from zrun.core.diagnosis.growth import Growth, Resource, Role

SCRIPT: Final = Path(__file__).resolve().with_name("growth_job.py")
CGROUP_BYTES: Final = 1400 << 20
_CGROUP_LIMITS: Final = {Path("/sys/fs/cgroup/memory"): "memory.limit_in_bytes", Path("/sys/fs/cgroup"): "memory.max"}


class Kind(NamedTuple):
    """What a job leaks and in which process. A leak with no role is in none. Healthy jobs have no resource."""

    resource: Resource | None
    role: Role | None = Role.RANK


JOBS: Final = {
    "memory": Kind(Resource.HOST_MEMORY),
    "memory-in-worker": Kind(Resource.HOST_MEMORY, Role.LOADER),
    "copy-on-write": Kind(Resource.HOST_MEMORY, Role.LOADER),
    "address-space": Kind(Resource.ADDRESS_SPACE),
    "files": Kind(Resource.OPEN_FILES),
    "files-in-worker": Kind(Resource.OPEN_FILES, Role.LOADER),
    "kept-batches": Kind(Resource.OPEN_FILES),
    "shm": Kind(Resource.SHM),
    "shm-files": Kind(Resource.SHM, None),
    "gpu": Kind(Resource.GPU_MEMORY),
    "healthy": Kind(None),
    "gpu-healthy": Kind(None),
}


def names(growth: Growth | None, kind: Kind, rank: int) -> bool:
    """Whether the growth is that of the right resource in the right process."""
    if growth is None or growth.resource is not kind.resource:
        return False
    return not growth.ranks if kind.role is None else (growth.ranks, growth.role) == ((rank,), kind.role)


def replay_leaks(resource: Resource, seeds: int) -> int:
    """Print the results for one resource, and return how many causes were right."""
    right = 0
    notices = []
    errors = []
    for seed in range(seeds):
        trace = traces.leak(resource, seed)
        result = traces.replay(trace)
        assert result.failure is not None
        assert result.failed_at is not None
        kind = Kind(resource, trace.holder.role)
        right += names(result.failure.growth, kind, trace.holder.rank)
        if result.warned_at is not None and names(result.warnings[0], kind, trace.holder.rank):
            left_s = result.failed_at - result.warned_at
            notices.append(left_s / result.failed_at)
            errors.append(abs(result.warnings[0].left_s / left_s - 1))
    print(
        f"{resource:<14} cause {right}/{seeds}, warned {len(notices)}/{seeds}; medians: "
        f"{statistics.median(notices):.0%} of the run left, time left off by {statistics.median(errors):.0%}"
    )
    return right


def replay_healthy(kind: str, seeds: int) -> int:
    """Print and return the number of false warnings and verdicts."""
    results = [traces.replay(traces.healthy(kind, seed)) for seed in range(seeds)]
    wrong = sum(bool(result.warnings or (result.failure and result.failure.growth)) for result in results)
    print(f"{kind:<30} warned or blamed {wrong}/{seeds}")
    return wrong


@contextlib.contextmanager
def memory_cgroup(limit_bytes: int) -> Iterator[Path]:
    top, limit = next((top, limit) for top, limit in _CGROUP_LIMITS.items() if top.is_dir())
    group = top / f"zrun-growth-{os.getpid()}"
    group.mkdir()
    try:
        (group / limit).write_text(str(limit_bytes))
        yield group
    finally:
        for pid in (group / "cgroup.procs").read_text().split():  # the coordinator outlives the command a little
            with contextlib.suppress(ProcessLookupError):
                (top / "cgroup.procs").write_text(pid)
        group.rmdir()


def run_job(
    name: str, seconds: float, folder: Path, ranks: int = 1, *options: str, memory_bytes: int = CGROUP_BYTES
) -> dict[str, Any]:
    """Run one kind under all limits at once, and return the verdict. The console's output is in `folder`/console."""
    env = {key: value for key, value in os.environ.items() if not key.startswith("ZRUN_")}
    env |= {"XDG_STATE_HOME": str(folder / "state"), "OMP_NUM_THREADS": "1"}
    if name.startswith("gpu"):
        from tests.null_gpu.build import variables

        env |= variables() | {"NULL_GPU_DIR": str(folder)}
    zrun = [sys.executable, "-m", "zrun.cli.main", "--max-restarts=0", f"--nproc-per-node={ranks}", *options]
    with memory_cgroup(memory_bytes) as group, (folder / "console").open("w") as console:
        limits = "ulimit -n 1024 && mount -t tmpfs -o size=128m tmpfs /dev/shm"
        if not name.startswith("gpu"):  # the CUDA build of torch alone needs most of it
            limits += f" && echo $$ > {group}/cgroup.procs"
        command = [
            "unshare",
            "--mount",
            "sh",
            "-c",
            f'{limits} && exec "$@"',
            "sh",
            *zrun,
            str(SCRIPT),
            name,
            str(seconds),
        ]
        subprocess.run(
            command, cwd=folder, env=env, stdin=subprocess.DEVNULL, stdout=console, stderr=console, check=False
        )
    verdict: dict[str, Any] = json.loads(next(folder.rglob("verdict.json")).read_text())
    return verdict


def judge_job(name: str, seconds: float) -> bool:
    kind = JOBS[name]
    with tempfile.TemporaryDirectory(prefix="zrun-growth-") as folder:
        verdict = run_job(name, seconds, Path(folder))
    warnings = [finding for finding in verdict["findings"] if finding["topic"] == "growth"]
    causes = [Growth.from_dict(incident["growth"]) for incident in verdict["incidents"] if incident["growth"]]
    if kind.resource is None:
        right = verdict["state"] == "SUCCEEDED" and not warnings
    else:
        right = bool(causes) and names(causes[-1], kind, 0)
    print(f"{name:<17}{'right' if right else 'WRONG'}: {verdict['reason']}")
    for warning in warnings:
        print(f"{'':<17}warned: {warning['text']}")
    return right


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=50, help="traces of each kind")
    parser.add_argument("--no-jobs", action="store_true")
    parser.add_argument("--only", nargs="+", choices=JOBS, help="run these jobs, and no traces")
    parser.add_argument("--seconds", type=float, default=24.0, help="how long a job's leak takes")
    options = parser.parse_args()
    leaks = 0
    named = 0
    false_alarms = 0
    if not options.only:
        leaks = options.seeds * len(Resource)
        named = sum(replay_leaks(resource, options.seeds) for resource in Resource)
        false_alarms = sum(replay_healthy(kind, options.seeds) for kind in traces.HEALTHY)
    for name in () if options.no_jobs else options.only or JOBS:
        right = judge_job(name, options.seconds)
        if JOBS[name].resource is None:
            false_alarms += not right
        else:
            leaks += 1
            named += right
    print(f"{named} of {leaks} leaks named; {false_alarms} false alarms")
    return int(named < 0.95 * leaks or false_alarms > 0)


if __name__ == "__main__":
    sys.exit(main())
