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

from zrun.decisions.job.membership.nodes import all_members_satisfy, members
from zrun.decisions.job.state import AttemptRecord, Job, Member
from zrun.decisions.transitions import LEAVING, Stage
from zrun.wire.order import CommonStep, End
from zrun.wire.report import CommonAnswer


def negotiate_common_step(job: Job, reporting_node: str) -> None:
    """Advance the negotiation, if one is needed. Called after each event, with the node that it is about, if any."""
    attempt = job.latest_attempt
    if attempt is None or len(attempt.assignments) == 1:
        return
    purpose = _purpose(job, attempt)
    # `attempt.common` is the latest proposal. Whenever its purpose changes, the negotiation starts over or ends.
    if purpose != attempt.common_for:
        attempt.common_for = purpose
        attempt.common = CommonStep(_next_sequence(attempt)) if purpose else None
    if attempt.common is not None and not attempt.common.confirmed:
        attempt.common = _advance(job, attempt, attempt.common, reporting_node)


def _purpose(job: Job, attempt: AttemptRecord) -> str:
    """Return what a common step is needed for, or "" if the ranks continue or are being killed."""
    if job.pending_stop is not None:
        return "stop" if job.pending_stop.how is End.SAVE and job.stage in LEAVING else ""
    # `job.save` counts the requests for a save, of which `saves_before` were meant for earlier attempts.
    is_save_requested = job.save > attempt.saves_before and job.stage is Stage.RUNNING
    return f"save {job.save}" if is_save_requested else ""


def _next_sequence(attempt: AttemptRecord) -> int:
    attempt.common_asked += 1
    return attempt.common_asked


def _advance(job: Job, attempt: AttemptRecord, proposal: CommonStep, reporting_node: str) -> CommonStep:
    """Return the proposal after the nodes' answers: a later one, a confirmed one, or the same."""

    def answer_of(node: Member) -> CommonAnswer | None:
        answer = node.common if node.attempt == attempt.number else None
        return answer if answer is not None and answer.sequence == proposal.sequence else None

    # "answered" is only a key, under which `all_members_satisfy` remembers where to continue its search.
    all_answered = all_members_satisfy(job, "answered", lambda node: answer_of(node) is not None)

    # Reading every node's answer after every node's report would take quadratic time. So all are read only for a new
    # proposal, and once the last one has come. In between, only the reporting node's answer is read.
    is_new_proposal = attempt.common_read != proposal.sequence
    reporting_nodes = [job.nodes[reporting_node]] if attempt.assignment_of(reporting_node) else []
    nodes = members(job) if all_answered or is_new_proposal else reporting_nodes
    attempt.common_read = proposal.sequence

    # A node that does not agree names its earliest step. The opening question (step 0) waits for those of all nodes,
    # whereas a real proposal has failed as soon as one node objects.
    objections = [answer for answer in map(answer_of, nodes) if answer is not None and not answer.agreed]
    is_opening_question = proposal.step == 0
    if objections and (all_answered or not is_opening_question):
        latest_step = max(answer.step for answer in objections)
        # `raised` counts the proposals that came too late. The higher it is, the further ahead the nodes answer.
        raised = proposal.raised if is_opening_question else proposal.raised + 1
        return CommonStep(_next_sequence(attempt), max(latest_step, proposal.step + 1), raised=raised)
    if all_answered:
        return CommonStep(proposal.sequence, proposal.step, confirmed=True, raised=proposal.raised)
    return proposal
