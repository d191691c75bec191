"""Checks that a job's working directory, script, interpreter and secrets exist on this machine.

`check_machine` reports each problem at its place in `root`, the parsed job file. `caller` is the environment of the
user's shell. The file also chooses the interpreter for a job that names none, in `with_active_python`.

Both functions ask an interpreter for its versions. In the answer, torch is `none` if it is not installed. It is
`unknown` if its version could not be read, and the interpreter is then accepted.
"""

import importlib.util
import os
import re
import runpy
import selectors
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from zrun.core import support
from zrun.core.errors import SpecError
from zrun.core.host.syscalls import kill_group
from zrun.core.interpreters import active_python, is_installed_apart
from zrun.core.storage import reads
from zrun.spec.field_types.kinds import suggest_closest
from zrun.spec.job import JobSpec
from zrun.spec.syntax.nodes import MappingNode, Node
from zrun.spec.syntax.problem import Problems, Span, quoted

_PYTHON_WITHIN_S: Final = 10.0
_MAX_OUTPUT: Final = 4096
_VERSION_PROBE: Final = """
import os, sys
torch = "unknown"
try:
    import importlib.util, runpy
    spec = importlib.util.find_spec("torch")
    torch = runpy.run_path(os.path.join(os.path.dirname(spec.origin), "version.py"))["__version__"] if spec else "none"
except Exception:
    pass
print("zrun-versions %d.%d.%d %s" % (sys.version_info[:3] + (torch,)))
"""
"""Runs on any Python, even 2, and reads torch's version without the seconds that importing it takes."""
_ANSWER: Final = re.compile(r"zrun-versions (\S+) (\S+)")
_SHELL_EXPANSION: Final = re.compile(r"~.*|.*\$(?:[A-Za-z_]|\{).*", re.DOTALL)
"""Matches a path component that a shell would expand."""


def find(root: MappingNode, *keys: str) -> Span:
    """Return the location of a value, or of its nearest parent if it is absent."""
    node: Node = root
    for key in keys:
        child = node.get(key) if isinstance(node, MappingNode) else None
        if child is None:
            break
        node = child
    return node.span


def check_machine(spec: JobSpec, root: MappingNode, caller: Mapping[str, str], problems: Problems) -> None:
    """Add a problem for each missing prerequisite. Raises SpecError for an unsupported Python or torch."""
    workdir = Path(spec.workdir)
    if reason := _why_missing(reads.is_folder, workdir, "no folder"):
        problems.add(find(root, "workdir"), f"workdir: {reason} {spec.workdir}")
        return

    program_on_path = "/" not in spec.run[0] and shutil.which(spec.run[0], path={**caller, **spec.env}.get("PATH"))
    # A module needs no file in the workdir. Nor does a program on PATH, if `launcher: exec` allows running it.
    needs_file = spec.run[0] != "-m" and not (program_on_path and spec.launcher == "exec")
    if needs_file and (reason := _why_missing(reads.is_file, workdir / spec.run[0], "no file")):
        hint = f"to run {program_on_path} once per rank, set launcher: exec" if program_on_path else _script_hint(spec)
        problems.add(find(root, "run"), f"run: {reason} {workdir / spec.run[0]}", suggestion=hint)
    _check_python(spec, find(root, "python"), caller, problems)

    for name, place in (("dir", spec.checkpoint.dir), ("resume", spec.checkpoint.resume)):
        if part := _find_unexpanded(place):
            message = f"checkpoint.{name}: {quoted(part)} is not expanded, because it is unset or in single quotes"
            hint = "set the variable, or write the full path"
            problems.add(find(root, "checkpoint", name), message, suggestion=hint)

    for name in spec.secrets:
        if name not in caller:
            message = f"secret {quoted(name)} is not set in your environment"
            problems.add(find(root, "secrets"), message, suggestion=f"export {name}=...")
    for webhook in spec.notify:
        if not caller.get(webhook.url_secret, "").startswith(("http://", "https://")):  # its value is never shown
            message = f"{quoted(webhook.url_secret)} is not set to an http(s) URL in your environment"
            problems.add(
                find(root, "notify"), f"notify: {message}", suggestion=f"export {webhook.url_secret}=https://..."
            )


def with_active_python(spec: JobSpec, caller: Mapping[str, str]) -> JobSpec:
    """Record the Python on the caller's PATH in a job that names none, if zrun is installed apart.

    *Apart* means by pipx or `uv tool`, in an environment that is not meant for training. The ranks never fall back to
    that environment, so this raises SpecError if they depend on the caller's Python and cannot use it.
    """
    if spec.python is not None or not is_installed_apart():
        return spec

    variables = {**caller, **spec.env}
    python = active_python(variables.get("PATH"), spec.workdir)
    answer = _probe_python(python, spec.workdir, variables)
    problem = f"failed to run: {answer}" if isinstance(answer, str) else _describe_problem(*answer)
    if not problem:
        return replace(spec, active_python=python)

    if spec.once_per_node and spec.launcher == "exec":
        # The rank only starts a program, which finds its own Python. zrun's interpreter is enough for that.
        return replace(spec, active_python=sys.executable)
    if spec.setup:
        return spec  # the setup commands may activate another Python, or install torch
    hint = "zrun is installed apart and uses the Python on your PATH: activate the training environment, or set python"
    raise SpecError(f"{python}: {problem}", hint)


