"""Tells the agent and the user how zrun's checkpoints have gone, and warns of slow or scarce storage."""

from pathlib import Path
from typing import Final

from zrun.core.errors import CheckpointError
from zrun.core.ipc.events import RankEventKind
from zrun.core.storage.path import StoragePath
from zrun.core.strings.formatting import format_list
from zrun.state.components.progress import SaveOutcome, SaveResult
from zrun.state.disk import milestones, space
from zrun.state.disk.space import Retention
from zrun.state.disk.write_errors import DiskFullError
from zrun.state.tensors.divergence import Divergence
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

_SLOW_RATIO: Final = 2.0
"""Warn when a save takes this many times the checkpoint interval."""
_WAITED_S: Final = 1.0
"""Do not warn before training has waited this long for saves in total."""


class SaveReports:
    """Reports for one rank's CheckpointManager. Its only state serves to keep warnings from repeating."""

    def __init__(self, context: RankContext, directory: StoragePath, rank: int) -> None:
        self._context = context
        self._training = training_of(context)
        self._directory = directory
        self._rank = rank
        self.retention_to_check: Retention | None = None
        """The checkpoints that must fit on the disk. Set on rank 0 of a Session, until it has warned of a shortage."""
        self._diverged = False
        self._waited_s = 0.0
        self._warning_ratio = _SLOW_RATIO

    def report_success(self, outcome: SaveOutcome, saved: SaveResult) -> None:
        """Report a checkpoint, and use its size to check the room for further ones. Call it on rank 0."""
        self._context.note(
            RankEventKind.CHECKPOINT,
            step=saved.step,
            batch=outcome.batch,
            path=str(saved.path),
            bytes=saved.bytes,
            seconds=saved.seconds,
            blocked_s=outcome.blocked_s,
            pruned=saved.pruned_steps,
        )

        if self.retention_to_check is not None:
            room = space.measure_after(saved.bytes, self._directory)
            if shortage := space.describe_shortage(room, self._directory, self.retention_to_check):
                self.retention_to_check = None
                self._context.warn(shortage)

    def report_deleted_milestones(self, steps: list[int]) -> None:
        self._context.note(RankEventKind.PRUNED, pruned=steps)
        self._context.warn(milestones.describe_deletion(steps))

    def report_failure(self, step: int, error: CheckpointError) -> None:
        hint = f" ({error.hint})" if error.hint else ""
        self._context.note(
            RankEventKind.SAVE_FAILED,
            step=step,
            error=f"{error}{hint}",
            path=str(self._directory),
            disk_full=isinstance(error, DiskFullError),
        )
        self._context.print_warning(f"the save at step {step} failed; training continues: {error}{hint}")

    def report_delay(self, saved: SaveResult | None, interval_s: float, waited_s: float) -> None:
        """Note that a save had to wait `waited_s` for the previous one, whose result is `saved`.

        It was due `interval_s` after the previous one began.

        Warn about slow saves once, and again whenever they become 50% slower.
        """
        self._waited_s += waited_s
        if saved is None or self._waited_s < _WAITED_S:
            return
        if saved.seconds <= self._warning_ratio * interval_s:
            return

        # After a warning of a save that took 4 intervals, the next one needs a save of more than 6.
        self._warning_ratio = 1.5 * saved.seconds / interval_s
        where = f"the disk of {self._directory}" if isinstance(self._directory, Path) else str(self._directory)
        self.warn_on_rank_zero(
            f"{where} is slow: the save of step {saved.step} took {saved.seconds:.1f} s, "
            f"the next one was due after {interval_s:.1f} s; training has waited {self._waited_s:.1f} s for saves"
        )

    def report_divergence(self, diverged: list[Divergence]) -> None:
        """Report the first difference only: the difference spreads to other tensors as training continues."""
        if self._diverged:
            return
        self._diverged = True
        more = f" (and {len(diverged) - 1} more)" if len(diverged) > 1 else ""
        self._context.report_risk(
            "replicas-diverged",
            f"replicated weights have diverged: {diverged[0]}{more}",
            "each rank's weights are now saved separately; look for code that changes weights on some ranks only "
            "or skips gradient synchronization, and if there is none, test the hardware of these ranks",
        )

    def report_unrestorable_changes(self, misfits: list[str]) -> None:
        """Report the changes to the model's parameters that would keep a restarted script from loading a save."""
        if not self._training.uses_session:  # a Session reports such changes itself, in its audit of the state
            self._context.report_risk(
                "model-changed",
                f"a restarted script could not load zrun's state, because {format_list(misfits, 3)} during training",
                "Give the model its final parameters before the training begins. Until then, a restart needs a "
                "checkpoint of the framework.",
            )

    def warn_on_rank_zero(self, text: str) -> None:
        if self._rank == 0:
            self._context.warn(text)
