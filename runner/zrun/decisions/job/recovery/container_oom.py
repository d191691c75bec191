"""Tells an OOM kill of a whole container from the loss of its node.

The kill leaves no report. Its signs are that the container was near its limit, that it had no notice, and that its
connection was closed, which a dead machine does not do.
"""

from collections.abc import Sequence
from dataclasses import replace

from zrun.core.states import FaultClass
from zrun.core.strings.formatting import format_size
from zrun.decisions.job.state import Job
from zrun.decisions.root_cause.formatting import Reason
from zrun.decisions.root_cause.verdict import Verdict


def attribute_to_container_oom(job: Job, verdict: Verdict, lost_nodes: Sequence[str]) -> Verdict:
    limits = job.latest_attempt.near_memory_limit if job.latest_attempt is not None else {}
    node = next((node for node in lost_nodes if limits.get(node)), None)
    if verdict.fault is not FaultClass.NODE or node is None:
        return verdict

    why = f"{node} vanished near its memory limit of {format_size(limits[node])}, where an OOM kill takes all processes"
    return replace(
        verdict,
        fault=FaultClass.OOM,
        node=node,
        headline=f"the container of {node} has probably run out of memory",
        reasons=(Reason(why), *verdict.reasons[1:]),
        same_as="container out of memory",
    )
