"""Counts the GPUs and the ranks after an error that too few GPUs cause, since its message gives neither number."""

import sys
from typing import Final

from zrun.core import env
from zrun.core.diagnosis.measurements import Measurements

_NCCL_REFUSALS: Final = ("Duplicate GPU detected", "NCCL_MULTI_RANK_GPU_ENABLE", "NCCL communicator: invalid usage")
"""NCCL's words for a shared GPU before 2.30.7 and since, and those of torch's newer backend, which omits NCCL's."""


def count_after_error(message: str) -> Measurements:
    """Return the counts, or nothing for any other error."""
    is_missing = "invalid device ordinal" in message
    # Accelerate takes the local rank modulo the number of GPUs, so there it is NCCL that objects.
    is_shared = any(refusal in message for refusal in _NCCL_REFUSALS)
    if not (is_missing or is_shared):
        return {}
    try:
        gpus = int(sys.modules["torch"].cuda.device_count())
        ranks = int(env.get("LOCAL_WORLD_SIZE") or 1)
    except Exception:
        return {}  # the error must be reported all the same
    if ranks > gpus:
        return {"visible_gpus": gpus, "local_ranks": ranks}
    return {"visible_gpus": gpus} if is_missing else {}
