"""Has torchtitan's checkpointer save when zrun asks, and keeps those saves out of its rotation.

After each step, torchtitan.py calls `after_step` in the place of the engine's `save_checkpoint`. That leads, through
`SaveRequests`, to `save(force=False)`, which runs the original. If zrun needs an extra save, it then calls `place`, and
`write` with a hidden path. For a remote folder, it calls `save(force=True)` instead.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.restart.saves.save_adapter import StagedSaves
from zrun.restart.saves.save_requests import SaveRequests
from zrun.restart.script_saves.extra_saves import extra_saves_of, is_remote
from zrun.watch.rank.context import RankContext


class TitanSaves(StagedSaves):
    """Forces a save by calling torchtitan's own function with the checkpointer's interval set to 1 for that call.

    Its argument `last_step` would force a save too, but by default of the weights alone.
    """

    def __init__(self, trainer: Any) -> None:
        engine = trainer.engine
        self._trainer = trainer
        self._manager = vars(engine).get("checkpointer", False)
        self.enabled = bool(self._manager) and not self._manager.load_only
        self._folder = self._manager.folder if self.enabled else ""
        self.requests = SaveRequests(self, engine.num_completed_steps, trainer.config.training.steps)
        self._save_if_due: Callable[[], bool]
        """This step's call of torchtitan's function, which saves if that is due and returns whether it has."""
        self._has_saved = False

    def after_step(self, step: int, decide: Callable[[], bool]) -> bool:
        """Return whether torchtitan has saved."""
        self._save_if_due = decide
        try:
            self.requests.step_done(step)
        except SystemExit as stop:
            # Code 0 is the exit after the save for a requested stop.
            if not stop.code:
                self._trainer.close()  # its main function does that only for an Exception
            raise
        return self._has_saved

    def save(self, step: int, *, force: bool) -> str | None:
        if force:
            self._force(self._folder)
        else:
            self._has_saved = self._save_if_due()
        return f"{self._folder}/step-{step}" if self._has_saved else None

    def place(self, step: int) -> Path | None:
        return None if is_remote(self._folder) else Path(self._folder, f"step-{step}")

    def write(self, step: int, path: Path) -> None:  # noqa: ARG002 - torchtitan knows its step
        self._force(str(path.parent))
        self.wait()

    def _force(self, folder: str) -> None:
        """Save now, in `folder`, and delete nothing."""
        forced_settings = {"folder": folder, "interval": 1, "keep_latest_k": 0}
        usual_settings = {name: getattr(self._manager, name) for name in forced_settings}
        vars(self._manager).update(forced_settings)
        try:
            self._has_saved = self._save_if_due()
        finally:
            vars(self._manager).update(usual_settings)

    def delete_remote(self, url: str) -> None:
        self._manager._storage.remove(url)  # noqa: SLF001 - it has no public name

    def is_writing(self) -> bool:
        future = self._manager.save_future
        # A write that has failed counts as unfinished, so that it is never reported as being on disk.
        return future is not None and (not future.done() or future.exception() is not None)

    def wait(self) -> None:
        self._manager.maybe_wait_for_saving()


def install_retention(patches: Patches, rank: RankContext) -> None:
    """Hide extra saves from `keep_latest_k`: while torchtitan deletes old checkpoints, their names yield no step."""

    def parse_step(folder: str, original: Callable[[str], int | None], name: str) -> int | None:
        return None if f"{folder}/{name}" in extra_saves_of(rank) else original(name)

    def purge(original: Callable[..., Any], manager: Any, /, *args: Any, **kwargs: Any) -> Any:
        manager_patches = Patches(patches.feature, patches.module)
        manager_patches.around("BaseCheckpointManager._parse_step", partial(parse_step, manager.folder), on=manager)
        try:
            return original(manager, *args, **kwargs)
        finally:
            manager_patches.remove()

    patches.around("BaseCheckpointManager._purge_stale_checkpoints", purge)
