"""Reports the steps, phases and losses of Megatron-LM's training loop, and has it save when zrun asks."""

import inspect
import sys
from collections.abc import Callable
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Phase
from zrun.integrations.logged import LoggedValues
from zrun.worker.rank.context import RankContext
from zrun.worker.session.own_save import SaveAdapter
from zrun.worker.session.save_requests import SaveRequests


class _Saves(SaveAdapter):
    """A shorter `save_interval` would force a save too, but the checkpoint would store it."""

    def __init__(self, training: Any) -> None:
        self._training, self._args = training, training.get_args()
        self._is_idle = sys.modules[training.maybe_finalize_async_save.__module__].is_empty_async_queue
        # Reinforcement learning can be saved only between two rollouts.
        self.enabled = bool(self._args.save and not (self._args.skip_train or vars(self._args).get("perform_rl_step")))
        self.requests = SaveRequests(self, self._args.iteration, self._args.train_iters)
        self.saved_step = 0
        self._decide: Callable[..., bool] = bool
        self._arguments: dict[str, Any] = {}
        self._exits = False

    def after_step(self, decide: Callable[..., bool], arguments: dict[str, Any]) -> bool:
        """Return whether to exit. Megatron then closes its loggers and its background writer."""
        self._decide, self._arguments = decide, arguments
        try:
            self.requests.step_done(arguments["iteration"])
        except SystemExit as stop:
            if stop.code:
                raise
            return True
        return self._exits

    def save(self, step: int, *, force: bool) -> str | None:
        if force:
            self._training.save_checkpoint_and_time(**self._arguments)
        else:
            self._exits = self._decide(**self._arguments)
        return f"{self._args.save}/iter_{step:07d}" if self.saved_step == step else None

    def is_writing(self) -> bool:
        return not self._is_idle()

    def wait(self) -> None:
        self._training.maybe_finalize_async_save(blocking=True)


def install(patches: Patches, rank: RankContext) -> None:
    """Raises TypeError if Megatron's functions no longer take the arguments that this relies on."""
    training, values, running = patches.module, LoggedValues(patches, rank), list[_Saves]()
    deciding, saving, logging = (
        inspect.signature(getattr(training, name))
        for name in ("checkpoint_and_decide_exit", "save_checkpoint_and_time", "training_log")
    )
    saving.bind(**dict.fromkeys({*deciding.parameters, "iteration"}))

    def train(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if (saves := values.observers.guard.wrap(_Saves)(training)) is None:
            return original(*args, **kwargs)
        running[:] = [saves]
        try:
            with saves.requests:
                return original(*args, **kwargs)
        finally:
            running.clear()

    def decide(original: Callable[..., bool], *args: Any, **kwargs: Any) -> bool:
        if not running:
            return original(*args, **kwargs)
        return running[0].after_step(original, deciding.bind(*args, **kwargs).arguments)

    def saved(*args: Any, **kwargs: Any) -> None:
        if running and not (given := saving.bind(*args, **kwargs).arguments).get("non_persistent_ckpt"):
            running[0].saved_step = given["iteration"]

    def logged(*args: Any, **kwargs: Any) -> None:
        """The last rank is in the last pipeline stage, which has the losses."""
        given = logging.bind(*args, **kwargs).arguments
        values.observers.steps.completed(given["iteration"])
        named = {"loss" if name == "lm loss" else name: loss for name, loss in given["loss_dict"].items()}
        others = {name: given.get(name) for name in ("learning_rate", "grad_norm")}
        values.log(given["iteration"], named | others, source=rank.world_size - 1)

    patches.around("train", train)
    patches.around("checkpoint_and_decide_exit", decide)
    values.observers.observe("training_log", before=logged)
    values.observers.observe("save_checkpoint_and_time", after=saved)
    values.observers.as_phase("save_checkpoint_and_time", Phase.SAVE)
    values.observers.as_phase("evaluate", Phase.EVAL)
