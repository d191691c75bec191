"""Compares the launch of a job file with the earlier runs of its name, so that `choose_run` can pick one to continue.

A user who edits the file usually wants to continue the same training with a change. One who passes other arguments
usually wants another training, as in a sweep. So does one whose edit replaces the script, a settings file or the output
folder.

Other arguments may be harmless, but only the script can tell. The launch starts a new run, which leaves the old one
untouched. If Trainer or Lightning then begins the old run's training, a rank ends the new run, and the launch continues
the old one (formats/other_runs.py). The new run is then said to have *given way* to the old one.

`JobFile` is the launch. Its caller uses `choose`, prepares the chosen run, and then calls `record`. `JobFileRun` is one
earlier run, and its `relation` is the result of the comparison. Typical cases are:

    SAME      `zrun launch job.yaml` once more
    CHANGED   the same command, after the learning rate was edited in job.yaml
    OTHER     `zrun launch job.yaml -- --lr 0.2`, or job.yaml now names another script

With `--on slurm`, the launch happens at least twice: first as the *submission*, which creates the run and calls sbatch,
and then in each allocation.
"""

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from zrun.client import slurm_queue, slurm_record
from zrun.client.slurm_record import Submission
from zrun.client.slurm_standing import Phase, Standing
from zrun.client.stored import StoredSpec, read_launches, read_spec, read_state, read_verdict
from zrun.core import sources
from zrun.core.host.trust import why_foreign
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState
from zrun.core.storage.path import parse_location
from zrun.decisions.views.decoding import decode
from zrun.formats import other_runs
from zrun.launch import finished_launches, job_file_record, runs, slurm_runs
from zrun.launch.choice import (
    LaunchRequest,
    Relation,
    RunChoice,
    choose_run,
    choose_submitted,
    is_unfinished,
    last_of_training,
    runs_of_task,
)
from zrun.launch.identity.job_changes import list_changes
from zrun.launch.identity.values import Identity
from zrun.launch.job_file_record import JobFileRecord
from zrun.launch.past_runs import StoredRun
from zrun.launch.supervisor.slurm_job import SlurmJob
from zrun.spec.job import JobSpec


