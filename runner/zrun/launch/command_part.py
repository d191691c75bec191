"""A launch as a part of the command above it: its name, and whether it resumes, starts over or is passed over."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import msgspec

from zrun.client.stored import read_spec
from zrun.core import env
from zrun.core.ids import to_job_name
from zrun.core.ipc.command_folder import CommandContext, CommandFolder
from zrun.core.run_dir import RunFolder
from zrun.core.states import JobState
from zrun.launch import command_record, finished_launches, launch_record, runs
from zrun.launch.finished_launches import EarlierLaunch
from zrun.launch.launch_record import Kind, LaunchRecord
from zrun.launch.observer import RunObserver
from zrun.launch.same_command import Command
from zrun.launch.supervisor import slurm_job
from zrun.spec.job import JobSpec


def describe_launch(spec: JobSpec, folder: CommandFolder, context: CommandContext) -> LaunchRecord:
    """Count the launch as the command's next one, and return its record."""
    since = folder.started_at()
    allocation = env.get("SLURM_JOB_ID")
    if context.is_job_file:
        command: object = context.job
    else:
        command = [context.options.get("name") or context.words, context.workdir]
    own = launch_record.digest(spec.run)
    earlier = folder.note("launches", own)
    identity = launch_record.digest([command, command_record.which_copy(spec, env.snapshot())])
    # A sweep may tell its members apart by a variable that looks like a time, such as a dataset's date.
    added = {name: value for name, value in env.snapshot().items() if name not in context.typed_variables}
    return LaunchRecord(
        command=identity,
        command_files=launch_record.digest_files(context.words, Path(context.workdir)),
        words=launch_record.describe(spec.run, since, allocation),
        number=len(earlier),
        repetition=earlier.count(own),
        key=launch_record.digest([identity, own, earlier.count(own)]),
        changing_variables=sorted(launch_record.changing_variables(added, since, allocation)),
    )


def name_job(spec: JobSpec, record: LaunchRecord, folder: CommandFolder, context: CommandContext) -> JobSpec:
    """Name the job after its script, and give it its own place in a `checkpoint.dir` that launches would share."""
    script = "launch" if record.words[0].kind is Kind.INPUT else spec.name  # a temporary script has no lasting name
    is_named = "name" in context.options
    if context.job or is_named:
        script = f"{context.name}-{'ranks' if script == context.name else script}"
    count = folder.note("names", script).count(script)
    unique = to_job_name(f"{script}-{count + 1}" if count else script)
    checkpoint = spec.checkpoint
    if checkpoint.dir.startswith("/") or "://" in checkpoint.dir:
        checkpoint = msgspec.structs.replace(checkpoint, dir=f"{checkpoint.dir.rstrip('/')}/{unique}")
    return msgspec.structs.replace(spec, name=unique if is_named else to_job_name(script), checkpoint=checkpoint)


class CommandPart(RunObserver):
    """One launch on one node. It finds the launch's earlier runs, and keeps its record up to date.

    The first node calls `pass_over`, and otherwise starts the run that `command` chooses. A further node learns through
    `is_passed_over` what the first has decided. Both call `finish` after the job.
    """

    def __init__(
        self,
        spec: JobSpec,
        record: LaunchRecord,
        folder: CommandFolder,
        context: CommandContext,
        node: str,
        say: Callable[[str], None],
    ) -> None:
        self._spec = spec
        self._command_folder = folder
        self._context = context
        self._node = node
        self._say = say
        self.is_first = node == "first"
        found = finished_launches.find_earlier(runs.find_runs(Path(context.runs), spec.name), record, node)
        self._same = [one for one in found if record.is_same_launch(one.record)]
        self._others = [one for one in found if one.record.number == record.number and one not in self._same]
        if self._same:
            earlier = self._same[0].record
            record = msgspec.structs.replace(record, key=earlier.key, changing_variables=earlier.changing_variables)
        self._record = record
        slurm = slurm_job.from_env()
        self._command = Command(
            Path(context.runs),
            spec,
            slurm,
            named="name" in context.options,
            fresh="fresh" in context.options,
            key=record.key,
            say=say,
            changing_variables=tuple(record.changing_variables),
        )
        self._last = next((one for one in self._same if self._command.has_launched(one.folder)), None)

    def pass_over(self) -> bool:
        """On the first node, decide whether an earlier run's results stand for this launch, and say so."""
        last = self._last
        if last is None or last.state != JobState.SUCCEEDED or not self._continues(last):
            return False
        if not self._record.has_same_results(last.record):
            obstacle = "it now names another place"
        elif self._command_folder.notes("trained"):
            obstacle = "an earlier launch has run again"
        else:
            obstacle = last.obstacle()
        if obstacle:
            self._say(f"zrun: {last.folder.job} had finished this launch, but {obstacle}; running it again")
            return False
        last.note_pass()
        self._note_passed(last)
        return True

    def _continues(self, last: EarlierLaunch) -> bool:
        slurm = self._command.slurm
        before = runs.read_slurm_job(last.folder)
        if slurm is not None and before is not None and slurm.requeued_since(before):
            return True
        options = self._context.options
        return "fresh" not in options and last.is_of_unfinished_command(resume_asked="resume" in options)

    def is_passed_over(self) -> bool:
        for earlier in self._same:
            if (passes := earlier.count_passes()) > earlier.record.passes_seen:
                msgspec.structs.replace(earlier.record, passes_seen=passes).write(earlier.path)
                self._note_passed(earlier)
                return True
        return False

    def _note_passed(self, earlier: EarlierLaunch) -> None:
        self._open(earlier.path)
        self._say(f"zrun: passing over this launch: {earlier.folder.job} has finished it, and its files are there")

    def command(self) -> Command:
        """Return the command that chooses this launch's run. `--resume` applies only to an unfinished one."""
        resume = self._context.options.get("resume")
        asked = RunFolder(Path(self._context.runs, resume)) if resume else None
        last = self._last or next(iter(self._same), None)
        is_finished = last is not None and last.state == JobState.SUCCEEDED
        if asked and not is_finished and read_spec(asked)["name"] == self._spec.name:
            if not self._command_folder.note("resumed"):
                return replace(self._command, resume=resume)
        elif resume == "" and last is not None and not is_finished:
            return replace(self._command, resume=last.folder.job)
        other = next(iter(self._others), None)
        if self.is_first and last is None and other and other.state == JobState.PREEMPTED and not self._command.named:
            job = other.folder.job
            self._say(f"zrun: {job} did not finish, but had other arguments; --resume={job} would continue it")
        return self._command

    def uses(self, folder: RunFolder) -> None:
        super().uses(folder)
        if any(one.folder == folder for one in self._same) and self._command_folder.notes("trained"):
            self._say("zrun: warning: this launch resumes, although an earlier one has run again; see --fresh")
        self._record.write(self._record.path(folder, self._node))
        self._open(self._record.path(folder, self._node))

    def _open(self, path: Path) -> None:
        with suppress(OSError):
            path.with_suffix(".status").unlink()
        self._command_folder.note("records", str(path))

    def finish(self, code: int) -> None:
        if code or self.folder is None or not self.is_first:
            return
        saved = [file for file in finished_launches.saved_files(self.folder) if Path(file).exists()]
        msgspec.structs.replace(self._record, saved=saved).write(self._record.path(self.folder, self._node))
        if saved:
            self._command_folder.note("trained")
