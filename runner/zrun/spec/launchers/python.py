"""Translates `python [OPTIONS] SCRIPT`. Interpreter options become their equivalent environment variables."""

import shutil
import sys
from pathlib import Path
from typing import Final

from zrun.spec.launchers.translation import Translation
from zrun.spec.syntax.problem import Wrong, quoted

_FLAGS: Final = {"B": "PYTHONDONTWRITEBYTECODE", "O": "PYTHONOPTIMIZE", "s": "PYTHONNOUSERSITE", "P": "PYTHONSAFEPATH"}
_X_OPTIONS: Final = {"faulthandler": "PYTHONFAULTHANDLER", "utf8": "PYTHONUTF8", "dev": "PYTHONDEVMODE"}


def translate(translation: Translation) -> None:
    """Remove the interpreter and its options from the command. Raises Wrong.

    `python -O train.py` becomes `train.py`, with the job field `env.PYTHONOPTIMIZE` set to 1.
    """
    python, *words = translation.run
    _choose_interpreter(translation, python)
    _translate_options(translation, words)


def _choose_interpreter(translation: Translation, python: str) -> None:
    """Set the job's interpreter from the command's first word, unless that means the default one."""
    # Look up a bare name as the user's shell would. A setup command, as from `uv run`, chooses its own Python instead.
    if translation.uses_shell_path and "setup" not in translation.settings and "/" not in python:
        on_path = shutil.which(python, path=translation.environment.get("PATH"))
        if on_path and Path(on_path).parent != Path(sys.executable).parent:  # it is not in zrun's own environment
            python = on_path
    if python in ("python", "python3"):
        return

    translation.set("python", python, origin=quoted(python))
    # Later steps of the translation need the interpreter too, with a path that is valid outside the working directory.
    translation.python = str(translation.workdir / python) if "/" in python else python


def _translate_options(translation: Translation, words: list[str]) -> None:
    """Consume the interpreter's options at the front of `words`, and make the rest the job's program."""
    flags = ""
    warnings = []
    runs_module = False
    while words and words[0].startswith("-") and not runs_module:
        word = words.pop(0)
        # A value may be attached, as in `-Wignore`, or be the next word, as in `-W ignore`.
        letter = word[1:2]
        value = word[2:]
        if letter in ("m", "W", "X") and not value and words:
            value = words.pop(0)

        if letter == "m" and value:
            words = [value, *words]
            runs_module = True
        elif letter == "W":
            warnings.append(value)
            translation.set("env.PYTHONWARNINGS", ",".join(warnings), "python -W")
        elif letter == "X" and value in _X_OPTIONS:
            translation.set(f"env.{_X_OPTIONS[value]}", "1", f"python -X {value}")
        elif letter in _FLAGS or letter == "u":  # ranks are always unbuffered
            flags += letter
            if value:  # flags may be joined, as in -uB
                words.insert(0, f"-{value}")
        else:
            raise Wrong(f"python's option {quoted(word)} is not supported", "remove it, or run it from a shell script")

    # The value is the number of repetitions, so -OO becomes PYTHONOPTIMIZE=2.
    for letter in flags.replace("u", ""):
        translation.set(f"env.{_FLAGS[letter]}", str(flags.count(letter)), f"python -{letter}")
    translation.is_executable = False  # what remains is run by Python, and is no executable of its own
    translation.set_program(words, module=runs_module, no_python=False)