@dataclass(frozen=True)
class JobFile:
    """A job file about to be launched.

    Attributes:
        slurm: The enclosing Slurm job. At a submission, it has no id yet.
        resume: The id given with `--resume`; empty without one, and None without the option.
        additions: What the command line and the shell add to the file.
        source: The file and its text, if a later allocation would otherwise read it again.
        submission: After a run has given way: how it was submitted to Slurm. The continued run inherits that.
        candidates: The runs to choose among, newest first, if they have been listed already.

    """

    runs_dir: Path
    spec: JobSpec
    slurm: SlurmJob | None = None
    fresh: bool = False
    resume: str | None = None
    additions: JobFileRecord = field(default_factory=JobFileRecord)
    source: tuple[Path, str] | None = None
    submission: Submission | None = None
    candidates: Sequence[RunFolder] | None = None

    @property
    def task(self) -> str:
        """The task of a Slurm array, if this launch is one."""
        return self.slurm.task if self.slurm else ""

    def request(self) -> LaunchRequest:
        return LaunchRequest(self.spec.name, str(self.runs_dir), fresh=self.fresh, resume=self.resume, slurm=self.slurm)

    def choose(self) -> RunChoice:
        """Return the run to use. Raises UsageError if `--resume` cannot be honoured, or if that run is live."""
        # Inside a Slurm job that zrun has submitted, the submission has chosen the run already.
        if self.slurm is not None and (folder := slurm_runs.find_submitted(self.runs_dir)):
            record = slurm_record.read(folder)
            # `restarts` is None until an allocation has begun the run.
            has_begun = record is not None and record["restarts"] is not None
            return choose_submitted(StoredRun(folder), self.slurm, has_begun=has_begun)
        return choose_run(self.request(), self.past_runs())

    def past_runs(self) -> list["JobFileRun"]:
        """Return the runs of the job's name, newest first.

        Those that have given way to another are left out, and so are those that will never begin.
        """
        folders = runs.find_runs(self.runs_dir, self.spec.name) if self.candidates is None else self.candidates
        # `read_match` returns the id of the run to which this one has given way.
        past = [JobFileRun(folder, self) for folder in folders if not other_runs.read_match(folder)]
        return [run for run in past if run.job == self.resume or not run.is_void]

    def find_resumable(self) -> str | None:
        """Return the id of the run that the launch would resume or find live, or None if it would start a new one."""
        run = last_of_training(self.past_runs())
        return run.job if run is not None and is_unfinished(run) else None

    def record(self, folder: RunFolder, *, is_new: bool, is_submitted: bool = False) -> None:
        """Record this launch in `folder`. `is_submitted` says that it runs in an allocation of `--on slurm`."""
        # An allocation leaves the submission's record alone, because the next submission is compared with that.
        if not is_submitted:
            self.additions.write(folder)
        if self.source is not None:
            slurm_runs.keep_job_file(folder, *self.source)
        if is_new and not self.fresh and not self.spec.observe:
            self._offer_earlier_runs(folder)

    def _offer_earlier_runs(self, folder: RunFolder) -> None:
        """Tell the ranks of the new run in `folder` to which unfinished runs it may give way."""
        earlier = self.past_runs()
        # In a Slurm array, each task continues only its own runs.
        task_runs = runs_of_task(self.slurm, earlier)
        # Only the newest run in each output folder is offered.
        last_writers: dict[str, JobFileRun] = {}
        for run in earlier:
            if run.output_folder:
                last_writers.setdefault(run.output_folder, run)

        # `why_foreign` rules out a run directory that has another user's files.
        candidates = [
            other_runs.OtherRun(run.job, is_edited=not run.has_other_additions)
            for run in last_writers.values()
            if run in task_runs and is_unfinished(run) and not why_foreign(run.folder.root)
        ]
        other_runs.offer(folder, candidates)


