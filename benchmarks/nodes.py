"""Measures recovery from node loss, either onto a spare or by shrinking the world size.

    python benchmarks/nodes.py [--trials 3] [--only spare|shrink]

Nodes are network namespaces (requires root), each with an agent and one rank: DDP, gloo, 50 ms steps, a 3 s lease. A
power loss is simulated by cutting a node's link and then killing its processes. Prints the seconds (median [min..max])
until the other nodes are ordered to stop, and until the first new step. Targets: lease + 1 s for the order; 8 s for the
step with a spare, 10 s when shrinking.
"""

import argparse
import os
import shutil
import signal
import statistics
import sys
import tempfile
import time
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, Final

HERE: Final = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))  # reuse the tests' simulated machines

from benchmarks.recover import steps, wait  # noqa: E402
from tests.e2e.hosts.conftest import Hosts  # noqa: E402

AFTER: Final = 30
BARS: Final = {"spare": 8.0, "shrink": 10.0}
ORDERED_BAR_S: Final = 4.0


@dataclass(frozen=True)
class Outcome:
    """Times in seconds; `again` counts repeated steps."""

    ordered_s: float
    back_s: float
    again: int


def run(case: str) -> Outcome:
    folder = Path(tempfile.mkdtemp(prefix="zrun-bench-"))
    env = {k: v for k, v in os.environ.items() if not k.startswith("ZRUN_")}
    env |= {"BENCH_FOLDER": str(folder), "OMP_NUM_THREADS": "1", "XDG_STATE_HOME": str(folder / "state")}
    names = ("a", "b", "c") if case == "spare" else ("a", "b")
    hosts = Hosts(folder, env, names)
    try:
        hosts.start_coordinator()
        for name in names:
            hosts.start_agent(name)
        nodes, extra = (2, "placement: {spares: 1}\n") if case == "spare" else ("1:2", "")
        extra += "standby: {paced: false}\n"
        job = hosts.job(f"{HERE / 'neutral.py'} --steps 100000 --session", nodes=nodes, extra=extra)
        job.start("-d")
        wait(lambda: [s for s in steps(folder) if s["step"] >= AFTER], 180.0)
        first, lost = job.status()["attempts"][0]["nodes"]
        wait(lambda: all('"ready": [' in hosts.log(name) for name in names), 180.0)
        struck = time.time()
        hosts.cut_power(lost)
        best = max(s["step"] for s in steps(folder))
        old = {s["pid"] for s in steps(folder)}

        def later() -> list[dict[str, Any]]:
            return [s for s in steps(folder) if s["pid"] not in old and s["rank"] == 0]

        wait(lambda: any(s["step"] > best for s in later()), 180.0)
        back = next(s["t"] for s in later() if s["step"] > best)
        ordered = datetime.fromisoformat(hosts.events(first, "kill all")[0]["ts"]).timestamp()
        return Outcome(ordered - struck, back - struck, sum(s["step"] <= best for s in later()))
    finally:
        hosts.end()
        shutil.rmtree(folder, ignore_errors=True)


def show(values: list[float], bar: float) -> str:
    middle = statistics.median(values)
    return f"{middle:.2f} [{min(values):.2f}..{max(values):.2f}] {'ok' if middle <= bar else f'over {bar:g}'}"


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up as on Ctrl-C
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--trials", type=int, default=3)
    parser.add_argument("--only", choices=BARS)
    asked = parser.parse_args()
    print(f"{'after':9}{'others ordered':32}{'first new step':32}done again")
    for case in [asked.only] if asked.only else list(BARS):
        found = [run(case) for _ in range(asked.trials)]
        ordered = show([one.ordered_s for one in found], ORDERED_BAR_S)
        back = show([one.back_s for one in found], BARS[case])
        print(f"{case:9}{ordered:32}{back:32}{'/'.join(str(one.again) for one in found)}", flush=True)


if __name__ == "__main__":
    main()
