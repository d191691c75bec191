"""Decides which run a torchrun-style command continues, if any. Use it while holding the launch lock.

In order: the run that Slurm requeued, the run that `--resume` asks for, the last run of the same command if that was
preempted or interrupted and its files are unchanged, and the unfinished run whose directory is gone but whose
checkpoints are in `checkpoint.dir`.

Only the script knows a framework's arguments. So a run that continues unasked is marked, and a rank that finds other
ones fails the run before it restores anything. The command is then repeated, and starts a new run.
"""

import fcntl
import os
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import msgspec

from zrun.cli.output import console
from zrun.client.lookup import coordinator_responds, is_supervised, read_json
from zrun.core import env, sources
from zrun.core.checkpoint import manifest
from zrun.core.errors import UsageError
from zrun.core.host.private_files import read_plain, write_text
from zrun.core.host.shared_files import make_shared_folder
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState
from zrun.core.storage.path import parse_location
from zrun.launch import command_record, runs
from zrun.launch.command_record import CommandRecord
from zrun.launch.runs import RunChoice
from zrun.launch.supervisor import backend, slurm_job
from zrun.launch.supervisor.slurm_job import SlurmJob
from zrun.launch.supervisor.start import LOCK_STAYS_S
from zrun.spec.job import JobSpec

_IN_USE: Final = "command.lock"
_NEW: Final = RunChoice(None, "")
_POLL_S: Final = 0.25


@dataclass(frozen=True, slots=True)
class _Run:
    """An earlier run of the command. `changed` names the variables that had other values."""

    folder: RunFolder
    record: CommandRecord | None
    changed: list[str]

    @property
    def matches(self) -> bool:
        return self.record is not None and not self.changed


