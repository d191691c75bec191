"""Extracts the node state machine's settings from a job spec."""

import math
from typing import Any, Final

from zrun.spec.job import JobSpec

EXIT_S: Final = 60.0


def limits_of(spec: JobSpec) -> dict[str, Any]:
    """Return the arguments for NodeMachine and SpecChanged, except the node-specific `setup`."""
    limits = spec.watchdog
    return {
        "setup_s": limits.setup_s if limits.enabled and not spec.observe else None,
        "exit_s": math.inf if spec.observe else EXIT_S if limits.exit_s is None else limits.exit_s,
        "standby_bytes": spec.standby.max_memory_bytes if spec.wants_standbys else 0,
    }
