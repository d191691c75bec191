"""Finds out whether the weights were already NaN when a step raised. The step's batch is then not to blame.

One update can spoil the weights although its loss was finite. The next step's checks then fail on a healthy batch.
"""

import sys
import threading
import time
from contextlib import suppress
from typing import Any, Final

from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.errors import ZrunError, message_of
from zrun.core.ipc.heartbeat import Phase
from zrun.restart.verify import digests, live_objects
from zrun.watch.errors import report
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.step_data import StepData

_LIMIT_S: Final = 2.0
"""The report of the error waits no longer, since the device may never answer."""
_IN_STEP: Final = (Phase.FIRST_STEP.label, Phase.STEP.label)


def examine(rank: RankContext, error: BaseException) -> None:
    """Call once the error has ended the script, before its final report."""
    origin = report.record_origin(rank, error)
    if "torch" not in sys.modules or not _may_follow_from_weights(rank, error, origin):
        return
    from zrun.watch.steps.optimizers import optimizer_steps_of  # it imports torch

    optimizers = optimizer_steps_of(rank).once_per_step_optimizers() or live_objects.optimizers()
    weights = list(live_objects.optimized_tensors(optimizers).values())
    nan_seen = threading.Event()
    search = threading.Thread(target=_search, args=(weights, nan_seen), name="zrun-nan-weights", daemon=True)
    with suppress(RuntimeError):  # the process has reached its limit on threads
        search.start()
        search.join(_LIMIT_S)
    origin["has_nan_weights"] = nan_seen.is_set()


def _may_follow_from_weights(rank: RankContext, error: BaseException, origin: dict[str, Any]) -> bool:
    if origin["phase"] not in _IN_STEP or origin["collective"] or rank.part(StepData).is_reading:
        return False
    if origin.get("is_after_update"):  # this step's own batch may have spoiled them
        return False
    chain = report.exception_chain(error)
    return not any(isinstance(link, ZrunError | MemoryError) or device_error_code(message_of(link)) for link in chain)


def _search(weights: list[Any], nan_seen: threading.Event) -> None:
    deadline = time.monotonic() + _LIMIT_S
    with suppress(RuntimeError):  # the device has failed
        for weight in weights:
            if time.monotonic() > deadline:
                return
            if _has_nan(weight):
                nan_seen.set()
                return


def _has_nan(weight: Any) -> bool:
    part = digests.readable_part(weight)
    if part is not None and (end := live_objects.padding_start(weight)) is not None:
        part = part[:end]
    # Unlike `isnan` of the whole tensor, the maximum needs no memory. It is NaN if any element is.
    return part is not None and part.numel() > 0 and bool(part.max().isnan())
