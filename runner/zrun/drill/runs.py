"""Runs the user's job twice through `zrun launch`: undisturbed and with faults.

Both runs live in `drills/NAME-TIME/` next to the job file. They do not affect the job's own runs, checkpoints or entry
in `zrun ls`.
"""

import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.errors import Exit, UsageError
from zrun.core.host import private_files
from zrun.core.ipc.injected_faults import Drill
from zrun.core.lenient_json import parse_objects, read_json
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL
from zrun.drill.external_faults import ExternalInjector, find_run
from zrun.drill.faults import ScheduledFault, injected_faults
from zrun.drill.traces import RunTrace, TraceReader
from zrun.spec.job import JobSpec

UNDISTURBED: Final = "undisturbed"
DISTURBED: Final = "disturbed"
_POLL_S: Final = 0.02
_STOPS_WITHIN_S: Final = 60.0
_LABEL: Final = 63
_MARK: Final = "-drill"
_CHECKPOINTS: Final = "checkpoints"

_ZRUN: Final = (sys.executable, "-P", "-m", "zrun.cli.main")

ProgressCallback = Callable[[str, int], None]
"""Receives the run's name and its current step."""


@dataclass(frozen=True, slots=True)
class DrillRequest:
    """The job and options given by the user. `within_s` is the time limit per run."""

    file: Path
    spec: JobSpec
    arguments: tuple[str, ...] = ()
    options: tuple[str, ...] = ()
    """For `zrun launch`, such as --set and -e."""
    within_s: float | None = None


@dataclass(slots=True)
class RunResult:
    """The result of one finished run."""

    name: str
    code: int
    seconds: float
    traced: RunTrace
    log: Path
    run: RunFolder | None
    verdict: dict[str, Any]
    events: list[dict[str, Any]]
    came: dict[int, dict[str, Any]] = field(default_factory=dict)
    """Fault number -> when and where it was injected."""
    too_long: bool = False

    @property
    def state(self) -> str:
        return str(self.verdict.get("state") or "unknown")


def make_folder(request: DrillRequest) -> Path:
    """Create `drills/NAME-TIME` next to the job file. Raises UsageError."""
    stamp = time.strftime("%Y%m%d-%H%M%S")
    drills = request.file.absolute().parent / "drills"
    folder, count = drills / f"{request.spec.name}-{stamp}", 1
    try:
        private_files.make_folder(drills)
        while True:
            try:
                folder.mkdir(mode=0o700)
            except FileExistsError:  # another drill started in the same second
                count += 1
                folder = drills / f"{request.spec.name}-{stamp}-{count}"
            else:
                return folder
    except OSError as error:
        raise UsageError(
            f"cannot write to {error.filename or folder}: {error.strerror}", "copy the job file to a writable directory"
        ) from error


class Run:
    """One run of the job, named UNDISTURBED or DISTURBED."""

    def __init__(
        self,
        request: DrillRequest,
        folder: Path,
        name: str,
        on_progress: ProgressCallback,
        faults: Sequence[ScheduledFault] = (),
        overrides: Sequence[str] = (),
    ) -> None:
        self._request, self._name, self._on_progress = request, name, on_progress
        self._faults = faults
        self._runs = folder / name
        self._log = folder / f"{name}.log"
        self._drill = Drill(str(folder / f"{name}-traces"), injected_faults(faults))
        self._command = _command(request, self._runs, overrides)
        self._outside = ExternalInjector(self._drill, self._runs, faults, _CHECKPOINTS)
        self._traces = TraceReader(self._drill.traces)

    def run(self) -> RunResult:
        for place in (self._runs, self._drill.traces, self._drill.came):
            private_files.make_folder(place)
        began = time.monotonic()
        deadline = None if self._request.within_s is None else began + self._request.within_s
        launches = 0
        while True:
            try:
                code, in_time = self._launch(deadline)
            except BaseException:
                self._stop_leftover_job()
                raise
            launches += 1
            # Relaunch with the same command after an injected preemption.
            if code != Exit.PREEMPTED or launches > self._outside.preempted or not in_time:
                break
        seconds = time.monotonic() - began
        self._stop_leftover_job()
        run = find_run(self._runs)
        came = {one.number: self._drill.came / f"{one.number}.json" for one in self._faults}
        return RunResult(
            self._name,
            code,
            seconds,
            self._traces.read(),
            self._log,
            run,
            read_json(run.verdict) if run else {},
            list(parse_objects(run.events.read_bytes().splitlines())) if run and run.events.exists() else [],
            {number: read_json(path) for number, path in came.items() if path.exists()},
            too_long=not in_time,
        )

    def _launch(self, deadline: float | None) -> tuple[int, bool]:
        """Launch the job and return (exit code, finished in time). Stops the job on a timeout or exception."""
        with self._log.open("ab") as log:
            process = subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self._environment(),
                start_new_session=True,  # we forward Ctrl-C ourselves
            )
            self._outside.launch = process
            try:
                while process.poll() is None:
                    traced = self._traces.read()
                    self._outside.look(traced)
                    self._on_progress(self._name, traced.done_by_all(traced.attempt))
                    if deadline is not None and time.monotonic() > deadline:
                        return _stop(process), False
                    time.sleep(_POLL_S)
            except BaseException:
                _stop(process)
                raise
        return int(process.returncode), True

    def _stop_leftover_job(self) -> None:
        """Stop a job that outlived its `zrun launch` process, which was killed or lost contact."""
        run = find_run(self._runs)
        if run is None or read_json(run.verdict).get("state") in FINAL:
            return
        command = [*_ZRUN, "stop", run.job]
        with self._log.open("ab") as log:
            subprocess.run(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self._environment(), check=False
            )

    def _environment(self) -> dict[str, str]:
        """Return our environment plus the drill settings, without a coordinator so that the job runs locally."""
        return {name: value for name, value in env.snapshot().items() if name != env.COORDINATOR} | {
            env.DRILL: self._drill.to_json()
        }


def _command(request: DrillRequest, runs: Path, overrides: Sequence[str]) -> list[str]:
    name = request.spec.name[: _LABEL - len(_MARK)] + _MARK
    # These come last, so that no user override can select the job's real name or checkpoints.
    own = [f"name={name}", f"checkpoint.dir={_CHECKPOINTS}", *overrides]
    return [
        *_ZRUN,
        "launch",
        str(request.file),
        "--run-dir",
        str(runs),
        *request.options,
        *(part for one in own for part in ("--set", one)),
        "--",
        *request.arguments,
    ]


def _stop(process: "subprocess.Popen[bytes]") -> int:
    """Stop gracefully with SIGINT; a second one, after a timeout or the user's Ctrl-C, stops immediately."""
    for _ in range(2):
        process.send_signal(signal.SIGINT)
        try:
            return process.wait(_STOPS_WITHIN_S)
        except (subprocess.TimeoutExpired, KeyboardInterrupt):
            continue
    process.kill()
    return process.wait()
