"""Finds the run that a repeated command continues, and records the command for the next time.

Say that `zrun train.py` was preempted, and is run again. The launch then uses a Command in three steps:

1. `choose` picks the run to continue, while the caller holds the launch lock. The rules are in choice/, which gets
   each earlier run as a CommandRun that compares itself with the command.
2. `record` stores the command's identity, once the run's directory exists.
3. If the job fails, `was_refused` says whether the choice was wrong, so that a new run must start instead.

A command's *identity* is its settings, words and environment variables, apart from ports, temporary names and the like
(spec/identity/). Two commands are the same if their identities are.
"""

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Final

import msgspec

from zrun.client.lookup import is_supervised
from zrun.client.stored import read_spec, read_verdict
from zrun.core import env, split_runs
from zrun.core.errors import UsageError
from zrun.core.host.private_files import read_plain, write_text
from zrun.core.host.procfs import read_or_empty
from zrun.core.moves import possible_moves
from zrun.core.resume_point import SavedWork
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState
from zrun.core.storage import reads
from zrun.core.storage.path import parse_location
from zrun.core.strings.credentials import hide_in_words
from zrun.core.strings.formatting import format_list
from zrun.core.task_files import task_number_file
from zrun.launch import command_record, holders, lost_runs, runs, runs_on_volume, skim, slurm_runs
from zrun.launch.choice.decision import choose_if_none_were_live, choose_run, find_requested, runs_of_task
from zrun.launch.choice.records import MOST_NAMED, NEW_RUN, LaunchRequest, Match, PastRun, Relation, RunChoice, Source
from zrun.launch.command_record import CommandRecord
from zrun.launch.job_changes import list_changes
from zrun.launch.past_runs import StoredRun
from zrun.launch.repeats import changed_inputs
from zrun.launch.repeats.deleted_outputs import find_deleted_outputs
from zrun.launch.repeats.liveness import has_processes
from zrun.launch.start import adoption
from zrun.launch.supervisor.slurm_job import SlurmJob
from zrun.migrations import launch_records
from zrun.spec.identity.invocation import Invocation
from zrun.spec.identity.values import Differences
from zrun.spec.job import JobSpec

_POLL_S: Final = 0.25
_SUBMITIT_MODULE: Final = "submitit.core._submit"


