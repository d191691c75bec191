"""The `for epoch: for batch:` loop of `Session.epochs`, which can resume in the middle of an epoch.

    for epoch in run.epochs(10):       EpochLoop.epochs
        ...                            the *prologue*, such as model.train()
        for batch in run.batches():    EpochLoop.batches
            ...                        one step
        ...                            validation, scheduler.step()

After each step, `complete_step` counts it, and `end_step` is the safe point at which it may be saved. For an epoch's
last step, `end_step` comes only after the rest of the outer body, so that a save includes the effects of that code.
"""

from collections.abc import Callable, Generator, Iterator
from types import FrameType
from typing import Any

from zrun.core.errors import UsageError
from zrun.core.guard import CheckGuard
from zrun.core.ipc.heartbeat import Phase
from zrun.state.session.call_sites import call_site
from zrun.state.session.loop import END_OF_DATA, Loop, Stage
from zrun.state.session.resumed_epoch import RepeatedPrologue, ResumedCount, check_enumerate


class EpochLoop:
    """Drives the Session's Loop, which begins and completes each step, and whose *feeder* supplies the batches.

    If the script has no `with` block, this class also enters and exits the Loop.
    """

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._batches: Generator[Any, None, None] | None = None
        """What `batches` will return in the current epoch."""
        self._must_exit_loop = False
        """Whether `epochs` has entered the Loop, and so has to exit it."""
        self.count = ResumedCount(loop.context, resumed=False)
        """Warns if the script counts the batches of a resumed epoch from 0. Each epoch gets a new one."""
        self._count_guard = CheckGuard("the check of the script's batch count", loop.context.warn)
        self._check_count: Callable[[], object] | None = None
        """The guarded check of `count`, in a resumed epoch."""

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
            with CheckGuard("the check of early reads of run.state", loop.context.warn):
                loop.run_state.report_early_reads()  # reads so far have missed the saved values
            loop.enter()
            self._must_exit_loop = True

        try:
            loop.start(total=None, epochs=len(numbers))  # restores the newest state, if there is one
            yield from self._run_epochs(numbers)
        except BaseException as error:
            self._leave(error)
            raise
        self._leave(None)

    def batches(self, caller: FrameType) -> "Batches":
        batches = self._batches
        self._batches = None
        if batches is None:
            raise UsageError("batches() must be called once per epoch, inside `for epoch in run.epochs(…):`")
        self._count_guard.call(check_enumerate, self._loop.context, caller)
        self.count.batches_call = caller.f_code.co_filename, caller.f_lineno
        length = self._loop.feeder.length
        start = self._loop.feeder.position[1]
        return (
            Batches(batches, start, self.count) if length is None else SizedBatches(batches, start, self.count, length)
        )

    def _run_epochs(self, numbers: range) -> Iterator[int]:
        loop = self._loop
        feeder = self._loop.feeder
        # The feeder's position is (epoch, index of the next batch in it).
        while (epoch := feeder.position[0]) < len(numbers) and feeder.upcoming() is not None:
            step_before_epoch = loop.step
            self._begin_epoch(epoch, numbers[epoch])
            try:
                yield numbers[epoch]
            except GeneratorExit:
                self._end_epoch_after_break(epoch, step_before_epoch)
                raise

            if self._batches is not None:  # `batches` would have taken them
                raise UsageError(
                    f"epoch {numbers[epoch]} ended without a call of run.batches()",
                    "replace `for batch in loader` with `for batch in run.batches()`",
                )

            if loop.in_step:  # the script left the inner loop early
                loop.complete_step(self._check_count)
            feeder.require_equal_steps(loop.step)
            feeder.end_epoch(epoch, loop.step)

            is_last_epoch = epoch + 1 == len(numbers) or feeder.upcoming() is None
            if loop.step > step_before_epoch:
                loop.training.end_step(last=is_last_epoch)
            elif is_last_epoch:
                # The last epoch had no step, and so has no safe point. Its body may still have changed the state.
                loop.saver.save_again()

    def _begin_epoch(self, epoch: int, number: int) -> None:
        """Prepare the epoch's batches. `epoch` counts from 0, and `number` is what the script sees."""
        loop = self._loop
        resumed = loop.feeder.position[1] > 0
        # After a resume in the middle of this epoch, the prologue is about to run a second time. Copy the state now, so
        # that its effects can be undone.
        repeated = RepeatedPrologue(loop.context, loop.train_state, loop.run_state) if resumed else None
        self._batches = self._run_batches(epoch, repeated)
        self.count = ResumedCount(loop.context, resumed=resumed)
        self._check_count = self._count_guard.wrap(self.count.check) if resumed else None
        loop.feeder.generators.begin_epoch(epoch, is_resumed=resumed)
        loop.feeder.begin_epoch(number)

    def _end_epoch_after_break(self, epoch: int, step_before_epoch: int) -> None:
        """Handle a script that has left the outer loop, as for early stopping.

        If it did so after the epoch's steps, end the epoch, because the script may still save.
        """
        loop = self._loop
        if loop.step > step_before_epoch and not loop.in_step and loop.stage is Stage.LOOPING:
            loop.feeder.end_epoch(epoch, loop.step)

    def _run_batches(self, epoch: int, repeated: RepeatedPrologue | None) -> Generator[Any, None, None]:
        loop = self._loop
        context = self._loop.context
        try:
            if repeated is not None:
                repeated.undo()
            del repeated  # it holds copies of tensors

            upcoming = loop.feeder.upcoming()
            has_next_batch = upcoming is not None and upcoming.epoch == epoch
            if context.phase()[0] is Phase.EVAL:  # since the previous epoch's last batch
                context.enter_phase(Phase.STEP)

            while has_next_batch and (batch := loop.begin_step()) is not END_OF_DATA:
                yield batch
                loop.complete_step(self._check_count)
                if has_next_batch := loop.feeder.has_next(epoch):
                    loop.training.end_step(last=False)
        except (Exception, SystemExit, KeyboardInterrupt) as error:
            self._leave(error)
            raise
        # The rest of the outer loop's body counts as evaluation, until the next epoch's batches begin.
        context.enter_phase(Phase.EVAL)

    def _leave(self, error: BaseException | None) -> None:
        """End the iteration, and also do what the end of a `with` block would, if the script has none."""
        self._loop.leave(is_abandoned=isinstance(error, GeneratorExit))
        must_exit = self._must_exit_loop
        self._must_exit_loop = False
        # GeneratorExit may mean a `break`, or an exception on this rank alone. In that case a collective would hang.
        if must_exit and isinstance(error, GeneratorExit):
            self._loop.exit_without_collectives()
        elif must_exit:
            self._loop.exit(error)


class Batches:
    """The remaining batches of an epoch."""

    def __init__(self, batches: Generator[Any, None, None], start: int, count: ResumedCount) -> None:
        self._batches = batches
        self._start = start
        self._count = count

    @property
    def start(self) -> int:
        """The position of the first of them in the epoch. It is 0 unless the epoch is resumed."""
        self._count.start_reads.add(call_site())
        return self._start

    def close(self) -> None:
        self._batches.close()

    def __iter__(self) -> Iterator[Any]:
        return self._batches

    def __next__(self) -> Any:
        return next(self._batches)


class SizedBatches(Batches):
    """Batches whose length is that of the whole epoch, even after a resume, because schedules are computed from it."""

    def __init__(self, batches: Generator[Any, None, None], start: int, count: ResumedCount, length: int) -> None:
        super().__init__(batches, start, count)
        self._length = length

    def __len__(self) -> int:
        return self._length
