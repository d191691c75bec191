"""The `for epoch: for batch:` loop of `Session.epochs`, which can resume in the middle of an epoch.

    for epoch in run.epochs(10):       EpochLoop.epochs
        ...                            the *prologue*
        for batch in run.batches():    EpochLoop.batches
            ...                        one step
        ...                            validation, scheduler.step()

After each step, `complete_step` counts it, and `end_step` is the safe point at which it may be saved. For an epoch's
last step, `end_step` comes only after the rest of the outer body, so that a save includes the effects of that code.

EpochLoop runs the loops. The sections after it deal with a resume in the middle of an epoch, where the start of the
outer body runs a second time, and the script gets only the remaining batches.
"""

import linecache
from collections.abc import Iterator
from copy import deepcopy
from types import FrameType
from typing import Any

import torch

from zrun.core.errors import UsageError
from zrun.core.ipc.heartbeat import Phase
from zrun.restart.verify.results import Risk
from zrun.state.components import rng
from zrun.state.components.train_state import TrainState
from zrun.state.session.call_sites import CallSite, only_iterates_batches, only_tests_batch_index
from zrun.state.session.loop import END_OF_DATA, Loop, Stage
from zrun.state.session.run_state import RunState
from zrun.watch.rank.context import RankContext


class EpochLoop:
    """Drives the Session's Loop, which begins and completes each step, and whose *feeder* supplies the batches.

    If the script has no `with` block, this class also enters and exits the Loop.
    """

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._batches: Iterator[Any] | None = None
        """What `batches` will return in the current epoch."""
        self._must_exit_loop = False
        """Whether `epochs` has entered the Loop, and so has to exit it."""
        self.count = ResumedCount(loop.context, resumed=False)
        """Warns if the script counts the batches of a resumed epoch from 0. Each epoch gets a new one."""

    def epochs(self, epochs: int | range) -> Iterator[int]:
        loop = self._loop
        numbers = epochs if isinstance(epochs, range) else range(epochs)
        if not loop.components.feeder.has_epochs:
            raise UsageError(
                "epochs() requires a DataLoader, or a Loader with a length",
                "pass it as Session(data=...), or use steps()",
            )

        loop.require_unused("epochs")
        if loop.stage is Stage.CREATED:  # the script has no `with Session(...)`
            loop.run_state.report_early_reads()  # reads of `run.state` so far have missed the saved values
            loop.enter()
            self._must_exit_loop = True

        try:
            loop.start(total=None, epochs=len(numbers))  # restores the newest state, if there is one
            yield from self._run_epochs(numbers)
        except BaseException as error:
            self._leave(error)
            raise
        self._leave(None)

    def batches(self, caller: FrameType) -> Iterator[Any]:
        batches = self._batches
        self._batches = None
        if batches is None:
            raise UsageError("batches() must be called once per epoch, inside `for epoch in run.epochs(…):`")
        check_enumerate(self._loop.context, caller)
        self.count.batches_call = caller.f_code.co_filename, caller.f_lineno
        length = self._loop.feeder.length
        return batches if length is None else SizedBatches(batches, length)

    def _run_epochs(self, numbers: range) -> Iterator[int]:
        loop = self._loop
        feeder = self._loop.feeder
        # The feeder's position is (epoch, index of the next batch in it).
        while (epoch := feeder.position[0]) < len(numbers) and feeder.upcoming() is not None:
            step_before_epoch = loop.step
            resumed = feeder.position[1] > 0
            self._batches = self._run_batches(
                epoch, RepeatedPrologue(loop.context, loop.train_state, loop.run_state) if resumed else None
            )
            self.count = ResumedCount(loop.context, resumed=resumed)
            feeder.begin_epoch(numbers[epoch])
            try:
                yield numbers[epoch]
            except GeneratorExit:
                # The script has left the outer loop, as for early stopping. If it did so after the epoch's steps, end
                # the epoch, because the script may still save.
                if loop.step > step_before_epoch and not loop.in_step and loop.stage is Stage.LOOPING:
                    feeder.end_epoch(epoch, loop.step)
                raise

            if self._batches is not None:
                raise UsageError(
                    f"epoch {numbers[epoch]} ended without a call of run.batches()",
                    "replace `for batch in loader` with `for batch in run.batches()`",
                )

            if loop.in_step:  # the script left the inner loop early
                loop.complete_step(self.count.check)
            feeder.require_equal_steps(loop.step)
            feeder.end_epoch(epoch, loop.step)
            last = epoch + 1 == len(numbers) or feeder.upcoming() is None
            if loop.step > step_before_epoch:
                loop.training.end_step(last=last)
            elif last:
                # The last epoch had no step, and so has no safe point. Its body may still have changed the state.
                loop.saver.save_again()

    def _run_batches(self, epoch: int, repeated: "RepeatedPrologue | None") -> Iterator[Any]:
        loop = self._loop
        context = self._loop.context
        try:
            if repeated is not None:
                repeated.undo()
            del repeated  # it holds copies of tensors

            upcoming = loop.feeder.upcoming()
            has_next_batch = upcoming is not None and upcoming.epoch == epoch
            if context.phase()[0] is Phase.EVAL:
                context.enter_phase(Phase.STEP)
            while has_next_batch and (batch := loop.begin_step()) is not END_OF_DATA:
                yield batch
                loop.complete_step(self.count.check)
                if has_next_batch := loop.feeder.has_next(epoch):
                    loop.training.end_step(last=False)
        except (Exception, SystemExit) as error:
            self._leave(error)
            raise
        # The rest of the outer loop's body counts as evaluation, until the next epoch's batches begin.
        context.enter_phase(Phase.EVAL)

    def _leave(self, error: BaseException | None) -> None:
        self._loop.leave()
        must_exit = self._must_exit_loop
        self._must_exit_loop = False
        # GeneratorExit may mean a `break`, or an exception on this rank alone. So `exit_unsure` starts no collective.
        if must_exit and isinstance(error, GeneratorExit):
            self._loop.exit_unsure()
        elif must_exit:
            self._loop.exit(error)


