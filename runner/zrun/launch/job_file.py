"""Compares the launch of a job file with the earlier runs of its name, so that `choose_run` can pick one to continue.

`JobFile` is the launch. Its caller uses `choose`, prepares the chosen run, and then calls `record`. `JobFileRun` is one
earlier run, and its `relation` says whether the launch is the same training:

    SAME      `zrun launch job.yaml` once more
    CHANGED   the same command, after the learning rate was edited in job.yaml
    OTHER     `zrun launch job.yaml -- --lr 0.2`, or job.yaml now names another script

Other arguments may be harmless, but only the script can tell. So the launch starts a new run. If Trainer or Lightning
then begins the old run's training, the new run *gives way*: it ends, and the launch continues the old one.

With `--on slurm`, the launch happens at least twice: first as the *submission*, which creates the run and calls sbatch,
and then in each allocation.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from zrun.client import slurm_queue, slurm_record
from zrun.client.slurm_record import Submission
from zrun.client.slurm_standing import Phase, Standing
from zrun.client.stored import StoredSpec, read_spec, read_state
from zrun.core.host.trust import describe_foreign_ownership
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState
from zrun.core.storage.path import parse_location
from zrun.decisions.views.decoding import decode
from zrun.formats import other_runs
from zrun.launch import holders, runs, skim, slurm_runs
from zrun.launch.choice.by_name import last_of_training
from zrun.launch.choice.decision import choose_if_none_were_live, choose_run, choose_submitted, runs_of_task
from zrun.launch.choice.records import LaunchRequest, Relation, RunChoice, is_unfinished
from zrun.launch.job_changes import list_changes
from zrun.launch.job_file_record import JobFileRecord
from zrun.launch.past_runs import StoredRun
from zrun.launch.repeats import changed_inputs
from zrun.launch.repeats.additions import AdditionChanges
from zrun.launch.repeats.used_files import UsedFiles
from zrun.launch.supervisor.slurm_job import SlurmJob
from zrun.spec.job import JobSpec


@dataclass(frozen=True)
class JobFile:
    """A job file about to be launched.

    Attributes:
        slurm: The enclosing Slurm job. At a submission, it has no id yet.
        resume: The id given with `--resume`; empty without one, and None without the option.
        additions: What the command line and the shell add to the file, such as `-- --lr 0.2` or the value of `$LR`.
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
        return self.slurm.array_task if self.slurm else ""

    def request(self) -> LaunchRequest:
        return LaunchRequest(self.spec.name, str(self.runs_dir), fresh=self.fresh, resume=self.resume, slurm=self.slurm)

    def choose(self) -> RunChoice:
        """Return the run to use. Raises UsageError if `--resume` cannot be honoured, or if that run is live.

        It also does if the run's inputs have changed, and the user must decide whether to continue.
        """
        choice = self._choose()
        is_asked = self.resume is not None or choice.is_submitted  # the submission has asked the user
        is_by_slurm = self.slurm is not None and self.slurm.requeue_count > 0
        return changed_inputs.check(choice, self.spec, time.time(), is_asked=is_asked, is_by_slurm=is_by_slurm)

    def _choose(self) -> RunChoice:
        # Inside a Slurm job that zrun has submitted, the submission has chosen the run already.
        if self.slurm is not None and (folder := slurm_runs.find_submitted(self.runs_dir)):
            record = slurm_record.read(folder)
            # `restarts` is None until an allocation has begun the run.
            has_begun = record is not None and record["restarts"] is not None
            return choose_submitted(StoredRun(folder), self.slurm, has_begun=has_begun)
        return choose_run(self.request(), self.past_runs())

    def find_predecessor(self) -> RunFolder | None:
        """Return the run that the launch continues unless it is live, if a lease may have to show that."""
        if self.slurm is not None and slurm_runs.find_submitted(self.runs_dir):
            return None
        earlier = self.past_runs()
        may_wait = any(holders.has_lease(run.folder, self.spec.checkpoint.dir) for run in earlier)
        return choose_if_none_were_live(self.request(), earlier) if may_wait else None

    def past_runs(self) -> list["JobFileRun"]:
        """Return the runs of the job's name, newest first.

        Those that have given way to another are left out, and so are those that will never begin, unless
        `--resume` names them.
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
        changed_inputs.record(folder, self.spec, time.time())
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

        # `describe_foreign_ownership` rules out a run directory that has another user's files.
        candidates = [
            # If the additions are the same, only an edit of the job file can have set the new run apart. The ranks then
            # expect other settings than the earlier run's, and give way despite them.
            other_runs.OtherRun(run.job, is_edited=not run.has_other_additions)
            for run in last_writers.values()
            if run in task_runs and is_unfinished(run) and not describe_foreign_ownership(run.folder.root)
        ]
        other_runs.offer(folder, candidates)


@dataclass(frozen=True)
class JobFileRun(StoredRun):
    """An earlier run, as a job file sees it.

    It overrides five of the properties that `choose_run` reads. `occupying_slurm_status`, `state` and `is_live` add
    what Slurm says to what StoredRun finds in the run directory. `relation` and `differences` compare the run with the
    launch.
    """

    job_file: JobFile

    # What Slurm says of the run

    @cached_property
    def occupying_slurm_status(self) -> Standing | None:
        """The status of the Slurm job that occupies the run, so that this launch cannot have it; None if it is free."""
        standing = slurm_queue.look_up(self.folder)
        if standing is None:
            return None
        # Slurm cannot be asked about a run of another cluster. The user takes such a run over with `--resume=ID`.
        if standing.phase is Phase.UNKNOWN and self.job_file.resume == self.job:
            return None

        # A submission yields to every Slurm job that may still continue the run. Any other launch yields to fewer: to a
        # job that is queued or starting, or to a running one that zrun has submitted. It does not yield to a running
        # batch script of the user's own, which may submit its successor before it ends. That successor must get the
        # run.
        is_taken = (
            standing.may_continue_run if self.job_file.request().is_slurm_submission else standing.excludes_other_jobs
        )
        return standing if is_taken else None

    @property
    def state(self) -> str:
        """The run's state. A run that has ended counts as PENDING while a Slurm job may still continue it."""
        state = super().state
        return JobState.PENDING if state in FINAL and self.occupying_slurm_status is not None else state

    @property
    def is_live(self) -> bool:
        return self.occupying_slurm_status is not None or super().is_live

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
        return is_of_other_task or self.occupying_slurm_status is None

    # How the launch compares with it

    @cached_property
    def relation(self) -> Relation:
        """Whether this launch repeats the run's training, changes it, or is another one."""
        # This is `not self.differences`, but it spares most members of a sweep the comparison of all variables.
        if not (self._spec_changes or self._additions.changed_shell_variables):
            return Relation.SAME
        # The user has edited the file and submits it again, while the first Slurm job is queued or running. That job
        # goes on as it was submitted, so this is a second training, unless both would save to the same place.
        if (
            self.occupying_slurm_status is not None
            and self.job_file.request().is_slurm_submission
            and not self._has_shared_output()
        ):
            return Relation.OTHER
        if not (skim.has_attempts(self.folder) or self.is_live):
            return Relation.CHANGED  # it has never started, so it has nothing to lose
        allowed = set(self.job_file.spec.allow_changed)
        if allowed and allowed - set(read_spec(self.folder)["allow_changed"]):
            return Relation.CHANGED  # whoever adds that option asks for a resume despite a change
        if self.has_other_additions or self._has_replaced_file():
            return Relation.OTHER
        return Relation.CHANGED

    @cached_property
    def differences(self) -> str:
        variables = [f"another value of {name}" for name in sorted(self._additions.changed_shell_variables)]
        return ", ".join([*self._spec_changes, *variables])

    @cached_property
    def _spec_changes(self) -> list[str]:
        return list_changes(self._spec, self.job_file.spec)

    @property
    def output_folder(self) -> str:
        """The output folder of Trainer or Lightning; "" for any other script."""
        return self._files.output_folder

    @property
    def has_other_additions(self) -> bool:
        """Whether the run was launched with other arguments, or other values of variables that select a training."""
        return self._additions.is_other_training()

    def _has_replaced_file(self) -> bool:
        """Whether an edit of the job file has replaced the run's script, a settings file or its output."""
        old_additions = self._additions.old
        # These are the positions in `run` of the words that were not in the file's text, such as the value of `$LR`. If
        # one of them differs now, that is no sign of an edit.
        inserted = old_additions.inserted if old_additions else frozenset()
        return self._files.has_replaced_file(self._spec, self.job_file.spec, inserted)

    def _has_shared_output(self) -> bool:
        """Whether the run is known to save outside its own directory, where a second job might save too."""
        run_checkpoints = parse_location(self._spec["checkpoint"]["dir"], self.folder.root)
        # "another" stands for a new run's directory. A relative `checkpoint.dir` thus gives two different places.
        launch_checkpoints = parse_location(self.job_file.spec.checkpoint.dir, self.job_file.runs_dir / "another")
        _, saves = self._files.inputs_and_saves()
        if str(run_checkpoints) == str(launch_checkpoints):
            return True
        # The two launches use different checkpoint directories, so the run's saves in its own are safe. Any other save
        # outside the run directory, such as the script's `out/last.pt`, could be overwritten by the second job.
        return any(not file.is_relative_to(str(run_checkpoints)) for file in saves)

    @cached_property
    def _spec(self) -> StoredSpec:
        """The run's job, with which this launch is compared.

        A submission is compared with the last one, because an allocation's variables may have gone into the job.
        """
        submission = slurm_record.read_submission(self.folder)
        if submission is not None and self.job_file.request().is_slurm_submission:
            return decode(StoredSpec, submission["spec"])
        return read_spec(self.folder)

    @cached_property
    def _files(self) -> UsedFiles:
        return UsedFiles(self.folder)

    @cached_property
    def _additions(self) -> AdditionChanges:
        return AdditionChanges(self.folder, self._files, self.job_file.spec, self.job_file.additions)
