"""Extracts the node state machine's settings from a job spec."""

import math
from typing import Any

from zrun.machine.hang.patience import NCCL_TIMEOUT_S
from zrun.machine.hang.timeouts import EXIT_S
from zrun.spec.job import JobSpec


def limits_of(spec: JobSpec) -> dict[str, Any]:
    """Return the arguments for NodeMachine and SpecChanged, except the node-specific `setup`."""
    limits = spec.watchdog
    exit_s = NCCL_TIMEOUT_S if limits.patience_s is None else EXIT_S + limits.patience_s
    return {
        "setup_s": limits.setup_s if limits.enabled and not spec.observe else None,
        "exit_s": math.inf if spec.observe else exit_s if limits.exit_s is None else limits.exit_s,
        "standby_bytes": spec.standby.max_memory_bytes if spec.wants_standbys else 0,
    }
