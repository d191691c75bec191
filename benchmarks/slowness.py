"""Whether zrun names what is slow: `python -m benchmarks.slowness [--traces N] [--jobs [NAME ...]]`.

It replays seeded traces through the detectors, and runs each kind of fault as a real job. The targets are the right
cause in 95 % of the cases, shares within 5 points of the script's own clock, and no finding for a healthy job.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

from tests.decisions.slowness.traces import FAULTS, Trace

SCRIPT = Path(__file__).with_name("slowness_job.py")
ZRUN = Path(sys.executable).with_name("zrun")
TOLERANCE = 0.05


class Job(NamedTuple):
    loop: str
    fault: str
    ranks: int
    code: str | None
    """That of the right finding."""
    options: tuple[str, ...] = ()


JOBS = {
    "loader": Job("plain", "slow-loader", 1, "waits-for-data", ("--observe",)),
    "loader-session": Job("session", "slow-loader", 2, "waits-for-data"),
    "loader-trainer": Job("trainer", "slow-loader", 1, "waits-for-data"),
    "loader-lightning": Job("lightning", "slow-loader", 1, "waits-for-data"),
    "workers": Job("plain", "slow-workers", 1, "waits-for-data"),
    "rank-data": Job("plain", "slow-rank-data", 2, "straggler"),
    "rank-work": Job("session", "slow-rank-rest", 2, "straggler"),
    "slowdown-data": Job("trainer", "slowdown-data", 1, "slowdown"),
    "slowdown-work": Job("plain", "slowdown-rest", 2, "slowdown"),
    "healthy": Job("plain", "healthy", 2, None),
    "healthy-trainer": Job("trainer", "healthy", 2, None),
}


def replay(count: int) -> None:
    for fault in (None, *FAULTS):
        mistakes = {seed: mistake for seed in range(count) if (mistake := Trace(fault, seed).mistake())}
        print(f"{fault or 'healthy':20} {count - len(mistakes)} of {count} right")
        for seed, mistake in list(mistakes.items())[:3]:
            print(f"  seed {seed}: {mistake}")


def is_cause(job: Job, finding: dict[str, Any], onset: int) -> bool:
    facts = finding["evidence"]
    part = job.fault.rpartition("-")[2]
    if finding["code"] != job.code:
        return False
    if job.code == "straggler":
        return (facts["ranks"], facts["part"]) == ([1], part)
    if job.code == "slowdown":
        return facts["part"] == part and abs(facts["step"] - onset) <= 10
    return SCRIPT.name in finding["text"] and ("each epoch" in finding["text"]) == (part == "workers")


def run(name: str, seconds: float) -> None:
    job = JOBS[name]
    with tempfile.TemporaryDirectory() as path:
        folder = Path(path)
        (folder / SCRIPT.name).write_text(SCRIPT.read_text())
        variables = os.environ | {"XDG_STATE_HOME": str(folder / "state"), "OMP_NUM_THREADS": "1"}
        command = [ZRUN, *job.options, f"--nproc-per-node={job.ranks}", SCRIPT.name, job.loop, job.fault, str(seconds)]
        ended = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, check=False)
        if ended.returncode:
            sys.exit(f"{name} failed:\n{ended.stdout}{ended.stderr}")
        status = json.loads(subprocess.check_output([ZRUN, "status", "--json"], cwd=folder, env=variables))
        clocks = [json.loads((folder / f"clock-{rank}.json").read_text()) for rank in range(job.ranks)]
    errors = {
        f"{part} of rank {rank['rank']}": abs((rank["time"][part] or 0.0) - own)
        for rank, clock in zip(status["nodes"][0]["ranks"], clocks, strict=True)
        for part, own in clock["shares"].items()
        if part != "rest"  # the script times only its sleeps
    }
    worst = max(errors, key=errors.__getitem__)
    findings = status["findings"]
    causes = [finding for finding in findings if is_cause(job, finding, clocks[0]["onset"])]
    allowed = {job.code, "waits-for-data"} if job.fault == "slowdown-data" else {job.code}
    is_right = bool(causes) == bool(job.code) and all(finding["code"] in allowed for finding in findings)
    verdict = "right" if is_right and errors[worst] <= TOLERANCE else "WRONG"
    print(f"{name:20} {verdict}; largest error {100 * errors[worst]:.1f} points ({worst})", flush=True)
    for finding in findings:
        print(f"  {finding['text']}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--traces", type=int, default=200, help="of each kind")
    parser.add_argument("--jobs", nargs="*", choices=list(JOBS), default=list(JOBS))
    parser.add_argument("--seconds", type=float, default=32, help="for which a job has its fault")
    arguments = parser.parse_args()
    if arguments.traces:
        replay(arguments.traces)
    for name in arguments.jobs:
        run(name, arguments.seconds)


if __name__ == "__main__":
    main()
