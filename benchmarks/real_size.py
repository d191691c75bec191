"""Measures recovery, start-up, run time and memory at a real model size, beside torchrun and other launchers.

    python -m benchmarks.real_size [--size gpt2] [--strategy ddp|fsdp2] [--trials 2] [--under zrun torchrun]
    python -m benchmarks.real_size --no-fault [--every 0]
    python -m benchmarks.real_size --peers FOLDER --under zrun torchrun nvrx dlrover torchft

Every launcher runs gpt.py on two ranks, with a checkpoint every 10 steps. Rank 1 is killed during step 26, at offsets
that the trials spread evenly over the step. The baseline is `torchrun --max-restarts` with DCP.

Each trial prints the seconds from the kill to the end of the first new step, and their parts:

    detect   until zrun has recorded the fault
    save     until the survivor has copied its state, or declined to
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
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from dataclasses import asdict, dataclass, field
from datetime import datetime
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from benchmarks.peers import PEERS, Start, commands
from benchmarks.recover import wait

from zrun.core.host.ports import free_port

SCRIPT: Final = Path(__file__).resolve().with_name("gpt.py")
TIMEOUT_S: Final = 600.0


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


@dataclass
class Outcome:
    first_step_s: float
    step_s: float
    total_s: float
    """From the kill to the first new step, or without a fault from the command to the last step."""
    memory_gib: float
    repeated: int = 0
    pauses: dict[int, float] = field(default_factory=dict)
    """Without a fault: the seconds between each step and the next."""
    parts: dict[str, float] = field(default_factory=dict)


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


class Trial:
    """One run of gpt.py in a directory of its own."""

    def __init__(self, launcher: str, options: argparse.Namespace) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="zrun-bench-"))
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
        self.began = time.time()
        with (self.folder / "out").open("w") as out:
            self.processes = [
                subprocess.Popen(command, cwd=self.folder, env=env | more, stdout=out, stderr=out)
                for more, command in self._commands(options)
            ]

    def _commands(self, options: argparse.Namespace) -> list[Start]:
        settings = asdict(SIZES[options.size]) | {"strategy": options.strategy, "every": options.every, "steps": 1000}
        settings["saver"] = {"zrun": "session", "dlrover": "flash"}.get(self.launcher, "dcp")
        script = [str(SCRIPT), *(f"--{name}={value}" for name, value in settings.items())]
        script += ["--compile"] if options.compile else []
        if self.launcher in PEERS:
            return commands(self.launcher, options.peers / "bin", free_port(), script)
        if self.launcher == "torchrun":
            flags = ["--standalone", "--nproc-per-node=2", "--max-restarts=3"]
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

    def marks(self, name: str, after: float = 0.0) -> list[dict[str, Any]]:
        path = self.folder / "marks.jsonl"
        found = map(json.loads, path.read_text().split("\n")[:-1]) if path.exists() else ()
        return [mark for mark in found if mark["mark"] == name and mark["t"] > after]

    def reach(self, step: int) -> dict[str, Any]:
        """Wait until rank 1 has completed `step`."""

        def look() -> dict[str, Any] | None:
            time.sleep(0.02)  # leave the cores to the job
            return next((mark for mark in self.marks("step") if mark["rank"] == 1 and mark["step"] >= step), None)

        return wait(look, TIMEOUT_S)

    def await_standbys(self) -> None:
        """Pause training until zrun's standbys are ready. With every core busy, they would need a minute."""
        self.reach(2)  # standbys start once every rank has left the body of step 1
        (self.folder / "pause").touch()
        wait(lambda: time.sleep(0.1) or self.logged("runs/bench-*/agent.log", '"ready": [0, 1]', 0), TIMEOUT_S)
        (self.folder / "pause").unlink()

    def logged(self, pattern: str, text: str, after: float) -> float | None:
        """The time of the first of zrun's log records after `after` that contains `text`."""
        lines = (line for log in self.folder.glob(pattern) for line in log.read_text().splitlines() if text in line)
        times = (datetime.fromisoformat(json.loads(line)["ts"]).timestamp() for line in lines)
        return min((at for at in times if at > after), default=None)

    def close(self, keep: bool) -> None:
        self._closed.set()
        if self.launcher == "zrun":
            stop = [sys.executable, "-m", "zrun.cli.main", "stop", "--now"]
            subprocess.run(stop, env=self._env, capture_output=True, check=False)
        else:
            for process in self.processes:
                process.send_signal(signal.SIGINT)
        for process in self.processes:
            try:
                process.wait(60)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        if keep:
            print(f"kept {self.folder}")
        else:
            shutil.rmtree(self.folder, ignore_errors=True)


