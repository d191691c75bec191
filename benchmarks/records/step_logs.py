"""Replays the logs of healthy runs on real GPUs through the detectors of hangs, slowdowns and bad losses.

    python -m benchmarks.records.step_logs modded-nanogpt/records

The logs are from github.com/KellerJordan/modded-nanogpt (MIT). They have rank 0's clock after each step, or only
after each validation, in which case only their losses are used. That clock stops for validations, so their pauses are
missing here.

The detectors get a report once a second, as from an agent, on default settings. A report shows an idle CPU and no
collectives, so that nothing excuses a long step. A suspicion that ends before the console would announce it is
counted apart. So is a first step that is named within its limit: a real one compiles, and is only called busy.

Many of these runs enlarge their batches on purpose. A slowdown counts as false unless the log's own mean step is longer
after the reported step than before it.
"""

import argparse
import re
import sys
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import accumulate
from pathlib import Path
from statistics import fmean
from types import SimpleNamespace

from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.core.ipc.time_account import Account, Part
from zrun.decisions.events import Suspected
from zrun.decisions.hang.detector import HangDetector
from zrun.decisions.slowness.watch import SlownessWatch
from zrun.decisions.views.account import IDLE_PAUSE_S
from zrun.spec.job import Watchdog
from zrun.watch.rank.metrics import MetricRecorder

LINE = re.compile(r"^step:(\d+)/\d+ (?:(\w+_loss):(\S+) )?.*?train_time:([\d.]+)(m?s) ", re.MULTILINE)
MIN_TIMED_STEPS = 100
REAL_SLOWDOWN = 1.2
"""The least ratio of the mean steps after and before a slowdown that confirms it."""
FALSE_ALARMS = ("announced hang", "false slowdown", "bad loss")
NO_PARTS = (0.0,) * len(Part)


@dataclass
class Run:
    steps_s: list[float] = field(default_factory=list)
    """The duration of each step from the first on, for as long as the log has every step."""
    losses: list[tuple[int, str, float]] = field(default_factory=list)


def read_runs(text: str) -> list[Run]:
    """A file may hold several runs. Early scripts reset their clock after ten steps."""
    runs = []
    last_step = 0
    last_s = 0.0
    for number, name, loss, clock, unit in LINE.findall(text):
        step = int(number)
        clock_s = float(clock) / (1000 if unit == "ms" else 1)
        if not runs or step < last_step:
            runs.append(Run())
            last_s = 0.0
        run = runs[-1]
        if name:
            run.losses.append((step, name, float(loss)))
        if step == len(run.steps_s) + 1:
            run.steps_s.append(clock_s - last_s if clock_s >= last_s else clock_s)
            last_s = clock_s
        last_step = step
    return runs


def make_row(step: int, age_s: float, previous_s: float) -> RankRow:
    """`step` is the one in progress."""
    return RankRow(
        rank=0,
        pid=1000,
        step=step,
        phase=Phase.STEP if step > 1 else Phase.FIRST_STEP,
        batch=None,
        progress_age_s=age_s,
        phase_age_s=age_s,
        step_s=previous_s,
        collectives_entered=0,
        coll_age_s=0.0,
        coll_op="none",
        cpu_cores_used=0.0,
        state="S",
        flags=RowFlag.ALIVE | (RowFlag.STEPPING if step > 1 else RowFlag(0)),
    )


def replay_steps(steps_s: list[float]) -> Iterator[tuple[str, str]]:
    """Yield the kind and the text of each alarm."""
    ends = list(accumulate(steps_s, initial=0.0))
    hangs = HangDetector(Watchdog(), 1)
    slowness = SlownessWatch()
    changes = {}
    for now in range(1, int(ends[-1])):
        done = bisect_right(ends, now) - 1
        row = make_row(done + 1, now - ends[done], steps_s[done - 1] if done else 0.0)
        for event in hangs.check_ranks({0: row}, now, {}, {0: "node"}, 0):
            if isinstance(event, Suspected) and not event.cleared:
                kind = "announced hang" if steps_s[done] >= IDLE_PAUSE_S else "unannounced pause"
                if not done and event.stall.is_early:
                    kind = "long first step"
                yield kind, f"step {done + 1} takes {steps_s[done]:.1f} s: {event.because[0]}"
        if done > 1:
            since = slowness.steady_since
            for finding in slowness.look({0: Account(0, done, ends[done] - ends[1], NO_PARTS)}, None):
                if not finding.over:
                    changes[finding.text] = (max(since, 1), finding.evidence["step"] - 1, done)
    for text, (since, step, noticed) in changes.items():
        is_real = fmean(steps_s[step:noticed]) >= REAL_SLOWDOWN * fmean(steps_s[since:step])
        yield "real slowdown" if is_real else "false slowdown", text


def replay_losses(losses: list[tuple[int, str, float]]) -> list[tuple[str, str]]:
    alarms = []
    rank = SimpleNamespace(
        warn=print, drill_tracer=None, note=lambda _kind, **note: alarms.append(("bad loss", str(note)))
    )
    recorder = MetricRecorder(rank)
    for step, name, value in losses:
        recorder.watch(step, {name: value})
    if losses and recorder.finite_loss() is None:
        raise ValueError(f"{losses[0][1]} is not watched as a loss")
    return alarms


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="the folder of the logs, which is searched for *.txt and *.log")
    parser.add_argument("--verbose", action="store_true", help="also list the real slowdowns")
    options = parser.parse_args()
    totals = Counter()
    alarms = Counter(dict.fromkeys(FALSE_ALARMS, 0))
    for path in sorted([*options.folder.rglob("*.txt"), *options.folder.rglob("*.log")]):
        runs = read_runs(path.read_text(errors="replace"))
        totals.update({"files": 1, "files in another format": not runs})
        for run in runs:
            found = replay_losses(run.losses)
            totals.update({"runs": 1, "losses": len(run.losses)})
            if len(run.steps_s) >= MIN_TIMED_STEPS:
                found += replay_steps(run.steps_s)
                totals.update({"timed runs": 1, "steps": len(run.steps_s), "hours": sum(run.steps_s) / 3600})
            for kind, text in found:
                alarms[kind] += 1
                if options.verbose or kind != "real slowdown":
                    print(f"{path.relative_to(options.folder)}: {kind}: {text}")
    if not totals["runs"]:
        parser.error("no log there has a line such as `step:1/100 train_time:85ms`")
    print(", ".join(f"{count:,.0f} {name}" for name, count in totals.items()))
    print(", ".join(f"{kind}: {count}" for kind, count in alarms.items()))
    return int(any(alarms[kind] for kind in FALSE_ALARMS))


if __name__ == "__main__":
    sys.exit(main())
