"""Compares the *additions* of two launches of a job file: what the command line and the shell have added to it.

`zrun launch job.yaml -- --lr 0.2` must not continue the run of `zrun launch job.yaml -- --lr 0.1`. But a variable that
is set only for debugging must not start the training over.
"""

from dataclasses import dataclass
from functools import cached_property

from zrun.core.run_dir import RunFolder
from zrun.launch import job_file_record, runs
from zrun.launch.job_file_record import JobFileRecord
from zrun.launch.repeats.used_files import UsedFiles
from zrun.spec.identity.values import Identity
from zrun.spec.job import JobSpec


@dataclass(frozen=True)
class AdditionChanges:
    """Compares the earlier run in `folder`, which has used `files`, with a launch of `spec` with `new` additions."""

    folder: RunFolder
    files: UsedFiles
    spec: JobSpec
    new: JobFileRecord

    @cached_property
    def old(self) -> JobFileRecord | None:
        """What the command line and the shell had added for the run; None if it has no record of that."""
        return job_file_record.read(self.folder)

    def is_other_training(self) -> bool:
        """Whether the run was launched with other arguments, or other values of variables that select a training.

        Whether a changed variable selects a training depends on where it comes from:

            passed       `-e LR=0.1`         yes, unless zrun knows all the run's code, and none of it mentions LR
            referenced   `$LR` in job.yaml   yes, if the file had that reference both times
            inherited    `export LR=0.1`     only under Trainer or Lightning, and if the run's code mentions LR
        """
        old_additions = self.old
        if old_additions is None:
            return False
        if self._has_other_arguments(old_additions):
            return True

        passed = self._changed_variables & (old_additions.passed | self.new.passed)
        knows_all_code = bool(self.files.recorded.paths) and self.spec.run[0].endswith(".py")
        if knows_all_code:  # then a variable that it does not mention is meant for a library, as for debugging
            passed = runs.mentioned_variables(self.folder, passed)
        referenced = self._changed_variables & old_additions.referenced & self.new.referenced
        if passed or referenced:
            return True

        # An inherited variable may have changed without the user's intent. So it starts a new run only under Trainer or
        # Lightning, whose ranks can still recognize the old training and go back to its run (formats/other_runs.py).
        # Only the runs of those frameworks have an `output_folder`.
        return bool(self.files.output_folder and self.changed_shell_variables)

    def _has_other_arguments(self, old_additions: JobFileRecord) -> bool:
        """Whether the command line adds other words than it did for the run, such as those after `--`."""
        # An Identity holds a launch's settings, words and variables. These two get only the words. The run has stored
        # digests that are salted with its id, so `with_hashed_texts` turns the new words into such digests too.
        new_arguments = Identity("", self.new.identity.words).with_hashed_texts(self.folder.job)
        old_arguments = Identity("", old_additions.identity.words)
        differences = new_arguments.compare(old_arguments)  # None if the number of words differs
        return differences is None or bool(differences.words)

    @cached_property
    def _changed_variables(self) -> set[str]:
        if self.old is None:
            return set()
        now = self.new.identity.with_hashed_texts(self.folder.job)
        return set(now.changed_variables(self.old.identity))

    @cached_property
    def changed_shell_variables(self) -> set[str]:
        """The variables that the ranks inherit with another value, and that the job's own code mentions."""
        if self.old is None:
            return set()
        in_both = self.old.identity.variables.keys() & self.new.identity.variables.keys()
        inherited = in_both - self.spec.env.keys()
        return runs.mentioned_variables(self.folder, self._changed_variables & inherited)
