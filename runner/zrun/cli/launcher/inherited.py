"""Warns about what a job unexpectedly inherits, or does not inherit, from the launching shell.

Under `zrun launch`, the job does not get other launchers' variables, such as RANK and WORLD_SIZE. It does inherit the
CPU affinity mask and root privileges.
"""

import contextlib
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from zrun.cli.output import console
from zrun.client import registry
from zrun.client.stored import StoredSpec
from zrun.core import env
from zrun.core.errors import UsageError
from zrun.core.host.procfs import read_or_empty
from zrun.core.strings.formatting import format_list
from zrun.decisions.views.decoding import decode
from zrun.spec.job import JobSpec

_VARIABLE: Final = re.compile(r"\$\{?([A-Za-z_][A-Za-z0-9_]*)")
_CONTAINER_MARKERS: Final = (".dockerenv", "run/.containerenv", "run/systemd/container")
_CONTAINER_WORDS: Final = ("docker", "containerd", "kubepods", "libpod", "lxc", "crio")


def print_warnings(spec: Mapping[str, Any]) -> None:
    """Print all warnings for a job. `spec` has the form of spec.json."""
    environment = env.snapshot()
    stored = decode(StoredSpec, spec)
    nodes = (stored["nodes_min"], stored["nodes_max"])
    nproc = stored["nproc_per_node"]
    expansion_warnings = check_unexpanded(stored["env"], environment)

    warnings: list[str] = []
    # These two warnings are only for a job file. `torchrun` is set for a command that was typed after `zrun`.
    if not stored["torchrun"]:
        warnings += _check_launcher_variables(environment)
        warnings += _check_world_size(environment, nodes, nproc)
    for text in (*warnings, *_check_affinity(nproc), *expansion_warnings, *check_root(environment)):
        console.say(f"zrun: {text}", "yellow")
    print_python(spec)


def print_python(spec: Mapping[str, Any]) -> None:
    """Say which Python the ranks use, if that is the shell's active one, as when pipx has installed zrun.

    Say nothing if the job has setup commands or runs a program such as a shell script, since either may choose another.
    """
    runs_program = spec.get("once_per_node") and spec.get("launcher") == "exec"
    if spec.get("active_python") and not spec.get("setup") and not runs_program:
        console.say(f"zrun: the ranks run with {spec['active_python']}")


def check_unexpanded(variables: Mapping[str, str], environment: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each `env` value that appears to expect shell expansion of a variable or `~`."""
    for name, value in variables.items():
        # `${NAME}` always counts. `$NAME` counts only if this shell has that variable, since it may be plain text.
        references = [
            variable for variable in _VARIABLE.findall(value) if variable in environment or f"${{{variable}}}" in value
        ]
        if references or value == "~" or value.startswith("~/"):
            shown = f"${references[0]}" if references else "~"
            yield (f"warning: {shown} in env.{name} is not expanded; pass `-e {name}=...` to let your shell expand it")


def inherit_non_utf8(spec: JobSpec) -> JobSpec:
    """Move non-UTF-8 `-e` values, which a spec cannot store, to our environment for the job to inherit.

    Raises UsageError for a non-UTF-8 argument, path or variable name.
    """
    non_utf8 = {name: value for name, value in spec.env.items() if not env.is_text(value)}
    for name, value in non_utf8.items():
        env.put(name, value)
    spec = msgspec.structs.replace(spec, env={name: value for name, value in spec.env.items() if name not in non_utf8})

    for field, texts in {"run": spec.run, "workdir": [spec.workdir], "env": spec.env}.items():
        for text in texts:
            if not env.is_text(text):
                raise UsageError(
                    f"{field}: {console.one_line(text, 80)} is not valid UTF-8",
                    "pass it in a file or an environment variable",
                )
    return spec


def check_root(environment: Mapping[str, str], system: Path = Path("/")) -> Iterator[str]:
    """Yield a one-time warning for root outside a container. `system` is the parent of /proc and /run."""
    marker = registry.state_folder() / "root-was-warned"
    if os.geteuid() != 0 or marker.exists() or _in_a_container(environment, system):
        return
    with contextlib.suppress(OSError):  # at worst the warning is repeated
        marker.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        marker.touch(mode=0o600)
    yield ("warning: you are root, so the job can modify anything on this machine; zrun does not need root privileges")


def _in_a_container(environment: Mapping[str, str], system: Path) -> bool:
    if "KUBERNETES_SERVICE_HOST" in environment or any((system / name).exists() for name in _CONTAINER_MARKERS):
        return True
    group = read_or_empty(system / "proc/1/cgroup")
    return any(word in group for word in _CONTAINER_WORDS)


def _check_launcher_variables(environment: Mapping[str, str]) -> Iterator[str]:
    """Name the variables of other launchers, such as RANK, that this shell has and that the job will not get."""
    _, dropped = env.without_launcher_variables(environment)
    # zrun's own variables were set for this command or by an enclosing job, and deserve no warning.
    names = [name for name in dropped if not name.startswith("ZRUN_")]
    if "SLURM_JOB_ID" in environment:  # Slurm sets them in every job, so they are nobody's settings
        names = [name for name in names if not name.startswith("SLURM_")]
    if names:
        yield f"ignoring launcher variables (use the job file instead): {format_list(names, 12)}"


def _check_world_size(environment: Mapping[str, str], nodes: tuple[int, int], nproc: Any) -> Iterator[str]:
    """Warn if a variable such as WORLD_SIZE contradicts the job. `nodes` has its minimum and maximum."""
    if not isinstance(nproc, int):  # such as "auto"
        return
    # With one Slurm task per node, SLURM_NTASKS counts nodes and not ranks. So ignore Slurm's values of that size.
    if slurm_node_count := environment.get("SLURM_JOB_NUM_NODES"):
        environment = {
            name: value
            for name, value in environment.items()
            if not (name.startswith("SLURM_") and value == slurm_node_count)
        }

    min_ranks, max_ranks = (count * nproc for count in nodes)
    conflicts = [
        f"{name}={environment[name]}"
        for name in env.WORLD_SIZES
        if environment.get(name, "").isdigit() and not min_ranks <= int(environment[name]) <= max_ranks
    ]
    if conflicts:
        size = " to ".join(str(count) for count in sorted({min_ranks, max_ranks}))  # "8", or "8 to 16"
        noun = "rank" if max_ranks == 1 else "ranks"
        yield f"warning: {', '.join(conflicts)} in your environment, but the job has {size} {noun}: using the job file"


def _check_affinity(nproc: Any) -> Iterator[str]:
    """Warn if the shell's CPU affinity is too narrow. As under torchrun, ranks inherit it unchanged."""
    allowed = len(os.sched_getaffinity(0))
    total = os.cpu_count() or 1
    if isinstance(nproc, int) and allowed < min(nproc, total):
        yield (
            f"warning: this shell may use {allowed} of {total} CPUs (taskset or scheduler binding), which all {nproc} "
            "ranks will share"
        )
