"""Decides what one launch of a command does: it resumes its run, starts over, or is passed over.

A shell script, the *command*, may launch several trainings in turn. If it is preempted in the third and is given again,
the first two must be skipped, or *passed over*, and the third must resume. The takeover process (cli/takeover.py) makes
a CommandPart for each launch to decide that.

Each launch is a separate process, so the launches of one command share named lists in its CommandFolder. `notes(name)`
reads a list. `note(name, value)` appends to it, and returns the entries that were there before. The lists are:

    launches    one entry for each launch so far
    names       the name of each launch's script
    dirs        the checkpoint folders that launches have reserved
    records     the path of each launch's record, a file in its run
    trained     one entry for each launch that has succeeded and left saves
    withdrawn   one entry for each stage, such as `python evaluate.py`, that has ended without a training step
"""

import os
import re
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Final

import msgspec

from zrun.client.stored import read_launches, read_spec
from zrun.core import env, split_runs
from zrun.core.host.private_files import open_append
from zrun.core.host.procfs import list_or_empty
from zrun.core.ids import to_job_name
from zrun.core.ipc.command_folder import CommandContext, CommandFolder
from zrun.core.release import RELEASE
from zrun.core.run_dir import RunFolder
from zrun.core.states import JobState
from zrun.core.storage import reads
from zrun.formats.script_saves.ultralytics_calls import read_calls
from zrun.launch import (
    command_record,
    finished_launches,
    launch_command,
    launch_environment,
    launch_output,
    launch_record,
    runs,
    slurm_runs,
)
from zrun.launch.finished_launches import EarlierLaunch
from zrun.launch.launch_command import LaunchCommand
from zrun.launch.launch_record import FIRST_NODE, LaunchRecord
from zrun.launch.observer import RunObserver, is_needless_stage, is_untrained_stage
from zrun.launch.repeats.passing_over import SkipRules
from zrun.launch.repeats.run_search import RunSearch
from zrun.launch.same_command import Command
from zrun.launch.supervisor import slurm_job
from zrun.migrations import launch_records
from zrun.spec.identity.invocation import Invocation
from zrun.spec.job import JobSpec

_FIRST_ATTEMPT_OPTIONS: Final = ("fresh", "step", "skip-batches")


