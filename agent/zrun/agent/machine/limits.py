"""Extracts the node state machine's settings from a job spec."""

import math

from zrun.agent.machine.events import SpecChanged
from zrun.machine.hang.patience import NCCL_TIMEOUT_S
from zrun.machine.hang.timeouts import EXIT_S
from zrun.spec.job import JobSpec


def limits_of(spec: JobSpec, *, setup: bool) -> SpecChanged:
    limits = spec.watchdog
    exit_s = NCCL_TIMEOUT_S if limits.patience_s is None else EXIT_S + limits.patience_s
    return SpecChanged(
        setup=setup,
        setup_s=limits.setup_s if limits.enabled and not spec.observe else None,
        exit_s=math.inf if spec.observe else exit_s if limits.exit_s is None else limits.exit_s,
        standby_bytes=spec.standby.max_memory_bytes if spec.wants_standbys else 0,
    )
