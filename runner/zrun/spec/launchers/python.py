"""Translates `python [OPTIONS] SCRIPT`. Interpreter options become their equivalent environment variables."""

import shutil
import sys
from pathlib import Path
from typing import Final

from zrun.spec.launchers.translation import Translation
from zrun.spec.syntax.problem import Wrong, quoted

_FLAGS: Final = {"B": "PYTHONDONTWRITEBYTECODE", "O": "PYTHONOPTIMIZE", "s": "PYTHONNOUSERSITE", "P": "PYTHONSAFEPATH"}
_X_OPTIONS: Final = {"faulthandler": "PYTHONFAULTHANDLER", "utf8": "PYTHONUTF8", "dev": "PYTHONDEVMODE"}


def translate(result: Translation) -> None:
    """Remove the interpreter and its options from the command. Raises Wrong."""
    python, *words = result.run
    if result.follows_path and "setup" not in result.settings and "/" not in python:
        found = shutil.which(python, path=result.environment.get("PATH"))
        python = found if found and Path(found).parent != Path(sys.executable).parent else python
    if python not in ("python", "python3"):
        result.set("python", python, quoted(python))
        result.python = str(result.workdir / python) if "/" in python else python
    flags = ""
    warnings = []
    module = False
    while words and words[0].startswith("-") and not module:
        word = words.pop(0)
        letter = word[1:2]
        value = word[2:]
        if letter in ("m", "W", "X") and not value and words:
            value = words.pop(0)
        if letter == "m" and value:
            words = [value, *words]
            module = True
        elif letter == "W":
            warnings.append(value)
            result.set("env.PYTHONWARNINGS", ",".join(warnings), "python -W")
        elif letter == "X" and value in _X_OPTIONS:
            result.set(f"env.{_X_OPTIONS[value]}", "1", f"python -X {value}")
        elif letter in _FLAGS or letter == "u":  # ranks are always unbuffered
            flags += letter
            words[:0] = [f"-{value}"] if value else []
        else:
            raise Wrong(f"python's option {quoted(word)} is not supported", "remove it, or run it from a shell script")
    for letter in flags.replace("u", ""):
        result.set(f"env.{_FLAGS[letter]}", str(flags.count(letter)), f"python -{letter}")
    result.execute = False
    result.set_program(words, module=module, no_python=False)