@dataclass(frozen=True, slots=True)
class Command:
    """A command about to be launched.

    Attributes:
        named: `--name` was given, which identifies the run whatever the arguments.
        resume: The id given with `--resume`; empty without one, and None without the option.
        port: Where this command's coordinator will await other nodes, or 0.
        key: Stands for the script and its arguments, if they differ each time. See launch/launch_record.py.
        changing_variables: Variables that differ each time, and do not count.

    """

    runs_dir: Path
    spec: JobSpec
    slurm: SlurmJob | None = None
    named: bool = False
    fresh: bool = False
    resume: str | None = None
    port: int = 0
    key: str = ""
    changing_variables: tuple[str, ...] = ()

    def choose(self) -> RunChoice:
        """Raises UsageError if `--resume` cannot be honoured, or if the named run is live."""
        if self.resume:
            return self._choose_by_id(self.resume)
        if self.named:
            choice = runs.choose(self.runs_dir, self.spec.name, fresh=self.fresh, slurm=self.slurm, option=True)
            if choice.folder is None and self.resume is not None and (own := self._runs_of_task()):
                return self._choose_by_id(own[0].job)
        else:
            choice = self._choose_by_command(self._earlier_runs())
        if choice.folder is not None or self.fresh or self.spec.observe:
            return choice
        return self._adopt() or choice

    def was_refused(self) -> bool:
        """Whether the run that this command has continued has turned out to be another training."""
        return any(map(_refusal, [run.folder for run in self._earlier_runs() if run.matches][:1]))

    def record(self, folder: RunFolder, *, unasked: bool = False) -> None:
        """Record this command for the run that it launches, and in its checkpoint directory."""
        if unasked:
            write_text(folder.unasked, "")
        twins = [
            run for run in self._earlier_runs() if run.matches and run.folder != folder and self._is_live(run.folder)
        ]
        for twin in twins:
            assert twin.record is not None
            msgspec.structs.replace(twin.record, has_twin=True).write(twin.folder.root)
        record = msgspec.structs.replace(CommandRecord.of(folder, *self._identity()), has_twin=bool(twins))
        record.write(folder.root)
        if (directory := self._checkpoint_dir()) is not None:
            with suppress(OSError):  # the ranks report a directory that they cannot write
                make_shared_folder(directory / manifest.CONTROL)
                record.write(directory / manifest.CONTROL)
                fcntl.flock(_open_lock(directory), fcntl.LOCK_SH | fcntl.LOCK_NB)  # held until this process exits

    def resume_advice(self, job: str) -> str:
        """Return how to continue a run that has checkpoints in `checkpoint.dir`, or "" if that is impossible."""
        possible = (self.runs_dir / job).is_dir() or self._checkpoint_dir() is not None
        return f"resume that run with --resume={job}" if possible else ""

    def has_launched(self, folder: RunFolder) -> bool:
        """Whether this very command, with the same variables, has launched the run last."""
        record = command_record.read(folder.root)
        return record is not None and record.differences(*self._identity()) == []

    def _identity(self) -> tuple[JobSpec, dict[str, str]]:
        """Return the job and the variables by which the command is recognized."""
        variables = {name: value for name, value in env.snapshot().items() if name not in self.changing_variables}
        return msgspec.structs.replace(self.spec, run=[self.key]) if self.key else self.spec, variables

    def _earlier_runs(self) -> list[_Run]:
        """Newest first. Releases up to 0.2.0 kept no record, so their runs match by arguments, and only on request."""
        found = []
        for folder in self._runs_of_task():
            if (record := command_record.read(folder.root)) is None:
                if read_json(folder.spec_json).get("run") == self.spec.run:
                    found.append(_Run(folder, None, []))
            elif (changed := record.differences(*self._identity())) is not None:
                found.append(_Run(folder, record, changed))
        return found

    def _runs_of_task(self) -> list[RunFolder]:
        task = self.slurm.task if self.slurm else ""
        found = runs.find_runs(self.runs_dir, self.spec.name)
        return [run for run in found if (of.task if (of := runs.read_slurm_job(run)) else "") == task]

    def _choose_by_command(self, earlier: list[_Run]) -> RunChoice:
        if requeued := self._choose_requeued(earlier):
            return requeued
        same = [run for run in earlier if run.matches]
        if self.resume is not None:
            return self._choose_on_request(same or earlier)
        if self.fresh or self.spec.observe or not earlier:
            return _NEW
        if not same:
            return self._explain_mismatch(earlier[0])
        if live := next((run.folder for run in same if self._stays_live(run.folder)), None):
            return RunChoice(None, f"{live.job} is live with the same command; starting another run")
        folder, state = same[0].folder, _state(same[0].folder)
        if state in FINAL - {JobState.PREEMPTED} and not _refusal(folder):
            saved = state != JobState.SUCCEEDED and read_json(folder.verdict).get("checkpoints")
            return RunChoice(
                None, f"starting over; --resume={folder.job} would continue that {state} run" if saved else ""
            )
        if same[0].record is not None and same[0].record.has_twin:
            why = f"{folder.job} did not finish, but this command ran several times at once"
            return RunChoice(None, f"{why}; starting over (--resume=JOB picks a run, and --name tells them apart)")
        if changes := self._changes_since(folder):
            why = f"{folder.job} did not finish, but {', '.join(changes[:5])}"
            return RunChoice(None, f"{why}; starting over (--resume={folder.job} would continue it)")
        return replace(runs.resume_unfinished(folder, " (--fresh starts over)"), unasked=True)

    def _changes_since(self, folder: RunFolder) -> list[str]:
        if refusal := _refusal(folder):
            return [refusal]
        recorded = sources.read(sources.locate(folder.root, 0))
        edited = [] if "code" in self.spec.allow_changed else sources.edited(recorded, sources.digests(recorded))
        edited = [file for file in edited if not folder.result_mark(file).exists()]
        outputs = [Path(file) for file, digest in recorded.items() if digest == sources.OUTPUT]
        gone = [one for one in outputs if _was_deleted(one, self.runs_dir.absolute())]
        return [*(f"{file} was edited" for file in edited), *(f"{one} was deleted" for one in gone)]

    def _choose_requeued(self, earlier: list[_Run]) -> RunChoice | None:
        if (slurm := self.slurm) is None or not slurm.restarts:
            return None
        of_job = [(run, of) for run in earlier if (of := runs.read_slurm_job(run.folder)) and of.id == slurm.id]
        exact = [(run, of) for run, of in of_job if not run.changed]
        # A variable may change with each requeue. It identifies a run only if the batch script has several.
        for run, of in exact or (of_job if len(of_job) == 1 else []):
            if slurm.requeued_since(of) and not (choice := runs.resume_requeued(run.folder, slurm)).done:
                return choice
        return None

    def _explain_mismatch(self, run: _Run) -> RunChoice:
        if _state(run.folder) in FINAL - {JobState.PREEMPTED} or self._is_live(run.folder):
            return _NEW
        how = f"with other values of {', '.join(run.changed[:5])}" if run.changed else "by another release or command"
        text = f"{run.folder.job} did not finish, but was started {how}"
        return RunChoice(None, f"{text}; starting over (--resume={run.folder.job} would continue it)")

    def _choose_on_request(self, candidates: list[_Run]) -> RunChoice:
        """Without any run to continue, start one, so that `--resume` can stay in a batch script or manifest."""
        if not candidates:
            others = [run for run in self._runs_of_task() if _state(run) != JobState.SUCCEEDED]
            if others:
                hint = f"--resume={others[0].job} continues the newest run of {self.spec.name} with these arguments"
                raise UsageError(f"--resume: this command has no run in {self.runs_dir}", hint)
            return RunChoice(None, "--resume: this command has no run yet")
        newest = candidates[0]
        unfinished = [run for run in candidates if _state(run.folder) != JobState.SUCCEEDED]
        if len(unfinished) > 1 and (newest.changed or (newest.record is not None and newest.record.has_twin)):
            listed = ", ".join(run.folder.job for run in unfinished[:5])
            raise UsageError(f"--resume could mean several runs: {listed}", "choose one with --resume=JOB")
        return self._choose_by_id(newest.folder.job)

    def _choose_by_id(self, job: str) -> RunChoice:
        folder = next((run for run in runs.find_runs(self.runs_dir, self.spec.name) if run.job == job), None)
        if folder is None:
            if adopted := self._adopt(job):
                return adopted
            hint = "`zrun ls` lists the runs; give the same script, --name and --run-dir as then"
            raise UsageError(f"--resume: {job} is not a run of {self.spec.name} in {self.runs_dir}", hint)
        if (state := _state(folder)) == JobState.SUCCEEDED:
            raise UsageError(f"{job} has SUCCEEDED; there is nothing to resume", "leave out --resume to start over")
        if self._stays_live(folder):
            raise UsageError(
                f"{job} is live", f"follow it with `zrun logs -f {job}`, or stop it with `zrun stop {job}`"
            )
        if state in FINAL - {JobState.PREEMPTED}:
            return RunChoice(folder, f"{job} is {state}; {runs.describe_resume(folder)}")
        return runs.resume_unfinished(folder)

    def _is_live(self, folder: RunFolder) -> bool:
        if _state(folder) in FINAL:
            return False
        if coordinator_responds(folder):
            return True
        of = runs.read_slurm_job(folder)
        elsewhere = of is not None and (self.slurm is None or of.id != self.slurm.id)
        if of and elsewhere and (running := slurm_job.is_running(of)) is not None:
            return running  # also right where locks are not shared
        return is_supervised(folder) and not self._replaces_first_node(folder)

    def _replaces_first_node(self, folder: RunFolder) -> bool:
        """A file server keeps the lock of a failed machine for a while, but a live first node would have answered."""
        way, started = backend.read(folder), _state(folder) not in ("", JobState.PENDING)
        return started and self.slurm is None and bool(self.port) and self.port in (way.port, way.referral_port)

    def _stays_live(self, folder: RunFolder) -> bool:
        """A replacement may start while its predecessor is still saving, so wait for that."""
        deadline = time.monotonic() + self.spec.preempt.grace_s
        if _state(folder) == JobState.STOPPING and self._is_live(folder):
            console.say(f"zrun: waiting for {folder.job}, which is stopping")
            while _state(folder) == JobState.STOPPING and is_supervised(folder) and time.monotonic() < deadline:
                time.sleep(_POLL_S)
        return self._is_live(folder)

    def _checkpoint_dir(self) -> Path | None:
        """Return `checkpoint.dir` if it is a directory outside the run's."""
        directory = parse_location(self.spec.checkpoint.dir)
        return directory if isinstance(directory, Path) and directory.is_absolute() else None

    def _adopt(self, job: str = "") -> RunChoice | None:
        """Make a new directory for the run that `checkpoint.dir` belongs to, as in a replacement pod.

        The run keeps its id, and its attempts go on counting, so its checkpoints and their fencing stay valid.
        """
        if (directory := self._checkpoint_dir()) is None or self.spec.checkpoint.resume == "never":
            return None
        record = command_record.read(directory / manifest.CONTROL)
        if not job:
            if record is None or record.folder.spec_json.exists():
                return None
            changed = record.differences(*self._identity())
            if not self.named and (changed is None or (changed and self.resume is None)):
                return None
            job = record.folder.job
        try:
            made = [one.manifest for one in manifest.scan(directory, tensors=False) if one.manifest]
            if not made or any((one.job, one.name) != (job, self.spec.name) for one in made):
                return None
            _wait_until_unused(directory, job)
            attempts = max([*manifest.claimed_by(directory), *(one.attempt for one in made)])
        except OSError:
            return None  # reported by runs.check_checkpoints
        folder = runs.make_folder(self.runs_dir, self.spec.name, job)
        text = f"{directory} holds the checkpoints of {job}; resuming it (--fresh starts over)"
        return RunChoice(folder, text, earlier_attempts=attempts)


