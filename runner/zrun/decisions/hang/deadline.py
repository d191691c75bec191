"""Decides when an attempt is ended for a stall that is not proved to be a hang.

Ending a mere pause loses work, and waiting for a real hang loses time. `find_deadline` applies these rules in turn:

1. What the suspects do gives a wait. One that is idle gets about as long as a restart would cost, and one that works
   gets the collective timeout.
2. Unless the user has set a limit, the wait for an idle suspect is cut: to SHORT_WAIT_S for a stall that a restart
   cures, to the timeout that the waiting ranks have without zrun, and to LONGEST_IDLE_S.
3. The pauses that the job has seen, and an earlier end at the same step or place, lengthen the wait again.
4. A loader worker that deadlocks on the same batch again gets no longer than the first time.

The *bare* launcher is the one that the user would run without zrun. It ends a stall only if a rank waits for it.
"""

import math
from typing import Final

from zrun.core.ipc.heartbeat import Phase
from zrun.core.resume_point import ResumeKind
from zrun.decisions.events import Suspected
from zrun.decisions.hang.earlier_stalls import (
    ended_without_proof,
    wait_after_pauses_s,
    wait_at_place_s,
    wait_for_same_deadlock_s,
)
from zrun.decisions.hang.patience import full_patience_s, is_adaptive, patience_s, restart_patience_s
from zrun.decisions.hang.stall import Stall
from zrun.decisions.job.recovery.resume_point import find_resume_point
from zrun.decisions.job.recovery.stages import is_stage_before_training
from zrun.decisions.job.state import Job

NEVER: Final = math.inf
SHORT_WAIT_S: Final = 175.0
"""For a stuck kernel or link, or a locked loader worker. It exceeds InfiniBand's usual retries of about 2 minutes."""
LONGEST_IDLE_S: Final = 1800.0


def reason_not_to_act(job: Job, event: Suspected) -> str:
    """Return why zrun only reports this suspicion, whatever its evidence, or ""."""
    assert job.spec is not None
    if job.spec.observe:
        return "zrun only observes"
    if job.spec.watchdog.on_hang == "notify":
        return "watchdog.on_hang: notify"
    if event.held_by_tracer:
        return f"{event.held_by_tracer}, and no rank has reached the collective timeout"
    if event.kind == "slow":
        return "slow but not hung"
    if is_stage_before_training(job) and not event.collective:
        return "it has taken no training step"
    return ""


def why_never(stall: Stall) -> str:
    """Return why a stall's deadline is NEVER."""
    if stall.before_steps and stall.awaited_since is None and not stall.awaits_group:
        return "no rank waits for it"
    if stall.before_steps and stall.activity.is_work:
        return "a set-up may work for any length of time"
    return "it has returned at the step at which zrun has ended it"


def find_deadline(job: Job, event: Suspected, stall: Stall) -> float:
    """Return when the attempt ends if the suspects go on as they do, or NEVER."""
    timeout_at = _awaited_for(stall, stall.timeout_s)
    if not is_adaptive(job):
        wait_s = full_patience_s(job, event) if event.busy else patience_s(job)
        deadline = min(stall.patience_from + wait_s, timeout_at)
    elif _may_last_for_ever(job, stall):
        deadline = NEVER
    else:
        deadline = max(_usual_deadline(job, event, stall), _deadline_after_earlier_stalls(job, event, stall))
        deadline = min(deadline, stall.began_at + wait_for_same_deadlock_s(job, event, stall))
        # zrun's own limit on the wait gives way to the job's earlier stalls. One that the user has set does not.
        deadline = min(deadline, timeout_at if stall.limit_is_set else NEVER)
    return min(deadline, _awaited_for(stall, stall.torch_timeout_s))


def _deadline_after_earlier_stalls(job: Job, event: Suspected, stall: Stall) -> float:
    """Return the earliest end that the job's earlier stalls allow."""
    bare_at = _awaited_for(stall, stall.bare_timeout_s)
    if any(earlier.step == event.step for _, earlier in ended_without_proof(job)):
        return_at = bare_at
    elif wait_s := wait_at_place_s(job, event):
        return_at = min(stall.idle_since + wait_s, bare_at)
    else:
        return_at = stall.began_at
    return max(return_at, stall.idle_since + wait_after_pauses_s(job, stall))


def _awaited_for(stall: Stall, seconds: float | None) -> float:
    """Return when ranks will have waited that long for the suspects."""
    return NEVER if stall.awaited_since is None or seconds is None else stall.awaited_since + seconds


def _may_last_for_ever(job: Job, stall: Stall) -> bool:
    """Whether this may be a download, a tokenization or the driver of a remote training, for which no rank waits."""
    if not stall.before_steps or stall.awaited_since is not None or stall.limit_is_set:
        return False
    has_trained = any(attempt.highest_completed_step for attempt in job.attempts)
    return stall.activity.is_work or not (has_trained or stall.awaits_group)


def _usual_deadline(job: Job, event: Suspected, stall: Stall) -> float:
    """Return the deadline for a job that has seen no pause."""
    # A stall before the step at which the previous attempt was ended suggests that the script pauses at times.
    is_patient = event.busy or any(
        earlier.attempt == job.attempt - 1 and (event.step or 0) <= (earlier.step or 0)
        for _, earlier in ended_without_proof(job)
    )
    trained_until = stall.began_at - stall.gaps_s
    wait_s = full_patience_s(job, event) if is_patient else restart_patience_s(job, event, trained_until)
    deadline = min(stall.patience_from + wait_s, _awaited_for(stall, stall.timeout_s))
    if stall.activity.is_work or stall.limit_is_set:
        return deadline

    if stall.activity.is_stuck and not stall.in_first_collective and _can_resume(job, event):
        deadline = min(deadline, stall.idle_since + SHORT_WAIT_S)
    if stall.phase == Phase.STEP.label or stall.awaited_since is None:
        deadline = min(deadline, stall.idle_since + LONGEST_IDLE_S)

    bare_at = _awaited_for(stall, stall.bare_timeout_s)
    if stall.idle_since > bare_at:  # its work has outlasted the timeout, which restarts at the end of that work
        bare_at = stall.idle_since + (stall.bare_timeout_s or 0.0)
    return min(deadline, bare_at)


def _can_resume(job: Job, event: Suspected) -> bool:
    point = find_resume_point(job, event.snapshot_step)
    return point is not None and point.source is not ResumeKind.START
