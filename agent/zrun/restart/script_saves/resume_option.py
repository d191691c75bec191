"""Finds the resume option of the script's own argparse parser, and fills it in after a restart if it is clear how.

The script's arguments are parsed as always. The option's own action is then called with one of a few candidate values,
so converters and custom actions apply. Of what the user has given it, only the path of a starting point is replaced.
In any doubt the script runs as it was started, and the `checkpoint-not-resumed` risk suggests `restart.args`.

`find_option` recognizes the option by its name and help, and `values_for` lists the candidate values:

    a flag `--resume`                    the flag alone
    `--resume` with the choices 0 and 1  1
    `--resume-step` of type int          the number in the checkpoint's name
    `--resume` that takes a string       the checkpoint's path, its main file, its folder, then `latest`

The `Handover` knows the newest checkpoint and the values that earlier attempts have tried, and so chooses this
attempt's value. A *starting point* is a path that the user has given the option, such as that of another job's
checkpoint.
"""

import argparse
import re
import shlex
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zrun.core.hooks.patches import Patches
from zrun.restart.script_saves import hooks, resume_names
from zrun.restart.script_saves.handover import Handover, Option
from zrun.restart.script_saves.latest import Checkpoint
from zrun.watch.guard import Guard
from zrun.watch.rank.context import RankContext

_RESUMES: Final = re.compile(r"^(?!.*\b(not|no|without|instead|don't)\b).*\b(resum(e|es|ing)|continue training)\b")
"""Matches a help text that speaks of resuming, and has no negation."""
_OTHER_MEANING: Final = re.compile(r"wandb|w&b|mlflow|download|\bid\b")
"""Matches the help of an option that resumes something other than the training."""
_FOLDER: Final = re.compile(r"(?<![a-z])(dir|directory|folder)(?![a-z])")
_KEYWORDS: Final = ("auto", "latest", "last")
_ON: Final = ("1", "true", "yes", "y", "on")
_OFF: Final = ("0", "false", "no", "n", "off")
_UNSET: Final = (*_OFF, "-1", "none", "never")
_ZERO_OR_ONE: Final = re.compile(r"\b0\b.*\b1\b|\b1\b.*\b0\b|whether")
_ANY_CHECKPOINT: Final = Checkpoint(attempt=1, step=1, path="path", folder="folder", file="file", number=1)
"""A dummy, for asking whether an option has any candidate values before there is a checkpoint."""
_QUOTED_KEYWORD: Final = re.compile(r"""["'`](auto|latest|last)["'`]""")


def install(patches: Patches, rank: RankContext) -> None:
    if (tracker := hooks.current()) is not None and not rank.settings.restart_args:
        patches.around("ArgumentParser._parse_known_args", _Filler(rank, tracker.handover).parse)


