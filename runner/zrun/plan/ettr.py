"""Computes the optimal checkpoint interval and the effective training time ratio (ETTR).

ETTR is the share of a job's time that goes into steps which are kept. Frequent checkpoints stall the training, and rare
ones lose more work at a failure. In the formulas, t is the interval, d the stall of one checkpoint, M the mean time to
failure (MTTF), and R the downtime after one.

The formulas of Young and Daly assume exponentially distributed failures. See docs/reference/plan.md for the method and
its sources.
"""

import math
from dataclasses import dataclass, replace
from typing import Final

DAY_S: Final = 86400.0


@dataclass(frozen=True, slots=True)
class FailureModel:
    """The failure rate, per 1000 node-days, and the time that each failure and checkpoint costs."""

    nodes: int
    failure_rate: float
    detection_s: float
    restart_s: float
    stall_s: float
    lag_s: float = 0.0
    """The delay until a checkpoint that is written in the background becomes usable."""

    @property
    def mttf_s(self) -> float:
        """The job's mean time to failure, given that any node failure interrupts it (Kokolis et al. 2025)."""
        return DAY_S * 1000 / (self.nodes * self.failure_rate) if self.failure_rate else math.inf

    @property
    def down_s(self) -> float:
        """The time lost per failure, in addition to the work since the last checkpoint."""
        return self.detection_s + self.restart_s + self.lag_s


def young_s(stall_s: float, mttf_s: float) -> float:
    """Return the optimal training time between checkpoints, sqrt(2 d M) (Young 1974)."""
    return math.sqrt(2 * stall_s * mttf_s)


def daly_s(stall_s: float, mttf_s: float) -> float:
    """Return the higher-order estimate (Daly 2006), which also holds for stalls that are long relative to MTTF."""
    if math.isinf(mttf_s):
        return math.inf
    if stall_s >= 2 * mttf_s:
        return mttf_s
    ratio = stall_s / (2 * mttf_s)
    return math.sqrt(2 * stall_s * mttf_s) * (1 + math.sqrt(ratio) / 3 + ratio / 9) - stall_s


def ettr(interval_s: float, failure_model: FailureModel) -> float:
    """Return t / (M e^(R/M) (e^((t+d)/M) - 1)), Daly's complete model, which includes failures during restarts."""
    mttf = failure_model.mttf_s
    stall = failure_model.stall_s
    if interval_s <= 0:
        # The job saves continuously. It never trains if a save takes time, and otherwise loses only the downtime.
        return 0.0 if stall else math.exp(-failure_model.down_s / mttf)
    if math.isinf(mttf):  # nothing ever fails, so only the stalls cost time
        return 1.0 if math.isinf(interval_s) else interval_s / (interval_s + stall)

    exponent = (failure_model.down_s + interval_s + stall) / mttf
    if exponent > 700:
        return 0.0  # exp() would overflow; such a job never completes an interval
    wall_s_per_interval = mttf * math.exp(failure_model.down_s / mttf) * math.expm1((interval_s + stall) / mttf)
    return interval_s / wall_s_per_interval


def approximate_ettr(interval_s: float, failure_model: FailureModel) -> float:
    """Return (1 - (R + t/2) / M) / (1 + d/t), the small-loss approximation of Kokolis et al. 2025, for comparison."""
    if math.isinf(failure_model.mttf_s) or interval_s <= 0:
        return ettr(interval_s, failure_model)

    lost_share = (failure_model.down_s + interval_s / 2) / failure_model.mttf_s
    stall_share = failure_model.stall_s / interval_s
    return max(0.0, (1 - lost_share) / (1 + stall_share))


def best_interval_s(failure_model: FailureModel, *, at_least_s: float = 0.0) -> float:
    """Return Daly's interval, but no less than `at_least_s`, so that saves do not overlap."""
    return max(daly_s(failure_model.stall_s, failure_model.mttf_s), at_least_s)


DETECTIONS_S: Final = (1.0, 10.0, 60.0, 600.0, 1800.0)
"""The detection times that `sensitivity` tries. The last two are torch's default timeouts for NCCL and gloo."""
RESTARTS_S: Final = (1.0, 10.0, 60.0, 300.0, 1200.0)


def sensitivity(interval_s: float, failure_model: FailureModel) -> list[dict[str, float]]:
    """Return the ETTR for a grid of detection and restart times."""
    return [
        {
            "detection_s": detection_s,
            "restart_s": restart_s,
            "ettr": ettr(interval_s, replace(failure_model, detection_s=detection_s, restart_s=restart_s)),
        }
        for detection_s in DETECTIONS_S
        for restart_s in RESTARTS_S
    ]