@dataclass(frozen=True)
class Command:
    """A command about to be launched.

    The subclass LaunchCommand handles a launch inside a command, such as a torchrun line in `zrun bash all.sh`.

    Attributes:
        named: `--name` was given, which identifies the run whatever the arguments.
        resume: "JOB" for `--resume=JOB`, "" for a bare `--resume`, and None without the option.
        step: The checkpoint to go back to, if any.
        skip_batches: The range of steps whose batches are then left out.
        port: Where this command's coordinator will await other nodes, or 0.
        say: Tells the user what the command is waiting for.

    """

    runs_dir: Path
    spec: JobSpec
    slurm: SlurmJob | None = None
    named: bool = False
    fresh: bool = False
    resume: str | None = None
    step: int | None = None
    skip_batches: str | None = None
    port: int = 0
    say: Callable[[str], None] = lambda _: None

    @cached_property
    def invocation(self) -> Invocation:
        """What identifies the command. It is read once, because its job may change the files that it names."""
        return self._describe()

    def _describe(self) -> Invocation:
        return Invocation.of(self.spec, env.snapshot(), time.time())

    def choose(self) -> RunChoice:
        """Return the run to use. Raises UsageError if `--resume` cannot be honoured, or if the named run is live.

        It also does if the run's inputs have changed, and the user must decide whether to continue.
        """
        return changed_inputs.check(
            self._choose(),
            self.spec,
            self.invocation.began,
            is_asked=self.resume is not None or self.named,
            is_by_slurm=self.slurm is not None and self.slurm.requeue_count > 0,
            written=self.invocation.written_files(Path(self.spec.workdir)),
        )

    def _choose(self) -> RunChoice:
        earlier = self._runs()
        is_requested_run_gone = self.resume and find_requested(self._request(), earlier) is None
        if is_requested_run_gone and (recreated := self._recreate_requested_run()):
            return recreated
        if (run := self._find_run_on_volume(earlier)) is not None:
            return self._choose_on_volume(run, earlier)

        choice = choose_run(self._request(), earlier)
        if choice.folder is not None or self.fresh or self.spec.observe:
            return choice
        # No earlier run was chosen, but `checkpoint.dir` may hold the checkpoints of one whose directory is gone.
        return self._recreate_lost_run() or self._choose_lost_split_run(choice)

    def find_predecessor(self) -> RunFolder | None:
        """Return the run that the command continues unless it is live, if a lease may have to show that."""
        earlier = self._runs()
        if not any(holders.has_lease(run.folder, self.spec.checkpoint.dir) for run in earlier):
            return None
        if (run := self._find_run_on_volume(earlier)) is not None:
            return run.folder
        return choose_if_none_were_live(self._request(), earlier)

    def _request(self) -> LaunchRequest:
        return LaunchRequest(
            name=self.spec.name,
            place=str(self.runs_dir),
            source=Source.NAMED_COMMAND if self.named else Source.COMMAND,
            fresh=self.fresh,
            resume=self.resume,
            observe=self.spec.observe,
            slurm=self.slurm,
            has_step_option=self.step is not None,
            has_hidden_arguments=self._has_hidden_arguments(),
        )

    def _has_hidden_arguments(self) -> bool:
        """Whether only a pickle of submitit's says what is trained, and the user has not said which run to continue."""
        is_submitit = any(word.text == _SUBMITIT_MODULE for word in self.invocation.identity.words)
        return is_submitit and not self.named and self.resume is None

    def was_refused(self) -> bool:
        """Whether a rank has refused to continue this command's newest run.

        The same command may give other arguments to Trainer or Lightning, which only a rank can see. Unless the user
        has asked to resume, that rank fails the run before it restores anything.
        """
        return any(run.refusal for run in self.exactly_matching_runs()[:1])

    def record(self, folder: RunFolder, *, unasked: bool = False) -> None:
        """Record this command for the run that it launches, and in its checkpoint directory."""
        # This empty file tells the ranks that the user has not asked to resume, so that they may refuse the run.
        if unasked:
            write_text(folder.auto_resume_marker, "")

        # Runs of one command that are live at once are twins. A later repetition cannot say which of them it means.
        twins = [twin for twin in self.find_twins() if twin != folder]
        mark_twins(twins)
        record = CommandRecord.of(folder, self.invocation.identity, has_twin=bool(twins))
        record.write(folder.root)
        changed_inputs.record(folder, self.spec, self.invocation.began)

        # A copy beside the checkpoints outlives the run directory.
        if (directory := self._checkpoint_dir(folder.job)) is not None:
            adoption.leave_record(directory, record)
        # Split runs each have their own copy. A later `--resume` means this run, or one that may still be live.
        for other_directory, other in self._list_split_records().items():
            earlier = RunFolder(self.runs_dir / other.folder.job)
            is_superseded = earlier not in (folder, *twins) and self._is_exact_record(other)
            if is_superseded and not holders.has_lease(earlier, self.spec.checkpoint.dir):
                adoption.remove_record(other_directory)

    def resume_advice(self, job: str) -> str:
        """Return how to continue a run that has checkpoints in `checkpoint.dir`, or "" if that is impossible."""
        possible = reads.is_folder(self.runs_dir / job) or self._checkpoint_dir(job) is not None
        return f"resume that run with --resume={job}" if possible else ""

    # Comparing the command with earlier runs

    def is_repeated_by_scheduler(self, folder: RunFolder) -> bool:
        """Whether this is a requeue, or a new container for that run. Under Slurm, each submission may have one."""
        return self.slurm.requeue_count > 0 if self.slurm else changed_inputs.is_new_container(folder)

    def has_launched(self, folder: RunFolder) -> bool:
        """Whether this very command, with the same variables, has launched the run last."""
        match = self.view_run(folder).match
        return match is not None and match.is_exact

    def view_run(self, folder: RunFolder) -> "CommandRun":
        """Return a view of the run that compares it with this command."""
        return CommandRun(folder, self)

    def compare(self, record: CommandRecord) -> Differences | None:
        """Return how this command differs from the recorded one, or None if they have too little in common."""
        if record.identity is None:
            return self._compare_old(record)
        # If the run has moved, the working directory and `checkpoint.dir` may have moved with it.
        recorded = record.folder
        folder = RunFolder(self.runs_dir / recorded.job)
        moves = (
            possible_moves(recorded.root, folder.root) if folder != recorded and reads.exists(folder.spec_json) else ()
        )
        for identity in (self.invocation.identity, *map(self.invocation.identity_before, moves)):
            if identity.settings == record.identity.settings:
                # The record holds only hashes, salted with its run's id, so ours must be hashed alike.
                return identity.with_hashed_texts(recorded.job).compare(record.identity)
        return None

    def _compare_old(self, record: CommandRecord) -> Differences | None:
        """Compare with the record of a release up to 0.4.0."""
        recorded = launch_records.OldCommand(record.folder, record.command, record.variables)
        return launch_records.compare_command(recorded, self.spec, self.invocation)

    def exactly_matching_runs(self) -> list[PastRun]:
        """Return the runs that this very command has launched, newest first."""
        return self._select_exact_matches(self._runs())

    def _select_exact_matches(self, earlier: list[PastRun]) -> list[PastRun]:
        return [run for run in runs_of_task(self.slurm, earlier) if run.match and run.match.is_exact]

    def _runs(self) -> list[PastRun]:
        folders = runs.find_runs(self.runs_dir, self.spec.name)
        return [self.view_run(folder) for folder in folders if not self._is_of_other_task(folder)]

    def _is_of_other_task(self, folder: RunFolder) -> bool:
        """Whether this is one of srun's tasks, and must leave the run to another, which may be launching it now."""
        task = slurm_runs.own_task_number(self.spec)
        if not task or folder.job == self.resume:
            return False
        if runs_task := read_or_empty(task_number_file(folder)):
            return runs_task != task
        # A command's identity has the task's number, but its name does not.
        return self.named and task != "0"

    def find_twins(self) -> list[RunFolder]:
        """Return the live runs of this very command."""
        # Most runs have ended, and their state is cheaper to find out than whether they match.
        unfinished = [run for run in self._runs() if skim.read_state(run.folder) not in FINAL]
        matching = self._select_exact_matches(unfinished)
        return [run.folder for run in matching if has_processes(run.folder, self.slurm, self.port)]

    def _checkpoint_dir(self, job: str) -> Path | None:
        """Return the `checkpoint.dir` of the run `job`, if it is a directory outside the run's."""
        in_project = split_runs.find_checkpoints(self.runs_dir / job, self.spec.checkpoint.dir)
        return in_project or self._absolute_checkpoint_dir()

    def _absolute_checkpoint_dir(self) -> Path | None:
        directory = parse_location(self.spec.checkpoint.dir)
        return directory if isinstance(directory, Path) and directory.is_absolute() else None

    # A run that lies inside `checkpoint.dir`, because its container's own files do not last

    def _find_run_on_volume(self, earlier: list[PastRun]) -> PastRun | None:
        """Return the run there that this command replaces: the one that it names, or else its newest."""
        if not runs_on_volume.is_on_volume(self.runs_dir) or self.fresh:
            return None
        if self.resume:
            run = find_requested(self._request(), earlier)
        else:
            task_runs = runs_of_task(self.slurm, earlier)
            own_runs = (run for run in task_runs if self._may_adopt(run.match) and self._request().may_mean(run))
            run = next(own_runs, None)
        return None if run is None or run.state == JobState.SUCCEEDED else run

    def _choose_on_volume(self, run: PastRun, earlier: list[PastRun]) -> RunChoice:
        """Wait for the run's previous container. Then resume the run if it could be adopted, whatever its state."""
        adoption.wait_for_predecessor(run, self.spec.preempt.grace_s, self.say)
        if run.state == JobState.SUCCEEDED:
            return RunChoice(run.folder, f"{run.job} has SUCCEEDED meanwhile", needs_no_start=True)

        request = self._request()
        if not self.resume and adoption.has_checkpoints(Path(self.spec.checkpoint.dir), run.job, self.spec.name):
            choice = choose_run(replace(request, resume=run.job), earlier)
            return replace(choice, is_requeue=self.resume is None and not self.named)

        # The volume is evidently mounted, so whoever has emptied the folder means to start over.
        verdict = read_verdict(run.folder)
        had_checkpoints = any(checkpoint["tier"] != "memory" for checkpoint in verdict["checkpoints"])
        has_lost_all = run.saved_work is SavedWork.NONE and not verdict["script_checkpoint"]
        if self.resume is None and had_checkpoints and has_lost_all:
            return RunChoice(None, f"the checkpoints of {run.job} were deleted; starting over")
        choice = choose_run(request, earlier)
        if choice.folder is None and not choice.message and run.saved_work is not SavedWork.NONE:
            return RunChoice(None, f"starting a new run; --resume={run.job} would continue that {run.state} run")
        return choice

    def _may_adopt(self, match: Match | None) -> bool:
        """Whether a run whose command compares so with this one counts as this command's own."""
        if self.named:  # `--name` allows any difference
            return True
        if match is None or match.other_arguments:
            return False
        return not match.changed_variables or self.resume is not None  # a bare `--resume` allows other variables

    # A run whose directory is gone

    def _recreate_requested_run(self) -> RunChoice | None:
        """Continue the run of `--resume=JOB` from its checkpoints. A name stands for this command's own run."""
        if self.resume != self.spec.name:
            return self._recreate_lost_run(self.resume or "")
        choice = self._recreate_lost_run() or self._choose_lost_split_run(NEW_RUN)
        return None if choice.folder is None else choice

    def _recreate_lost_run(self, job: str = "") -> RunChoice | None:
        """Continue a run whose directory is gone, as in a replacement pod, from its checkpoints in `checkpoint.dir`.

        `job` is the id from `--resume=JOB`, if any. Returns the run with a new directory, or None if there is none.
        """
        if self.spec.checkpoint.resume == "never":
            return None
        job = job or self._find_own_lost_run()
        if not job or (directory := self._checkpoint_dir(job)) is None:
            return None
        return adoption.adopt(directory, job=job, name=self.spec.name, runs_dir=self.runs_dir, say=self.say)

    def _find_own_lost_run(self) -> str:
        """Return the id that the record in an absolute `checkpoint.dir` names, or ""."""
        directory = self._absolute_checkpoint_dir()
        record = None if directory is None else adoption.read_record(directory)
        return record.folder.job if record is not None and self._is_own_lost_run(record) else ""

    def _choose_lost_split_run(self, new_run: RunChoice) -> RunChoice:
        """Continue a split run whose directory is gone, but only for `--resume`. Raises UsageError if several fit.

        Only that directory could tell whether the run was stopped, has failed, or had read other files.
        """
        jobs = [record.folder.job for record in self.find_lost_split_runs()]
        if not jobs or self.spec.checkpoint.resume == "never":
            return new_run

        listed = format_list(jobs, MOST_NAMED)
        if self.resume is None:
            why = f"the records of {listed} are not here, so zrun cannot tell whether to continue"
            job = jobs[0] if len(jobs) == 1 else "JOB"
            message = f"{why}; starting a new run (--resume={job} would give a Session that run's checkpoints)"
            return new_run if new_run.message else RunChoice(None, message)
        if len(jobs) > 1:
            raise UsageError(f"--resume could mean several runs: {listed}", "choose one with --resume=JOB")
        return self._recreate_lost_run(jobs[0]) or new_run

    def find_lost_split_runs(self) -> list[CommandRecord]:
        """Return the records of this command's split runs that have checkpoints, and have lost their directories."""
        records = [record for record in self._list_split_records().values() if self._is_own_lost_run(record)]
        return list(filter(self._is_exact_record, records)) or records

    def _list_split_records(self) -> dict[Path, CommandRecord]:
        """Return the records of the split runs of this name that have checkpoints, by their `checkpoint.dir`."""
        return {
            directory: record
            for job, directory in lost_runs.list_split_checkpoints(self.runs_dir, self.spec).items()
            if (record := adoption.read_record(directory)) and adoption.has_checkpoints(directory, job, self.spec.name)
        }

    def _is_own_lost_run(self, record: CommandRecord) -> bool:
        """Whether the recorded run has lost its directory, and its command counts as this one."""
        if reads.exists(RunFolder(self.runs_dir / record.folder.job).spec_json):
            return False
        # A run inside `checkpoint.dir` is as good as lost to a command that keeps its runs elsewhere.
        if not runs_on_volume.is_on_volume(record.folder.root.parent) and reads.exists(record.folder.spec_json):
            return False
        # The record does not name its Slurm job, so only a requeue shows that this job may have made it.
        if self._has_hidden_arguments() and self.slurm is not None and not self.slurm.requeue_count:
            return False
        changed = self.compare(record)
        return self._may_adopt(None if changed is None else Match(changed.variables, len(changed.words)))

    def _is_exact_record(self, record: CommandRecord) -> bool:
        """Whether the record is of this very command, or of one with the same `--name`."""
        if self.named:
            return True
        changed = self.compare(record)
        return changed is not None and not (changed.variables or changed.words)