def continue_attempts(spec: JobSpec, folder: RunFolder, choice: RunChoice) -> JobSpec:
    """Return `spec` with the number of attempts that the run made before it had this directory."""
    stored = read_json(folder.spec_json).get("torchrun") or {}
    if spec.torchrun is None or not (earlier := choice.earlier_attempts or stored.get("earlier_attempts")):
        return spec
    return msgspec.structs.replace(spec, torchrun=msgspec.structs.replace(spec.torchrun, earlier_attempts=earlier))


def _state(folder: RunFolder) -> str:
    return str(read_json(folder.verdict).get("state") or "")


def _refusal(folder: RunFolder) -> str:
    with suppress(OSError):
        return read_plain(folder.unasked) if _state(folder) == JobState.FAILED else ""
    return ""


def _was_deleted(output: Path, runs_dir: Path) -> bool:
    """Only beside the runs, and on their file system. Elsewhere it may have gone with its node or container."""
    with suppress(OSError):
        left = next(one for one in (output, *output.parents) if one.exists())
        return left != output and left.is_relative_to(runs_dir.parent) and left.stat().st_dev == runs_dir.stat().st_dev
    return False


def _open_lock(directory: Path) -> int:
    return os.open(directory / manifest.CONTROL / _IN_USE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)


def _wait_until_unused(directory: Path, job: str) -> None:
    """Raises UsageError if the run's previous command is still alive, in a place that cannot be seen from here."""
    handle, deadline, announced = _open_lock(directory), time.monotonic() + LOCK_STAYS_S, False
    try:
        while True:
            try:
                fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                if time.monotonic() >= deadline:
                    raise UsageError(f"{job} is still using {directory}", "choose another checkpoint.dir") from None
                if not announced:
                    console.say(f"zrun: waiting for {job} to release {directory}")
                announced = True
                time.sleep(_POLL_S)
                continue
            except OSError:
                pass  # without locks, the checkpoints' fencing still stops the older writer
            return
    finally:
        os.close(handle)
