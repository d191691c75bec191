"""Keeps a rank monitored when its script re-executes itself with `os.execv(sys.executable, ...)`.

Scripts do this to set variables that Python reads at startup. The new interpreter is started through zrun.worker. Any
other program cannot be monitored, so a heartbeat flag disables hang detection for it.

`os.execv` and `os.execve` are wrapped, because their audit event cannot change the command.
"""

import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches
from zrun.core.interpreters import RANK_PATH
from zrun.core.ipc.heartbeat import Flag
from zrun.watch.rank.context import RankContext

_SPECIAL_OPTION: Final = re.compile(r"-[^cmEIWX]*(?P<option>[cmEIWX])(?P<value>.*)", re.DOTALL)
"""Matches an option that takes a value (-W, -X), starts the program (-c, -m), or may make zrun unimportable (-E, -I).

Other letters may come first: `-uXdev` has the option `X` and the value `dev`.
"""
_LONG_WITH_VALUE: Final = "--check-hash-based-pycs"


def install(patches: Patches, rank: RankContext) -> None:
    """Wrap os.execv and os.execve, which every os.exec* function calls."""
    execve: Callable[[Any, Any, Any], Any] = os.execve
    python = sys.executable
    home = home_on_path()
    guard = Guard("exec tracking", rank.warn)

    @guard.wrap
    def redirected(path: Any, argv: Any, variables: Any) -> tuple[Any, Any] | None:
        """Return the arguments and the environment that keep the new program monitored, or None if it cannot be."""
        command = wrap_command(path, argv, python)
        if command is not None:
            return command, add_zrun_to_path(variables, home)
        # os.execvp tries each directory in PATH, so warn only for the try that will succeed.
        if os.access(path, os.X_OK):
            rank.raise_flag(Flag.UNWATCHED)
            rank.warn(f"{os.fsdecode(path)} replaces this process: its steps, collectives and hangs are not monitored")
        return None

    # The parameters are named as in os.execve, which accepts them as keywords.
    def watched_execve(_original: object, /, path: Any, argv: Any, env: Any) -> Any:
        if rank.is_forked_child or rank.heartbeat is None:  # a fork of the rank, or a rank without an agent
            return execve(path, argv, env)
        argv, env = redirected(path, argv, env) or (argv, env)
        with guard:
            # The agent then expects no heartbeat until zrun's worker runs in the new program.
            rank.raise_flag(Flag.REPLACED)
        try:
            return execve(path, argv, env)
        finally:  # only reached if nothing was replaced
            with guard:
                rank.lower_flag(Flag.REPLACED)

    def watched_execv(original: object, path: Any, argv: Any, /) -> Any:
        return watched_execve(original, path, argv, env.snapshot())

    patches.around("execv", watched_execv)
    patches.around("execve", watched_execve)


def home_on_path() -> str:
    """Return the PYTHONPATH entry that provides zrun, or "" if zrun is installed."""
    home = str(RANK_PATH)
    return home if home in env.get("PYTHONPATH").split(os.pathsep) else ""


def add_zrun_to_path(variables: Mapping[Any, Any], home: str) -> Mapping[Any, Any]:
    """Return the environment with `home` on PYTHONPATH, which the script may have replaced."""
    if not home:
        return variables
    key: Any = b"PYTHONPATH" if b"PYTHONPATH" in variables else "PYTHONPATH"
    path = os.fsdecode(variables.get(key, ""))
    if home in path.split(os.pathsep):
        return variables
    return {**variables, key: os.pathsep.join(entry for entry in (path, home) if entry)}


def wrap_command(path: Any, arguments: Sequence[Any], python: str) -> list[str] | None:
    """Insert `-m zrun.worker` into a command. Return None unless it runs a script with this interpreter.

    Wrapper commands such as `numactl -N 0 python train.py` are supported.
    """
    try:
        words = [os.fsdecode(word) for word in arguments]
        # argv[0] can be any name, so `path` takes its place in the search for the interpreter.
        candidates = [os.fsdecode(path), *words[1:]]
    except TypeError:
        return None  # exec raises its own error

    for index, word in enumerate(candidates):
        if _is_same_python(word, python):
            program_index = _find_program_index(words, index + 1)
            if program_index is None:
                return None
            if words[program_index : program_index + 2] == ["-m", "zrun.worker"]:
                return words
            return [*words[:program_index], "-m", "zrun.worker", *words[program_index:]]
    return None


def _is_same_python(word: str, python: str) -> bool:
    """Compare without resolving links: a virtual environment's python may link to one that has no zrun."""
    program = Path(word)
    if not program.name.startswith("python"):
        return False
    if "/" in word:
        return program.parent == Path(python).parent
    return _which(word) == Path(python).parent / program.name


def _which(name: str) -> Path | None:
    folders = os.get_exec_path()
    return next((Path(folder, name) for folder in folders if os.access(Path(folder, name), os.X_OK)), None)


def _find_program_index(words: Sequence[str], index: int) -> int | None:
    """Return the index of the script or `-m` in a Python command line, or None if there is neither.

    The search starts at `index`, and skips options such as `-u` and `-X dev`. It gives up at `-c`, which has no script,
    and at `-E` and `-I`, which ignore the PYTHONPATH that may provide zrun.
    """
    while index < len(words) and words[index] != "-":  # with `-`, the program comes from stdin
        word = words[index]
        if not word.startswith("-"):
            return index
        if word.startswith("--"):
            index += 2 if word == _LONG_WITH_VALUE else 1
        elif (match := _SPECIAL_OPTION.match(word)) is None:
            index += 1
        elif match["option"] in "WX":
            index += 1 if match["value"] else 2  # `-Xdev` is one word, and `-X dev` is two
        else:
            return index if word == "-m" else None
    return None
