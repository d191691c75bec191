"""Compares startup and fault recovery times under zrun and plain torchrun on one machine.

    python benchmarks/recover.py [--trials 3] [--only FAULT] [--peers FOLDER] [--imports MODULE ...]

Both run neutral.py (DDP, gloo, 2 ranks, 50 ms steps). Prints the seconds from the fault to its detection, to the first
step after it and to the first new step (median [min..max], ratio to torchrun), and the repeated steps.

`kill`, `raise`, `stop` (SIGSTOP), `sleep` (before an all_reduce, patience 2 s) and `agent` (killed) are injected once
standbys are ready; `cold` is a kill before that. torchrun never stops a stalled rank. The standbys import at full speed
here. lora_recovery.py measures default settings.

`--peers` adds TorchFT, NVRx and DLRover, as installed by peers.py. `--imports` adds imports to the script, for example
transformers.models.gpt2.modeling_gpt2.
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
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from zrun.core.host.ports import free_port

HERE: Final = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))

from benchmarks.peers import PEERS, Start, commands  # noqa: E402  # found by the line above

NEUTRAL: Final = HERE / "neutral.py"
AFTER: Final = 30
FAULTS: Final = ("kill", "cold", "raise", "stop", "sleep", "agent")
BY_OTHERS: Final = ("kill", "raise")
"""Faults that other launchers recover from with their default settings."""
UNDER_WAY_S: Final = 0.12
"""A step in progress at the time of the fault finishes within this time."""


@dataclass(frozen=True)
class Outcome:
    """Times in seconds; `again` counts repeated steps."""

    start_s: float
    named_s: float | None
    restart_s: float
    back_s: float
    again: int


def steps(folder: Path) -> list[dict[str, Any]]:
    path = folder / "steps.jsonl"
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def wait(check: Callable[[], Any], within_s: float = 120.0) -> Any:
    deadline = time.monotonic() + within_s
    while time.monotonic() < deadline:
        found = check()
        if found:
            return found
        time.sleep(0.005)
    raise TimeoutError(f"nothing happened within {within_s:g} s")


class Trial:
    """One run of the neutral script in a folder of its own."""

    def __init__(self, launcher: str, fault: str, peers: Path | None = None, imports: Sequence[str] = ()) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="zrun-bench-"))
        self.launcher, self.fault = launcher, fault
        env = {**os.environ, "BENCH_FOLDER": str(self.folder), "OMP_NUM_THREADS": "1"}
        env["XDG_STATE_HOME"] = str(self.folder / "state")
        if launcher != "torchft":  # which needs that store; else torchrun's own gloo restarts hang in one of three runs
            env["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        inside = ["--fault", fault] if fault in ("raise", "stop", "sleep") else []
        options = [str(NEUTRAL), "--steps", "2000", *inside, *(["--imports", *imports] if imports else [])]
        if launcher == "zrun":
            (self.folder / "job.yaml").write_text(
                "name: bench\nnproc_per_node: 2\ncheckpoint: {every: 20 steps}\nwatchdog: {patience: 2s}\n"
                "restart: {backoff: {crash: 0s..1s, hang: 0s..1s, node: 0s..1s}}\n"
                "standby: {paced: false}\n"
                f"run: {' '.join([options[0], '--session', *options[1:]])}\n"
            )
            wanted: list[Start] = [({}, [sys.executable, "-m", "zrun.cli.main", "launch", "job.yaml"])]
        elif launcher == "torchrun":
            command = [
                sys.executable,
                "-m",
                "torch.distributed.run",
                "--standalone",
                "--nproc-per-node",
                "2",
                "--max-restarts",
                "3",
                *options,
            ]
            wanted = [({}, command)]
        else:
            assert peers is not None
            wanted = commands(launcher, peers / "bin", free_port(), options)
        self.out = (self.folder / "out").open("w")
        self.began = time.time()
        self.processes = [
            subprocess.Popen(command, cwd=self.folder, env=env | more, stdout=self.out, stderr=self.out)
            for more, command in wanted
        ]

    def at(self, step: int, rank: int) -> dict[str, Any]:
        found: dict[str, Any] = wait(
            lambda: next((s for s in steps(self.folder) if s["rank"] == rank and s["step"] >= step), None)
        )
        return found

    def strike(self) -> float:
        """Unix time of the fault."""
        if self.fault in ("cold", "kill"):
            struck = time.time()
            os.kill(self.at(AFTER, 1)["pid"], signal.SIGKILL)
            return struck
        if self.fault == "agent":
            struck = time.time()
            os.kill(self._agent(), signal.SIGKILL)
            return struck
        (self.folder / "now").touch()
        return float(wait(lambda: (p := self.folder / "fault").exists() and p.read_text()))

    def _agent(self) -> int:
        def look() -> int:
            for entry in Path("/proc").iterdir():
                if entry.name.isdigit():
                    try:
                        argv = (entry / "cmdline").read_bytes().split(b"\0")
                    except OSError:
                        continue
                    if b"agent" in argv and any(str(self.folder).encode() in word for word in argv):
                        return int(entry.name)
            return 0

        return int(wait(look))

    def back(self, pid: int, struck: float) -> tuple[float, float, int]:
        """Return the Unix times of rank 0's first step and first new step after the fault, and the repeated steps."""

        def before(step: dict[str, Any]) -> bool:  # torchft's survivors go on in the same process
            return bool(step["t"] < struck + UNDER_WAY_S if self.launcher == "torchft" else step["pid"] == pid)

        def look() -> tuple[int, list[dict[str, Any]]]:
            mine = [step for step in steps(self.folder) if step["rank"] == 0]
            return max(step["step"] for step in mine if before(step)), [step for step in mine if not before(step)]

        wait(lambda: time.time() > struck + UNDER_WAY_S)
        wait(lambda: (found := look())[1] and found[1][-1]["step"] > found[0])
        best, later = look()
        return later[0]["t"], next(s["t"] for s in later if s["step"] > best), sum(s["step"] <= best for s in later)

    def named(self) -> float | None:
        """Return the Unix time at which the fault was journaled."""
        for log in self.folder.glob("runs/*/events.jsonl"):
            for line in log.read_text().splitlines():
                event = json.loads(line)
                if event.get("event") in ("Suspected", "RankEnded", "NodeGone"):
                    return datetime.fromisoformat(event["ts"]).timestamp()
        return None

    def standbys_ready(self) -> bool:
        return any('"ready": [0, 1]' in log.read_text() for log in self.folder.glob("runs/*/agent.log"))

    def close(self) -> None:
        for process in reversed(self.processes):
            process.send_signal(signal.SIGINT)
        for process in reversed(self.processes):
            try:
                process.wait(40)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        self.out.close()
        shutil.rmtree(self.folder, ignore_errors=True)


