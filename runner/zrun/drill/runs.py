"""Runs the user's job or command once for a drill, with or without faults.

The runs live in `drills/NAME-TIME/`. They do not affect the job's own runs, checkpoints or entry in `zrun ls`.

A *drill* tests a job's recovery by comparing a run without faults and a run with faults. In both, each rank writes a
*trace*, with digests of every step. If the runs differ in a way that could be chance, a third one, CONTROL, runs
without faults again, to see whether the script repeats itself at all.

The ranks inject most faults themselves. An *external* fault, such as a preemption, is injected by this process.
"""

import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.errors import Exit, UsageError
from zrun.core.host import private_files
from zrun.core.interpreters import own_command
from zrun.core.ipc.injected_faults import Drill
from zrun.core.lenient_json import parse_objects, read_json
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState, ReasonCode
from zrun.core.storage import reads
from zrun.drill.external_faults import ExternalInjector, find_run
from zrun.drill.faults import ScheduledFault, injected_faults
from zrun.drill.protection import Start
from zrun.drill.traces import RunTrace, TraceReader
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.spec.job import JobSpec

UNDISTURBED: Final = "undisturbed"
DISTURBED: Final = "disturbed"
CONTROL: Final = "undisturbed-again"
_POLL_S: Final = 0.02
_STOPS_WITHIN_S: Final = 60.0
_SECOND_SIGNAL_S: Final = 1.0
_LONGEST_NAME: Final = 63
"""The greatest length of a job's name, which must leave room for the suffix below."""
_NAME_SUFFIX: Final = "-drill"
_CHECKPOINTS: Final = "checkpoints"

_ZRUN: Final = tuple(own_command("zrun.cli.main"))

ProgressCallback = Callable[[str, int], None]
"""Receives the run's name and its current step."""


@dataclass(frozen=True, slots=True)
class DrillRequest:
    """The job and options given by the user."""

    file: Path | None
    """The job file. Without one, `arguments` are a whole command or a script with its arguments."""
    spec: JobSpec
    arguments: tuple[str, ...] = ()
    options: tuple[str, ...] = ()
    """Options for `zrun launch` or `zrun`, such as --set."""
    time_limit_s: float | None = None
    """The time limit per run."""
    steps: int = 0
    """The number of steps after which a run is ended. With 0, it runs to its end."""
    variables: Mapping[str, str] = field(default_factory=dict)
    """Variables to add to the environment of a command."""
    parent: Path = Path()
    """The folder in which `drills/` is created, unless there is a job file."""
    protects_files: bool = True
    """Whether the files that a run changes are put back when it ends."""
    caches: tuple[Path, ...] = ()
    """Folders whose changes are not undone."""


@dataclass(slots=True)
class RunResult:
    """The result of one finished run."""

    name: str
    code: int
    """The exit code of zrun."""
    seconds: float
    run_trace: RunTrace
    log: Path
    run: RunFolder | None
    """The run directory, or None if the launch never made one."""
    verdict: dict[str, Any]
    events: list[dict[str, Any]]
    injection_records: dict[int, dict[str, Any]] = field(default_factory=dict)
    """Fault number -> when and where it was injected."""
    has_timed_out: bool = False
    ended_early: bool = False
    """The drill has stopped the run after the steps that were asked for."""
    training_count: int = 1
    """How many of the command's jobs have trained. The trace, verdict and events are those of the first such job."""

    @property
    def finished(self) -> bool:
        """Whether it has done all its steps."""
        return self.ended_early or self.state == JobState.SUCCEEDED or self.lost_last_save

    @property
    def lost_last_save(self) -> bool:
        """Whether the job has failed only because an injected full disk has met its last save, as it then must."""
        injected = {(record.get("attempt"), record.get("step")) for record in self.injection_records.values()}
        failures = [event for event in self.events if event.get("decision") == "save-failed"]
        if not failures or (failures[-1].get("attempt"), failures[-1].get("step")) not in injected:
            return False
        return self.verdict.get("reason_code") == ReasonCode.LAST_SAVE_FAILED

    @property
    def state(self) -> str:
        return str(self.verdict.get("state") or "unknown")

    def ledger(self) -> list[Entry]:
        """Read the ledger."""
        node = next(reads.glob(self.run.root, "node-*"), None) if self.run is not None else None
        # Any node's folder leads to the entries of all nodes. The attempt and rank (0, 0) matter only for writing.
        return Ledger(node, 0, 0).read() if node is not None else []