def _find_unexpanded(place: str) -> str:
    """Return the first component such as `~` or `$USER` that is not an existing directory's literal name, if any."""
    path = Path()
    for part in Path(place).parts:
        path /= part
        if _SHELL_EXPANSION.fullmatch(part):
            exists_literally = path.is_absolute() and os.path.lexists(path)
            if not exists_literally:
                return part
    return ""


def _why_missing(exists: Callable[[Path], bool], path: Path, otherwise: str) -> str:
    """Return "" if a path exists, and else the text `otherwise`, with the error if the path is inaccessible."""
    try:
        return "" if exists(path) else otherwise
    except OSError as error:
        return f"{otherwise} ({error.strerror}):"


def _script_hint(spec: JobSpec) -> str:
    try:
        scripts = sorted(path.name for path in Path(spec.workdir).iterdir() if path.suffix == ".py")
    except OSError:
        scripts = []
    return suggest_closest(spec.run[0], scripts) or (f"one of {', '.join(scripts[:5])}" if scripts else "")


def _check_python(spec: JobSpec, span: Span, caller: Mapping[str, str], problems: Problems) -> None:
    python = spec.python or sys.executable
    if "/" in python:
        if reason := _why_missing(reads.is_file, Path(python), "no file"):
            problems.add(span, f"python: {reason} {python}", suggestion="create the environment first")
            return
    elif shutil.which(python, path=caller.get("PATH")) is None:
        problems.add(
            span, f"python: no program {quoted(python)} in your PATH", suggestion="create the environment first"
        )
        return

    # This process can answer for itself, unless a variable such as PYTHONPATH changes what the ranks would import.
    if _is_this_python(python) and not any(name.startswith("PYTHON") for name in spec.env) and _has_supported_torch():
        return  # starting a probe would only delay the launch
    answer = _probe_python(python, spec.workdir, {**caller, **spec.env})
    if isinstance(answer, str):
        # Only an interpreter that the job names is reported. The default is zrun's own, which evidently runs.
        if spec.python is not None:
            problems.add(span, f"python: {python} failed to run: {answer}", expected="a working Python interpreter")
        return

    version, torch = answer
    # Do not judge torch if the setup commands may still install or upgrade it. Nor does a missing torch count if the
    # job names no Python: the probe has then run on zrun's own interpreter, which need not be the one that trains.
    if spec.setup or (torch == "none" and spec.python is None):
        torch = "unknown"
    if problem := _describe_problem(version, torch):
        raise SpecError(f"{python}: {problem}")


def _is_this_python(python: str) -> bool:
    """Whether `python` is our interpreter. Virtual environments link to one binary, so the folders must match too."""
    path = Path(python)
    return path.parent == Path(sys.executable).parent and path.samefile(sys.executable)


def _has_supported_torch() -> bool:
    """Whether this process could import a torch that ranks can use. It reads the version as the probe does."""
    try:
        torch_spec = importlib.util.find_spec("torch")
        if torch_spec is None or torch_spec.origin is None:
            return False
        version = runpy.run_path(str(Path(torch_spec.origin).with_name("version.py")))["__version__"]
    except Exception:  # the probe decides then
        return False
    return not support.is_older_version(version, support.MIN_TORCH)


def _describe_problem(version: str, torch: str) -> str:
    """Why ranks cannot use an interpreter that has given this answer; empty if they can."""
    missing = f"torch is not installed: ranks need torch {support.MIN_TORCH} or newer" if torch == "none" else ""
    return support.rank_problem(version, torch) or missing


def _probe_python(python: str, workdir: str, caller: Mapping[str, str]) -> tuple[str, str] | str:
    """Return the pair (Python version, torch version), or a string that says why the interpreter did not answer."""
    command = [shutil.which(python, path=caller.get("PATH")) or python, "-c", _VERSION_PROBE]
    try:
        child = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            cwd=workdir,
            env=dict(caller),
            start_new_session=True,
        )
    except (OSError, ValueError) as error:
        return str(getattr(error, "strerror", None) or error)

    deadline = time.monotonic() + _PYTHON_WITHIN_S
    try:
        output_lines = _read_output(child, deadline).decode("utf-8", "replace").split("\n")
        code = child.wait(max(0.0, deadline - time.monotonic()))
    except subprocess.TimeoutExpired:
        return f"timed out after {_PYTHON_WITHIN_S:.0f} s"
    finally:
        with child:  # closes the pipe, and waits
            kill_group(child.pid)

    lines = [line.strip() for line in output_lines if line.strip()]
    if code == 0 and lines and (answer := _ANSWER.fullmatch(lines[-1])):
        return answer[1], answer[2]
    ending = f"exit code {code}" if code >= 0 else f"killed by signal {-code}"
    return f"{ending}, {quoted(lines[-1]) if lines else 'no output'}"


def _read_output(child: subprocess.Popen[bytes], deadline: float) -> bytes:
    """Read a bounded amount of output until the deadline.

    Grandchildren may keep the pipe open, so EOF may never come.
    """
    assert child.stdout is not None
    output = b""
    with selectors.DefaultSelector() as selector:
        selector.register(child.stdout, selectors.EVENT_READ)
        while len(output) < _MAX_OUTPUT and (left_s := deadline - time.monotonic()) > 0:
            if selector.select(left_s):
                chunk = os.read(child.stdout.fileno(), _MAX_OUTPUT)
                if not chunk:
                    break
                output += chunk
    return output