class CommandPart(RunObserver):
    """Represents one launch of a command, on one node.

    Each node's takeover process goes through these steps:

    1. The constructor names the launch, and on the first node finds the run that it had last time.
    2. The first node calls `pass_over`. If that run's results still stand, it notes a skip in the run, and exits.
    3. Otherwise it starts the run that `command()` chooses. `on_run_chosen` gets that run before its ranks start.
    4. A further node polls `is_passed_over` while it waits for that job, and exits if it finds a new skip instead.
    5. `finish` is called after the job.

    `on_run_chosen` and `is_passed_over` override the callbacks of RunObserver.
    """

    def __init__(
        self, spec: JobSpec, folder: CommandFolder, context: CommandContext, node: str, say: Callable[[str], None]
    ) -> None:
        self._command_folder = folder
        self._context = context
        """What the command passes down. Its `options` are those given to zrun, such as {"resume": ""}."""
        self._node = node
        self._say = say
        self._variables = env.snapshot()
        self._launch_position = len(folder.note("launches"))
        """How many launches the command has made before this one. The call also counts this one."""
        self.is_first = node == FIRST_NODE
        self.host = RunFolder(Path(context.runs, context.job)) if context.job else None
        """The job that runs the command, if the command runs as a job."""
        self.run_listeners: list[Callable[[RunFolder], object]] = []
        """Called with the run once it is chosen, before its ranks start."""

        invocation = launch_command.describe(spec, context, folder.started_at())
        self._training_key = folder.find_training_key(spec.run[0])
        """Set if a library has generated the launch's script."""
        if self._training_key is not None:
            invocation = invocation.with_generated_script(self._training_key)
        self._script = _name_script(spec, invocation, context)
        earlier_scripts = folder.note("names", self._script)
        repeat_index = earlier_scripts.count(self._script)  # 0 for the first launch of this script
        name = self._numbered_name(repeat_index) if "name" in context.options else to_job_name(self._script)

        self._same_name_runs = self._find_same_name_runs(name, spec)
        """The runs that have the launch's name, among which its own earlier runs are."""
        self._matcher = self._create_matcher(spec, invocation, name, repeat_index)
        """Compares this launch with earlier runs, in the same way as for a command that the user has typed."""

        # Find the run that it had last time, and the one that `--resume` gives it.
        self._last_run = self._search().find_last_run() if self.is_first else None
        if self._was_begun_by_this_command():
            self._drop_first_attempt_options()
        self._requested_run = self._search().find_requested_run(self._last_run) if self.is_first else None
        self.spec = self._assign_name_and_dir(self._matcher.spec, repeat_index)

    # The launch's name, and its earlier runs

    def _numbered_name(self, repeat_index: int) -> str:
        """Return the name for a launch of this script that follows `repeat_index` others: train, train-2, and so on."""
        return to_job_name(f"{self._script}-{repeat_index + 1}" if repeat_index else self._script)

    def _find_same_name_runs(self, name: str, spec: JobSpec) -> list[RunFolder]:
        """Return the runs that this launch may have had.

        With `--name`, launches are numbered (train, train-2), and this one may have had any number last time. A launch
        on several nodes looks only under its present name, on which all nodes must agree.
        """
        if "name" not in self._context.options or spec.nodes_max > 1:
            return runs.find_runs(Path(self._context.runs), name)
        numbered = re.compile(rf"{re.escape(self._numbered_name(0))}(-\d+)?")
        return runs.find_runs_where(
            Path(self._context.runs), lambda other: other == name or bool(numbered.fullmatch(other))
        )

    def _create_matcher(self, spec: JobSpec, invocation: Invocation, name: str, repeat_index: int) -> LaunchCommand:
        context = self._context
        # `--name` identifies a run whatever its arguments. That is safe only if no other launch shares the name.
        is_only_launch = repeat_index == 0 and all(read_spec(run)["name"] == name for run in self._same_name_runs)
        return LaunchCommand(
            Path(context.runs),
            msgspec.structs.replace(spec, name=name),
            slurm_job.from_env(),
            named="name" in context.options and is_only_launch,
            fresh="fresh" in context.options,
            say=self._say,
            described=invocation,
            names=frozenset({name, *(read_spec(run)["name"] for run in self._same_name_runs)}),
            # The command's earlier launches have taken these runs. Each has noted its record's path in its run.
            used_run_ids=frozenset(Path(record).parent.name for record in self._command_folder.notes("records")),
            old_command=launch_records.old_digest(spec, context),
        )

    def _read_earlier(self, folder: RunFolder) -> EarlierLaunch | None:
        """Return this node's record of the launch that has used the run in `folder`, if there is one."""
        return finished_launches.find_earlier(folder, self._node, self._matcher.old_command)

    def _search(self) -> RunSearch:
        return RunSearch(
            matcher=self._matcher,
            same_name_runs=self._same_name_runs,
            find_named_runs=self._find_named_runs,
            launch_position=self._launch_position,
            options=self._context.options,
            command_folder=self._command_folder,
            read_earlier=self._read_earlier,
        )

    def _find_named_runs(self, name: str) -> list[RunFolder]:
        """Return the runs of this name. The command's name also stands for the runs of its launches."""
        runs_dir = Path(self._context.runs)
        launches = runs.find_launches_of(runs_dir, name) if name == self._context.name else []
        return [*runs.find_runs(runs_dir, name), *launches]

    def _was_begun_by_this_command(self) -> bool:
        """Whether zrun has restarted the command, and its earlier attempt has made this launch already."""
        return self._last_run is not None and self.host is not None and self._last_run.job in read_launches(self.host)

    def _drop_first_attempt_options(self) -> None:
        """Ignore options such as `--fresh` after a restart, where they would discard the earlier attempt's work."""
        options = {name: value for name, value in self._context.options.items() if name not in _FIRST_ATTEMPT_OPTIONS}
        self._context = replace(self._context, options=options)
        self._matcher = replace(self._matcher, fresh=False)

    def _find_own_run(self) -> RunFolder | None:
        """Return the earlier run whose name and checkpoint folder this launch keeps, if there is one."""
        if self._requested_run is not None:
            return self._requested_run
        last_run = self._last_run
        if last_run and last_run.match and not last_run.match.has_twin:  # a twin is another run that fits equally well
            return last_run.folder
        if self._matcher.named and self._same_name_runs:  # `--name` identifies the run
            return self._same_name_runs[0]
        return None

    def _assign_name_and_dir(self, spec: JobSpec, repeat_index: int) -> JobSpec:
        """Return the job under its earlier name, with a place of its own in a `checkpoint.dir` that launches share.

        With `checkpoint.dir: /ckpt`, two launches of train.py get /ckpt/train and /ckpt/train-2. A launch that has an
        earlier run keeps that run's folder. A relative path lies inside each run's directory, and so is not shared.
        """
        own_run = self._find_own_run()
        if own_run is not None:
            spec = msgspec.structs.replace(spec, name=read_spec(own_run)["name"])

        shared_dir = spec.checkpoint.dir.rstrip("/")
        is_absolute = spec.checkpoint.dir.startswith("/") or "://" in shared_dir
        if not is_absolute:
            return spec

        directory = read_spec(own_run)["checkpoint"]["dir"] if own_run else ""
        # Unless the earlier run has a folder directly below the shared one, take the first free number.
        if directory.rpartition("/")[0] != shared_dir:
            taken = {read_spec(folder)["checkpoint"]["dir"] for folder in self._same_name_runs}
            for number in count(repeat_index):
                directory = f"{shared_dir}/{self._numbered_name(number)}"
                # The note reserves the directory against the command's other launches.
                if directory not in taken and directory not in self._command_folder.note("dirs", directory):
                    break
        return msgspec.structs.replace(spec, checkpoint=msgspec.structs.replace(spec.checkpoint, dir=directory))

    def command(self) -> Command:
        """Return the object that chooses this launch's run. Despite its name, it stands for this launch alone."""
        command = replace(self._matcher, spec=self.spec)
        job = self._requested_run.job if self._requested_run else self._find_requested_lost_run(command)
        # The choice of the run refuses a value that means no run, unless it finds that run's checkpoints.
        if (job := job or self._find_unknown_request()) is None:
            return command
        options = self._context.options
        step = int(options["step"]) if "step" in options else None
        return replace(command, resume=job, step=step, skip_batches=options.get("skip-batches"))

    def _find_requested_lost_run(self, command: Command) -> str | None:
        """Return the id of the split run that `--resume` gives to this launch, although its directory is gone."""
        job = self._context.options.get("resume")
        if job in (self._context.name, self.spec.name):
            job = ""  # a name stands for this launch's own run
        if job is None or not self.is_first or (not job and self._last_run is not None):
            return None
        records = command.find_lost_split_runs()
        if job:
            return job if any(record.folder.job == job for record in records) else None
        return records[0].folder.job if len(records) == 1 and not records[0].has_twin else None

    def _find_unknown_request(self) -> str | None:
        """Return the value of `--resume=JOB` if it means no run of any launch. Only the first node must see those."""
        job = self._context.options.get("resume")
        runs_dir = Path(self._context.runs)
        if (
            not job
            or not self.is_first
            or reads.exists(RunFolder(runs_dir / job).spec_json)
            or self._find_named_runs(job)
        ):
            return None
        project_runs = split_runs.find_project_runs(runs_dir)  # a split run's folder there outlasts its directory
        split_ids = [folder.name for folder in list_or_empty(project_runs)] if project_runs else []
        if any(job in (split_id, split_id.rpartition("-")[0]) for split_id in split_ids):
            return None
        return self.spec.name if job == self._context.options.get("name") else job

    # Passing over

    def pass_over(self) -> bool:
        """On the first node, decide whether an earlier run's results stand for this launch, and say so."""
        run = self._last_run
        # Only a launch that has succeeded can be skipped, and only if the user has not asked to resume a run with it.
        if run is None or run.state != JobState.SUCCEEDED or self._requested_run is not None:
            return False
        if is_untrained_stage(run.folder):  # it runs again, like any other line of the command
            return False
        # The library goes on to load the results, so the run must say where they are.
        if self._training_key is not None and not read_calls(run.folder, self._training_key):
            return False
        earlier = self._read_earlier(run.folder)
        rules = SkipRules(self._matcher, self._context.options, self._command_folder)
        # A command that starts over, as with `--fresh`, runs all its launches again.
        if earlier is None or not rules.continues_command_of(earlier):
            return False

        # These files no longer hold what the launch wrote to them.
        lost_results = launch_output.lost_results(earlier.record.results)
        if obstacle := rules.find_reason_to_rerun(run, earlier) or rules.find_overwritten(lost_results):
            self._say(f"zrun: {run.job} had finished this launch, but {obstacle}; running it again")
            return False

        if rules.resumes_after_success(earlier):
            self._say(f"zrun: {run.job} has SUCCEEDED; there is nothing to resume (leave out --resume to start over)")
            if edited := run.edited_files:
                self._say(f"zrun: warning: its results are from before {edited[0]} was edited")

        earlier.note_skip()  # the other nodes see this in `is_passed_over`
        self._adopt_and_report_skip(earlier)
        if lost_results:
            self._say(
                f"zrun: warning: {lost_results[0]} no longer holds what that launch wrote; --fresh would run it again"
            )
        # The command may read the launch's output, as with `| tee`. So the old logs are printed to redirected streams.
        launch_output.print_again(run.folder, self._context.host_pid)
        return True

    def is_passed_over(self) -> bool:
        """On a further node, whether the first has noted a skip that this node has not followed yet."""
        caller = self._matcher.invocation.caller
        for earlier in filter(None, map(self._read_earlier, self._same_name_runs)):
            skips = earlier.count_skips()
            # The run counts how often it was passed over, and this node's record how many of those it has followed.
            # The earlier launch must also be of the same command, its `caller`.
            if skips > earlier.record.passes_seen and earlier.was_launched_by(caller):
                msgspec.structs.replace(earlier.record, passes_seen=skips).write(earlier.path)
                self._adopt_and_report_skip(earlier)
                return True
        return False

    def _adopt_and_report_skip(self, earlier: EarlierLaunch) -> None:
        self._adopt_record(earlier.path)
        self._say(f"zrun: passing over this launch: {earlier.folder.job} has finished it, and its saves are there")

    # The record: a file in the run's directory that says which launch has used the run, and what it has saved

    def on_run_chosen(self, folder: RunFolder) -> None:
        """Record this launch in its run, and in its host."""
        super().on_run_chosen(folder)
        self._list_in_host(folder.job)
        for listener in self.run_listeners:
            listener(folder)

        if (earlier := self._read_earlier(folder)) is not None:
            # A previous launch of this command has saved new files (see `finish`). This run may build on the old ones.
            if self._command_folder.notes("trained"):
                self._say("zrun: warning: this launch resumes, although an earlier one has run again; see --fresh")
            with suppress(OSError):
                earlier.path.unlink()  # an old release's record has another file name, and would not be overwritten

        self._make_record(folder).write(launch_record.locate(folder, self._node))
        self._adopt_record(launch_record.locate(folder, self._node))

    def _list_in_host(self, line: str) -> None:
        if self.host is not None:
            with suppress(OSError), os.fdopen(open_append(self.host.launch_ids_file), "a") as launches:
                launches.write(f"{line}\n")

    def _make_record(self, folder: RunFolder) -> LaunchRecord:
        """Build the launch's record: its position, its command as digests, and the variables that the command set."""
        changes = launch_command.changed_variables(self._context, self._variables)
        caller = self._matcher.invocation.caller.with_hashed_texts(folder.job)
        # `to_store` returns the variables that may be written to disk, and the names of those that are withheld.
        return LaunchRecord(
            self._launch_position, caller, *launch_environment.to_store(changes, self.spec), release=RELEASE
        )

    def _adopt_record(self, path: Path) -> None:
        """Make the record at `path` belong to the running command.

        When a command ends, its exit status is written beside each of its "records". Remove the previous command's.
        """
        with suppress(OSError):
            path.with_suffix(".status").unlink()
        self._command_folder.note("records", str(path))

    def finish(self, code: int) -> None:
        """After a success, record the files that the launch has left. A later command needs them to pass it over."""
        if self.folder is not None and is_untrained_stage(self.folder):
            self._withdraw(self.folder)
            return
        if code or self.folder is None:
            return
        self._command_folder.note("succeeded")
        if not self.is_first:
            return

        saved = [file for file in finished_launches.saved_files(self.folder) if reads.exists(Path(file))]
        results = launch_output.describe_results(self.folder)
        record = msgspec.structs.replace(self._make_record(self.folder), saved=saved, results=results)
        record.write(launch_record.locate(self.folder, self._node))
        if saved:
            self._command_folder.note("trained")

    def give_up_place(self, folder: RunFolder) -> None:
        """Let the next launch take this one's position in the command, which it has in a resume too."""
        self._command_folder.drop_last_note("launches")
        self._list_in_host(f"-{folder.job}")

    def _withdraw(self, folder: RunFolder) -> None:
        """Let the command go on as if this launch had been an ordinary line. Only a failed one keeps its run."""
        self._command_folder.note("withdrawn")
        self._list_in_host(f"-{folder.job}")
        if is_needless_stage(folder):
            command_record.withdraw(folder)
            shutil.rmtree(folder.root, ignore_errors=True)


def _name_script(spec: JobSpec, invocation: Invocation, context: CommandContext) -> str:
    """Name a launch after its script. The command's name comes first, if the command is a job or has a `--name`."""
    # If the command has just written the script, and stores no results under its name (`is_place`), it is taken for a
    # temporary file whose name will be different next time.
    script_word = invocation.own_words[0]
    is_temporary = script_word.is_written and not script_word.is_place
    script = "launch" if is_temporary else spec.name

    if task := slurm_runs.own_task_number(spec):
        # The plain name is left to the job that the tasks may join.
        return f"{context.name}-task{task}-{script}"
    if context.job or "name" in context.options:
        # The command `sweep` gives `sweep-train`, and the command `train` gives `train-ranks`, not `train-train`.
        return f"{context.name}-{'ranks' if script == context.name else script}"
    return script
