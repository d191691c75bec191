"""Continues a job's MLflow run after a restart.

`start_run` and the frameworks' loggers all call `MlflowClient.create_run`, unless the user gives them a run id.
"""

import inspect
from collections.abc import Callable
from typing import Any

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches
from zrun.restart.trackers.run_ids import RunIds, run_key
from zrun.watch.rank.context import RankContext


def install(patches: Patches, rank: RankContext) -> None:
    if env.get(env.RUN_DIR):
        runs = _Runs(rank, patches.guard)
        patches.around("MlflowClient.create_run", runs.create)
        for method in ("log_param", "log_batch"):
            patches.around(f"MlflowClient.{method}", runs.log)


class _Runs:
    """Wraps MLflow's client. `create` reopens an earlier attempt's run, and `log` allows for its old parameters."""

    def __init__(self, rank: RankContext, guard: Guard) -> None:
        self._rank = rank
        self._guard = guard
        self._run_ids = RunIds("mlflow", rank)
        self._old_params: dict[str, dict[str, str]] = {}
        """The parameters of each continued run."""

    def create(self, original: Callable[..., Any], client: Any, /, *args: Any, **kwargs: Any) -> Any:
        if self._rank.is_forked_child:  # this process is only a fork of the rank
            return original(client, *args, **kwargs)
        identity = previous_run_id = run = None
        with self._guard:
            arguments = inspect.signature(original).bind(client, *args, **kwargs).arguments
            tags = arguments.get("tags") or {}
            name = arguments.get("run_name") or tags.get("mlflow.runName")
            # A script may create several runs. Their experiment, parent and name tell which one this continues.
            identity = f"{arguments['experiment_id']}/{tags.get('mlflow.parentRunId', '')}/{run_key(name)}"
            if previous_run_id := self._run_ids.previous(identity):
                run = self._reopen(client, previous_run_id)

        if run is None:
            run = original(client, *args, **kwargs)
        if identity:
            with self._guard:
                self._run_ids.record(identity, run.info.run_id, previous_run_id)
        return run

    def _reopen(self, client: Any, run_id: str) -> Any:
        try:
            client.update_run(run_id, status="RUNNING")
            run = client.get_run(run_id)
        except Exception as error:  # deleted, or in another store; each store has its own exceptions
            self._rank.warn(f"MLflow run {run_id} cannot be continued, so a new one is started: {error}")
            return None
        self._old_params[run_id] = dict(run.data.params)
        return run

    def log(self, original: Callable[..., Any], client: Any, /, *args: Any, **kwargs: Any) -> Any:
        """MLflow rejects a new value for a parameter, such as a resume path. Store it as a tag instead."""
        if not self._old_params:  # no run was continued, so no parameter has an earlier attempt's value
            return original(client, *args, **kwargs)

        with self._guard:
            call = inspect.signature(original).bind(client, *args, **kwargs)
            arguments = call.arguments
            run_id = arguments["run_id"]

            if "params" in arguments:  # log_batch
                arguments["params"] = [
                    parameter
                    for parameter in arguments["params"]
                    if not self._tag_if_changed(client, run_id, parameter.key, parameter.value)
                ]
            elif "key" in arguments and self._tag_if_changed(client, run_id, arguments["key"], arguments["value"]):
                expects_future = arguments.get("synchronous") is False
                if not expects_future:
                    return arguments["value"]  # as log_param does
                # Only MLflow can make that future, so have it log the old value again.
                arguments["value"] = self._old_params[run_id][arguments["key"]]
            args = call.args[1:]
            kwargs = call.kwargs
        return original(client, *args, **kwargs)

    def _tag_if_changed(self, client: Any, run_id: str, key: str, value: object) -> bool:
        """Return whether the value differs from an earlier attempt's, and if so record it."""
        if self._old_params.get(run_id, {}).get(key) in (None, str(value)):
            return False
        tag = f"zrun.attempt-{self._rank.attempt}.{key}"
        client.set_tag(run_id, tag, str(value))
        self._rank.warn(f"MLflow parameter {key} has changed since the run began; its new value is in the tag {tag}")
        return True