def mark_twins(folders: Iterable[RunFolder]) -> None:
    for folder in folders:
        if (record := command_record.read(folder.root)) is not None:
            msgspec.structs.replace(record, has_twin=True).write(folder.root)


@dataclass(frozen=True)
class CommandRun(StoredRun):
    """An earlier run, as a command sees it."""

    command: Command

    @cached_property
    def match(self) -> Match | None:
        """How the run's command differs from this one, or None if they have too little in common."""
        # The run has no record of its command, so only the arguments in its spec can be compared.
        if (record := command_record.read(self.folder.root)) is None:
            has_same_arguments = hide_in_words(read_spec(self.folder)["run"], {}) == hide_in_words(
                self.command.spec.run, {}
            )
            return Match(is_recorded=False) if has_same_arguments else None
        if (changed := self.command.compare(record)) is None:
            return None
        return Match(
            changed_variables=changed.variables,
            other_arguments=len(changed.words),
            is_incidental=self._is_incidental(changed),
            has_twin=record.has_twin,
            other_contents=self._rewritten_files(record, changed),
        )

    def _rewritten_files(self, record: CommandRecord, changed: Differences) -> tuple[str, ...]:
        """Return the arguments that name the same file as in the recorded command, but whose file has changed.

        If the command has itself written `cfg.yaml`, that word is compared by the file's content too. So a word that is
        among the `changed` ones although its text is equal must have another content.
        """
        if record.identity is None:
            return ()
        pairs = (
            (self.command.invocation.identity.words[position], record.identity.words[position])
            for position in changed.words
        )
        job = record.folder.job
        return tuple(now.text for now, before in pairs if now.with_hashed_texts(job).text == before.text)

    def _is_incidental(self, changed: Differences) -> bool:
        """Whether only today's date differs, and variables that neither the job's code nor its settings mention.

        This applies only after a requeue by Slurm, which runs the same batch script again, perhaps on another day.
        """
        slurm = self.command.slurm
        if slurm is None or not slurm.requeue_count:
            return False
        # A dated word is one such as `--out=logs/$(date +%F)`.
        only_dates_differ = self.command.invocation.dated_word_positions.issuperset(changed.words)
        if not only_dates_differ:
            return False
        return not runs.mentioned_variables(self.folder, changed.variables)

    @property
    def relation(self) -> Relation:
        """Whether the settings have changed. With `--name`, an unfinished run without changes is preferred."""
        return Relation.CHANGED if self.differences else Relation.SAME

    @cached_property
    def differences(self) -> str:
        """The changed settings and variables as text for the user, or ""."""
        changes = list_changes(read_spec(self.folder), self.command.spec)
        if self.match is not None:
            changes += [f"another value of {name}" for name in self.match.changed_variables]
        return ", ".join(changes)

    @property
    def is_live(self) -> bool:
        """Whether the run is live. If this command replaces one that is still saving, wait for that first."""
        deadline = time.monotonic() + self.command.spec.preempt.grace_s
        state = self.state
        if state in FINAL:
            return False
        is_predecessor = self.command.resume is not None or self.command.has_launched(self.folder)
        if is_predecessor and state == JobState.STOPPING and self._has_processes():
            self.command.say(f"zrun: waiting for {self.job}, which is stopping")
            while self.state == JobState.STOPPING and is_supervised(self.folder) and time.monotonic() < deadline:
                time.sleep(_POLL_S)
        return self._has_processes()

    def _has_processes(self) -> bool:
        return has_processes(self.folder, self.command.slurm, self.command.port)

    @property
    def refusal(self) -> str:
        """Why a rank has refused to continue the run, or "". The rank writes that into the marker from `record`."""
        with suppress(OSError):
            return read_plain(self.folder.auto_resume_marker) if self.state == JobState.FAILED else ""
        return ""

    @property
    def edited_files(self) -> list[str]:
        """The modules and settings files that have changed since the run read them, unless the identity covers them."""
        if "code" in self.command.spec.allow_changed:
            return []
        # The contents of files that the command itself has written are part of its identity.
        compared = self.command.invocation.written_files(Path(self.command.spec.workdir))
        # A scheduler's start does not renew a copy of the code, and a launch's command has done so already.
        in_project = self.command.spec.code_copy is None and not self.command.is_repeated_by_scheduler(self.folder)
        return [file for file in runs.edited_sources(self.folder, in_project=in_project) if Path(file) not in compared]

    @property
    def deleted_output_folders(self) -> list[str]:
        return find_deleted_outputs(self.folder, self.command.runs_dir)


def continue_attempts(spec: JobSpec, folder: RunFolder, choice: RunChoice) -> JobSpec:
    """Return `spec` with the number of attempts that the run made in a directory that is gone.

    Its checkpoints bear those attempts' numbers, so the count must not start again at 1.
    """
    stored = read_spec(folder)["torchrun"]
    earlier_attempts = choice.earlier_attempts or (stored["earlier_attempts"] if stored else 0)
    if spec.torchrun is None or not earlier_attempts:
        return spec
    return msgspec.structs.replace(
        spec, torchrun=msgspec.structs.replace(spec.torchrun, earlier_attempts=earlier_attempts)
    )
