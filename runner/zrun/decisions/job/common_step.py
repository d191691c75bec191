"""Negotiates one step at which the ranks of all nodes stop or save.

No node knows the others' progress, so each reports the earliest step at which its ranks can still stop. The latest of
these is proposed, raised if a node has already passed it, and confirmed once all agree. Ranks never negotiate among
themselves, because a hung rank must not block a stop. On a single node the agent does this alone; see
decisions/stop_step.py.

Each proposal has a new `sequence` number, which the answers repeat. For example:

    Sequence  Step  Node a      Node b
    1         0     41          43           step 0 only asks for their earliest steps
    2         43    agrees      44           node b has moved on meanwhile
    3         44    agrees      agrees       confirmed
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
    # `current.common` is the latest proposal. Whenever its purpose changes, the negotiation starts over or ends.
    if purpose != current.common_for:
        current.common_for = purpose
        current.common = CommonStep(_next_sequence(current)) if purpose else None
    if current.common is not None and not current.common.confirmed:
        current.common = _advance(job, current, current.common, heard)


def _purpose(job: Job, current: AttemptRecord) -> str:
    """Return what a common step is needed for, or "" if the ranks continue or are being killed."""
    if job.pending_stop is not None:
        return "stop" if job.pending_stop.how is End.SAVE and job.stage in LEAVING else ""
    # `job.save` counts the requests for a save, of which `saves_before` were meant for earlier attempts.
    asked = job.save > current.saves_before and job.stage is Stage.RUNNING
    return f"save {job.save}" if asked else ""


def _next_sequence(current: AttemptRecord) -> int:
    current.common_asked += 1
    return current.common_asked


def _advance(job: Job, current: AttemptRecord, proposal: CommonStep, heard: str) -> CommonStep:
    """Return the proposal after the nodes' answers: a later one, a confirmed one, or the same.

    The first proposal has step 0, and only asks for each node's earliest step. To keep a round of reports linear, all
    answers are read only for a new proposal and after the last one. In between, only that of the node `heard` is read.
    """

    def answer_of(node: Member) -> CommonAnswer | None:
        answer = node.common if node.attempt == current.number else None
        return answer if answer is not None and answer.sequence == proposal.sequence else None

    all_answered = all_members(job, "answered", lambda node: answer_of(node) is not None)
    reporting_nodes = [job.nodes[heard]] if current.assignment_of(heard) else []
    nodes = members(job) if all_answered or current.common_read != proposal.sequence else reporting_nodes
    current.common_read = proposal.sequence

    objections = [answer for answer in map(answer_of, nodes) if answer is not None and not answer.agreed]
    if objections and (proposal.step or all_answered):
        step = max(answer.step for answer in objections)
        return CommonStep(
            _next_sequence(current), max(step, proposal.step + 1), raised=proposal.raised + bool(proposal.step)
        )
    if all_answered:
        return CommonStep(proposal.sequence, proposal.step, confirmed=True, raised=proposal.raised)
    return proposal
