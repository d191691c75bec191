"""Measures the recovery from faults under zrun, torchrun, NVRx, DLRover and torchft.

Each outcome is stored at once, and the same command continues a run that was cut off. Once the repository's own results
are complete, the command writes them to the manual and draws the chart. For a short try:

    python -m benchmarks.recovery --results /tmp/try.json --trials 1 --warm-up 0 --launchers zrun torchrun

It installs the peers in ~/.cache. It needs Trainer, `unshare`, `ip`, and root or user namespaces. The pinned NVRx and
torchft need Python 3.11 or 3.12. On a newer one, it installs 3.11 with micromamba, and runs all launchers on that.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.recovery import report
from benchmarks.recovery.launchers import LAUNCHERS, install
from benchmarks.recovery.results import FAULTS, JOBS, PUBLISHED, Results, Settings, Turn, launchers_of, turns
from tests.support import older_python

PEERS_PYTHON = (3, 12)
"""The newest for which all pinned peers have a build."""
SET_UP = """
PATH="$PATH:/usr/sbin" ip link set lo up
hostname localhost
mount -t tmpfs tmpfs /dev/shm
echo "hosts: files" > /dev/shm/nsswitch.conf  # ask no name server
mount --bind /dev/shm/nsswitch.conf /etc/nsswitch.conf
"$@"
exit  # keeps this shell as process 1, which reaps the orphans
"""


def isolated(command: list[str]) -> list[str]:
    """Wrap a command so that it reaches only its own loopback, and leaves no process and no shared memory behind."""
    user = ["--map-root-user"] if os.geteuid() else []
    namespaces = ["--net", "--uts", "--pid", "--mount-proc", "--kill-child"]
    return ["unshare", *user, *namespaces, "sh", "-ec", SET_UP, "sh", *command]


def measure(path: Path, turn: Turn, wanted: list[str]) -> bool:
    """Start jobs until each `wanted` fault has this turn's outcome. Return False if a job fails without a fault."""
    job, launcher, trial = turn
    while faults := [fault for fault in Results.load(path).missing(turn) if fault in wanted]:
        install(LAUNCHERS[launcher])  # while there is a network
        folder = tempfile.mkdtemp(prefix="zrun-recovery-")
        print(f"round {trial + 1}: {job} under {launcher}, with its logs in {folder}", flush=True)
        command = [sys.executable, "-m", "benchmarks.recovery.job", str(path), folder, job, launcher, *faults]
        if subprocess.run(isolated(command), stdin=subprocess.DEVNULL, check=False).returncode:
            return False
    return True


def move_to_the_peers_python() -> None:
    """Do so whichever launchers are selected, or one file could get the results of two environments."""
    if sys.version_info[:2] <= PEERS_PYTHON:
        return
    if not shutil.which("micromamba"):
        raise SystemExit("NVRx and torchft need Python 3.11 or 3.12: run this with one of them, or install micromamba")
    python = older_python.with_everything()
    print(f"continuing with {python}, because NVRx and torchft need an older Python", flush=True)
    os.execv(python, [python, "-m", "benchmarks.recovery", *sys.argv[1:]])


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # end the job as on Ctrl-C
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--results", type=Path, default=PUBLISHED, metavar="FILE")
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(JOBS))
    parser.add_argument("--launchers", nargs="+", choices=LAUNCHERS, default=list(LAUNCHERS))
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS))
    parser.add_argument("--again", action="store_true", help="discard the stored outcomes of the selected cells")
    parser.add_argument("--trials", type=int, default=Settings.trials, help="rounds, each with every fault once")
    parser.add_argument("--warm-up", type=float, default=Settings.warm_up_s, help="seconds before zrun's first fault")
    parser.add_argument("--limit", type=float, default=Settings.limit_s, help="seconds until a hang is ended")
    options = parser.parse_args()

    path = options.results.resolve()
    settings = Settings(options.trials, options.warm_up, options.limit)
    if path == PUBLISHED and settings != Settings():
        parser.error("the manual's results have the default settings; name another file with --results")
    results = Results.load(path) if path.exists() else Results(settings)
    if results.settings != settings:
        parser.error(f"{path} was measured with {results.settings}; use those, or name another file with --results")
    move_to_the_peers_python()

    selected = [(job, name) for job in options.jobs for name in launchers_of(job) if name in options.launchers]
    if options.again:
        for job, name in selected:
            for fault in options.faults:
                results.cells.pop(f"{job}/{name}/{fault}", None)
    results.save(path)

    failed = []
    for turn in turns(settings.trials):
        subject = f"{turn.job} under {turn.launcher}"
        if (turn.job, turn.launcher) in selected and subject not in failed and not measure(path, turn, options.faults):
            failed.append(subject)

    results = Results.load(path)
    print(f"\n{report.ratio_table(results)}\n\n{report.tables(results)}")
    if failed:
        raise SystemExit(f"not finished: {', '.join(failed)}; the same command continues")
    if path == PUBLISHED and results.is_complete:
        report.publish(results)
        print(f"wrote {report.MANUAL} and {report.METHODS}")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        raise SystemExit("interrupted; the same command continues") from None
