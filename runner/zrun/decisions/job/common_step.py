"""Negotiates one step at which the ranks of all nodes stop or save.

No node knows the others' progress, so each reports the earliest step at which its ranks can still stop. The latest of
these is proposed, raised if a node has already passed it, and confirmed once all agree. Ranks never negotiate among
themselves, because a hung rank must not block a stop. On a single node the agent does this alone; see
decisions/stop_step.py.
"""

from zrun.decisions.job.membership.nodes import all_members, members
from zrun.decisions.job.state import AttemptRecord, Job, Member
from zrun.decisions.transitions import LEAVING, Stage
from zrun.wire.order import CommonStep, End
from zrun.wire.report import CommonAnswer


def negotiate_common_step(job: Job, heard: str) -> None:
    """Advance the negotiation, if one is needed. Called after each event, with the node that it reports on, if any."""
    current = job.current
    if current is None or len(current.assignments) == 1:
        return
    purpose = _purpose(job, current)
    if purpose != current.common_for:
        current.common_for = purpose
        current.common = CommonStep(_next_sequence(current)) if purpose else None
    if current.common is not None and not current.common.confirmed:
        current.common = _advance(job, current, current.common, heard)


def _purpose(job: Job, current: AttemptRecord) -> str:
    """Return what a common step is needed for, or "" if the ranks continue or are being killed."""
    if job.pending_stop is not None:
        return "stop" if job.pending_stop.how is End.SAVE and job.stage in LEAVING else ""
    asked = job.save > current.saves_before and job.stage is Stage.RUNNING
    return f"save {job.save}" if asked else ""


def _next_sequence(current: AttemptRecord) -> int:
    current.common_asked += 1
    return current.common_asked


def _advance(job: Job, current: AttemptRecord, ask: CommonStep, heard: str) -> CommonStep:
    """All answers are read for a new proposal and after the last one. In between, only that of `heard` is news."""

    def answer_of(node: Member) -> CommonAnswer | None:
        answer = node.common if node.attempt == current.number else None
        return answer if answer is not None and answer.sequence == ask.sequence else None

    everybody = all_members(job, "answered", lambda node: answer_of(node) is not None)
    news = [job.nodes[heard]] if current.assignment_of(heard) else []
    nodes = members(job) if everybody or current.common_read != ask.sequence else news
    current.common_read = ask.sequence
    late = [answer for answer in map(answer_of, nodes) if answer is not None and not answer.agreed]
    if late and (ask.step or everybody):
        step = max(answer.step for answer in late)
        return CommonStep(_next_sequence(current), max(step, ask.step + 1), raised=ask.raised + bool(ask.step))
    if everybody:
        return CommonStep(ask.sequence, ask.step, confirmed=True, raised=ask.raised)
    return ask