def make_folder(request: DrillRequest) -> Path:
    """Create `drills/NAME-TIME` next to the job file, or in the request's `parent`. Raises UsageError."""
    stamp = time.strftime("%Y%m%d-%H%M%S")
    drills = (request.parent if request.file is None else request.file.parent).absolute() / "drills"
    folder = drills / f"{request.spec.name}-{stamp}"
    count = 1

    try:
        private_files.make_unversioned_folder(drills)
        while True:
            try:
                folder.mkdir(mode=0o700)
            except FileExistsError:  # another drill started in the same second
                count += 1
                folder = drills / f"{request.spec.name}-{stamp}-{count}"
            else:
                return folder
    except OSError as error:
        hint = "use --run-dir" if request.file is None else "copy the job file to a writable directory"
        raise UsageError(f"cannot write to {error.filename or folder}: {error.strerror}", hint) from error


def _ranks_folder(folder: Path, run_name: str) -> str:
    """Return the folder in which a run's ranks record their traces and injected faults."""
    return str(folder / f"{run_name}-traces")


def _traces_dir_of(folder: Path, finished_run: RunResult) -> Path:
    return Drill(folder=_ranks_folder(folder, finished_run.name)).traces_dir / finished_run.run_trace.job


def _unprotected(start_process: Callable[[], Any]) -> Any:
    """Start a process without watching its changes to files."""
    return start_process()


class Run:
    """One run of the job, named UNDISTURBED, DISTURBED or CONTROL. The later ones are given the first as `baseline`.

    It starts an ordinary zrun as a child. A variable tells the ranks where to write their traces and which faults to
    inject. Meanwhile, this process follows the traces, injects the external faults, and stops the job once it has made
    enough steps.
    """

    def __init__(
        self,
        request: DrillRequest,
        folder: Path,
        name: str,
        on_progress: ProgressCallback,
        faults: Sequence[ScheduledFault] = (),
        overrides: Sequence[str] = (),
        baseline: RunResult | None = None,
    ) -> None:
        self._request = request
        self._name = name
        self._on_progress = on_progress
        self._faults = faults
        self._runs_dir = folder / name
        self._log = folder / f"{name}.log"

        # `Drill` has the settings for the ranks: a folder for their traces, their faults, and the number of steps after
        # which they wait to be stopped. With 0 steps, they train on.
        can_wait = not any(fault.kind.is_external for fault in faults)  # a rank that waits cannot save at a preemption
        self._rank_settings = Drill(
            folder=_ranks_folder(folder, name), faults=injected_faults(faults), steps=request.steps if can_wait else 0
        )
        if baseline is not None:
            # Tell the ranks how far the first run came, and where its traces are.
            baseline_traces = _traces_dir_of(folder, baseline)
            self._rank_settings = replace(
                self._rank_settings, last_step=baseline.run_trace.last_step, baseline=str(baseline_traces)
            )

        self._command = _command(request, self._runs_dir, overrides)
        self._injector = ExternalInjector(self._rank_settings, self._runs_dir, faults, _CHECKPOINTS)
        self._traces = TraceReader(self._rank_settings.traces_dir)
        self._ended_early = False

    def run(self, with_file_protection: Start = _unprotected) -> RunResult:
        """Run the job. `with_file_protection` calls the function that starts zrun, to watch its changes to files."""
        # `fired_dir` gets one file for each fault that has been injected.
        for folder in (self._runs_dir, self._rank_settings.traces_dir, self._rank_settings.fired_dir):
            private_files.make_folder(folder)

        started_at = time.monotonic()
        deadline = None if self._request.time_limit_s is None else started_at + self._request.time_limit_s
        launches = 0
        try:
            while True:
                code, in_time = self._launch(with_file_protection, deadline)
                launches += 1
                # Relaunch with the same command after an injected preemption.
                was_preempted_by_drill = code == Exit.PREEMPTED and launches <= self._injector.preemption_count
                if not (was_preempted_by_drill and in_time):
                    break
            seconds = time.monotonic() - started_at
        finally:
            self._stop_leftover_jobs()
        return self._result(code, seconds, in_time=in_time)

    def _result(self, code: int, seconds: float, *, in_time: bool) -> RunResult:
        run_trace = self._traces.read()
        run_folder = find_run(self._runs_dir, run_trace.job)
        if run_folder is not None:
            run_trace.add_samples(run_folder)
        if self._request.steps:
            # The ranks may have trained on before the stop reached them. Drop those steps.
            run_trace.keep_first_steps(self._request.steps)

        events = []
        if run_folder is not None and reads.exists(run_folder.events):
            events = list(parse_objects(run_folder.events.read_bytes().splitlines()))
        injection_files = {
            fault.number: self._rank_settings.fired_dir / f"{fault.number}.json" for fault in self._faults
        }

        return RunResult(
            name=self._name,
            code=code,
            seconds=seconds,
            run_trace=run_trace,
            log=self._log,
            run=run_folder,
            verdict=read_json(run_folder.verdict_file) if run_folder else {},
            events=events,
            injection_records={
                number: read_json(path) for number, path in injection_files.items() if reads.exists(path)
            },
            has_timed_out=not in_time,
            ended_early=self._ended_early,
            training_count=len(self._traces.trainings()),
        )

    def _launch(self, with_file_protection: Start, deadline: float | None) -> tuple[int, bool]:
        """Launch the job and return (exit code, finished in time). Stops the job on a timeout or exception."""
        with self._log.open("ab") as log:
            process: subprocess.Popen[bytes] = with_file_protection(
                lambda: subprocess.Popen(
                    self._command,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    env=self._environment(),
                    start_new_session=True,  # we forward Ctrl-C ourselves
                )
            )
        self._injector.launch_process = process

        try:
            while process.poll() is None:
                run_trace = self._traces.read()
                self._injector.inject_due_fault(run_trace)
                self._on_progress(self._name, run_trace.done_by_all(run_trace.attempt))
                if self._stop_if_steps_are_done():
                    return _stop(process, after_s=_STOPS_WITHIN_S), True
                if deadline is not None and time.monotonic() > deadline:
                    return _stop(process), False
                time.sleep(_POLL_S)
        except BaseException:
            _stop(process)
            raise
        return int(process.returncode), True

    def _stop_if_steps_are_done(self) -> bool:
        """Stop the job if it has done the steps that were asked for, and return whether it has."""
        steps = self._request.steps
        finished_traces = [trace for trace in self._traces.trainings() if steps and trace.is_past(steps)]
        if not finished_traces:
            return False
        if not self._injector.has_restarted_after_faults(finished_traces[0]):
            return False  # a fault in the last steps must still get its restart

        self._ended_early = True
        self._stop_job(finished_traces[0].job)
        return True

    def _stop_leftover_jobs(self) -> None:
        """Stop the jobs that outlived their launch, which was killed or lost contact."""
        for run in (RunFolder(path.parent) for path in reads.glob(self._runs_dir, "*/spec.json")):
            if read_json(run.verdict_file).get("state") not in FINAL:
                self._stop_job(run.job)

    def _stop_job(self, job: str) -> None:
        command = [*_ZRUN, "stop", job, "--now"]
        with self._log.open("ab") as log:
            subprocess.run(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self._environment(), check=False
            )

    def _environment(self) -> dict[str, str]:
        """Return our environment plus the drill settings, without a coordinator so that the job runs locally."""
        variables = {**env.snapshot(), **self._request.variables, env.DRILL: self._rank_settings.to_json()}
        return {name: value for name, value in variables.items() if name != env.COORDINATOR}


