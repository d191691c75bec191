"""Has torchtitan's checkpointer save when zrun asks, and keeps those saves out of its rotation.

torchtitan calls `save_checkpoint` after each step, which saves only if its interval has passed. zrun's hook calls
`after_step` instead. That hands the step to `SaveRequests`, which calls back these methods:

    save(force=False)   after every step, to run the original `save_checkpoint`
    place, write        for an extra save on a file system: zrun has it written to a hidden path, and moves it in place
    save(force=True)    for an extra save in a remote folder, which is written directly
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.restart.saves.save_adapter import StagedSaves
from zrun.restart.saves.save_requests import SaveRequests
from zrun.restart.script_saves.extra_saves import extra_saves_of, is_remote
from zrun.watch.rank.context import RankContext, current_rank
from zrun.watch.rank.script_handlers import script_owns_exit


class TitanSaves(StagedSaves):
    """The save adapter for torchtitan's checkpoint manager."""

    def __init__(self, trainer: Any) -> None:
        engine = trainer.engine
        self._trainer = trainer
        self._manager = vars(engine).get("checkpointer", False)
        """torchtitan's checkpoint manager, or False if the engine has none."""
        self.enabled = bool(self._manager) and not self._manager.load_only
        self._folder = self._manager.folder if self.enabled else ""
        self.requests = SaveRequests(self, engine.num_completed_steps, trainer.config.training.steps)
        self._save_if_due: Callable[[], bool]
        """This step's call of torchtitan's function, which saves if that is due and returns whether it has."""
        self._has_saved = False

    def after_step(self, step: int, save_if_due: Callable[[], bool]) -> bool:
        """Report the step, and return whether it was saved. `save_if_due` calls the original `save_checkpoint`."""
        self._save_if_due = save_if_due
        try:
            self.requests.step_done(step)
        except SystemExit as stop:
            # After the save for a requested stop, zrun exits with code 0. torchtitan's main function closes the trainer
            # only after an Exception, which SystemExit is not. So it is closed here.
            if not stop.code:
                self._trainer.close()
            raise
        except KeyboardInterrupt:
            if script_owns_exit(current_rank()):  # the same after the save for Ctrl-C
                self._trainer.close()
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
        # torchtitan appends `step-N` to the folder itself.
        self._force(str(path.parent))
        self.wait()

    def _force(self, folder: str) -> None:
        """Save now, in `folder`, and delete nothing."""
        # An interval of 1 makes the save due. torchtitan's argument `last_step` would force a save too, but by default
        # of the weights alone.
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
    """Keep extra saves from counting towards `keep_latest_k`, where they would displace the regular checkpoints.

    torchtitan's purge ignores a folder for which `_parse_step` returns None. So that method is patched, but only during
    the purge, because a resume must still find the extra saves.
    """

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
