"""SaveRequests, with which a program reports its steps and lets zrun ask for its own save."""

from functools import partial

from zrun.restart.saves.program_saver import ProgramSaver
from zrun.restart.saves.save_adapter import SaveAdapter
from zrun.watch.rank.context import current_rank
from zrun.watch.steps.program import ProgramSteps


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
        self._steps = ProgramSteps(rank, done, total)
        self._saver = ProgramSaver(rank, adapter)

    def __enter__(self) -> "SaveRequests":  # noqa: PYI034 - Python 3.10 has no Self
        self._steps.begin(self._saver.open)
        return self

    def __exit__(self, *raised: object) -> None:
        if self._steps.is_watched:
            self._saver.close(failed=any(raised))
        self._steps.__exit__()

    def step_done(self, step: int) -> None:
        """Let the program save if that is due, and make it save if zrun needs that. Collective.

        Raises:
            SystemExit: With code 0, after the save for a stop, unless the script handles the signal.
            KeyboardInterrupt: In its place, after the save for Ctrl-C.

        """
        if self._steps.is_watched:
            self._steps.step_done(step, partial(self._saver.save_by_schedule, step))
        else:
            self._adapter.save(step, force=False)

    def saved_otherwise(self) -> None:
        """Restart the wait for a timed save, after a save that is not enough for a stop, such as a temporary one."""
        self._saver.timer.saved()
