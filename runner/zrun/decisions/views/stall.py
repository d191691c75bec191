"""Describes the stall that a running job is in: who, where, whether it works, and when zrun will act."""

from collections.abc import Mapping
from typing import Final

from zrun.core.strings.formatting import format_ranks_with, format_timestamp
from zrun.decisions.events import Suspected
from zrun.decisions.hang.deadline import NEVER, find_deadline, reason_not_to_act, why_never
from zrun.decisions.hang.patience import is_adaptive
from zrun.decisions.hang.stall import Stall
from zrun.decisions.hang.stall_terms import LINK_CHECKS, advise_on_arguments
from zrun.decisions.job.hung_restart import save_skipped_at
from zrun.decisions.job.incidents.diagnosis import current_incident
from zrun.decisions.job.recovery.faults import BUSY, PATIENCE
from zrun.decisions.job.state import Job
from zrun.decisions.root_cause.disagreement import list_paths
from zrun.decisions.transitions import TRAINING, Stage
from zrun.decisions.views.cause import describe_suspicion
from zrun.decisions.views.hang_text import describe_pause, describe_position, describe_waiting
from zrun.decisions.views.restart_forecast import will_restart
from zrun.decisions.views.schema import StallStatus
from zrun.wire.findings import Finding

_START_STALLED: Final = "start-stalled"


def stall_view(
    job: Job, pause: Suspected | None, lines: Mapping[int, str], now: float, now_unix: float, time_left_s: float = NEVER
) -> StallStatus | None:
    """Return the job's current stall, or None.

    `pause` is the hang detector's latest look at a stall, which need not have an incident. `lines` has the source lines
    that the agents have found for stalled ranks. `now` is on the job machine's clock. `time_left_s` is what
    remains of `max_duration`.
    """
    incident = current_incident(job)
    event = incident.suspected if incident is not None else pause
    is_running = job.stage in TRAINING and job.stage is not Stage.SUSPENDED
    if not is_running or event is None or event.stall is None or event.attempt != job.attempt:
        return None

    stall = event.stall
    # An incident gets stacks of its own, whose lines are part of its headline. That omits the host of a stalled device.
    line = event.where if incident is not None and not event.on_device else lines.get(event.ranks[0])
    reason = reason_not_to_act(job, event)
    deadline = NEVER if reason else _announced_deadline(job, event, stall)
    ends_in_s = None if deadline == NEVER else max(0.0, deadline - now)
    return {
        "incident": incident.number if incident is not None else None,
        "ranks": list(event.ranks),
        "where": line,
        "activity": stall.activity.value,
        "text": _describe(job, event, line, is_suspected=incident is not None),
        "position": describe_position(event, line),
        "waiting": "; ".join(list_paths(event.paths)) or describe_waiting(event),
        "stalled_s": round(max(0.0, now - stall.began_at), 1),
        "usual_s": round(stall.usual_s, 1),
        "ends_in_s": None if ends_in_s is None else round(ends_in_s, 1),
        "ends_at": None if ends_in_s is None else format_timestamp(now_unix + ends_in_s, timespec="seconds"),
        "restarts": ends_in_s is not None and ends_in_s < time_left_s and will_restart(job, event, now),
        "restart_skips_save": incident is not None and save_skipped_at(event) < NEVER,
        "why_not_ended": (reason or why_never(stall)) if ends_in_s is None else None,
        "hint": _find_hint(event),
    }


def _find_hint(event: Suspected) -> str | None:
    if event.group_arguments:
        return advise_on_arguments(event.group_arguments)
    return LINK_CHECKS if event.is_unconnected else None


def start_finding(suspicion: Suspected | None, lines: Mapping[int, str], job: str) -> Finding:
    """Return the finding that suspects are idle before their first step, or its withdrawal."""
    stall = suspicion.stall if suspicion is not None else None
    is_idle_start = (
        stall is not None and stall.before_steps and not (stall.activity.is_work or stall.in_first_collective)
    )
    if suspicion is None or not is_idle_start or suspicion.ranks[0] not in lines:
        return Finding("slow", _START_STALLED, "", over=True)
    who = format_ranks_with(suspicion.ranks, "has", "have")
    text = f"before the first step, {who} been idle for {suspicion.blind_s:.0f} s at {lines[suspicion.ranks[0]]}"
    hint = f"`zrun stacks {job}` shows the whole stack; look for a lock, a server or a prompt."
    return Finding("slow", _START_STALLED, text, hint=hint, evidence={"ranks": list(suspicion.ranks)})


def _announced_deadline(job: Job, event: Suspected, stall: Stall) -> float:
    timers = [job.timers[name] for name in (PATIENCE, BUSY) if name in job.timers]
    if not timers:
        return find_deadline(job, event, stall)
    if is_adaptive(job) or stall.awaited_since is None:
        return min(timers)
    # The timers of a patience that the user has set take no account of the collective timeouts.
    timeouts = [stall.awaited_since + seconds for seconds in (stall.timeout_s, stall.torch_timeout_s) if seconds]
    return min(timers + timeouts)


def _describe(job: Job, event: Suspected, line: str | None, *, is_suspected: bool) -> str:
    if not is_suspected:
        return describe_pause(event, line)
    sentence, _ = describe_suspicion(job, event)
    return sentence