def run(launcher: str, options: argparse.Namespace, offset: float) -> Outcome:
    """Run one trial. The kill comes after the fraction `offset` of a step."""
    trial = Trial(launcher, options)
    try:
        if launcher == "zrun" and not options.no_fault:
            trial.await_standbys()
        last = trial.reach(options.at - 1)
        ends = [mark["t"] for mark in trial.marks("step") if mark["rank"] == 1]
        first_s, step_s = ends[0] - trial.began, statistics.median(b - a for a, b in pairwise(ends))
        if options.no_fault:
            begins = [mark["t"] for mark in trial.marks("begin") if mark["rank"] == 1]
            pauses = {step: begin - end for step, (end, begin) in enumerate(zip(ends, begins, strict=False), 1)}
            return Outcome(first_s, step_s, last["t"] - trial.began, trial.memory_gib, pauses=pauses)
        time.sleep(max(0.0, last["t"] + offset * step_s - time.time()))
        killed = time.time()
        os.kill(last["pid"], signal.SIGKILL)
        time.sleep(0.05)  # a mark may be in flight
        done = max(mark["step"] for mark in trial.marks("step") if mark["pid"] == last["pid"])
        new = trial.reach(done + 1)
        repeated = [mark["t"] for mark in trial.marks("step") if mark["pid"] == new["pid"] and mark["step"] <= done]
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
        parts, before = {}, killed
        for name, at in points.items():
            if at is not None:
                parts[name], before = max(0.0, at - before), max(at, before)
        return Outcome(first_s, step_s, new["t"] - killed, trial.memory_gib, len(repeated), parts=parts)
    finally:
        trial.close(options.keep)


def describe(outcome: Outcome, memcpy_s: float) -> str:
    text = (
        f"{outcome.total_s:6.2f} s; first step after {outcome.first_step_s:.2f} s, median step {outcome.step_s:.3f} s, "
        f"{outcome.memory_gib:.1f} GiB"
    )
    if not outcome.parts:
        long = ", ".join(f"{step}: {seconds:.2f}" for step, seconds in outcome.pauses.items() if seconds >= 0.05)
        return f"{text}\n{'':10}paused for {sum(outcome.pauses.values()):.2f} s between steps (after step {long})"
    bound_s = outcome.parts["set-up"] + memcpy_s + outcome.step_s
    parts = ", ".join(f"{name} {seconds:.2f}" for name, seconds in outcome.parts.items())
    return (
        f"{text}\n{'':10}{parts}; {outcome.repeated} steps repeated; {outcome.total_s / bound_s:.2f} x the lower bound"
    )


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up as on Ctrl-C
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", choices=SIZES, default="gpt2")
    parser.add_argument("--strategy", choices=["ddp", "fsdp2"], default="ddp")
    parser.add_argument("--compile", action="store_true", help="use torch.compile, with an empty cache")
    parser.add_argument("--under", nargs="+", choices=["zrun", "torchrun", *PEERS], default=["zrun", "torchrun"])
    parser.add_argument("--peers", type=Path, help="the folder that benchmarks/peers.py has filled")
    parser.add_argument("--trials", type=int, default=2)
    parser.add_argument("--every", type=int, default=10, help="steps between checkpoints; 0 for none")
    parser.add_argument("--at", type=int, default=26, help="the step during which the rank is killed")
    parser.add_argument("--no-fault", action="store_true", help="stop before that step instead")
    parser.add_argument("--keep", action="store_true", help="keep each trial's directory")
    options = parser.parse_args()
    if options.peers is None and set(options.under) & set(PEERS):
        parser.error("other launchers need --peers")
    state_bytes = SIZES[options.size].state_bytes
    memcpy_s = memcpy_seconds(state_bytes // (1 if options.strategy == "ddp" else 2))
    print(f"{state_bytes / 1e9:.2f} GB of state; a rank's part takes {memcpy_s:.2f} s to copy", flush=True)
    outcomes: dict[str, list[Outcome]] = {}
    for number in range(options.trials):
        for launcher in options.under:
            try:
                outcome = run(launcher, options, (number + 0.5) / options.trials)
            except TimeoutError as error:
                print(f"{launcher:10}{error}", flush=True)
                continue
            outcomes.setdefault(launcher, []).append(outcome)
            print(f"{launcher:10}{describe(outcome, memcpy_s)}", flush=True)
    ours = outcomes.pop("zrun", None)
    for launcher, theirs in outcomes.items() if ours else ():
        ratios = {
            name: statistics.mean(getattr(one, name) for one in ours)
            / statistics.mean(getattr(one, name) for one in theirs)
            for name in ("total_s", "first_step_s", "step_s")
        }
        print(f"zrun / {launcher}: " + ", ".join(f"{name[:-2]} {ratio:.3f}" for name, ratio in ratios.items()))


if __name__ == "__main__":
    main()
