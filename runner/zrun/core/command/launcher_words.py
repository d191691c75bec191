"""Tells whether a command line starts a launcher, and does not just mention one as `pip show deepspeed` does."""

import re
from collections.abc import Sequence
from typing import Final

_PROGRAMS: Final = frozenset({"torchrun", "deepspeed", "accelerate-launch"})
_MODULES: Final = frozenset(
    {"torch.distributed.run", "torch.distributed.launch", "deepspeed.launcher.runner", "accelerate.commands.launch"}
)
_PREFIX: Final = re.compile(r"\w+=.*|-.*|\d+[smhd]?|env|exec|nohup|time|timeout|(ba|da|z)?sh|python[\d.]*")
"""A word that may stand before the program."""
_SEPARATOR: Final = re.compile(r"[;&|(\n]+")


def starts_launcher(words: Sequence[str]) -> bool:
    """Whether a process with these arguments runs a launcher. They may hold a shell's command line."""
    return any(_is_launcher(command.split()) for command in _SEPARATOR.split(" ".join(words)))


def mentions_launcher(words: Sequence[str]) -> bool:
    """Whether a launcher's command begins at any word. This suits a program such as srun, whose options vary."""
    split = " ".join(words).split()
    return any(_is_launcher(split[index:]) for index in range(len(split)))


def _is_launcher(words: list[str]) -> bool:
    """Whether the first word after any prefixes is a launcher that has something to launch."""
    for index, word in enumerate(words):
        # Drop a program's directory. An assignment such as `PATH=/opt/bin` must stay whole to match _PREFIX.
        name = word if "=" in word else word.rpartition("/")[2]
        rest = words[index + 1 :]
        if name in _PROGRAMS or name in _MODULES or [name, *rest[:1]] == ["accelerate", "launch"]:
            asks_for_help = "-h" in rest[:2] or "--help" in rest[:2]
            return bool(rest) and not asks_for_help
        if not _PREFIX.fullmatch(name):
            break
    return False
