"""Support for a `for epoch: for batch:` loop that resumes in the middle of an epoch."""

import linecache
from collections.abc import Iterator
from copy import deepcopy
from types import FrameType
from typing import Any

import torch

from zrun.state.capture import rng
from zrun.state.capture.train_state import TrainState
from zrun.worker.audit.findings import Risk
from zrun.worker.rank.context import RankContext
from zrun.worker.session.call_sites import CallSite, only_iterates_batches, only_tests_batch_index
from zrun.worker.session.run_state import RunState


class RepeatedPrologue:
    """Undoes the effects of the code between the two `for` lines, which runs again when an epoch is resumed.

    The restored state already includes them, so a scheduler would step twice and a running metric would be reset.
    """

    def __init__(self, context: RankContext, train_state: TrainState, state: RunState) -> None:
        self._context, self._train_state, self._state = context, train_state, state
        self._values = deepcopy(state.values)
        self._stateful = [(one, _copied(one.state_dict())) for one in train_state.stateful.values()]
        self._groups = [_copied(group | {"params": None}) for group in self._live_groups()]
        self._versions = self._live_versions()
        self._rng = rng.capture() if context.settings.rng == "stream" else None

    def _live_groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self._train_state.optimizers.values() for group in optimizer.param_groups]

    def _live_versions(self) -> list[int]:
        return [one._version for one in self._train_state.parameters().values() if not one.is_inference()]  # noqa: SLF001

    def undo(self) -> None:
        if self._versions != self._live_versions() or len(self._groups) != len(self._live_groups()):
            self._context.report_risk(
                Risk.INEXACT_RESUME,
                "the code before run.batches() changes weights or parameter groups, and ran twice in the resumed epoch",
                "run it only `if run.batch_index == 0`",
            )
        for owner, state in self._stateful:
            owner.load_state_dict(state)
        for group, saved in zip(self._live_groups(), self._groups, strict=False):
            for key in saved.keys() - {"params"}:
                if isinstance(group.get(key), torch.Tensor):
                    group[key].detach().copy_(saved[key])
                else:
                    group[key] = saved[key]
        self._state.assign(self._values)
        if self._rng is not None:
            rng.apply(self._rng)


def _copied(value: Any) -> Any:
    """Unlike deepcopy, this accepts tensors that are part of an autograd graph."""
    if isinstance(value, torch.Tensor):
        return value.detach().clone()
    if type(value) is dict:
        return {key: _copied(item) for key, item in value.items()}
    return type(value)(map(_copied, value)) if type(value) in {list, tuple} else deepcopy(value)


class SizedBatches:
    """Its length is that of the whole epoch, even after a resume, because schedules are computed from it."""

    def __init__(self, batches: Iterator[Any], length: int) -> None:
        self._batches, self._length = batches, length

    def __iter__(self) -> Iterator[Any]:
        return self._batches

    def __next__(self) -> Any:
        return next(self._batches)

    def __len__(self) -> int:
        return self._length


class ResumedCount:
    """Checks, after the first step of a resumed epoch, that the script does not count its batches from 0."""

    def __init__(self) -> None:
        self.batches_call: CallSite = ("", 0)
        self.index_reads: set[CallSite] = set()

    def check(self, context: RankContext) -> None:
        if all(map(only_tests_batch_index, self.index_reads)) and not only_iterates_batches(self.batches_call):
            context.report_risk(
                Risk.INEXACT_RESUME,
                "the job resumed in the middle of an epoch, so any code that counts run.batches() restarts at 0",
                "start the count at run.batch_index, or write `for batch in run.batches()`",
            )


def check_enumerate(context: RankContext, caller: FrameType) -> None:
    """Report `enumerate(run.batches())`, which counts from 0 in a resumed epoch."""
    code = caller.f_code
    if "batch_index" not in code.co_names and "enumerate(" in linecache.getline(code.co_filename, caller.f_lineno):
        context.report_risk(
            Risk.INEXACT_RESUME,
            "enumerate(run.batches()) restarts at 0 when the job resumes in the middle of an epoch",
            "write enumerate(run.batches(), run.batch_index)",
        )
