"""Runs one job, injects its faults one after the other, and stores the outcome of each at once."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from benchmarks.kills import Mark, MarkedJob
from benchmarks.recovery.launchers import LAUNCHERS, commands, environment, named_ranks
from benchmarks.recovery.results import GUILTY_RANK, SAVE_EVERY, Outcome, Results, Settings

TIMEOUT_S: Final = 120.0
NOTICE_STEPS: Final = 5
"""A fault is ordered at least this many steps ahead."""


def fault_step(earliest: int, trial: int, trials: int, save_every: int) -> int:
    """Spread a cell's faults evenly between two saves, so that their median repeats half of that interval."""
    steps_since_save = int((trial + 0.5) * save_every / trials)
    return earliest + (steps_since_save + 1 - earliest) % save_every


def judge(fault: Mark, steps: list[Mark], output: list[tuple[float, str]], *, had_standbys: bool) -> Outcome:
    """Derive a fault's outcome from all completed `steps` of the job, and from its timed lines of `output`."""
    ranks_by_pid = {step["pid"]: step["rank"] for step in steps}
    reports = ((at, named_ranks(line, ranks_by_pid)) for at, line in output if at > fault["t"])
    named_at, ranks = next(((at, ranks) for at, ranks in reports if ranks is not None), (None, []))

    # The fault comes before the all-reduce, so no rank can complete the step that it interrupts.
    later = [step for step in steps if step["t"] > fault["t"]]
    first_times = {step["rank"]: step["t"] for step in reversed(later)}
    has_all_ranks = first_times.keys() == set(ranks_by_pid.values())

    def since_fault(at: float) -> float:
        return round(at - fault["t"], 3)

    return Outcome(
        named_s=None if named_at is None else since_fault(named_at),
        named_ranks=ranks,
        next_step_s=since_fault(later[0]["t"]) if later else None,
        all_ranks_s=since_fault(max(first_times.values())) if has_all_ranks else None,
        repeated_steps=fault["step"] - later[0]["step"] if later else None,
        had_standbys=had_standbys,
    )


class FaultyJob(MarkedJob):
    def __init__(self, folder: Path, job: str, launcher: str, settings: Settings) -> None:
        super().__init__(folder, GUILTY_RANK)
        self.job = job
        self.launcher = launcher
        self.settings = settings
        self.lines: list[tuple[float, str]] = []

    def launch(self) -> None:
        (self.folder / "marks.jsonl").touch()
        env = environment(self.launcher, self.folder)
        env |= {"BENCH_LIMIT_S": str(self.settings.limit_s), "BENCH_SAVE_EVERY": str(SAVE_EVERY[self.job])}
        for variables, command in commands(self.launcher, self.job, self.settings.limit_s):
            process = subprocess.Popen(
                command, cwd=self.folder, env=env | variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
            )
            self.processes.append(process)
            threading.Thread(target=self._read_output, args=(process.stdout,), daemon=True).start()
        self._wait("a step of all ranks", lambda: self._all_ranks_have_stepped(after=0.0))

    def suffer(self, fault: str, trial: int) -> Outcome:
        step = self._wait_for_turn(fault, trial)
        order = self.folder / f"fault-{GUILTY_RANK}-{step}"
        ordered_at = time.time()
        order.write_text(fault)
        self._wait("the fault", lambda: self.marks("fault", ordered_at))
        order.unlink()
        struck = self.marks("fault")[-1]
        had_standbys = self._has_standbys(struck["pid"])

        # torchft continues without a stuck replica, and never ends it.
        stays_stuck = self.launcher == "torchft" and fault in ("frozen", "sleep")
        with contextlib.suppress(TimeoutError):  # a launcher that does not recover has an outcome too
            self._wait("the next step", lambda: self.marks("step", struck["t"]))
            if not stays_stuck:
                self._wait("all ranks", self.has_recovered)
        outcome = judge(struck, self.marks("step"), self.lines, had_standbys=had_standbys)

        if stays_stuck:  # the next fault needs that replica
            with contextlib.suppress(ProcessLookupError, TimeoutError):
                os.kill(struck["pid"], signal.SIGKILL)
                self._wait("all ranks", self.has_recovered)
        return outcome

    def has_recovered(self) -> bool:
        return self._all_ranks_have_stepped(after=self.marks("fault")[-1]["t"])

    def stop(self) -> None:
        for process in self.processes:
            process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):  # the end of the PID namespace kills what is left
            self.processes[-1].wait(15)

    def _wait_for_turn(self, fault: str, trial: int) -> int:
        """Wait until the job is ready for a fault, and return the fault's step, which no attempt has reached yet."""
        if fault != "early" and self.launcher == "zrun":  # the peers prepare nothing for the next fault
            time.sleep(max(0.0, self.marks("step")[0]["t"] + self.settings.warm_up_s - time.time()))
            self._wait_for_standbys()

        earliest = max(mark["step"] for mark in self.marks("begin")) + NOTICE_STEPS
        if fault == "early":
            return earliest
        return fault_step(earliest, trial, self.settings.trials, SAVE_EVERY[self.job])

    def _wait_for_standbys(self) -> None:
        """Wait until they are ready, or until the attempt has run for as long as the job before its first fault."""
        pid = self.marks("step")[-1]["pid"]
        deadline = self._began_training(pid) + self.settings.warm_up_s
        while time.time() < deadline and not self._has_standbys(pid):
            time.sleep(0.5)

    def _began_training(self, pid: int) -> float:
        return next(mark["t"] for mark in self.marks("begin") if mark["pid"] == pid)

    def _has_standbys(self, pid: int) -> bool:
        """Return whether all standbys have become ready since the rank with this `pid` began to train."""
        ranks = json.dumps(list(range(LAUNCHERS[self.launcher].ranks)))
        return self.logged("**/agent.log", f'"ready": {ranks}', self._began_training(pid)) is not None

    def _all_ranks_have_stepped(self, after: float) -> bool:
        return len({mark["rank"] for mark in self.marks("step", after)}) == LAUNCHERS[self.launcher].ranks

    def _wait(self, what: str, check: Callable[[], object]) -> None:
        deadline = time.monotonic() + TIMEOUT_S + self.settings.limit_s
        while not check():
            if any(process.poll() is not None for process in self.processes):
                raise TimeoutError(f"{self.launcher} has ended before {what}")
            if time.monotonic() > deadline:
                raise TimeoutError(f"waited in vain for {what} under {self.launcher}")
            time.sleep(0.1)

    def _read_output(self, stream: Iterable[bytes]) -> None:
        with (self.folder / "out").open("a", buffering=1) as file:
            for data in stream:
                line = data.decode(errors="replace")
                self.lines.append((time.time(), line))
                file.write(f"{time.time():.3f} {line}")


def main(results_file: str, folder: str, job: str, launcher: str, *faults: str) -> None:
    """Measure the `faults` up to the first from which the job does not recover."""
    if socket.gethostname() != "localhost":
        raise SystemExit("this job is not isolated; start it with `python -m benchmarks.recovery`")

    results = Results.load(Path(results_file))
    results.versions[launcher] = LAUNCHERS[launcher].version()
    running = FaultyJob(Path(folder), job, launcher, results.settings)
    try:
        running.launch()
        for fault in faults:
            cell = results.cell(job, launcher, fault)
            outcome = running.suffer(fault, trial=len(cell))
            cell.append(outcome)
            results.save(Path(results_file))
            print(f"  {fault:12}{outcome}", flush=True)
            if not running.has_recovered():
                break
    except TimeoutError as error:
        raise SystemExit(f"{error}; its output is in {folder}/out") from None
    finally:
        running.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