# The start of a resumed epoch


class RepeatedPrologue:
    """Undoes the effects of the code between the two `for` lines, which runs again when an epoch is resumed.

    The restored state already includes them, so a scheduler would step twice and a running metric would be reset.
    The constructor copies the state before that code, and `undo` puts it back. Weights are only checked, not copied.
    """

    def __init__(self, context: RankContext, train_state: TrainState, state: RunState) -> None:
        self._context = context
        self._train_state = train_state
        self._state = state
        self._values = deepcopy(state.values)
        self._stateful = [(owner, _copied(owner.state_dict())) for owner in train_state.stateful.values()]
        self._groups = [_copied(group | {"params": None}) for group in self._train_state.param_groups()]
        self._versions = self._live_versions()
        # With `rng: stream`, the generators are not seeded at each step, so repeated draws would shift all later ones.
        self._rng = rng.capture() if context.settings.rng == "stream" else None

    def _live_versions(self) -> list[int]:
        """Return torch's counts of the in-place changes to each parameter."""
        parameters = self._train_state.parameters().values()
        return [parameter._version for parameter in parameters if not parameter.is_inference()]  # noqa: SLF001

    def undo(self) -> None:
        if self._versions != self._live_versions() or len(self._groups) != len(self._train_state.param_groups()):
            self._context.report_risk(
                Risk.INEXACT_RESUME,
                "the code before run.batches() changes weights or parameter groups, and ran twice in the resumed epoch",
                "run it only `if run.batch_index == 0`",
            )

        for owner, state in self._stateful:
            owner.load_state_dict(state)
        for group, saved in zip(self._train_state.param_groups(), self._groups, strict=False):
            for key in saved.keys() - {"params"}:
                if isinstance(group.get(key), torch.Tensor):
                    group[key].detach().copy_(saved[key])
                else:
                    group[key] = saved[key]
        self._state.assign(self._values)
        if self._rng is not None:
            rng.apply(self._rng)


def _copied(value: Any) -> Any:
    """Return a deep copy. Unlike deepcopy, this accepts tensors that are part of an autograd graph."""
    if isinstance(value, torch.Tensor):
        return value.detach().clone()
    if type(value) is dict:
        return {key: _copied(item) for key, item in value.items()}
    return type(value)(map(_copied, value)) if type(value) in {list, tuple} else deepcopy(value)


# The count of batches in a resumed epoch


class SizedBatches:
    """Batches whose length is that of the whole epoch, even after a resume, because schedules are computed from it."""

    def __init__(self, batches: Iterator[Any], length: int) -> None:
        self._batches = batches
        self._length = length

    def __iter__(self) -> Iterator[Any]:
        return self._batches

    def __next__(self) -> Any:
        return next(self._batches)

    def __len__(self) -> int:
        return self._length


class ResumedCount:
    """Checks, after the first step of a resumed epoch, that the script does not count its batches from 0."""

    def __init__(self, context: RankContext, *, resumed: bool) -> None:
        self._context = context
        self._due = resumed
        self.batches_call: CallSite = ("", 0)
        """The file and line at which the script has called `run.batches()`."""
        self.index_reads: set[CallSite] = set()
        """The places at which the script has read `run.batch_index`."""

    def check(self) -> None:
        """Report a risk, unless the script's source shows that its count is right, or that it has none.

        The count is taken as right if the script uses `run.batch_index` for more than a test like `== 0`. There is none
        if `run.batches()` goes straight into a `for`, at most through a progress bar.
        """
        due = self._due
        self._due = False
        if due and all(map(only_tests_batch_index, self.index_reads)) and not only_iterates_batches(self.batches_call):
            self._context.report_risk(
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
