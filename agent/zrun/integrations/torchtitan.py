"""Reports the steps, phases and losses of torchtitan's Trainer, and has its checkpointer save when zrun asks."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Phase
from zrun.integrations.logged import LoggedValues
from zrun.restart.saves.save_adapter import StagedSaves
from zrun.restart.saves.save_requests import SaveRequests
from zrun.restart.script_saves.extra_saves import extra_saves_of, is_remote
from zrun.watch.rank.context import RankContext


class _Saves(StagedSaves):
    """`last_step` would force a save too, but by default of the weights alone."""

    def __init__(self, engine: Any, total: int) -> None:
        self._manager = vars(engine).get("checkpointer", False)
        self.enabled = bool(self._manager) and not self._manager.load_only
        self._folder = self._manager.folder if self.enabled else ""
        self.requests = SaveRequests(self, engine.num_completed_steps, total)
        self.decide: Callable[[], bool]
        """This step's call of torchtitan's function, which saves if that is due and returns whether it has."""
        self.saved = False

    def save(self, step: int, *, force: bool) -> str | None:
        if force:
            self._force(self._folder)
        else:
            self.saved = self.decide()
        return f"{self._folder}/step-{step}" if self.saved else None

    def place(self, step: int) -> Path | None:
        return None if is_remote(self._folder) else Path(self._folder, f"step-{step}")

    def write(self, step: int, path: Path) -> None:  # noqa: ARG002 - torchtitan knows its step
        self._force(str(path.parent))
        self.wait()

    def _force(self, folder: str) -> None:
        """Save now, in `folder`, and delete nothing."""
        forced = {"folder": folder, "interval": 1, "keep_latest_k": 0}
        usual = {name: getattr(self._manager, name) for name in forced}
        vars(self._manager).update(forced)
        try:
            self.saved = self.decide()
        finally:
            vars(self._manager).update(usual)

    def delete_remote(self, url: str) -> None:
        self._manager._storage.remove(url)  # noqa: SLF001 - it has no public name

    def is_writing(self) -> bool:
        future = self._manager.save_future
        return future is not None and (not future.done() or future.exception() is not None)

    def wait(self) -> None:
        self._manager.maybe_wait_for_saving()


def install(patches: Patches, rank: RankContext) -> None:
    values = LoggedValues(patches, rank)
    guard = values.observers.guard
    validate = partial(values.observers.in_phase, Phase.EVAL, "")
    on_engine = Patches(patches.feature, patches.module)

    def train(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        with ExitStack() as scope:
            scope.callback(on_engine.remove)
            with guard:
                on_engine.around("TrainingEngine.load_checkpoint", partial(load, trainer, scope), on=trainer.engine)
            return original(trainer, *args, **kwargs)

    def load(trainer: Any, scope: ExitStack, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        engine = trainer.engine
        with guard:
            saves = _Saves(engine, trainer.config.training.steps)
            staged = engine.parallelism_context.pp_enabled  # only the last stage has the loss, and may be on rank 0
            logs = rank.rank in (0, rank.world_size - 1) and engine.pp_has_last_stage if staged else rank.rank == 0
            if logs:
                on_engine.observe("MetricsProcessor.log", log, guard, on=trainer.metrics_processor)
            on_engine.around("TrainingEngine.save_checkpoint", partial(step_done, trainer, saves), on=engine)
            if hasattr(trainer, "validator"):
                on_engine.observe("BaseValidator.validate", validate, guard, on=trainer.validator)
            scope.enter_context(saves.requests)
        return result

    def step_done(trainer: Any, saves: _Saves, original: Callable[..., bool], /, *args: Any, **kwargs: Any) -> bool:
        saves.decide = partial(original, *args, **kwargs)
        try:
            saves.requests.step_done(trainer.engine.num_completed_steps)
        except SystemExit as stop:
            if not stop.code:
                trainer.close()  # its main function does that only for an Exception
            raise
        return saves.saved

    def log(*args: Any, **_: Any) -> None:
        values.log(args[0], {"loss": args[1], "grad_norm": args[3]}, source=rank.rank)

    patches.around("Trainer.train", train)


def install_retention(patches: Patches, rank: RankContext) -> None:
    """While torchtitan applies `keep_latest_k`, the name of an extra save is not that of a checkpoint."""

    def parse_step(folder: str, original: Callable[[str], int | None], name: str) -> int | None:
        return None if f"{folder}/{name}" in extra_saves_of(rank) else original(name)

    def purge(original: Callable[..., Any], manager: Any, /, *args: Any, **kwargs: Any) -> Any:
        on_manager = Patches(patches.feature, patches.module)
        on_manager.around("BaseCheckpointManager._parse_step", partial(parse_step, manager.folder), on=manager)
        try:
            return original(manager, *args, **kwargs)
        finally:
            on_manager.remove()

    patches.around("BaseCheckpointManager._purge_stale_checkpoints", purge)
