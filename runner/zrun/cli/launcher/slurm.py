"""Follows a run from outside its Slurm job, through the queue and across requeues. Exiting does not affect the job.

Once a second, the follower looks up the run's Standing, which combines its files with Slurm's view of its job:

    may_continue_run   the run still belongs to the Slurm job, as while that waits in the queue
    has_begun          an allocation of this job has started the run; until then, a verdict is that of an earlier job
    phase              ACTIVE while an allocation has the unfinished run, and UNKNOWN if Slurm does not answer
    run_state          the state in verdict.json
    state              that state, corrected by what has happened in Slurm, such as a cancellation in the queue

While the coordinator answers, a Viewer shows the job's output and verdict, as after a local launch.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from zrun.cli.launcher.follow import Viewer
from zrun.cli.output import console
from zrun.client import slurm_queue, slurm_record
from zrun.client.job import final_code
from zrun.client.lookup import Target, coordinator_responds
from zrun.client.slurm_standing import Phase, Standing
from zrun.client.stored import read_spec, read_verdict
from zrun.core.errors import Exit, UnreachableError, ZrunError
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState
from zrun.formats import other_runs
from zrun.launch import runs
from zrun.launch.supervisor import batch_host
from zrun.launch.supervisor.start import last_lines

POLL_S: Final = 1.0
"""The interval at which the run's files are read. Slurm's answers are cached, so it is asked less often."""


def follow(folders: Sequence[RunFolder], *, detach: bool, as_json: bool) -> int:
    """Follow the runs of one Slurm job in turn. Return the first exit code other than 0."""
    record = slurm_record.read(folders[0])
    # An array task is named like 12_3, where 12 is the id of the whole array.
    slurm_job = record["job"].partition("_")[0] if record else ""
    if detach:
        if as_json:
            console.put_json({"slurm_job": slurm_job, "job": folders[0].job})
        else:
            console.put(slurm_job)
        return Exit.DONE

    try:
        codes = [SlurmFollower(folder, as_json).follow() for folder in folders]
    except KeyboardInterrupt:
        console.say(f"zrun: detached; Slurm job {slurm_job} keeps running")
        return Exit.INTERRUPTED
    return next(filter(None, codes), Exit.DONE)


@dataclass(slots=True)
class SlurmFollower:
    """Prints each change of the Slurm job, and has a viewer show the run whenever its coordinator answers."""

    folder: RunFolder
    as_json: bool
    _last_message: str = ""
    _has_history: bool = False
    """Whether the run has had attempts or another viewer before, so that the next viewer shows it as continued."""
    _shown_code: int | None = None
    """The exit code of the verdict that the last viewer has printed."""
    _next_node_check_at: float = 0.0

    def follow(self) -> int:
        """Return the run's exit code once its Slurm job will not continue it."""
        self._has_history = bool(read_verdict(self.folder)["attempts"])
        while True:
            # The batch script may find that this new run repeats the training of an unfinished older one. It then drops
            # the new run and continues the older, which is the one to follow.
            self.folder = slurm_queue.find_successor(self.folder) or self.folder
            standing = slurm_queue.look_up(self.folder)
            if standing is None:
                raise ZrunError(f"{self.folder.job} was deleted, or continues outside Slurm")
            if not standing.may_continue_run:
                code = self._finish(standing)
                self._wait_for_slurm(standing)
                return code

            self._print_change(standing)
            may_train = standing.has_begun and standing.run_state not in FINAL
            # A coordinator that answers can be viewed even while Slurm is silent.
            if may_train and standing.phase in {Phase.ACTIVE, Phase.UNKNOWN} and coordinator_responds(self.folder):
                self._view()
            elif standing.phase is Phase.ACTIVE:
                # The job runs, but there is no coordinator to view. It may have been lost with the first node.
                self._check_first_node(standing)
            time.sleep(POLL_S)

    @property
    def _target(self) -> Target:
        return Target(self.folder.job, read_spec(self.folder)["name"], self.folder)

    def _print_change(self, standing: Standing) -> None:
        message = standing.describe()
        if message != self._last_message:
            self._last_message = message
            console.say(f"zrun: {time.strftime('%H:%M:%S')} {message}")

    def _check_first_node(self, standing: Standing) -> None:
        """From time to time, check whether Slurm has lost the node of the batch script, and requeue the job if so."""
        if time.monotonic() < self._next_node_check_at:
            return
        self._next_node_check_at = time.monotonic() + batch_host.POLL_S

        allocation = runs.read_slurm_job(self.folder)
        # If the job is on another cluster, its id would mean an unrelated job on this one.
        is_remote = slurm_queue.QUEUE.remote_cluster(standing.record)
        if allocation is not None and not is_remote:
            batch_host.requeue_if_lost(allocation, self.folder)

    def _view(self) -> None:
        """Show the run until its verdict, or until the coordinator vanishes, as when the first node fails."""
        viewer = Viewer(
            self._target,
            owns_job=False,
            outside_allocation=True,
            as_json=self.as_json,
            has_earlier_attempts=self._has_history,
            should_omit_verdict=partial(_announce_if_replaced, self.folder),
        )
        self._has_history = True
        self._shown_code = None

        try:
            self._shown_code = viewer.run()
        except UnreachableError:
            return  # `follow` goes on, and starts another viewer once a coordinator answers again
        except ZrunError as error:
            console.say(f"zrun: {error}")
        # The viewer turns Ctrl-C into an exit code. Raise it again, so that the remaining runs are not followed either.
        if self._shown_code == Exit.INTERRUPTED:
            raise KeyboardInterrupt

    def _wait_for_slurm(self, standing: Standing) -> None:
        """Return once zrun's batch script has ended too, so that the caller's next command finds no process left."""
        # Without a `submission`, the batch script is the user's own, and may go on with other work.
        while standing.record["submission"] is not None:
            scontrol_fields = slurm_queue.QUEUE.describe(standing.record, standing.run_state)
            if scontrol_fields.get("JobState") not in {"RUNNING", "COMPLETING"}:
                return
            self._print_change(replace(standing, scontrol_fields=scontrol_fields))
            time.sleep(POLL_S)

    def _finish(self, standing: Standing) -> int:
        """Say how the run has ended, unless a viewer has, and return its exit code."""
        target = self._target
        has_verdict = standing.has_begun and standing.run_state in FINAL
        # `is_stopped` stands for `zrun stop`, and `was_cancelled` for `scancel`.
        was_stopped = standing.is_stopped or (standing.was_cancelled and not standing.has_begun)
        # A run that is stopped while it trains writes a verdict that says so. One that is stopped in the queue has no
        # verdict, or an outdated one such as PREEMPTED.
        has_current_verdict = has_verdict and standing.state == standing.run_state
        if was_stopped and not has_current_verdict:
            console.say(f"zrun: {target.job} was stopped while Slurm job {standing.job} was waiting")
            if self.as_json:
                console.put_json(target.status_json())
            return Exit.STOPPED
        if not has_verdict:
            raise ZrunError(f"{standing.describe()}, but its run did not finish{_log_tail(standing)}")

        code = final_code(read_verdict(self.folder))
        if self._shown_code != code:  # it finished before a viewer attached
            code = Viewer(target, owns_job=False, as_json=self.as_json, has_earlier_attempts=self._has_history).run()
        # A preempted run expects a requeue, but its Slurm job is over.
        if standing.state == JobState.PREEMPTED:
            tail = _log_tail(standing) if standing.slurm_state == "FAILED" else ""
            console.say(f"zrun: {standing.describe()}, so the run does not continue; {target.resume_hint()}{tail}")
        return code


def _log_tail(standing: Standing) -> str:
    log = standing.record["log"]
    return "".join(f"\n    {line}" for line in last_lines(Path(log), 12)) if log else ""


def _announce_if_replaced(folder: RunFolder) -> bool:
    """Return whether the batch script is dropping this run to continue an older one, and tell the user if so."""
    if job := other_runs.read_match(folder):
        console.say(f"zrun: the script has begun the training of {job}, so that run continues in place of {folder.job}")
    return bool(job)
