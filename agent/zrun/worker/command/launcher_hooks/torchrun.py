"""Takes over torch's launcher at `launch_agent`, which torchrun, Accelerate and `elastic_launch` all call.

The call's `LaunchConfig` is turned back into a torchrun command line, and stand_in.py runs that as a job.
"""

import dataclasses
import os
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.command_folder import CommandFolder, Launch
from zrun.worker.command import stand_in
from zrun.worker.command.launcher_hooks.takeover import (
    THREADS_VARIABLE,
    declined_launches,
    warn,
    with_program,
)

_DEFAULT_TIMEOUT_S: Final = 900
"""torch adds it to the settings of every rendezvous."""
_DEFAULT_SHUTDOWN_S: Final = 30
_LINE_PREFIX: Final = "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE"
_KNOWN_SETTINGS: Final = frozenset(
    {"min_nodes", "max_nodes", "nproc_per_node", "run_id", "role", "max_restarts", "local_addr", "numa_options"}
    | {"rdzv_endpoint", "rdzv_backend", "rdzv_configs", "rdzv_timeout", "logs_specs", "log_line_prefix_template"}
    | {"signals_to_handle", "virtual_local_rank", "shutdown_timeout", "monitor_interval", "start_method"}
)
"""The fields of torch's `LaunchConfig` that a take-over honours, or that make no difference to the ranks."""

before_launch: Final[list[Callable[[], None]]] = []
"""Checks that run when this process reaches torch's launcher. In a rank that may not launch, one raises an error."""


def hook(hooks: Patches) -> None:
    def launch_agent(
        original: Callable[..., Any], config: Any, entrypoint: Any, args: list[Any], *more: Any, **named: Any
    ) -> Any:
        # Once zrun has declined a launch of this process, it leaves the launcher alone.
        if declined_launches:
            return original(config, entrypoint, args, *more, **named)

        status = None
        if isinstance(entrypoint, str) or _is_run_path(entrypoint):  # a program or a script, and not a function
            for check in before_launch:
                check()
            with Guard("the take-over of this launch", warn):
                status = _take_over(config, entrypoint, list(map(str, args)))
        elif CommandFolder.from_env():  # zrun has started this command, so say why these ranks are not watched
            stand_in.report_escape("its ranks run a function, not a script", sys.argv)

        # None means that zrun has not run the launch. Otherwise, raise or return as torch's function would have.
        if status is None:
            return original(config, entrypoint, args, *more, **named)
        if status:
            raise _child_failed(str(entrypoint), status, config.nproc_per_node)
        return dict.fromkeys(range(config.nproc_per_node))  # each rank's return value, which is None for a script

    hooks.around("launch_agent", launch_agent)


def _child_failed(name: str, status: int, local_ranks: int) -> Exception:
    """Return the error that torch's launcher raises for a failed job, with the cause that zrun has found."""
    folder = CommandFolder.from_env()
    rank, headline = folder.take_cause(os.getpid()) if folder is not None else (None, "")
    errors = sys.modules["torch.distributed.elastic.multiprocessing.errors"]
    failure = errors.ProcessFailure(local_rank=(rank or 0) % local_ranks, pid=0, exitcode=status, error_file="")
    failure.message = headline or "see zrun's verdict above"
    error: Exception = errors.ChildFailedError(name=name, failures={rank or 0: failure})
    # torch's own text would name this host and some rank as the root cause, even if no single rank is at fault.
    error.args = (f"the job has failed: {failure.message}",)
    return error


def _take_over(config: Any, entrypoint: Any, arguments: list[str]) -> int | None:
    """Run the launch as a job and return its exit status, or None if zrun declines or has not started this command."""
    if CommandFolder.from_env() is None:
        return None
    launch = _describe_launch(config, entrypoint, arguments)
    variables = env.snapshot()
    if prefix := getattr(config, "log_line_prefix_template", None):
        variables[_LINE_PREFIX] = prefix
    if ignored := ", ".join(_ignored_settings(config)):
        warn(f"zrun has no equivalent of torchrun's {ignored}, so a launch that it takes over runs without that")

    # zrun must not add torchrun's default for OMP_NUM_THREADS. If the caller is torchrun, that default is in the
    # environment already, and other callers of `launch_agent` have none.
    return stand_in.take_over(dataclasses.replace(launch, no_defaults=[THREADS_VARIABLE]), variables)


