"""Compares each repeated step with what the previous attempt measured in the same step.

Measurements go to a fixed-size ring file as they are taken, so the step in which a rank dies is compared too.
"""

import math
import os
import struct
from contextlib import suppress
from enum import IntEnum
from pathlib import Path
from typing import Final

from zrun.core.host.private_files import KeptFile, make_folder, open_plain
from zrun.restart.verify.results import Agreed, FoundRisk, Result, Risk, stream_differs


class Measure(IntEnum):
    BATCH = 0
    INPUT = 1
    DEVICE_INPUT = 2
    LOSS = 3
    LEARNING_RATE = 4


_EXACT: Final = frozenset({Measure.BATCH, Measure.INPUT})
"""Checksums of the data."""
_RECORD: Final = struct.Struct("<IIqd")
"""Context, attempt, step, value."""
_STEPS: Final = 1024
_APPROXIMATE_STEPS: Final = 3
"""Computed values are compared only this soon after a resume: rounding differences grow with every step."""
_HOST_TOLERANCE: Final = 1e-3
_DEVICE_TOLERANCE: Final = 2e-2
"""More than two units in the last place of bfloat16."""
_RISKS: Final = {
    Measure.BATCH: (Risk.BATCH_DIFFERS, "the batch"),
    Measure.INPUT: (Risk.BATCH_DIFFERS, "the batch passed to the model"),
    Measure.DEVICE_INPUT: (Risk.BATCH_DIFFERS, "the batch passed to the model"),
    Measure.LOSS: (Risk.LOSS_DIFFERS, "the reported loss"),
    Measure.LEARNING_RATE: (Risk.LEARNING_RATE_DIFFERS, "the learning rate"),
}


class RepeatedMeasures:
    """The measures of one rank's steps.

    `context` is a checksum of whatever legitimately changes a step, such as the world size.
    """

    def __init__(self, path: Path, context: int, attempt: int, resumed_step: int, *, on_device: bool) -> None:
        self._context = context
        self._attempt = attempt
        self._resumed_step = resumed_step
        self._tolerance = _DEVICE_TOLERANCE if on_device else _HOST_TOLERANCE
        self._has_same_data = False
        """A repeated step has got the batch that it had before."""
        self._previous = b""
        self._latest: dict[Measure, int] = {}
        self._file = KeptFile()
        with suppress(OSError), os.fdopen(open_plain(path), "rb") as file:
            self._previous = file.read(_STEPS * len(Measure) * _RECORD.size)
        with suppress(OSError):  # a full disk is reported by whatever needs it more
            make_folder(path.parent)
            path.unlink(missing_ok=True)  # a stale rank keeps writing to the old file
            self._file = KeptFile(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))

    def close(self) -> None:
        self._file.close()

    def record(self, step: int, measure: Measure, value: float, stream: object = None) -> list[Result]:
        """Record the first measurement of each kind in a step. Only the first difference is reported.

        `stream` is the iterable dataset that the batch came from, if any.
        """
        if step <= self._latest.get(measure, self._resumed_step):
            return []
        self._latest[measure] = step
        offset = (step % _STEPS * len(Measure) + measure) * _RECORD.size
        if self._file.is_open():
            with suppress(OSError):
                os.pwrite(self._file.descriptor, _RECORD.pack(self._context, self._attempt, step, value), offset)
        if offset + _RECORD.size > len(self._previous):
            return []
        context, attempt, recorded_step, before = _RECORD.unpack_from(self._previous, offset)
        if (context, attempt, recorded_step) != (self._context, self._attempt - 1, step):
            return []
        if not self._differs(step, measure, before, value):
            is_news = measure in _EXACT and not self._has_same_data
            self._has_same_data |= is_news
            return [Agreed.DATA] if is_news else []
        self._previous = b""
        if measure is Measure.BATCH and stream is not None:
            return [stream_differs(stream, f"in step {step}")]
        risk, subject = _RISKS[measure]
        return [FoundRisk(risk, f"{subject} in step {step} differs from the previous attempt")]

    def _differs(self, step: int, measure: Measure, before: float, now: float) -> bool:
        if measure in _EXACT:
            return before != now
        if step > self._resumed_step + _APPROXIMATE_STEPS or not math.isfinite(before):
            return False
        if measure is Measure.LOSS:
            return not math.isclose(before, now, rel_tol=self._tolerance, abs_tol=self._tolerance / 100)
        return not math.isclose(before, now, rel_tol=_HOST_TOLERANCE)
