"""Gives a rank and its workers the environment variables that they would have had without zrun.

For a rank, those are the variables that the user's own torchrun command would have set. zrun starts torchrun with other
options, and anew for each attempt, so `apply` corrects the values.

A worker of `mp.spawn` is different. Under `python train.py`, it would inherit a variable such as MASTER_PORT only if
the script had set it. Comparing values cannot tell that, since the script may set the port that zrun has chosen. So
`install` follows the script's assignments. `as_under_python` turns them into changes, which a worker passes to `adopt`.

The module also remembers where zrun's rendezvous store is, which own_store.py needs once the variables have changed.
"""

import contextlib
import json
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from zrun.core import env, lazy_imports
from zrun.core.hooks.patches import Patches
from zrun.watch.rank.context import RankContext

_NCCL_ERRORS: Final = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
_applied: dict[str, str] = {}
"""The variables that `apply` has set to the values of the user's torchrun command."""
_scripts_own: dict[str, str | None] = {}
"""For each of the launcher's variables, the value that the script alone would have given it. None means unset."""


@dataclass(slots=True)
class Store:
    """The rendezvous store that zrun hosts for the ranks. `port` is 0 if there is none."""

    address: str = ""
    port: int = 0
    is_private: bool = False
    """The job has a single rank."""
    generation: int = 0
    """How many sets of the script's workers have come and gone."""


store: Final = Store()


def apply(rank: RankContext) -> None:
    """Set the variables, before the script starts. A rank that rank 0 or srun has started keeps those that it has."""
    if env.get(env.ADDED_RANK) or env.get(env.PLACE):
        return

    # Count zrun's attempts as torchrun would have counted its restarts.
    restarts = max(0, rank.attempt - 1)
    env.put("TORCHELASTIC_RESTART_COUNT", str(restarts))
    env.put("TORCHELASTIC_MAX_RESTARTS", str(max(restarts, rank.settings.max_restarts)))
    # A job from a job file has no torchrun command that could name its run.
    if not rank.settings.torchrun_form:
        env.put("TORCHELASTIC_RUN_ID", env.get(env.JOB))

    # The agent has worked out the values of the user's command. None unsets a variable.
    changes: dict[str, str | None] = json.loads(env.get(env.VARIABLES) or "{}")
    env.drop(env.VARIABLES)
    env.set_or_unset(changes)
    _applied.update({name: value for name, value in changes.items() if value is not None})

    if log_dir := env.get(env.LOG_DIR):
        folder = Path(log_dir, f"attempt_{restarts}", env.get("LOCAL_RANK"))
        with contextlib.suppress(OSError):  # the error file then stays in the run directory
            folder.mkdir(parents=True, exist_ok=True)
            env.put("TORCHELASTIC_ERROR_FILE", str(folder / "error.json"))

    if env.get("TORCHELASTIC_USE_AGENT_STORE") == "True":
        store.address = env.get("MASTER_ADDR")
        store.port = int(env.get("MASTER_PORT") or 0)
        store.is_private = rank.world_size == 1

    launcher_names = [name for name in env.snapshot() if name in env.TORCHRUN or name.startswith("TORCHELASTIC_")]
    if _NCCL_ERRORS in _applied:
        launcher_names.append(_NCCL_ERRORS)
    # So far, the script has set none of them.
    _scripts_own.update(dict.fromkeys(launcher_names, None))


def install(patches: Patches, _rank: RankContext) -> None:
    """Follow the script's assignments to the launcher's variables."""

    def assigned(_event: str, arguments: tuple[Any, ...]) -> None:
        """Handle the audit event of `os.putenv`, whose arguments are the name and the value."""
        # An assignment to TORCHELASTIC_* does not count as the script's, because zrun makes some too (own_store.py).
        if (name := os.fsdecode(arguments[0])) in _scripts_own and not name.startswith("TORCHELASTIC_"):
            _scripts_own[name] = os.fsdecode(arguments[1])

    def setdefault(original: Callable[..., Any], environment: Any, key: Any, value: Any) -> Any:
        # The launcher's value makes this call do nothing, but under `python` it would have set the variable.
        if isinstance(value, str) and key in _scripts_own and _scripts_own[key] is None:
            _scripts_own[key] = value
        return original(environment, key, value)

    patches.on_audit_events(assigned)
    patches.around("_Environ.setdefault", setdefault, optional=True)


def as_under_python() -> dict[str, str | None]:
    """Return the changes that give a child the environment that it would have had without a launcher."""
    # `install` does not follow deletions. A variable that the script has set and then deleted must stay unset.
    still_set = env.select(_scripts_own)
    return {name: value if name in still_set else None for name, value in _scripts_own.items()}


def adopt(variables: dict[str, str | None], ranks_store: Store) -> None:
    """In one of the script's workers, apply the changes from `as_under_python`, and copy its rank's `store`."""
    env.set_or_unset(variables)
    store.address = ranks_store.address
    store.port = ranks_store.port
    store.is_private = ranks_store.is_private
    store.generation = ranks_store.generation


def protect_snapshots() -> None:
    """For a script that uses Session, replace torchrun's handling of NCCL errors by torch's own default.

    torchrun's mode aborts the communicator, which releases queued kernels to run on incomplete data. A snapshot at the
    fault could then copy their results.
    """
    # Change only a value that `apply` has set, and that the script has left alone.
    if _applied.pop(_NCCL_ERRORS, None) == env.get(_NCCL_ERRORS):
        env.put(_NCCL_ERRORS, "3")  # end the process without aborting the communicator


def install_lazy_session(patches: Patches, _rank: RankContext) -> None:
    """A lazy import of Session runs only at its first use, when the process group has read the variable already."""

    def before_group(*_: Any, **__: Any) -> None:
        if lazy_imports.is_pending(lazy_imports.SESSION):
            protect_snapshots()

    patches.observe("init_process_group", before_group)
