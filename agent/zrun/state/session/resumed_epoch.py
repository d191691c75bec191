"""Deals with the two ways in which an epoch differs for the script if it is resumed in the middle.

    for epoch in run.epochs(10):
        scheduler.step()                             this *prologue* runs a second time
        for i, batch in enumerate(run.batches()):    only the remaining batches come, but `i` starts at 0

RepeatedPrologue undoes the first. ResumedCount and `check_enumerate` warn of the second.
"""

import linecache
from copy import deepcopy
from types import FrameType
from typing import Any

import torch

from zrun.core.guard import CheckGuard
from zrun.restart.verify.results import Risk
from zrun.state.components import rng
from zrun.state.components.inner_optimizers import load_component
from zrun.state.components.train_state import TrainState
from zrun.state.session.call_sites import CallSite, only_iterates_batches, only_tests
from zrun.state.session.run_state import RunState
from zrun.watch.objects.digests import version_of
from zrun.watch.rank.context import RankContext


class RepeatedPrologue:
    """Undoes the effects of the code between the two `for` lines, which runs again when an epoch is resumed.

    The restored state already includes them, so a scheduler would step twice and a running metric would be reset.
    The constructor copies the state before that code, and `undo` puts it back. Weights are only checked, not copied.
    """

    def __init__(self, context: RankContext, train_state: TrainState, run_state: RunState) -> None:
        self._context = context
        self._train_state = train_state
        self._run_state = run_state
        self._run_state_copy = run_state.copy()
        self._state_dict_copies = [(owner, _copied(owner.state_dict())) for owner in train_state.stateful.values()]
        self._group_copies = [_copied(group | {"params": None}) for group in self._train_state.param_groups()]
        self._guard = CheckGuard("the check of the code before run.batches()", context.warn)
        self._versions = self._guard.call(self._live_versions)
        # With `rng: stream`, the generators are not seeded at each step, so repeated draws would shift all later ones.
        self._rng = rng.capture() if train_state.streams is not None else None

    def _live_versions(self) -> list[int]:
        """Return torch's counts of the in-place changes to each parameter."""
        parameters = self._train_state.parameters().values()
        return list(map(version_of, parameters))

    def _check_weights(self) -> None:
        if self._versions != self._live_versions() or len(self._group_copies) != len(self._train_state.param_groups()):
            self._context.report_risk(
                Risk.INEXACT_RESUME,
                "the code before run.batches() changes weights or parameter groups, and ran twice in the resumed epoch",
                "run it only `if run.batch_index == 0`",
            )

    def undo(self) -> None:
        self._guard.call(self._check_weights)
        for owner, state_dict in self._state_dict_copies:
            load_component(owner, state_dict)
        for group, saved in zip(self._train_state.param_groups(), self._group_copies, strict=False):
            for key in saved.keys() - {"params"}:
                if isinstance(group.get(key), torch.Tensor):
                    group[key].detach().copy_(saved[key])  # in place, since a compiled step may refer to this tensor
                else:
                    group[key] = saved[key]
        self._run_state.assign(self._run_state_copy)
        if self._rng is not None:
            rng.apply(self._rng)


def _copied(value: Any) -> Any:
    """Return a deep copy. Unlike deepcopy, this accepts tensors that are part of an autograd graph."""
    if isinstance(value, torch.Tensor):
        return value.detach().clone()
    if type(value) is dict:
        return {key: _copied(item) for key, item in value.items()}
    return type(value)(map(_copied, value)) if type(value) in {list, tuple} else deepcopy(value)


class ResumedCount:
    """Checks, after the first step of a resumed epoch, that the script does not count its batches from 0."""

    def __init__(self, context: RankContext, *, resumed: bool) -> None:
        self._context = context
        self._due = resumed
        self.batches_call: CallSite = ("", 0)
        """The file and line at which the script has called `run.batches()`."""
        self.index_reads: set[CallSite] = set()
        """The places at which the script has read `run.batch_index`."""
        self.start_reads: set[CallSite] = set()
        """The same for the `start` of the batches."""

    def check(self) -> None:
        """Report a risk, unless the script's source shows that its count is right, or that it has none.

        The count is taken as right if the script uses `run.batch_index` for more than a test like `== 0`. There is none
        if `run.batches()` goes straight into a `for`, at most through a progress bar.
        """
        due = self._due
        self._due = False
        if not due:
            return

        counts_from_batch_index = not all(only_tests(site, "batch_index") for site in self.index_reads)
        counts_from_start = not all(only_tests(site, "start") for site in self.start_reads)
        if counts_from_batch_index or counts_from_start:
            return
        if not only_iterates_batches(self.batches_call):
            self._context.report_risk(
                Risk.INEXACT_RESUME,
                "the job resumed in the middle of an epoch, so any code that counts run.batches() restarts at 0",
                "start the count at run.batch_index or at the batches' .start, or write `for batch in run.batches()`",
            )


def check_enumerate(context: RankContext, caller: FrameType) -> None:
    """Report `enumerate(run.batches())`, which counts from 0 in a resumed epoch."""
    code = caller.f_code
    # A function that mentions `batch_index` probably starts its count there, and gets no warning.
    if "batch_index" not in code.co_names and "enumerate(" in linecache.getline(code.co_filename, caller.f_lineno):
        context.report_risk(
            Risk.INEXACT_RESUME,
            "enumerate(run.batches()) restarts at 0 when the job resumes in the middle of an epoch",
            "write enumerate(run.batches(), run.batch_index)",
        )
