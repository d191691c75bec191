"""Gives a rank the variables that the user's own torchrun command would have given it.

The torchrun that zrun starts has other options, serves a single attempt, and must not read the user's `PET_*`.
"""

import contextlib
import json
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.worker.rank.context import RankContext

_NCCL_ERRORS: Final = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
_applied: dict[str, str] = {}


def apply(rank: RankContext) -> None:
    """Call before the script starts."""
    restarts = max(0, rank.attempt - 1)
    env.put("TORCHELASTIC_RESTART_COUNT", str(restarts))
    env.put("TORCHELASTIC_MAX_RESTARTS", str(max(restarts, rank.settings.max_restarts)))
    if not rank.settings.torchrun_form:
        env.put("TORCHELASTIC_RUN_ID", env.get(env.JOB))
    _applied.update(json.loads(env.get(env.VARIABLES) or "{}"))
    env.drop(env.VARIABLES)
    for name, value in _applied.items():
        env.put(name, value)
    if log_dir := env.get(env.LOG_DIR):
        folder = Path(log_dir, f"attempt_{restarts}", env.get("LOCAL_RANK"))
        with contextlib.suppress(OSError):  # the error file then stays in the run directory
            folder.mkdir(parents=True, exist_ok=True)
            env.put("TORCHELASTIC_ERROR_FILE", str(folder / "error.json"))


def protect_snapshots() -> None:
    """For a script that uses Session, replace torchrun's handling of NCCL errors by torch's own default.

    torchrun's mode aborts the communicator, which releases queued kernels to run on incomplete data. A snapshot at the
    fault could then copy their results.
    """
    if _applied.pop(_NCCL_ERRORS, None) == env.get(_NCCL_ERRORS):
        env.put(_NCCL_ERRORS, "3")
