"""Measures recovery, start-up, run time and memory at a real model size, beside torchrun and other launchers.

    python -m benchmarks.real_size [--size gpt2] [--strategy ddp|fsdp2] [--kills 4] [--under zrun torchrun]
    python -m benchmarks.real_size --no-fault [--every 0]
    python -m benchmarks.real_size --peers FOLDER --under zrun torchrun nvrx dlrover torchft

Every launcher runs gpt.py on two ranks, with a checkpoint every 10 steps. The baseline is `torchrun --max-restarts`
with DCP. All launchers lose rank 1 at the same seeded random positions, which are spread evenly over the steps between
two checkpoints and over the course of a step. The baseline's pause for a save is mostly left out, in its favour.

The kills are shared among `--trials` jobs per launcher, and the order of the launchers alternates. A kill waits for the
job's first checkpoint, and for three steps of the current processes. Under zrun it also waits for the standbys and for
`--warm-up` steps, because snapshots are more frequent early in an attempt. They keep thinning out after that, so a job
repeats more steps with a longer warm-up.

Each kill prints the seconds until the end of the first new step, and their parts:

    detect   until zrun has recorded the fault
    save     until the survivor has no snapshot under way
    start    until the script's first line runs again
    set-up   the script's imports, model and optimizer
    restore  until the first step begins
    repeat   the steps that had been completed before
    step     the first new step

The lower bound is the set-up, one memcpy of a rank's state and one median step. Memory is the peak growth of the
machine's anonymous and shared memory. `--no-fault` measures the time from the command to the last step instead, and how
long training was paused between steps, which varies far less from run to run.
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import mean, median
from typing import Final

from benchmarks.kills import TIMEOUT_S, Kill, MarkedJob, draw_kills, split_time
from benchmarks.peers import PEERS, Start, commands
from benchmarks.recover import wait

from zrun.core.host.ports import free_port

SCRIPT: Final = Path(__file__).resolve().with_name("gpt.py")
SETTLING_STEPS: Final = 3


@dataclass(frozen=True)
class Size:
    layers: int
    width: int
    vocabulary: int
    tokens: int = 64

    @property
    def state_bytes(self) -> int:
        """The weights and AdamW's two moments, in float32."""
        block = 12 * self.width**2 + 13 * self.width
        return 12 * (self.layers * block + (self.vocabulary + 1024 + 2) * self.width)


SIZES: Final = {
    "tiny": Size(1, 64, 256),
    "small": Size(2, 128, 1024),
    "0.15gb": Size(12, 256, 10_000),
    "gpt2": Size(12, 768, 50_257),
    "4gb": Size(22, 1024, 50_257),
}


@dataclass(frozen=True)
class Recovery:
    after_step: int
    age: int
    """The steps that the killed process had completed."""
    seconds: float
    repeated: int
    parts: dict[str, float]

    def describe(self, copy_and_step_s: float) -> str:
        parts = ", ".join(f"{name} {seconds:.2f}" for name, seconds in self.parts.items())
        return (
            f"{self.seconds:6.2f} s; killed after step {self.after_step}, {self.age} steps into its attempt; "
            f"{self.repeated} repeated\n"
            f"{'':10}{parts}; {self.seconds / (self.parts['set-up'] + copy_and_step_s):.2f} x the lower bound"
        )


@dataclass
class Outcome:
    first_step_s: float
    step_s: float
    recoveries: dict[Kill, Recovery]
    total_s: float = 0.0
    """Without a fault: from the command to the last step."""


def used_memory() -> int:
    fields = dict(line.split()[:2] for line in Path("/proc/meminfo").read_text().splitlines())
    return (int(fields["AnonPages:"]) + int(fields["Shmem:"])) << 10


def memcpy_seconds(size: int) -> float:
    source, target = b"\1" * (256 << 20), memoryview(bytearray(256 << 20))
    times = []
    for _ in range(3):
        started = time.perf_counter()
        target[:] = source
        times.append(time.perf_counter() - started)
    return min(times) * size / len(source)


