"""Adds to the evidence what has filled a GPU that ran out of memory.

It compares the figures in torch's error message with the memory that earlier steps have used. Each explanation is a
`Filler`, such as a leak, another process or fragmentation.
"""

import re
from typing import Final

from zrun.core.diagnosis.failure import Failure
from zrun.core.diagnosis.gpu_memory import Filler, find_fillers, parse_figures
from zrun.core.diagnosis.growth import Resource, advise_on
from zrun.core.diagnosis.measurements import GpuSteps
from zrun.core.strings.formatting import format_size
from zrun.decisions.advice.terms import Evidence, Sign
from zrun.decisions.job.state import Job

_ALLOCATOR_OPTION: Final = re.compile(r"PYTORCH_\w*ALLOC_CONF=expandable_segments:True")


def add_gpu_figures(evidence: Evidence, job: Job, failure: Failure) -> None:
    figures = parse_figures(failure.message or "")
    if figures is None:
        return

    steps = find_gpu_steps(job, failure)
    fillers = find_fillers(figures, steps)
    option = _ALLOCATOR_OPTION.search(failure.message or "")
    # The remedy for fragmentation is this option. There is none to offer if torch does not suggest it, or it is on.
    if option is None or failure.measurements.get("expandable_segments"):
        fillers.discard(Filler.FRAGMENTATION)
    # zrun has skipped (quarantined) a batch, and the error came back. So one unusually large batch is not the cause.
    if job.quarantined and Sign.REPEATS in evidence.signs:
        fillers.discard(Filler.LARGER_STEP)

    evidence.signs |= fillers
    evidence.template_values |= {
        "suspects": advise_on(Resource.GPU_MEMORY),
        # "resting" is what stayed allocated between the latest steps, and "early_resting" between the first ones.
        "grown": format_size(steps["resting"] - steps["early_resting"]) if steps else "",
        "usual": format_size(steps["peak"]) if steps else "",
        "others": format_size(figures.other_processes_bytes),
        "allowed": format_size(figures.process_limit_bytes or 0),
        "option": option[0] if option else "",
    }


def find_gpu_steps(job: Job, failure: Failure) -> GpuSteps | None:
    """Return the GPU memory that the steps before this failure used, if any attempt has measured it.

    A retry that resumes just before the failing step has measured none, but the attempt before it has.
    """
    # Only the attempts since the latest launch or resume count.
    earlier_failures = [
        incident.verdict.failure
        for incident in job.incidents
        if incident.attempt > job.launched_after and incident.verdict
    ]
    same_failures = [
        other
        for other in earlier_failures
        if other is not None and (other.code, other.step) == (failure.code, failure.step)
    ]
    for candidate in (failure, *reversed(same_failures)):
        if steps := candidate.measurements.get("gpu_steps"):
            return steps
    return None
