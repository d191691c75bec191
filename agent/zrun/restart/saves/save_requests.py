"""SaveRequests, with which a program reports its steps and lets zrun ask for its own save."""

from zrun.core.field_effects import Script
from zrun.restart.saves.program_saver import ProgramSaver
from zrun.restart.saves.save_adapter import SaveAdapter
from zrun.watch.rank.context import current_rank
from zrun.watch.steps.framework import framework_steps_of
from zrun.watch.steps.training import training_of


class SaveRequests:
    """Serves a preemption, `zrun stop`, `zrun save` and the limit on unsaved work with a program's own save.

    Enter it on every rank around the training loop, after the program has loaded its checkpoint, and call `step_done`
    after each step. Without zrun, that only calls `adapter.save(step, force=False)`.

    Args:
        adapter: The program's save.
        done: The number of steps that its checkpoint has completed, or 0.
        total: The number of its last step, if known.

    """

    def __init__(self, adapter: SaveAdapter, done: int = 0, total: int | None = None) -> None:
        rank = current_rank()
        self._adapter = adapter
        self._done = done
        self._total = total
        self._steps = framework_steps_of(rank)
        self._saver = ProgramSaver(rank, adapter)
        self._watched = rank.heartbeat is not None and not training_of(rank).uses_session

    def __enter__(self) -> "SaveRequests":  # noqa: PYI034 - Python 3.10 has no Self
        if self._watched:
            self._steps.on_train_begin(self._done, self._total, Script.PROGRAM)
            self._saver.open()
            self._begin(self._done + 1)
        return self

    def __exit__(self, *raised: object) -> None:
        if self._watched:
            self._saver.close(failed=any(raised))
            self._steps.on_train_end()

    def step_done(self, step: int) -> None:
        """Let the program save if that is due, and make it save if zrun needs that. Collective.

        Raises:
            SystemExit: With code 0, after the save for a stop, unless the script handles the signal.

        """
        if not self._watched:
            self._adapter.save(step, force=False)
            return
        self._steps.on_step_end(step)
        self._saver.save_by_schedule(step)
        self._steps.on_safe_point(step)
        self._begin(step + 1)

    def saved_otherwise(self) -> None:
        """Restart the wait for a timed save, after a save of the program's that would not serve a stop."""
        self._saver.timer.saved()

    def _begin(self, step: int) -> None:
        if not self._total or step <= self._total:
            self._steps.on_step_begin(step)
