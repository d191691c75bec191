"""Recognizes the resume option of an argparse parser by its name and help, and tells whether zrun may fill it in.

A *starting point* is a path that the user has given the option, such as that of another job's checkpoint.
"""

import argparse
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from zrun.core.storage import reads
from zrun.restart.script_saves.options import resume_names

_RESUMES: Final = re.compile(r"^(?!.*\b(not|no|without|instead|don't)\b).*\b(resum(e|es|ing)|continue training)\b")
"""Matches a help text that speaks of resuming, and has no negation."""
_OTHER_MEANING: Final = re.compile(r"wandb|w&b|mlflow|download|\bid\b")
"""Matches the help of an option that resumes something other than the training."""
_UNSET: Final = ("0", "false", "no", "n", "off", "-1", "none", "never")
KEYWORDS: Final = ("auto", "latest", "last")
"""Values that ask the script to find its newest checkpoint."""


def find_option(parser: argparse.ArgumentParser, namespace: Any, command_line: Sequence[str]) -> argparse.Action | None:
    """Return the parser's only resume option, if the user has left it unset or given it a starting point."""
    options = resume_options(parser)
    if len(options) != 1:  # with several, zrun cannot know which one to fill in
        return None
    action = options[0]

    is_mentioned = _is_mentioned(action, parser, command_line)
    # Filling in one of several mutually exclusive options, as in `--resume | --pretrained`, could contradict another.
    groups = parser._mutually_exclusive_groups  # noqa: SLF001 - no public list
    is_exclusive = any(action in group._group_actions for group in groups)  # noqa: SLF001 - as above
    is_free = is_unset(action, namespace) and not is_mentioned and not is_exclusive
    return action if is_free or starting_point(action, namespace) else None


def resume_options(parser: argparse.ArgumentParser) -> list[argparse.Action]:
    """Return the options with the clearest kind of name. A vague one counts only if its help says that it resumes."""
    options = [
        action
        for action in parser._actions  # noqa: SLF001 - no public list
        if action.option_strings
        and (action.nargs != 0 or action.const is not False)  # no `store_false` flag
        and not _OTHER_MEANING.search(help_of(action))
    ]
    # Examples of the three kinds are `--resume`, `--continue-from` and `--ckpt`.
    usual = [option for option in options if resume_names.USUAL.fullmatch(name_of(option))]
    rarer = [option for option in options if resume_names.RARER.fullmatch(name_of(option))]
    vague = [option for option in options if resume_names.VAGUE.fullmatch(name_of(option))]
    return usual or rarer or [option for option in vague if _RESUMES.search(help_of(option))]


def guess_option(parser: argparse.ArgumentParser, namespace: Any) -> argparse.Action | None:
    """Return the unset option that most likely takes a checkpoint to load. zrun never fills it in."""
    options = [
        action
        for action in parser._actions  # noqa: SLF001 - no public list
        if action.option_strings
        and action.nargs != 0
        and action.type not in (int, float, bool)
        and action.choices is None
        and is_unset(action, namespace)
        and resume_names.LOADING.fullmatch(name_of(action))
    ]
    # `--checkpoint-dir` is more often the place to save to.
    return min(options, key=lambda option: name_of(option).endswith(("dir", "folder")), default=None)


def _is_mentioned(action: argparse.Action, parser: argparse.ArgumentParser, command_line: Sequence[str]) -> bool:
    """Whether the user has named the option, perhaps to turn it off. An alias, `--no-resume` and `--res` count too."""
    options = [option for option in parser._actions if option.option_strings]  # noqa: SLF001 - no public list
    related_names: list[str] = []
    for option in options:
        if option.dest == action.dest or resume_names.USUAL.fullmatch(name_of(option).removeprefix("no_")):
            related_names.extend(option.option_strings)

    typed_names = {word.partition("=")[0] for word in command_line if word.startswith("-") and word.strip("-")}
    abbreviations = typed_names - {name for option in options for name in option.option_strings}
    return any(name in typed_names or name.startswith(tuple(abbreviations)) for name in related_names)


def is_unset(action: argparse.Action, namespace: Any) -> bool:
    value = getattr(namespace, action.dest, None)
    return not value or str(value).lower() in _UNSET


def starting_point(action: argparse.Action, namespace: Any) -> Path | None:
    """Return the option's value if that is an existing path or a URL."""
    value = getattr(namespace, action.dest, None)
    if not isinstance(value, str | Path) or str(value) in ("", ".", *KEYWORDS):
        return None
    return Path(value).resolve() if "://" in str(value) or reads.exists(Path(value)) else None


def spelling_of(action: argparse.Action) -> str:
    """Return the option's longest name, preferring one that is no negation such as `--no-resume`."""
    return max(action.option_strings, key=lambda name: ("-no" not in name[:4], len(name)))


def name_of(action: argparse.Action) -> str:
    return spelling_of(action).lstrip("-").replace("-", "_").lower()


def help_of(action: argparse.Action) -> str:
    return f"{action.help or ''} {action.metavar or ''}".lower()
