"""The basic waits for a suspect that is not provably hung, from which deadline.py derives the attempt's end.

An idle suspect gets about as long as a restart would cost (`restart_patience_s`), and one that works gets the
collective timeout (`full_patience_s`). A graceful stop uses `patience_s` and `idle_patience_s`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from zrun.decisions.hang.collective_timeout import DEFAULT_S

if TYPE_CHECKING:  # the agent imports only a constant from here
    from zrun.decisions.events import Suspected
    from zrun.decisions.job.state import Job

PATIENCE_S: Final = 30.0
"""The minimum with `patience: auto`."""
NCCL_TIMEOUT_S: Final = 600.0
"""The minimum for a suspect that works, or that may be waiting for anything in the script's own code.

Scripts are written to get by with torch's default timeout for NCCL, so without proof zrun is never quicker.
"""
_GIL_FACTOR: Final = 2.0
"""Multiplies the patience for a rank in a native call that holds the GIL, because such calls often do return."""


def patience_s(job: Job, *, own_code: bool = False) -> float:
    """Return `watchdog.patience` if the user has set it, or else the minimum patience.

    The minimum is 30 s, or three times the longest pause from which the job has recovered if that is more. `own_code`
    raises the 30 s to 10 minutes. It means that the script stalls in its own code rather than in a collective, or that
    it waits for a device without peers.
    """
    if (explicit := _explicit_s(job)) is not None:
        return explicit
    return max(NCCL_TIMEOUT_S if own_code else PATIENCE_S, 3.0 * job.longest_pause_s)


def is_adaptive(job: Job) -> bool:
    """Return whether zrun chooses the patience for each suspicion, because the user has set none."""
    return _explicit_s(job) is None


def idle_patience_s(job: Job, event: Suspected, now: float) -> float:
    """Return the patience for a suspect that shows no work: what a restart would lose, within its bounds."""
    if (explicit := _explicit_s(job)) is not None:
        return explicit

    factor = _GIL_FACTOR if event.kind == "gil-held" else 1.0
    learned_s = min(factor * patience_s(job), full_patience_s(job, event))
    return max(learned_s, restart_patience_s(job, event, now - event.blind_s))


def restart_patience_s(job: Job, event: Suspected, stalled_at: float) -> float:
    """Return what a restart would lose, within the bounds for an idle suspect. Earlier pauses do not count here."""
    factor = _GIL_FACTOR if event.kind == "gil-held" else 1.0
    least = NCCL_TIMEOUT_S if event.own_code else factor * PATIENCE_S
    # An idle suspect never gets more time than one that works.
    return min(max(least, _restart_cost_s(job, event, stalled_at)), full_patience_s(job, event))


def full_patience_s(job: Job, event: Suspected) -> float:
    """Return the patience for a suspect that works, or waits on purpose.

    This is `watchdog.collective` if set, or else the script's collective timeout, but at least 10 minutes. A shorter
    timeout in the script matters only if other ranks wait for the suspect, and the hang detector reports that itself.
    """
    explicit = job.spec.watchdog.collective_s if job.spec is not None else None
    # The event's timeout is 0 if it is unknown. DEFAULT_S is torch's default of 30 minutes.
    timeout = explicit or max(event.timeout_s or DEFAULT_S, NCCL_TIMEOUT_S)
    return max(timeout, _explicit_s(job) or 0.0)


def _restart_cost_s(job: Job, event: Suspected, stalled_at: float) -> float:
    """The startup time plus the training time since the newest known checkpoint or snapshot.

    An attempt that took 60 s to start, then ran 100 steps in 1000 s and has saved 80 of them, costs 60 + 200 s. The
    time since the last progress, at `stalled_at`, does not count.
    """
    attempt = job.latest_attempt
    if attempt is None:
        return 0.0

    resumed_step = attempt.resumed_step or 0
    completed_step = (event.step or 0) - 1
    if attempt.started_at is None or completed_step <= resumed_step:
        # No step has been completed, so a restart would repeat all that the attempt has done.
        return stalled_at - attempt.ordered_at

    saved_step = max(
        resumed_step,
        event.snapshot_step,
        *(checkpoint.step for checkpoint in job.checkpoints if checkpoint.attempt == attempt.number),
    )
    unsaved_share = max(0, completed_step - saved_step) / (completed_step - resumed_step)
    return attempt.started_at - attempt.ordered_at + unsaved_share * (stalled_at - attempt.started_at)


def _explicit_s(job: Job) -> float | None:
    return job.spec.watchdog.patience_s if job.spec is not None else None