def _command(request: DrillRequest, runs: Path, overrides: Sequence[str]) -> list[str]:
    name = request.spec.name[: _LONGEST_NAME - len(_NAME_SUFFIX)] + _NAME_SUFFIX
    launch_words = ["--name", name] if request.file is None else ["launch", str(request.file)]
    words = [*_ZRUN, *launch_words, "--run-dir", str(runs), *request.options]
    if request.spec.copy_code:  # the drill protects and compares the script's files in the project
        overrides = [*overrides, "copy_code=false"]
    # These come last, so that no user override can select the job's real name or checkpoints.
    for setting in (f"name={name}", f"checkpoint.dir={_CHECKPOINTS}", *overrides):
        words += ["--set", setting]
    return [*words, "--", *request.arguments]


def _stop(process: "subprocess.Popen[bytes]", after_s: float = 0.0) -> int:
    """Give a launch `after_s` to end by itself, then stop it, and return its exit code.

    It gets SIGINT twice, and SIGKILL as a last resort. The second SIGINT skips the save, which a drill has no use for.
    """
    for wait_s in (after_s, _SECOND_SIGNAL_S):
        with suppress(subprocess.TimeoutExpired):
            return process.wait(wait_s)
        process.send_signal(signal.SIGINT)
    with suppress(subprocess.TimeoutExpired, KeyboardInterrupt):
        return process.wait(_STOPS_WITHIN_S)
    process.kill()
    return process.wait()
