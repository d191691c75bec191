"""Records what Lightning passes to its loggers, even if it has none, and watches the loss of each step."""

from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.integrations.logged import LoggedValues
from zrun.worker.rank.context import RankContext


def install(patches: Patches, rank: RankContext) -> None:
    values = LoggedValues(patches, rank)

    def logged(connector: Any, metrics: Any, *_: Any, **__: Any) -> None:
        values.log(connector.trainer.global_step, metrics)

    values.observers.observe("_LoggerConnector.log_metrics", after=logged)
    values.observers.observe("_LoggerConnector.teardown", after=values.finish)
    values.watch_steps("Strategy.training_step", lambda strategy: strategy.lightning_module.global_step)