class Trial(MarkedJob):
    """One job of gpt.py in a directory of its own."""

    def __init__(self, launcher: str, options: argparse.Namespace) -> None:
        super().__init__(Path(tempfile.mkdtemp(prefix="zrun-bench-")), victim=1)
        self.launcher = launcher
        self._env = env = os.environ | {
            "BENCH_FOLDER": str(self.folder),
            "OMP_NUM_THREADS": "1",
            "XDG_STATE_HOME": str(self.folder / "state"),
            "TORCHINDUCTOR_CACHE_DIR": str(self.folder / "inductor"),
        }
        if launcher != "torchft":  # without this, torchrun's restarts with gloo often hang
            env["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        self._idle = self._peak = used_memory()
        self._closed = threading.Event()
        threading.Thread(target=self._watch_memory, daemon=True).start()
        self.start(self._commands(options), env)

    def _commands(self, options: argparse.Namespace) -> list[Start]:
        settings = asdict(SIZES[options.size]) | {"strategy": options.strategy, "every": options.every, "steps": 10**6}
        if not options.no_fault:  # the other launchers do not need a whole interval before their first checkpoint
            settings["first"] = max(1, options.every + 1 - SETTLING_STEPS)
        settings["saver"] = {"zrun": "session", "dlrover": "flash"}.get(self.launcher, "dcp")
        script = [str(SCRIPT), *(f"--{name}={value}" for name, value in settings.items())]
        script += ["--compile"] if options.compile else []
        if self.launcher in PEERS:
            return commands(self.launcher, options.peers / "bin", free_port(), script)
        if self.launcher == "torchrun":
            flags = ["--standalone", "--nproc-per-node=2", "--max-restarts=100"]
            return [({}, [sys.executable, "-m", "torch.distributed.run", *flags, *script])]
        checkpoint = {"every": f"{options.every or 100_000} steps"}
        job = {"name": "bench", "nproc_per_node": 2, "run": script, "checkpoint": checkpoint}
        (self.folder / "job.yaml").write_text(json.dumps(job))
        return [({}, [sys.executable, "-m", "zrun.cli.main", "launch", "job.yaml"])]

    def _watch_memory(self) -> None:
        while not self._closed.wait(0.05):
            self._peak = max(self._peak, used_memory())

    @property
    def memory_gib(self) -> float:
        return (self._peak - self._idle) / 2**30

    def await_standbys(self, first: int) -> None:
        """Pause the attempt that began with step `first` until its standbys are ready, which is slow on busy cores."""
        self.reach(first + 1, "begin")  # standbys start once every rank has left the body of its first step
        since = self.times("restored")[-1]
        (self.folder / "pause").touch()
        wait(lambda: time.sleep(0.1) or self.logged("runs/bench-*/agent.log", '"ready": [0, 1]', since), TIMEOUT_S)
        (self.folder / "pause").unlink()

    def close(self, keep: bool) -> None:
        self._closed.set()
        if self.launcher == "zrun":
            stop = [sys.executable, "-m", "zrun.cli.main", "stop", "--now"]
            subprocess.run(stop, env=self._env, capture_output=True, check=False)
        else:
            for process in self.processes:
                process.send_signal(signal.SIGINT)
        self.wait_for_exit()
        if keep:
            print(f"kept {self.folder}")
        else:
            shutil.rmtree(self.folder, ignore_errors=True)


def run(launcher: str, options: argparse.Namespace, kills: list[Kill]) -> Outcome:
    """Run one job, and print each recovery. If the job stalls or ends, the recoveries so far still count."""
    trial, recoveries = Trial(launcher, options), {}
    try:
        try:
            for kill in kills:
                recoveries[kill] = recovery = recover(trial, options, kill)
                print(f"{launcher:10}{recovery.describe(options.memcpy_s + trial.step_s())}", flush=True)
            if not kills:
                trial.reach(options.steps)
        except TimeoutError as error:
            print(f"{launcher:10}{error}; its output ends with:", *trial.output()[-10:], sep="\n", flush=True)
            if not recoveries:
                raise
        ends, begins = trial.times("step"), trial.times("begin")
        outcome = Outcome(ends[0] - trial.began, trial.step_s(), recoveries)
        print(
            f"{launcher:10}first step after {outcome.first_step_s:.2f} s, median step {outcome.step_s:.3f} s, "
            f"{trial.memory_gib:.1f} GiB",
            flush=True,
        )
        if not kills:
            outcome.total_s = ends[options.steps - 1] - trial.began
            pauses = [begin - end for end, begin in zip(ends[: options.steps - 1], begins, strict=False)]
            long = ", ".join(f"{step}: {seconds:.2f}" for step, seconds in enumerate(pauses, 1) if seconds >= 0.05)
            print(f"{'':10}{outcome.total_s:.2f} s; paused for {sum(pauses):.2f} s between steps (after step {long})")
        return outcome
    finally:
        trial.close(options.keep)


def recover(trial: Trial, options: argparse.Namespace, kill: Kill) -> Recovery:
    """Kill rank 1 at the next opportunity, and wait for the first new step."""
    current = trial.reach(1, newest=True)
    first = min(mark["step"] for mark in trial.marks("step") if mark["pid"] == current["pid"])
    earliest = max(current["step"] + 2, options.every + 1, first + SETTLING_STEPS)
    if trial.launcher == "zrun":
        trial.await_standbys(first)
        earliest = max(earliest, first + options.warm_up, trial.reach(1, newest=True)["step"] + 2)
    killed, completed = trial.kill_during(earliest + (kill.steps + 1 - earliest) % (options.every or 1), kill.fraction)
    done = completed[-1]["step"]
    new, repeated = trial.first_new_step(done)
    script, built, restored = (
        max(mark["t"] for mark in trial.marks(name, killed)) for name in ("script", "built", "restored")
    )
    points = {
        "detect": trial.logged("runs/bench-*/events.jsonl", "RankEnded", killed),
        "save": trial.logged("runs/bench-*/agent.log", '"kill', killed),
        "start": script,
        "set-up": built,
        "restore": restored,
        "repeat": max(repeated, default=restored),
        "step": new["t"],
    }
    return Recovery(done, done - first + 1, new["t"] - killed, len(repeated), split_time(killed, points))


def summarize(outcomes: dict[str, list[Outcome]], kills: list[Kill]) -> None:
    """Print each launcher's figures, and zrun's relative to them. A ratio covers the kills that both recovered from."""
    seconds = {
        launcher: {kill: one.seconds for job in jobs for kill, one in job.recoveries.items()}
        for launcher, jobs in outcomes.items()
    }
    for launcher, own in seconds.items() if kills else ():
        each = " ".join(f"{own[kill]:.1f}" if kill in own else "-" for kill in kills)
        print(f"{launcher:10}kill to first new step: median {median(own.values()):.2f} s, ", end="")
        print(f"mean {mean(own.values()):.2f} s ({each})")
    for launcher in [name for name in outcomes if name != "zrun"] if "zrun" in outcomes else ():
        if pairs := [
            (seconds["zrun"][k], seconds[launcher][k]) for k in kills if k in seconds["zrun"] and k in seconds[launcher]
        ]:
            ours, theirs = zip(*pairs, strict=True)
            print(
                f"zrun / {launcher}: kill to first new step: medians {median(ours) / median(theirs):.3f}, "
                f"means {mean(ours) / mean(theirs):.3f} ({' '.join(f'{a / b:.2f}' for a, b in pairs)})"
            )
        for name in ("first_step_s", "step_s", *(() if kills else ("total_s",))):
            own_s, other_s = (median(getattr(job, name) for job in outcomes[one]) for one in ("zrun", launcher))
            print(f"zrun / {launcher}: {name[:-2].replace('_', ' ')} {own_s / other_s:.3f}")


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up as on Ctrl-C
    signal.signal(signal.SIGINT, signal.default_int_handler)  # in the background, the jobs would ignore it and live on
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", choices=SIZES, default="gpt2")
    parser.add_argument("--strategy", choices=["ddp", "fsdp2"], default="ddp")
    parser.add_argument("--compile", action="store_true", help="use torch.compile, with an empty cache")
    parser.add_argument("--under", nargs="+", choices=["zrun", "torchrun", *PEERS], default=["zrun", "torchrun"])
    parser.add_argument("--peers", type=Path, help="the folder that benchmarks/peers.py has filled")
    parser.add_argument("--trials", type=int, default=2, help="jobs per launcher")
    parser.add_argument("--kills", type=int, default=4, help="per launcher, shared among its jobs")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--warm-up", type=int, default=10, help="the least steps of a zrun attempt before its kill")
    parser.add_argument("--every", type=int, default=10, help="steps between checkpoints; 0 for none")
    parser.add_argument("--no-fault", action="store_true", help="time a healthy job instead")
    parser.add_argument("--steps", type=int, default=25, help="of that job")
    parser.add_argument("--keep", action="store_true", help="keep each job's directory")
    options = parser.parse_args()
    if options.peers is None and set(options.under) & set(PEERS):
        parser.error("other launchers need --peers")
    if not 1 <= options.trials <= (options.trials if options.no_fault else options.kills):
        parser.error("use at least one trial, and at least one kill for each")
    state_bytes = SIZES[options.size].state_bytes
    options.memcpy_s = memcpy_seconds(state_bytes // (1 if options.strategy == "ddp" else 2))
    print(f"{state_bytes / 1e9:.2f} GB of state; a rank's part takes {options.memcpy_s:.2f} s to copy")
    kills = [] if options.no_fault else draw_kills(options.kills, options.every or 1, options.seed)
    if kills:
        print("kills, in steps after a checkpoint:", *(f"{kill.steps + kill.fraction:.2f}" for kill in kills))
    outcomes: dict[str, list[Outcome]] = {}
    for number in range(options.trials):
        for launcher in reversed(options.under) if number % 2 else options.under:
            with suppress(TimeoutError):
                outcome = run(launcher, options, kills[number :: options.trials])
                outcomes.setdefault(launcher, []).append(outcome)
    summarize(outcomes, kills)


if __name__ == "__main__":
    main()
