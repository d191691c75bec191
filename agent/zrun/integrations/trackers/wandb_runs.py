"""Continues a job's W&B run after a restart.

The run id is passed to `wandb.init`. In WANDB_RUN_ID it would also apply to every other run that the script starts.
"""

import inspect
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any, Final

from zrun.core import env
from zrun.integrations.methods import MethodHooks
from zrun.integrations.trackers.run_ids import RunLedger, run_key
from zrun.worker.rank.context import RankContext
from zrun.worker.rank.step_count import StepCounter

_SELECTS_RUN: Final = ("id", "run_id", "resume_from", "fork_from", "sweep_id", "launch")


def follow(module: ModuleType, rank: RankContext, steps: StepCounter) -> None:
    if not env.get(env.RUN_DIR):
        return
    hooks, ledger = MethodHooks(rank, steps, "W&B run tracking"), RunLedger("wandb", rank.rank)

    def init(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        key = previous = run = None
        with hooks.guard:
            arguments = inspect.signature(original).bind(*args, **kwargs).arguments
            key = None if rank.child else _key(arguments)
            previous = ledger.previous(key) if key else None
        if previous:
            try:
                run = original(**{**arguments, "id": previous, "resume": "allow"})
            except module.Error as error:  # for example, the run was deleted
                rank.warn(f"W&B run {previous} cannot be continued, so a new one is started: {error}")
            else:
                hooks.call_guarded(_allow_config_changes, hooks, run.config)
        if run is None:
            run = original(*args, **kwargs)
        with hooks.guard:
            if key and not run.disabled:
                ledger.record(key, run.id, previous)
        return run

    hooks.around(module, "init", init)


def _key(arguments: Mapping[str, Any]) -> str | None:
    """Return the run's key, or None if the user selects the run or how it resumes."""
    settings = arguments.get("settings")

    def option(name: str) -> Any:
        setting = settings.get(name) if isinstance(settings, dict) else getattr(settings, name, None)
        values = (arguments.get(name), setting, env.get(f"WANDB_{name.upper()}") or None)
        return next((value for value in values if value is not None), None)

    if any(map(option, _SELECTS_RUN)) or option("resume") not in (None, "allow"):  # Lightning passes "allow"
        return None
    return run_key(*map(option, ("entity", "project", "group", "run_group", "job_type", "name", "run_name")))


def _allow_config_changes(hooks: MethodHooks, config: Any) -> None:
    """A resumed run has its old config, so `config.update(args)` would reject a new value such as a resume path."""

    def sanitize(original: Callable[..., Any], self: Any, key: str, val: Any, allow_val_change: Any = None) -> Any:
        return original(self, key, val, allow_val_change is not False)

    if list(inspect.signature(config._sanitize).parameters) == ["key", "val", "allow_val_change"]:  # noqa: SLF001
        hooks.around(type(config), "_sanitize", sanitize)
