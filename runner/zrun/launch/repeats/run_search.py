"""Finds the earlier run of one launch below a command, such as one torchrun line of a shell script.

A sweep over `--lr 0.1` and `--lr 0.2` leaves two runs of the same name. When it is given again, each launch must find
its own. Runs whose launches cannot be told apart are *twins*, and none of them is safe to resume.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass

from zrun.core.ipc.command_folder import CommandFolder
from zrun.core.run_dir import RunFolder
from zrun.core.states import JobState
from zrun.launch.choice.records import PastRun
from zrun.launch.choice.resuming import ambiguous_name_error, find_by_name
from zrun.launch.finished_launches import EarlierLaunch
from zrun.launch.launch_command import LaunchCommand
from zrun.launch.same_command import mark_twins


@dataclass(frozen=True)
class RunSearch:
    """The search for one launch."""

    matcher: LaunchCommand
    """Compares the launch with earlier runs. The command's previous launches have taken the runs in its `used_run_ids`.

    It returns each as a PastRun, whose `match` says how its arguments and variables differ, or is None if the run is
    unrelated.
    """
    same_name_runs: list[RunFolder]
    find_named_runs: Callable[[str], list[RunFolder]]
    """Returns the runs that the value of `--resume` stands for, if that is a name."""
    launch_position: int
    """How many launches the command has made before this one. A launch's record has that as its `number`."""
    options: dict[str, str]
    """The options given to zrun, such as {"resume": ""}."""
    command_folder: CommandFolder
    read_earlier: Callable[[RunFolder], EarlierLaunch | None]
    """Returns the record of the launch that has used a run."""

    def find_last_run(self) -> PastRun | None:
        """Return the newest run of this very launch. Prefer one whose code and settings files are unchanged."""
        self._mark_twins_of_old_releases()
        own_runs = self.matcher.exactly_matching_runs()
        for run in own_runs:
            if not run.edited_files:
                return run
        return own_runs[0] if own_runs else None

    def _mark_twins_of_old_releases(self) -> None:
        """Mark the matching runs of releases up to 0.4.0 as twins, if this launch could be any of them.

        Those releases told equal launches apart only by their positions. Their records are those without a `caller`.
        """
        launches = {
            run.folder: earlier
            for run in self.matcher.exactly_matching_runs()
            if (earlier := self.read_earlier(run.folder))
        }
        old_launches = {folder: earlier for folder, earlier in launches.items() if earlier.record.caller is None}
        if len({earlier.record.number for earlier in old_launches.values()}) > 1:
            mark_twins(old_launches)

    def find_requested_run(self, last_run: PastRun | None) -> RunFolder | None:
        """Return the run that `--resume` gives to this launch, if any."""
        job = self.options.get("resume")
        # `job` is None without the option, empty for a bare `--resume`, and an id or a name for `--resume=JOB`.
        if job is None:
            return None
        if not job:
            return self._if_resumable(last_run or self._find_only_similar())
        if named_runs := self.find_named_runs(job):
            return self._find_by_requested_name(job, named_runs, last_run)
        return self._find_by_requested_id(job)

    def _find_by_requested_name(
        self, name: str, named_runs: list[RunFolder], last_run: PastRun | None
    ) -> RunFolder | None:
        """Return this launch's last run of that name, or else the only one. Raises UsageError if it is unclear."""
        own_runs = [folder for folder in named_runs if folder in self.same_name_runs]
        if not own_runs:
            return None  # the name is that of another launch
        if "step" in self.options:
            # Only one run may go back, and a name does not say which of a command's launches that is.
            launches = filter(None, map(self.read_earlier, named_runs))
            if len({launch.record.number for launch in launches}) > 1:
                raise ambiguous_name_error(name, [folder.job for folder in named_runs])

        if last_run is not None and last_run.folder in own_runs:
            return self._find_by_requested_id(last_run.job) if "step" in self.options else self._if_resumable(last_run)
        if any(folder.job in self.matcher.used_run_ids for folder in own_runs):
            return None  # an earlier member of the sweep has had its run, and this one has not begun yet
        run = find_by_name(name, [self.matcher.view_run(folder) for folder in own_runs])
        return self._find_by_requested_id(run.job) if run else None

    @staticmethod
    def _if_resumable(run: PastRun | None) -> RunFolder | None:
        if run is None or run.state == JobState.SUCCEEDED:  # there is nothing to resume
            return None
        if run.match and run.match.has_twin:  # it may be another launch's run
            return None
        return run.folder

    def _find_only_similar(self) -> PastRun | None:
        """Return the only run that has this launch's arguments, whatever its variables. A sweep may leave several."""
        past_runs = [self.matcher.view_run(folder) for folder in self.same_name_runs]
        similar = [run for run in past_runs if run.match and not run.match.other_arguments]
        return similar[0] if len(similar) == 1 and similar[0].job not in self.matcher.used_run_ids else None

    def _find_by_requested_id(self, job: str) -> RunFolder | None:
        """Return the run of `--resume=JOB` if it is meant for this launch: no other run may fit the launch better.

        Every launch of the command sees the option. In a sweep over `--lr 0.1` and `--lr 0.2`, where JOB is the second
        run, the first launch leaves JOB alone, because its own run fits it better.
        """

        def misfit(folder: RunFolder) -> tuple[float, bool, bool]:
            """Return a sort key that prefers few differences, then unedited files, then the same position."""
            run = self.matcher.view_run(folder)
            earlier = self.read_earlier(folder)
            # The position only breaks ties, because it changes whenever a sweep skips a member.
            has_other_position = earlier is None or earlier.record.number != self.launch_position
            return run.match.distance if run.match else math.inf, bool(run.edited_files), has_other_position

        unused_runs = {
            str(folder.job): folder for folder in self.same_name_runs if folder.job not in self.matcher.used_run_ids
        }
        if job not in unused_runs or misfit(unused_runs[job]) > min(map(misfit, unused_runs.values())):
            return None
        # A run that has succeeded has nothing to resume, unless `--step` takes it back to an earlier step.
        if self.matcher.view_run(unused_runs[job]).state == JobState.SUCCEEDED and "step" not in self.options:
            return None
        # Several launches may fit equally well. `note` leaves a file, so that only the first to get here has the run.
        is_taken = bool(self.command_folder.note("resumed"))
        return None if is_taken else unused_runs[job]