def run(launcher: str, fault: str, peers: Path | None, imports: Sequence[str] = ()) -> Outcome:
    trial = Trial(launcher, fault, peers, imports)
    try:
        start_s = float(wait(lambda: steps(trial.folder))[0]["t"]) - trial.began
        witness = trial.at(AFTER, 0)["pid"]
        if launcher == "zrun" and fault != "cold":
            wait(trial.standbys_ready)
        struck = trial.strike()
        restart, back, again = trial.back(witness, struck)
        named = trial.named()
        return Outcome(start_s, named - struck if named is not None else None, restart - struck, back - struck, again)
    finally:
        trial.close()


def show(values: list[float]) -> str:
    return f"{statistics.median(values):.2f} [{min(values):.2f}..{max(values):.2f}]" if values else "-"


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up as on Ctrl-C
    signal.signal(signal.SIGINT, signal.default_int_handler)  # in the background, the jobs would ignore it and live on
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--trials", type=int, default=3)
    parser.add_argument("--only", choices=FAULTS)
    parser.add_argument("--peers", type=Path, help="the folder that benchmarks/peers.py has filled")
    parser.add_argument("--imports", nargs="*", default=[], metavar="MODULE")
    asked = parser.parse_args()
    others = ("torchrun", *(PEERS if asked.peers else ()))
    outcomes: dict[tuple[str, str], list[Outcome]] = {}
    print(f"{'fault':8}{'under':10}{'named after':24}{'first step after':32}{'first new step after':32}done again")
    for fault in [asked.only] if asked.only else FAULTS:
        for launcher in (*(others if fault in BY_OTHERS else ()), "zrun"):
            try:
                found = [run(launcher, fault, asked.peers, asked.imports) for _ in range(asked.trials)]
            except TimeoutError as error:
                print(f"{fault:8}{launcher:10}{error}", flush=True)
                continue
            outcomes[fault, launcher] = found
            plain = outcomes.get(("kill" if fault == "cold" else fault, "torchrun"))
            print(f"{fault:8}{launcher:10}{row(found, plain)}", flush=True)
    for who in (*others, "zrun"):
        starts = [one.start_s for (_, launcher), found in outcomes.items() if launcher == who for one in found]
        print(f"{who}: command to first step {show(starts)}")


def row(found: list[Outcome], plain: list[Outcome] | None) -> str:
    def compared(seconds: Callable[[Outcome], float]) -> str:
        ours = [*map(seconds, found)]
        ratio = f" {statistics.median(ours) / statistics.median(map(seconds, plain)):.3f} x" if plain else ""
        return f"{show(ours) + ratio:32}"

    named = show([one.named_s for one in found if one.named_s is not None])
    again = "/".join(str(one.again) for one in found)
    return f"{named:24}{compared(lambda one: one.restart_s)}{compared(lambda one: one.back_s)}{again}"


if __name__ == "__main__":
    main()
