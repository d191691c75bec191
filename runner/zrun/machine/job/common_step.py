"""Negotiates one step at which the ranks of all nodes stop or save.

No node knows the others' progress, so each reports the earliest step at which its ranks can still stop. The latest of
these is proposed, raised if a node has already passed it, and confirmed once all agree. Ranks never negotiate among
themselves, because a hung rank must not block a stop. On a single node the agent does this alone; see
machine/stop_step.py.
"""

from zrun.machine.job.nodes import members
from zrun.machine.job.state import AttemptRecord, Job
from zrun.machine.transitions import LEAVING, Stage
from zrun.wire.order import CommonStep, End


def negotiate_common_step(job: Job) -> None:
    """Advance the negotiation, if one is needed. Called after each event."""
    current = job.current
    if current is None or len(current.assignments) == 1:
        return
    purpose = _purpose(job, current)
    if purpose != current.common_for:
        current.common_for = purpose
        current.common = CommonStep(_next_sequence(current)) if purpose else None
    if current.common is not None and not current.common.confirmed:
        current.common = _advance(job, current, current.common)


def _purpose(job: Job, current: AttemptRecord) -> str:
    """Return what a common step is needed for, or "" if the ranks continue or are being killed."""
    if job.pending_stop is not None:
        return "stop" if job.pending_stop.how is End.SAVE and job.stage in LEAVING else ""
    asked = job.save > current.saves_before and job.stage is Stage.RUNNING
    return f"save {job.save}" if asked else ""


def _next_sequence(current: AttemptRecord) -> int:
    current.common_asked += 1
    return current.common_asked


def _advance(job: Job, current: AttemptRecord, ask: CommonStep) -> CommonStep:
    answers = [
        m.common
        for m in members(job)
        if m.common is not None and m.attempt == current.number and m.common.sequence == ask.sequence
    ]
    late = [answer for answer in answers if not answer.agreed]
    everybody = len(answers) == len(current.assignments)
    if late and (ask.step or everybody):
        step = max(answer.step for answer in late)
        return CommonStep(_next_sequence(current), max(step, ask.step + 1), raised=ask.raised + bool(ask.step))
    if everybody:
        return CommonStep(ask.sequence, ask.step, confirmed=True, raised=ask.raised)
    return ask