@dataclass(frozen=True)
class JobFileRun(StoredRun):
    """An earlier run, as a job file sees it.

    It overrides five of the properties that `choose_run` reads. `standing`, `state` and `is_live` add what Slurm
    says to what StoredRun finds in the run directory. `relation` and `differences` compare the run with the launch.
    """

    job_file: JobFile

    @cached_property
    def standing(self) -> Standing | None:
        """The status of the Slurm job that occupies the run, so that this launch cannot have it; None if it is free."""
        standing = slurm_queue.look_up(self.folder)
        if standing is None:
            return None
        # Slurm cannot be asked about a run of another cluster. The user takes such a run over with `--resume=ID`.
        if standing.phase is Phase.UNKNOWN and self.job_file.resume == self.job:
            return None

        # A submission yields to any Slurm job that may still continue the run (`is_held`). Other launches do not yield
        # to a running batch script of the user's own (`is_reserved`), because such a script may submit its successor
        # before it ends, and the successor must get the run.
        is_taken = standing.is_held if self.job_file.request().submits else standing.is_reserved
        return standing if is_taken else None

    @property
    def state(self) -> str:
        """The run's state. A run that has ended counts as PENDING while a Slurm job may still continue it."""
        state = super().state
        return JobState.PENDING if state in FINAL and self.standing is not None else state

    @property
    def is_live(self) -> bool:
        return self.standing is not None or super().is_live

    @property
    def is_void(self) -> bool:
        """Whether no allocation has begun the run, and none will for this launch's array task."""
        record = slurm_record.read(self.folder)
        if record is None:  # Slurm has nothing to do with it
            return False
        has_begun = record["restarts"] is not None or read_state(self.folder)
        if has_begun:
            return False
        # An array task's job id is like `123_4`. Testing the task first avoids a query to Slurm for each other task.
        is_of_other_task = record["job"].partition("_")[2] != self.job_file.task
        return is_of_other_task or self.standing is None

    @cached_property
    def relation(self) -> Relation:
        """Whether this launch repeats the run's training, changes it, or is another one."""
        if not self.differences:
            return Relation.SAME
        # The user has edited the file and submits it again, while the first Slurm job is queued or running. That job
        # goes on as it was submitted, so this is a second training, unless both would save to the same place.
        if self.standing is not None and self.job_file.request().submits and not self._has_shared_output():
            return Relation.OTHER
        if not (read_verdict(self.folder)["attempts"] or self.is_live):
            return Relation.CHANGED  # it has never started, so it has nothing to lose
        if set(self.job_file.spec.allow_changed) - set(read_spec(self.folder)["allow_changed"]):
            return Relation.CHANGED  # whoever adds that option asks for a resume despite a change
        if self.has_other_additions or self._has_replaced_file():
            return Relation.OTHER
        return Relation.CHANGED

    @cached_property
    def differences(self) -> str:
        changes = list_changes(self._spec, self.job_file.spec)
        changes += [f"another value of {name}" for name in sorted(self._changed_in_shell)]
        return ", ".join(changes)

    @cached_property
    def output_folder(self) -> str:
        """The output folder of Trainer or Lightning; "" for any other script."""
        return next((path for path, kind in self._sources.items() if kind == sources.OUTPUT), "")

    @property
    def has_other_additions(self) -> bool:
        """Whether the run was launched with other arguments, or other values of variables that select a training.

        Whether a changed variable selects a training depends on where it comes from:

            passed       `-e LR=0.1`         yes, unless zrun knows all the run's code, and none of it mentions LR
            referenced   `$LR` in job.yaml   yes, if the file had that reference both times
            inherited    `export LR=0.1`     only under Trainer or Lightning, and if the run's code mentions LR
        """
        old_additions = self._additions
        if old_additions is None:
            return False
        new_additions = self.job_file.additions
        if self._has_other_arguments(old_additions):
            return True

        passed = self._changed_variables & (old_additions.passed | new_additions.passed)
        knows_all_code = bool(self._sources) and self.job_file.spec.run[0].endswith(".py")
        if knows_all_code:  # then a variable that it does not mention is meant for a library, as for debugging
            passed = runs.mentioned_variables(self.folder, passed)
        referenced = self._changed_variables & old_additions.referenced & new_additions.referenced
        if passed or referenced:
            return True

        # An inherited variable may have changed without the user's intent. So it starts a new run only under Trainer or
        # Lightning, where that run can still give way to this one.
        return bool(self.output_folder and self._changed_in_shell)

    def _has_other_arguments(self, old_additions: JobFileRecord) -> bool:
        """Whether the command line adds other words than it did for the run, such as those after `--`."""
        # An Identity holds a launch's settings, words and variables. These two get only the words. The run has stored
        # digests that are salted with its id, so `hidden` turns the new words into such digests too.
        new_arguments = Identity("", self.job_file.additions.identity.words).hidden(self.folder.job)
        old_arguments = Identity("", old_additions.identity.words)
        differences = new_arguments.compare(old_arguments)  # None if the number of words differs
        return differences is None or bool(differences.words)

    @cached_property
    def _spec(self) -> StoredSpec:
        """The run's job, with which this launch is compared.

        A submission is compared with the last one, because an allocation's variables may have gone into the job.
        """
        submission = slurm_record.read_submission(self.folder)
        if submission is not None and self.job_file.request().submits:
            return decode(StoredSpec, submission["spec"])
        return read_spec(self.folder)

    def _has_shared_output(self) -> bool:
        """Whether the run is known to save outside its own directory, where a second job might save too."""
        run_checkpoints = parse_location(self._spec["checkpoint"]["dir"], self.folder.root)
        # "another" stands for a new run's directory. A relative `checkpoint.dir` thus gives two different places.
        launch_checkpoints = parse_location(self.job_file.spec.checkpoint.dir, self.job_file.runs_dir / "another")
        _, saves = self._used_files()
        if str(run_checkpoints) == str(launch_checkpoints):
            return True
        # `saves` has only files outside the run directory. One in `checkpoint.dir` is safe, since that has changed.
        return any(not file.is_relative_to(str(run_checkpoints)) for file in saves)

    @cached_property
    def _additions(self) -> JobFileRecord | None:
        """What the command line and the shell had added for the run; None if it has no record of that."""
        return job_file_record.read(self.folder)

    @cached_property
    def _sources(self) -> dict[str, str]:
        """The digests of the code and settings that the run has read, by path. OUTPUT marks its output folder."""
        # Rank 0's record is taken for the whole job.
        return sources.read(sources.locate(self.folder.root, 0))

    @cached_property
    def _changed_variables(self) -> set[str]:
        if self._additions is None:
            return set()
        now = self.job_file.additions.identity.hidden(self.folder.job)
        return set(now.changed_variables(self._additions.identity))

    @cached_property
    def _changed_in_shell(self) -> set[str]:
        """The variables that the ranks inherit with another value, and that the job's own code mentions."""
        if self._additions is None:
            return set()
        in_both = self._additions.identity.variables.keys() & self.job_file.additions.identity.variables.keys()
        inherited = in_both - self.job_file.spec.env.keys()
        return runs.mentioned_variables(self.folder, self._changed_variables & inherited)

    def _has_replaced_file(self) -> bool:
        """Whether an edit has taken away the name of the run's script, of a settings file or of its output.

        An edit from `--config small.yaml` to `--config large.yaml` counts if the run has read small.yaml, and that file
        still exists. One from `--lr 0.1` to `--lr 0.2` counts only with an output folder such as out/lr-0.1.
        """
        old_spec = self._spec
        spec = self.job_file.spec
        # Leave out the words that the job file did not spell out, since no edit can have removed them.
        inserted = self._additions.inserted if self._additions else frozenset()
        literal_words = [word for position, word in enumerate(old_spec["run"]) if position not in inserted]
        old_values = _values([*literal_words, *old_spec["env"].values()])
        new_values = _values([*spec.run, *spec.env.values()])

        new_paths = {_locate(spec.workdir, value) for value in new_values}
        inputs, saves = self._used_files()
        for value in old_values - new_values:
            path = _locate(spec.workdir, value)
            # The same path is only spelled differently now, or it is the working directory or a folder above that.
            if path in new_paths or Path(spec.workdir).is_relative_to(path):
                continue
            # A shell script counts as used, although the ranks have no record of reading it.
            is_used = path.suffix == ".sh" or path in inputs or any(file.is_relative_to(path) for file in saves)
            if is_used and path.exists():  # otherwise it was only renamed
                return True
            # The value may be a part of the output folder's name, unless the job still names that folder outright.
            if Path(self.output_folder) not in new_paths and self._is_output_named_after(value):
                return True
        return False

    def _used_files(self) -> tuple[set[Path], set[Path]]:
        """Return the code and settings that the run and its launches have read, and what their scripts have saved."""
        launches = [RunFolder(self.folder.root.parent / job) for job in read_launches(self.folder)]
        inputs: set[Path] = set()
        saves: set[Path] = set()
        for folder in (self.folder, *launches):
            inputs.update(map(Path, sources.read(sources.locate(folder.root, 0))))
            files = map(Path, finished_launches.saved_files(folder))
            saves.update(file for file in files if not file.is_relative_to(folder.root))
        return inputs, saves

    def _is_output_named_after(self, value: str) -> bool:
        """Whether the path of the run's output folder contains this value.

        A script may build its folder from an argument, as in out/lr-0.1. After a match by chance, the new run can still
        give way to this one.
        """
        name = self.output_folder.removeprefix(self.job_file.spec.workdir)
        # The value must not be a piece of a longer number: 0.1 is in `lr-0.1`, but not in `lr-0.15`.
        is_part = re.search(rf"(?<![\d.]){re.escape(value)}(?![a-zA-Z\d.])", name)
        return bool(is_part) and Path(self.output_folder).exists()


def _values(words: Sequence[str]) -> set[str]:
    """Return the words without any `key=` in front."""
    return {word.rpartition("=")[2] for word in words} - {""}


def _locate(workdir: str, value: str) -> Path:
    return Path(os.path.normpath(Path(workdir, value)))
