"""Guesses what a script's resume option takes, from its name, its type and its help. For example:

    a flag `--resume`                    the flag alone
    `--resume` with the choices 0 and 1  1
    `--resume-step` of type int          the number in the checkpoint's name
    `--resume` that takes a string       the checkpoint's path, its main file, its folder, then `latest`

A *switch* is an option whose value only turns it on or off.
"""

import argparse
import re
from pathlib import Path
from typing import Final

from zrun.restart.script_saves.latest import Checkpoint
from zrun.restart.script_saves.options.recognition import (
    KEYWORDS,
    help_of,
    name_of,
    spelling_of,
)

_FOLDER: Final = re.compile(r"(?<![a-z])(dir|directory|folder)(?![a-z])")
_ON_BY_OFF: Final = {"false": "true", "no": "yes", "n": "y", "off": "on"}
_ON: Final = ("1", *_ON_BY_OFF.values())
_OFF: Final = ("0", *_ON_BY_OFF)
_ZERO_OR_ONE: Final = re.compile(r"\b0\b.*\b1\b|\b1\b.*\b0\b|whether")
"""Matches the help of an integer switch, such as "1 to resume, 0 to start over" or "whether to resume"."""
_QUOTED_KEYWORD: Final = re.compile(r"""["'`](auto|latest|last)["'`]""")


def values_for(action: argparse.Action, checkpoint: Checkpoint, *, wants_folder: bool = False) -> list[list[str]]:
    """Return the values to try after the option, the most likely first. Each is a list of command-line words.

    So `[["out/step-20"], ["latest"]]` is two tries, `[[]]` is the option alone, and `[]` means that there is no guess.
    With `wants_folder`, the checkpoint's folder is tried first.
    """
    name = name_of(action)
    help_text = help_of(action)
    if action.nargs == 0:
        return [[]]
    if (switch := _switch_on(action)) is not None:
        return [[switch]]
    if action.choices is not None:
        # Of choices such as `never` and `latest`, try those that ask for a resume.
        return [[str(choice)] for choice in action.choices if str(choice) in KEYWORDS]
    # Make no guess for several values, or for an epoch, where either the saved or the next one could be meant.
    if action.nargs not in (None, "?", 1) or "epoch" in name:
        return []

    if _takes_number(action):
        counts_steps = re.search(r"step|iter", f"{name} {help_text}")
        return [[str(checkpoint.number)]] if counts_steps and checkpoint.number is not None else []

    # The help may quote a special value, as in "a path, or 'latest'".
    keywords = _QUOTED_KEYWORD.findall(help_text)[:1]
    # `default=False` suggests a switch, but scripts also use it for "no path". If a path is possible, it comes first.
    may_be_switch = isinstance(action.default, bool) and not keywords
    takes_path = action.type in (None, str, Path) or "path" in help_text
    if action.type is bool or (may_be_switch and not takes_path):
        return [["True"]]

    candidates = _guesses(action, checkpoint, keywords, wants_folder=wants_folder)
    if not keywords:
        candidates.append(("True",) if may_be_switch else ("latest",))
    return [list(words) for words in dict.fromkeys(candidates)]


def _guesses(
    action: argparse.Action, checkpoint: Checkpoint, keywords: list[str], *, wants_folder: bool
) -> list[tuple[str, ...]]:
    """List the values for an option that takes any string. `keywords` are from its help. Some may be equal."""
    likeliest_path = checkpoint.folder if wants_folder or _FOLDER.search(name_of(action)) else checkpoint.path
    candidates: list[tuple[str, ...]] = [(likeliest_path,)]
    if checkpoint.file is not None:
        candidates.append((checkpoint.file,))
    if action.nargs == "?" and action.const:
        candidates.append(())  # the option alone
    candidates.extend((keyword,) for keyword in keywords)
    candidates.append((checkpoint.folder,))
    return candidates


def _switch_on(action: argparse.Action) -> str | None:
    """Return the value that turns the option on, if it is a switch that takes one, such as 0 or 1."""
    if action.choices is not None:
        choices = {str(choice).lower(): str(choice) for choice in action.choices}
        is_switch = choices.keys() <= {*_ON, *_OFF}
        return next((choices[word] for word in _ON if word in choices), None) if is_switch else None

    default = str(action.default).lower()
    if action.type is int:
        is_count = re.search(r"step|iter|epoch", f"{name_of(action)} {help_of(action)}")
        # A default of 0 alone proves nothing, as in `--resume-step 0`. The help must describe a switch too.
        return "1" if default == "0" and not is_count and _ZERO_OR_ONE.search(help_of(action)) else None
    # A default such as "no" or "False" gives "yes" or "True", unless the help quotes a value such as 'latest'.
    if isinstance(action.default, str) and default in _ON_BY_OFF and not _QUOTED_KEYWORD.search(help_of(action)):
        word = _ON_BY_OFF[default]
        return word.capitalize() if action.default.istitle() else word
    return None


def suggest_arguments(action: argparse.Action) -> str:
    """Return `restart.args` such as `--resume {checkpoint}`, or "" if the parser would not accept zrun's guess."""
    if action.nargs == 0:
        return spelling_of(action)
    if action.nargs not in (None, "?", "*", "+", 1):
        return ""
    keywords = (str(choice) for choice in action.choices or () if str(choice) in KEYWORDS)
    value = _switch_on(action) or next(keywords, _placeholder(action) if action.choices is None else "")
    return f"{spelling_of(action)} {value}" if value else ""


def _takes_number(action: argparse.Action) -> bool:
    return action.type is int or bool(re.search(r"step|iter|epoch", name_of(action)))


def _placeholder(action: argparse.Action) -> str:
    """Return the placeholder of `restart.args` that seems to suit the option."""
    if _takes_number(action):
        return "{step}"
    return "{dir}" if _FOLDER.search(name_of(action)) else "{checkpoint}"