class _Filler:
    """Follows the command line through the parsers that share it: a first one for a config file, or subcommands."""

    def __init__(self, rank: RankContext, handover: Handover) -> None:
        self._guard = Guard("filling in the resume option", rank.warn)
        self._handover = handover
        self._may_fill = rank.settings.resume != "never"
        self._left_over: list[str] | None = None
        """The words that the previous parser has not recognized, and that the script may give to another one."""
        self._depth = 0
        """How many parsers of the command line are running. That of a subcommand runs inside its parent."""

    def parse(self, original: Callable[..., Any], parser: Any, words: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Stand in for argparse's `_parse_known_args`: parse as always, and then fill in the option if that is due."""
        command_line = list(words)
        # A library's parser gets other words. The script's gets the command line or a part of it.
        is_scripts_parser = (
            bool(self._depth) or command_line in (sys.argv[1:], self._left_over) or _is_part(command_line, sys.argv[1:])
        )
        self._depth += is_scripts_parser
        try:
            parse_result = original(parser, words, *args, **kwargs)
        finally:
            self._depth -= is_scripts_parser

        if is_scripts_parser and (tracker := hooks.current()) is not None and not self._guard.disabled:
            with self._guard, tracker.paused():
                namespace = parse_result[0]
                self._left_over = list(parse_result[1])
                action = self._find(parser, namespace, command_line)
                if action is not None and self._may_fill and tracker.resumption.awaits_read:
                    self._fill(parser, namespace, action, tracker.earlier)
        return parse_result

    def _find(self, parser: Any, namespace: Any, command_line: list[str]) -> argparse.Action | None:
        """Return the option that zrun may fill in, and tell the handover what the parser has."""
        handover = self._handover
        action = find_option(parser, namespace, command_line)
        if action is not None:
            name = _spelling(action)
            handover.suggestion = name if action.nargs == 0 else f"{name} {_switch_on(action) or _placeholder(action)}"
            if values_for(action, _ANY_CHECKPOINT):
                handover.option = Option(name, is_set=False)
        elif handover.passed is None:
            for option in _resume_options(parser):
                if not _is_unset(option, namespace):
                    handover.option = Option(_spelling(option), is_set=True)
        return action

    def _fill(self, parser: Any, namespace: Any, action: argparse.Action, saved: Iterable[Path]) -> None:
        """Give the option this attempt's candidate value, or the next one that argparse accepts."""
        if (checkpoint := self._handover.checkpoint_for_option()) is None:
            return
        start = _starting_point(action, namespace)
        if start is not None and any(path.is_relative_to(start) for path in saved):
            return  # the script finds this job's saves there, or the user has chosen one

        option = _spelling(action)
        candidates = values_for(action, checkpoint, wants_folder=start is not None and start.is_dir())
        if not candidates or not self._handover.is_shared(checkpoint.attempt, Path(checkpoint.path)):
            return
        # `choose` gives the index of this attempt's candidate.
        for values in candidates[self._handover.choose(len(candidates)) :]:
            with suppress(argparse.ArgumentError, TypeError, ValueError):  # the option does not take such a value
                action(parser, namespace, parser._get_values(action, list(values)), option)  # noqa: SLF001 - as argparse
                self._handover.filled(shlex.join([option, *values]), checkpoint)
                return


def _starting_point(action: argparse.Action, namespace: Any) -> Path | None:
    """Return the option's value if that is an existing path or a URL."""
    value = getattr(namespace, action.dest, None)
    if not isinstance(value, str | Path) or str(value) in ("", ".", *_KEYWORDS):
        return None
    return Path(value).resolve() if "://" in str(value) or Path(value).exists() else None


def _is_part(words: list[str], command_line: list[str]) -> bool:
    """Return whether all `words` are on the command line, in this order. Each `in` consumes the iterator."""
    rest = iter(command_line)
    return bool(words) and all(word in rest for word in words)


# Recognizing the option


def find_option(parser: argparse.ArgumentParser, namespace: Any, command_line: Sequence[str]) -> argparse.Action | None:
    """Return the parser's only resume option, if the user has left it unset or given it a starting point."""
    options = [action for action in parser._actions if action.option_strings]  # noqa: SLF001 - no public list
    resume_options = _resume_options(parser)
    if len(resume_options) != 1:
        return None
    action = resume_options[0]

    # The user may have turned the option off, also by another name or by an abbreviation.
    words = [word.partition("=")[0] for word in command_line if word.startswith("-") and word.strip("-")]
    negations = [option for option in options if resume_names.USUAL.fullmatch(_name(option).removeprefix("no_"))]
    related = [option for option in options if option.dest == action.dest or option in negations]
    all_names = {name for option in options for name in option.option_strings}
    names = [name for option in related for name in option.option_strings]
    is_mentioned = any(
        name == word or (word not in all_names and name.startswith(word)) for name in names for word in words
    )

    groups = parser._mutually_exclusive_groups  # noqa: SLF001 - as above
    is_exclusive = any(action in group._group_actions for group in groups)  # noqa: SLF001 - as above
    is_free = _is_unset(action, namespace) and not is_mentioned and not is_exclusive
    return action if is_free or _starting_point(action, namespace) else None


def _resume_options(parser: argparse.ArgumentParser) -> list[argparse.Action]:
    """Return the options with the clearest kind of name. A vague one counts only if its help says that it resumes."""
    options = [
        action
        for action in parser._actions  # noqa: SLF001 - no public list
        if action.option_strings
        and (action.nargs != 0 or action.const is not False)  # no `store_false` flag
        and not _OTHER_MEANING.search(_help(action))
    ]
    usual = [option for option in options if resume_names.USUAL.fullmatch(_name(option))]
    rarer = [option for option in options if resume_names.RARER.fullmatch(_name(option))]
    vague = [option for option in options if resume_names.VAGUE.fullmatch(_name(option))]
    return usual or rarer or [option for option in vague if _RESUMES.search(_help(option))]


def _is_unset(action: argparse.Action, namespace: Any) -> bool:
    value = getattr(namespace, action.dest, None)
    return not value or str(value).lower() in _UNSET


# Its candidate values


def _switch_on(action: argparse.Action) -> str | None:
    """Return the value that turns the option on, if it is a switch that takes one, such as 0 or 1."""
    if action.choices is not None:
        choices = {str(choice).lower(): str(choice) for choice in action.choices}
        is_switch = choices.keys() <= {*_ON, *_OFF}
        return next((choices[word] for word in _ON if word in choices), None) if is_switch else None
    default = str(action.default).lower()
    if action.type is int:
        is_count = re.search(r"step|iter|epoch", f"{_name(action)} {_help(action)}")
        return "1" if default == "0" and not is_count and _ZERO_OR_ONE.search(_help(action)) else None
    if isinstance(action.default, str) and default in _OFF[1:] and not _QUOTED_KEYWORD.search(_help(action)):
        word = _ON[_OFF.index(default)]
        return word.capitalize() if action.default.istitle() else word
    return None


def values_for(action: argparse.Action, checkpoint: Checkpoint, *, wants_folder: bool = False) -> list[list[str]]:
    """Return what may follow the option on a command line, the most likely first."""
    name = _name(action)
    help_text = _help(action)
    if action.nargs == 0:
        return [[]]
    if (switch := _switch_on(action)) is not None:
        return [[switch]]
    if action.choices is not None:
        return [[str(choice)] for choice in action.choices if str(choice) in _KEYWORDS]
    if action.nargs not in (None, "?", 1) or "epoch" in name:  # it is unclear if the saved or the next epoch is meant
        return []

    if _placeholder(action) == "{step}":
        counts_steps = re.search(r"step|iter", f"{name} {help_text}")
        return [[str(checkpoint.number)]] if counts_steps and checkpoint.number is not None else []
    keywords = _QUOTED_KEYWORD.findall(help_text)[:1]
    may_be_switch = isinstance(action.default, bool) and not keywords
    takes_path = action.type in (None, str, Path) or "path" in help_text
    if action.type is bool or (may_be_switch and not takes_path):
        return [["True"]]

    # Below, "" stands for the option without a value, and None for a candidate that does not apply.
    likeliest_path = checkpoint.folder if wants_folder or _FOLDER.search(name) else checkpoint.path
    without_value = "" if action.nargs == "?" and action.const else None
    last_resorts = keywords or ["True" if may_be_switch else "latest"]
    words = dict.fromkeys([likeliest_path, checkpoint.file, without_value, *keywords, checkpoint.folder, *last_resorts])
    return [[word] if word else [] for word in words if word is not None]


def _placeholder(action: argparse.Action) -> str:
    """Return the placeholder of `restart.args` that seems to suit the option."""
    if action.type is int or re.search(r"step|iter|epoch", _name(action)):
        return "{step}"
    return "{dir}" if _FOLDER.search(_name(action)) else "{checkpoint}"


def _spelling(action: argparse.Action) -> str:
    """Return the option's longest name, preferring one that is no negation such as `--no-resume`."""
    return max(action.option_strings, key=lambda name: ("-no" not in name[:4], len(name)))


def _name(action: argparse.Action) -> str:
    return _spelling(action).lstrip("-").replace("-", "_").lower()


def _help(action: argparse.Action) -> str:
    return f"{action.help or ''} {action.metavar or ''}".lower()
