"""Optimizers for the check of a resumed state, and its results."""

import torch

from zrun.core.ipc.events import RankEventKind

RESET = "the optimizer's momentum or other state was reset"


def results(attempt):
    """The parts that agreed, and the risks."""
    assert attempt.of(RankEventKind.WARNING, "message") == []
    risks = [what.removeprefix("after the resume, ") for what in attempt.of(RankEventKind.RESUME_RISK, "what")]
    return attempt.of(RankEventKind.STATE_CHECKED, "part"), risks


def adam(attempt, *, split=False):
    attempt.optimizers = [torch.optim.Adam(one.parameters()) for one in (attempt.model if split else [attempt.model])]
    return attempt


def set_rate(attempt, rate):
    attempt.optimizers[0].param_groups[0]["lr"] = rate
    return attempt
