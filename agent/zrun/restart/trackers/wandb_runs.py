"""Continues a job's W&B run after a restart.

A restarted script calls `wandb.init` again, which would start a second run. So zrun records each run's id under a
*key*, made of labels such as its project and name. A call with the same key in a later attempt gets that id.

The id is passed as an argument. In WANDB_RUN_ID it would also apply to every other run that the script starts.
"""

import inspect
from collections.abc import Callable, Mapping
from typing import Any, Final

from zrun.core import env
from zrun.core.hooks.patches import Patches
from zrun.restart.trackers.run_ids import RunIds, run_key
from zrun.watch.rank.context import RankContext

_SELECTS_RUN: Final = ("id", "run_id", "resume_from", "fork_from", "sweep_id", "launch")
"""If any of these options is set, the user or a sweep has chosen the run, and zrun leaves the call alone."""


def install(patches: Patches, rank: RankContext) -> None:
    if not env.get(env.RUN_DIR):  # there is no place to record the ids
        return
    guard = patches.guard
    run_ids = RunIds("wandb", rank)

    def init(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        key = previous_id = run = None
        with guard:
            arguments = inspect.signature(original).bind(*args, **kwargs).arguments
            # A run that a child process of the rank starts is neither recorded nor continued.
            key = None if rank.is_forked_child else _key(arguments)
            previous_id = run_ids.previous(key) if key else None

        if previous_id:
            try:
                run = original(**{**arguments, "id": previous_id, "resume": "allow"})
            except patches.module.Error as error:  # wandb.Error, as when the run was deleted
                rank.warn(f"W&B run {previous_id} cannot be continued, so a new one is started: {error}")
            else:
                patches.around("Config._sanitize", _allow_config_changes)
        if run is None:
            run = original(*args, **kwargs)

        with guard:
            if key and not run.disabled:  # with mode="disabled", the run is only a dummy
                run_ids.record(key, run.id, previous_id)
        return run

    patches.around("init", init)


def _key(arguments: Mapping[str, Any]) -> str | None:
    """Return the run's key, or None if the user selects the run or how it resumes."""
    settings = arguments.get("settings")

    def option(name: str) -> Any:
        """Look an option up in the arguments, then in `settings`, and then in the environment."""
        setting = settings.get(name) if isinstance(settings, dict) else getattr(settings, name, None)
        values = (arguments.get(name), setting, env.get(f"WANDB_{name.upper()}") or None)
        return next((value for value in values if value is not None), None)

    # Lightning passes resume="allow" by default, so that value shows no choice of the user's.
    if any(map(option, _SELECTS_RUN)) or option("resume") not in (None, "allow"):
        return None
    return run_key(*map(option, ("entity", "project", "group", "run_group", "job_type", "name", "run_name")))


def _allow_config_changes(
    original: Callable[..., Any], config: Any, key: str, val: Any, allow_val_change: Any = None
) -> Any:
    """Wrap W&B's check of a config value, so that `allow_val_change` defaults to True.

    A continued run has its old config. `config.update(args)` would otherwise reject a new value, such as a resume path.
    """
    return original(config, key, val, allow_val_change is not False)
