"""Records what transformers.Trainer logs, and watches the loss of each step.

By default Trainer replaces a non-finite loss with the recent average before it logs (`logging_nan_inf_filter`), so a
diverged run logs a loss of 0.
"""

from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.integrations.logged import LoggedValues
from zrun.worker.rank.context import RankContext


def install(patches: Patches, rank: RankContext) -> None:
    values = LoggedValues(patches, rank, hides_bad_loss=True)

    def logged(_: Any, args: Any, state: Any, control: Any, logs: Any, **__: Any) -> None:  # noqa: ARG001
        values.log(state.global_step, logs or {})

    values.observers.observe("CallbackHandler.on_log", before=logged)
    values.observers.observe("CallbackHandler.on_train_end", before=values.finish)
    values.watch_steps("Trainer.training_step", lambda trainer: trainer.state.global_step)
