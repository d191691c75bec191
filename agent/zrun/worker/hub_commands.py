"""Finds out whether a command runs code that imports huggingface_hub, without running it.

The search reads the scripts that the command's words name, and what those name or import in turn. It expands no
variable, and stays out of installed libraries. It runs before each of a rank's subprocesses, so it opens no data file.
"""

import os
import re
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import pairwise
from pathlib import Path
from typing import Final

from zrun.worker.startup.script_imports import imports_package, used_names

_HUB: Final = "huggingface_hub"
_SHELL_WORD: Final = re.compile(r"""[^\s;&|()<>"'`]+""")
_QUOTE: Final = re.compile(r"""["']""")
_MAX_WORDS: Final = 2000
_MAX_SCRIPT_BYTES: Final = 1 << 16

_which: Final = lru_cache(_MAX_WORDS)(shutil.which)


def imports_hub(words: Sequence[str], folder: Path, variables: Mapping[str, str]) -> bool:
    """`folder` is the command's working directory, and `variables` its environment."""
    return _Search(folder, variables).in_words(words)


class _Search:
    def __init__(self, folder: Path, variables: Mapping[str, str]) -> None:
        self._folder = folder
        self._program_path = variables.get("PATH", os.defpath)
        self._module_path = [str(folder / entry) for entry in ("", *variables.get("PYTHONPATH", "").split(":"))]
        self._seen: set[str] = set()

    def in_words(self, words: Sequence[str]) -> bool:
        is_python = False
        for previous, word in pairwise(["", *words]):
            is_python = is_python or previous.rpartition("/")[2].startswith("python")
            if word in self._seen or word.startswith("-") or len(self._seen) >= _MAX_WORDS:
                continue
            self._seen.add(word)
            if previous == "-c":
                is_found = _has_import(word) if is_python else self._in_shell_text(word)
            elif previous == "-m" and is_python:
                is_found = _is_hub(word) or imports_package(["-m", word], self._module_path, (_HUB,))
            else:
                is_found = any(map(self._in_file, self._find_files(word)))
            if is_found:
                return True
        return False

    def _in_shell_text(self, text: str) -> bool:
        """It may hold Python code, in quotes or as a here-document."""
        return _has_import(_QUOTE.sub("\n", text)) or self.in_words(_SHELL_WORD.findall(text))

    def _find_files(self, word: str) -> Iterator[Path]:
        if Path(word).suffix not in {"", ".py", ".sh"} or "\0" in word:
            return
        if os.path.isfile(self._folder / word):  # noqa: PTH113 - never raises
            yield self._folder / word
        if "/" not in word and (program := _which(word, path=self._program_path)):
            yield Path(program)

    def _in_file(self, path: Path) -> bool:
        if path.suffix != ".py":
            text = _read_script(path)
            if "python" not in text.partition("\n")[0]:
                return self._in_shell_text(text)
        return imports_package([str(path)], [str(path.parent), *self._module_path], (_HUB,))


def _read_script(path: Path) -> str:
    """Return "" for a binary, or any other file that is no script."""
    with suppress(OSError):
        if path.suffix or os.access(path, os.X_OK):
            with path.open("rb") as file:
                if path.suffix or file.peek(2).startswith(b"#!"):
                    return file.read(_MAX_SCRIPT_BYTES).decode(errors="replace")
    return ""


def _has_import(source: str) -> bool:
    return _HUB in source and any(map(_is_hub, used_names(source)))


def _is_hub(module: str) -> bool:
    return module.partition(".")[0] == _HUB