def _ignored_settings(config: Any) -> Iterator[str]:
    """Yield the settings of torch's `LaunchConfig` that differ from their defaults, and that zrun cannot honour."""
    defaults = type(config)(config.min_nodes, config.max_nodes, config.nproc_per_node, logs_specs=config.logs_specs)
    for field in dataclasses.fields(config):
        value = getattr(config, field.name)
        default = getattr(defaults, field.name)
        # Two empty values, such as None and [], count as equal.
        if field.name not in _KNOWN_SETTINGS and value != default and (value or default):
            yield field.name
    if type(config.logs_specs).__name__ != "DefaultLogsSpecs":
        yield "logs_specs"


def _is_run_path(entrypoint: object) -> bool:
    """Whether the ranks run the function with which `torchrun --run-path` starts a script."""
    return getattr(entrypoint, "__name__", "") == "run_script_path"


def _describe_launch(config: Any, entrypoint: Any, arguments: list[str]) -> Launch:
    """Return the torchrun command line that means the same as torch's `LaunchConfig`."""
    settings = dict(config.rdzv_configs)
    if settings.get("timeout") == _DEFAULT_TIMEOUT_S:
        del settings["timeout"]  # torch has added it, so it does not belong on the command line
    logs = config.logs_specs
    filters = getattr(logs, "_local_ranks_filter", None) or ()
    affinity = getattr(getattr(config, "numa_options", None), "affinity_mode", None)
    shutdown_s = getattr(config, "shutdown_timeout", None)

    nodes = config.max_nodes if config.min_nodes == config.max_nodes else f"{config.min_nodes}:{config.max_nodes}"
    options = {
        "nnodes": nodes,
        "nproc-per-node": config.nproc_per_node,
        "node-rank": settings.pop("rank", None),
        "rdzv-backend": config.rdzv_backend,
        "rdzv-endpoint": config.rdzv_endpoint,
        "rdzv-id": config.run_id,
        "rdzv-conf": ",".join(f"{key}={value}" for key, value in settings.items()) if config.max_nodes > 1 else None,
        "role": config.role,
        "max-restarts": config.max_restarts,
        "local-addr": config.local_addr,
        "log-dir": getattr(logs, "_root_log_dir", None),
        "redirects": _format_streams(getattr(logs, "_redirects", 0)),
        "tee": _format_streams(getattr(logs, "_tee", 0)),
        "local-ranks-filter": ",".join(map(str, sorted(filters))),
        "signals-to-handle": _added_signals(getattr(config, "signals_to_handle", "")),
        "numa-binding": getattr(affinity, "value", None),
        "shutdown-timeout": None if shutdown_s in (None, _DEFAULT_SHUTDOWN_S) else str(shutdown_s),
    }

    words = [f"--{name}={value}" for name, value in options.items() if value]
    if getattr(config, "virtual_local_rank", False):
        words.append("--virtual-local-rank")
    if _is_run_path(entrypoint):
        return Launch([*words, *arguments], sys.executable)
    return with_program(words, [entrypoint, *arguments])


def _format_streams(selection: Any) -> str:
    """Format a value of `--redirects` or `--tee`: "3" for both streams of all ranks, or "0:1,1:2" rank by rank."""
    if isinstance(selection, dict):
        return ",".join(f"{rank}:{int(streams)}" for rank, streams in selection.items())
    return str(int(selection)) if selection else ""


def _added_signals(names: str) -> str:
    """Return the value of `--signals-to-handle`, or "" if `names` adds nothing to torch's default.

    The default is not passed on because it includes SIGHUP, at which zrun only detaches from the job.
    """
    return "" if set(names.split(",")) <= {"SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT"} else names
