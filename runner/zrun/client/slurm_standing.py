"""Decides the state of a run that has no coordinator to ask, from its files and from Slurm's description of its job.

In this file, *job* means the Slurm batch job, and *run* means zrun's job inside it. While the job may still continue
the run, commands show the run as PENDING. A run that is requeued once passes these phases:

    Slurm's state   verdict.json   phase
    PENDING         none           WAITING
    RUNNING         none           STARTING, until zrun begins the run in this allocation
    RUNNING         RUNNING        ACTIVE
    RUNNING         PREEMPTED      ENDING
    PENDING         PREEMPTED      WAITING, and then STARTING and ACTIVE again
    any             SUCCEEDED      RELEASED

If Slurm does not answer, the job is not assumed to have ended. This code is pure; slurm_queue.py gathers its inputs.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final

from zrun.client.slurm_commands import ENDED, FORGOTTEN
from zrun.client.slurm_record import SlurmRecord
from zrun.core.resume_point import ResumeKind
from zrun.core.states import FINAL, JobState, exit_code_of
from zrun.decisions.views.decoding import StatusView, decode_status

_IN_QUEUE: Final = frozenset(
    {"PENDING", "EXPEDITING", "REQUEUED", "REQUEUE_FED", "REQUEUE_HOLD", "RESV_DEL_HOLD", "SPECIAL_EXIT"}
)


class Phase(Enum):
    WAITING = auto()
    """The job is in the queue."""
    STARTING = auto()
    """The job has an allocation, which has not begun the run yet."""
    ACTIVE = auto()
    """The allocation has begun the run, which has no verdict yet."""
    ENDING = auto()
    """The run has ended in a way for which the batch script may requeue the job."""
    UNKNOWN = auto()
    """Slurm does not answer."""
    RELEASED = auto()
    """The job will not continue the run."""


@dataclass(frozen=True, slots=True)
class Standing:
    """A run and its Slurm job at one moment.

    Attributes:
        record: The run's slurm.json. Its `submission` is None if the batch script is the user's own.
        run_state: The state in verdict.json, or "" without that file. It may be from before this Slurm job.
        scontrol_fields: The job's fields, such as JobState. They are {} if Slurm did not answer, and None if there was
            no need to ask, in which case the run counts as released.
        is_stopped: `zrun stop` was given for this Slurm job.
        outlives_failure: zrun's batch script carries on after the run's failure, as after a hardware fault.
        is_resuming: A launch has asked for a resume that no coordinator has taken up yet, so `run_state` is outdated.

    """

    record: SlurmRecord
    run_state: str
    scontrol_fields: Mapping[str, str] | None = None
    is_stopped: bool = False
    outlives_failure: bool = False
    is_resuming: bool = False

    @property
    def job(self) -> str:
        return self.record["job"]

    @property
    def slurm_state(self) -> str:
        return (self.scontrol_fields or {}).get("JobState", "")

    @property
    def has_begun(self) -> bool:
        """Whether any allocation of this job has begun the run."""
        return self.record["restarts"] is not None

    @property
    def may_continue_run(self) -> bool:
        return self.phase is not Phase.RELEASED

    @property
    def is_suspended(self) -> bool:
        """Whether Slurm has paused the run's processes. Its state STOPPED follows `scancel --signal=STOP`."""
        return self.phase is Phase.ACTIVE and self.slurm_state in {"SUSPENDED", "STOPPED"}

    @property
    def excludes_other_jobs(self) -> bool:
        """Whether a launch in another Slurm job must leave the run to this job.

        Once an allocation has begun the run, that holds only if zrun has submitted the job. A user's own batch script
        may submit its successor before it ends, and that successor must be able to take the run.
        """
        if self.phase in {Phase.ACTIVE, Phase.ENDING}:
            return self.record["submission"] is not None
        return self.phase in {Phase.WAITING, Phase.STARTING}

    @property
    def phase(self) -> Phase:
        """The job's phase. `zrun stop` releases the run at once, unless its ranks may still be saving."""
        phase = self._phase_of_job()
        may_be_saving = phase in {Phase.ACTIVE, Phase.UNKNOWN} and self.has_begun and self.run_state not in FINAL
        if self.is_stopped and not may_be_saving:
            return Phase.RELEASED
        return phase

    def _phase_of_job(self) -> Phase:
        """Return the phase without regard to `zrun stop`."""
        if self.scontrol_fields is None or self.slurm_state in ENDED:
            return Phase.RELEASED
        # A BatchFlag of 0 means an interactive allocation, which has no batch script to continue the run.
        if self.scontrol_fields.get("BatchFlag") == "0":
            return Phase.RELEASED
        # Until this job has begun the run, `run_state` is from an earlier job, and so does not release the run.
        if self.has_begun and self.run_state == JobState.SUCCEEDED:
            return Phase.RELEASED

        goes_on = self.outlives_failure or self.is_resuming
        has_given_up = self.run_state in {JobState.STOPPED, JobState.FAILED} and not goes_on
        if not self.scontrol_fields:  # Slurm did not answer
            return Phase.RELEASED if self.has_begun and has_given_up else Phase.UNKNOWN
        if self.slurm_state in _IN_QUEUE:
            return Phase.WAITING

        # An allocation records Slurm's count of restarts when it begins the run. If they differ, this one has not.
        if self.scontrol_fields.get("Restarts") != str(self.record["restarts"]):
            # A requeued job shows as COMPLETING until its old nodes are free.
            return Phase.WAITING if self.slurm_state == "COMPLETING" else Phase.STARTING

        # The present allocation has begun the run, so the run's own state decides.
        if has_given_up:
            return Phase.RELEASED
        if self.run_state not in FINAL:
            return Phase.ACTIVE
        return Phase.STARTING if self.is_resuming else Phase.ENDING

    @property
    def state(self) -> str:
        """The state that commands go by. The run's files keep theirs, which must agree with its journal."""
        if self.may_continue_run:
            return JobState.PENDING
        if self.is_stopped and self.run_state not in {JobState.SUCCEEDED, JobState.FAILED}:
            return JobState.STOPPED
        if not self.has_begun and not self.run_state and self.scontrol_fields:
            # The Slurm job has ended before it began the run, so no verdict.json gives a state.
            return JobState.STOPPED if self.was_cancelled else JobState.FAILED
        return self.run_state

    @property
    def was_cancelled(self) -> bool:
        # Slurm keeps no record of an array's task, such as `12_3`, that is cancelled in the queue.
        return self.slurm_state == "CANCELLED" or (self.slurm_state == FORGOTTEN and "_" in self.job)

    def describe(self) -> str:
        """Say what the Slurm job does."""
        if not self.scontrol_fields:
            return f"Slurm job {self.job}: no answer from the slurmctld of {self.record['cluster'] or 'its cluster'}"
        if self.slurm_state == FORGOTTEN:
            return f"Slurm job {self.job}: ended"

        text = f"Slurm job {self.job}: {self.slurm_state}"
        reason = self.scontrol_fields.get("Reason", "None")
        if self.slurm_state in _IN_QUEUE and reason != "None":
            text += f" ({reason})"
        return text

    def apply(self, status: dict[str, Any]) -> dict[str, Any]:
        """Return the run's last known status, with what follows from its Slurm job."""
        if self.may_continue_run:
            return status | self._pending_status(decode_status(status))

        changes: dict[str, Any] = {}
        if self.state != self.run_state:
            # `zrun stop` or the Slurm job's early end has changed the state. The latter gets its own reason below.
            changes = {
                "state": self.state,
                "reason": f"stop requested; Slurm job {self.job} does not continue the run",
                "condition": None,
                "nodes": [],
                "exit_code": int(exit_code_of(JobState(self.state), timed_out=False)),
            }
        # The job has ended early without `zrun stop`, as after scancel or an error in its batch script.
        if self.scontrol_fields and not (self.has_begun or self.is_stopped):
            changes["reason"] = f"{self.describe()} before it began the run"
            if self.slurm_state != "CANCELLED":
                changes["reason"] += f"; see {self.record['log'] or 'its log'}"
        if changes:
            changes["reason_code"] = None  # it belongs to the stored reason
        return status | changes

    def _pending_status(self, last: StatusView) -> dict[str, Any]:
        """Return the fields that override the last known status. A `condition` is displayed in place of the state."""
        # The run has started in this allocation, so it should have a coordinator, but the caller could reach none.
        is_unreachable = self.phase is Phase.ACTIVE and self.run_state not in {"", JobState.PENDING}
        parts = [self.describe()]
        condition = "UNKNOWN" if is_unreachable or self.phase is Phase.UNKNOWN else None
        if self.is_suspended:
            condition = JobState.SUSPENDED
            parts.append("the run continues from where it is when Slurm resumes it")
        elif is_unreachable:
            parts.append("no coordinator can be reached from here")
        elif self.phase in {Phase.STARTING, Phase.ACTIVE}:
            parts.append("the run is starting")
        elif self.phase is Phase.ENDING:
            parts.append(f"the run is {self.run_state}, and may be requeued")

        point = last["resume_point"]
        if point is not None and point["source"] != ResumeKind.START and point["step"]:
            parts.append(f"step {point['step']} is saved")

        return {
            "state": JobState.PENDING,
            "condition": condition,
            "reason": "; ".join(parts),
            "reason_code": None,
            "live": True,
            "nodes": [],
            "exit_code": None,
            "hint": "",
            "slurm_job": self.job,
        }
