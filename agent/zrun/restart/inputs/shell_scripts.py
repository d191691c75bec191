"""Finds the shell scripts that a command runs, and the files to which they redirect output, by reading their text.

No hook sees what a shell opens. A name that a variable holds is therefore missed.
"""

import os
import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Final

from zrun.core.storage import reads
from zrun.restart.inputs.limits import MAX_SETTINGS_BYTES
from zrun.restart.inputs.selection import InputSelection, absolute

_SHELLS: Final = frozenset({"sh", "bash", "dash", "zsh", "ksh"})
_BEFORE_COMMAND: Final = re.compile(r"[;&|({]+|exec|then|else|do")
_ASSIGNMENT: Final = re.compile(r"\w+=")
_SUBSTITUTION: Final = re.compile(r"\$\([^)]*\)+|`[^`]*`")
_COMPUTED_FOLDER: Final = re.compile(r"^.*\$[^/]*/")


@dataclass(slots=True)
class ShellFiles:
    scripts: list[str] = field(default_factory=list)
    written: list[str] = field(default_factory=list)


def find_shell_files(command: Sequence[str], selection: InputSelection) -> ShellFiles:
    """Follow the command's words into its scripts, and theirs into further ones."""
    files = ShellFiles()
    inline = [_split(text) for option, text in pairwise(command) if re.fullmatch(r"-\w*c", option)]
    pending = [(words, absolute(".")) for words in (list(command), *inline)]
    while pending:
        words, folder = pending.pop()
        files.written += [absolute(word) for before, word in pairwise(words) if before.endswith(">")]
        for name in _list_programs(words):
            # A computed folder, as in `$(dirname $0)/env.sh`, is taken for that of the script.
            for file in (absolute(name), absolute(str(Path(folder, _COMPUTED_FOLDER.sub("", name))))):
                if file not in files.scripts and selection.may_be_input(file) and (text := _read_script(file)):
                    files.scripts.append(file)
                    pending += [(_split(line), str(Path(file).parent)) for line in text.splitlines()]
    return files


def _list_programs(words: Sequence[str]) -> Iterator[str]:
    """Yield the words that may name a script that runs, and not one that is merely an argument, as of `cp`."""
    begins_command = True
    is_script = False
    for word in words:
        if word.startswith("-") or _ASSIGNMENT.match(word):
            continue
        # Another program may run the script, as in `nice ./run.sh`.
        if is_script or (begins_command and "/" in word) or (word.startswith("./") and _has_shebang(word)):
            yield word
        is_script = word.rpartition("/")[2] in _SHELLS or (begins_command and word in ("source", "."))
        begins_command = bool(_BEFORE_COMMAND.fullmatch(word))


def _has_shebang(file: str) -> bool:
    return _read_script(file).startswith("#!")


def _split(line: str) -> list[str]:
    lexer = shlex.shlex(_SUBSTITUTION.sub("$_", line), posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    try:
        return list(lexer)
    except ValueError:  # a quotation that spans lines
        return []


def _read_script(file: str) -> str:
    """Return the text with its continued lines joined, or "" for a binary, a Python program or a missing file."""
    with suppress(OSError):
        path = Path(file)
        if path.suffix != ".py" and reads.is_file(path) and path.stat().st_size <= MAX_SETTINGS_BYTES:
            content = path.read_bytes()
            return "" if b"\0" in content else os.fsdecode(content).replace("\\\n", "")
    return ""
