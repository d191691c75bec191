"""The context in which one event is handled: it updates the job, checks transitions and collects actions."""

from collections import deque
from typing import Any

from zrun.core.states import FaultClass, ReasonCode
from zrun.decisions.actions import Action, CloseIncident, FinishJob, OpenIncident, RecordEvent, UpdateIncident
from zrun.decisions.job.membership.placement import Readiness
from zrun.decisions.job.state import Incident, Job
from zrun.decisions.transitions import TRANSITIONS, IllegalTransitionError, Stage
from zrun.spec.job import JobSpec


class EventContext:
    """The handling of one event. `now` is the job machine's time in seconds, and `number` is its journal number.

    `JobMachine.handle` creates one for each event, and passes it to every handler. The methods change the job at once.
    Anything outside the job, such as a file or a log line, is added to `actions` for the coordinator to do afterwards.
    """

    def __init__(self, job: Job, number: int, now: float, history: deque[str]) -> None:
        self.job = job
        self.number = number
        self.now = now
        self.actions: list[Action] = []
        self.readiness: Readiness | None = None
        """Caches which nodes could take the next attempt. It lasts for as long as only nodes' reports change them."""
        self._history = history
        """The latest events and transitions, for the message of an IllegalTransitionError."""

    @property
    def spec(self) -> JobSpec:
        """The job's spec, available after `Submitted`."""
        if self.job.spec is None:
            raise AssertionError("no job was submitted")
        return self.job.spec

    def transition(self, stage: Stage, reason: str, code: ReasonCode | None = None) -> None:
        """Move to `stage`. Raises IllegalTransitionError, with the recent history, if that is not allowed."""
        if stage not in TRANSITIONS[self.job.stage]:
            raise IllegalTransitionError(self.job.stage, stage, list(self._history))
        self._history.append(f"  {self.job.stage} -> {stage}: {reason}")
        self.attribute_time(self.job.stage)
        self.readiness = None
        self.job.stage = stage
        self.set_reason(reason, code)

    def attribute_time(self, stage: Stage) -> None:
        """Add the time since `job.stage_since` to the total of `stage`, and start the next interval now."""
        job = self.job
        seconds = job.current_stage_s(self.now)
        job.in_stage[stage] = job.in_stage.get(stage, 0.0) + seconds
        if stage is Stage.RUNNING and job.latest_attempt is not None:
            job.latest_attempt.running_s += seconds
        job.missed_s += job.stage_missed_s
        job.stage_missed_s = 0.0
        job.stage_since = self.now

    def set_reason(self, reason: str, code: ReasonCode | None = None, *, awaited_node: str = "") -> None:
        """Change the job's reason without changing its stage."""
        self.job.reason = reason
        self.job.reason_code = code
        self.job.awaited_node = awaited_node

    def record(self, what: str, /, **fields: Any) -> None:
        """Have a line added to the job's events.jsonl."""
        self.actions.append(RecordEvent(what, fields, self.number))

    def set_timer_at(self, name: str, at: float) -> None:
        self.job.timers[name] = at

    def set_timer(self, name: str, seconds: float) -> None:
        self.job.timers[name] = self.now + seconds

    def cancel_timers(self, *names: str) -> None:
        for name in names:
            self.job.timers.pop(name, None)

    def open_incident(
        self, fault: FaultClass, headline: str, *, suspicion: bool = False, has_paths: bool = False
    ) -> Incident:
        """Open an incident, first closing any earlier one from which the job has not recovered.

        A `suspicion` is a stall that may still end by itself, so the attempt keeps running.
        """
        previous_incident = self.job.open_incident
        incident_number = len(self.job.incidents) + 1
        if previous_incident is not None:
            how = "stalled" if suspicion else "also failed"
            self.close_incident(f"attempt {self.job.attempt} {how}: see incident {incident_number}")
        incident = Incident(incident_number, self.job.attempt, fault, self.now, headline, suspicion=suspicion)
        self.job.incidents.append(incident)
        self.actions.append(
            OpenIncident(incident_number, incident.attempt, fault, headline, suspicion, self.number, has_paths)
        )
        return incident

    def update_incident(self, incident: Incident) -> None:
        """Tell the coordinator that the caller has changed this incident, so that it stores the new version."""
        self.actions.append(UpdateIncident(incident.number, self.number))

    def close_incident(self, resolution: str) -> Incident | None:
        """Close and return the open incident, if any."""
        incident = self.job.open_incident
        if incident is not None:
            incident.resolution = resolution
            incident.closed_at = self.now
            self.actions.append(CloseIncident(incident.number, resolution, self.number))
        return incident

    def finish(self, stage: Stage, reason: str, code: ReasonCode | None = None) -> None:
        """End the job in a final stage, appending any unkillable processes to the reason."""
        reason = "; ".join([reason, *self.job.unkillable_processes])
        self.transition(stage, reason, code)
        self.close_incident(f"the job ended {stage.upper()}: {reason}")
        self.job.timers.clear()
        self.job.pending_stop = None
        self.job.gone_by = None  # the end of a preemption's grace period
        self.job.ended_at = self.now
        self.actions.append(FinishJob(self.job.state, reason, self.job.timed_out, self.number))
