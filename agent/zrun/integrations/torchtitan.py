"""Reports the steps, phases and losses of torchtitan's Trainer, and has its checkpointer save when zrun asks."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Phase
from zrun.integrations.logged import LoggedValues
from zrun.worker.rank.context import RankContext
from zrun.worker.session.own_save import SaveAdapter
from zrun.worker.session.save_requests import SaveRequests


class _Saves(SaveAdapter):
    """`last_step` would force a save too, but by default of the weights alone."""

    def __init__(self, engine: Any, total: int) -> None:
        self._manager = vars(engine).get("checkpointer", False)
        self.enabled = bool(self._manager) and not self._manager.load_only
        self._settings = (self._manager.folder, self._manager.interval) if self.enabled else ("", 0)
        self.requests = SaveRequests(self, engine.num_completed_steps, total)
        self.decide: Callable[[], bool] = bool
        """This step's call of torchtitan's function, which saves if that is due and returns whether it has."""
        self.saved = False

    def save(self, step: int, *, force: bool) -> str | None:
        folder, interval = self._settings
        try:
            if force:
                self._manager.interval = 1
            self.saved = self.decide()
        finally:
            if force:
                self._manager.interval = interval
        return f"{folder}/step-{step}" if self.saved else None

    def is_writing(self) -> bool:
        future = self._manager.save_future
        return future is not None and (not future.done() or future.exception() is not None)

    def wait(self) -> None:
        self._manager.maybe_wait_for_saving()


def install(patches: Patches, rank: RankContext) -> None:
    values, on_engine = LoggedValues(patches, rank), Patches(patches.feature, patches.module)

    def train(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        with ExitStack() as scope:
            scope.callback(on_engine.remove)
            with values.observers.guard:
                on_engine.around("TrainingEngine.load_checkpoint", partial(load, trainer, scope), on=trainer.engine)
            return original(trainer, *args, **kwargs)

    def load(trainer: Any, scope: ExitStack, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        result, engine = original(*args, **kwargs), trainer.engine
        with values.observers.guard:
            saves = _Saves(engine, trainer.config.training.steps)
            staged = engine.parallelism_context.pp_enabled  # only the last stage has the loss, and may be on rank 0
            logs = rank.rank in (0, rank.world_size - 1) and engine.pp_has_last_stage if staged else rank.rank == 0
            on_engine.around("MetricsProcessor.log", partial(log, logs), on=trainer.metrics_processor)
            on_engine.around("TrainingEngine.save_checkpoint", partial(step_done, trainer, saves), on=engine)
            if hasattr(trainer, "validator"):
                on_engine.around("BaseValidator.validate", validate, on=trainer.validator)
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

    def log(logs: bool, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if logs:
            with values.observers.guard:
                values.log(args[0], {"loss": args[1], "grad_norm": args[3]}, source=rank.rank)
        return original(*args, **kwargs)

    def validate(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with values.observers.phase(Phase.EVAL):
            return original(*args, **kwargs)

    patches.around("Trainer.train", train)
